//! Named checks that share one cluster. Each reports its result, and a failure hides no other.
//!
//! `SLUICE_CHECK=A,B` runs only those whose name contains A or B. If a check uses what an earlier one
//! has set up, name both.

use std::panic::AssertUnwindSafe;
use std::time::Instant;

use futures_util::FutureExt as _;
use parking_lot::Mutex;

/// Runs each statement as a check, with its text as the name.
macro_rules! in_order {
    ($checks:expr, { $($check:expr;)+ }) => {
        $($checks.run(stringify!($check), async { $check; }).await;)+
    };
}
pub(crate) use in_order;

/// Runs checks, and remembers which of them panicked.
#[derive(Default)]
pub(crate) struct Checks {
    results: Mutex<Vec<(String, bool)>>,
}

impl Checks {
    pub(crate) fn run(
        &self,
        name: impl Into<String>,
        check: impl Future<Output = ()>,
    ) -> impl Future<Output = ()> {
        self.output_of(name, check).map(drop)
    }

    /// Runs a call of an `async fn` under that function's name.
    pub(crate) fn call<F: Future>(&self, check: F) -> impl Future<Output = Option<F::Output>> {
        let name = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
        self.output_of(name, check)
    }

    /// Returns `None` if the check fails or is not selected.
    pub(crate) fn output_of<F: Future>(
        &self,
        name: impl Into<String>,
        check: F,
    ) -> impl Future<Output = Option<F::Output>> {
        let name = name.into();
        let check = Box::pin(check);
        async move {
            if !is_selected(&name) {
                return None;
            }
            let began = Instant::now();
            let output = AssertUnwindSafe(check).catch_unwind().await.ok();
            let result = if output.is_some() { "ok" } else { "FAILED" };
            eprintln!("check {name}: {result} in {:.1?}", began.elapsed());
            self.results.lock().push((name, output.is_some()));
            output
        }
    }

    /// Fails the test if a check has failed, or none has run.
    pub(crate) fn finish(&self) {
        let results = self.results.lock();
        assert!(!results.is_empty(), "SLUICE_CHECK matches no check");
        let failed: Vec<_> = results.iter().filter(|(_, passed)| !passed).collect();
        assert!(failed.is_empty(), "failed checks: {failed:?}");
    }
}

fn is_selected(name: &str) -> bool {
    let filter = std::env::var("SLUICE_CHECK").or_else(|_| std::env::var("SLUICE_CACHE_CHECK"));
    let filter = filter.unwrap_or_default();
    filter.split(',').any(|part| name.contains(part))
}
