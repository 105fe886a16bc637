//! How often a scenario runs, and with which seeds.

use std::time::{Duration, Instant};

/// The number of scenarios that share the duration of a long run.
const SCENARIOS: u32 = 13;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|e| panic!("{name}={text}: {e}")),
    )
}

/// Whether this is a long run, by `make robustness`.
pub(crate) fn is_long() -> bool {
    number("SLUICE_ROBUSTNESS_SECONDS").is_some_and(|seconds| seconds > 0)
}

/// Runs a scenario once, or with consecutive seeds until it has used its share of
/// `SLUICE_ROBUSTNESS_SECONDS`.
pub(crate) async fn rounds<F, T>(name: &str, mut scenario: F)
where
    F: FnMut(u64) -> T,
    T: Future<Output = ()>,
{
    let seed = number("SLUICE_ROBUSTNESS_SEED").unwrap_or(1);
    let seconds = number("SLUICE_ROBUSTNESS_SECONDS").unwrap_or(0);
    let share = Duration::from_secs(seconds) / SCENARIOS;
    let started = Instant::now();
    for seed in seed.. {
        scenario(seed).await;
        if started.elapsed() >= share {
            let rounds = seed - number("SLUICE_ROBUSTNESS_SEED").unwrap_or(1) + 1;
            println!("{name}: {rounds} rounds in {:?}", started.elapsed());
            return;
        }
    }
}
