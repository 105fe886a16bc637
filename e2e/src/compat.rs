//! The names of earlier releases, whose tests `compat.sh` compiles against this crate.

use crate::client::Client;
use crate::load::{Load, LoadRequest};
use crate::robust::crash::Crash;
use crate::robust::run::{Counts, Verdict};
use crate::robust::server::{ChildServer, InProcessServer};
use crate::site::Site;

// Each of the first three was `Answer` in its own module.
pub use crate::client::FullResponse as FullAnswer;
pub use crate::fake::FakeResponse as FakeAnswer;
pub use crate::history::ResponseBody as HistoryAnswer;
pub use crate::plane::{ControlPlane as Plane, ControlPlaneOptions as PlaneOptions};

impl Site {
    #[doc(hidden)]
    pub fn make() -> Site {
        Site::create()
    }

    #[doc(hidden)]
    pub fn front(&self) -> String {
        self.proxy_config()
    }

    #[doc(hidden)]
    pub fn user(&self) -> Client {
        self.superuser_client()
    }

    #[doc(hidden)]
    pub fn refused(&self) -> String {
        self.startup_error()
    }
}

impl Load {
    #[doc(hidden)]
    pub fn asking(
        client: &Client,
        concurrency: usize,
        make: impl Fn(usize) -> LoadRequest + Send + Sync + 'static,
    ) -> Self {
        Load::with_requests(client, concurrency, make)
    }
}

impl LoadRequest {
    #[doc(hidden)]
    pub fn made_configmap(number: usize) -> Self {
        LoadRequest::create_configmap(number)
    }
}

impl Crash {
    #[doc(hidden)]
    pub fn let_go(self) {
        self.release();
    }
}

impl Verdict {
    #[doc(hidden)]
    pub fn hold(&self, name: &str) -> Counts {
        self.assert_clean(name)
    }
}

impl InProcessServer {
    #[doc(hidden)]
    pub async fn vanish(self) {
        self.abort().await;
    }
}

impl ChildServer {
    #[doc(hidden)]
    pub fn start_to_die(&mut self, step: &str, passes: u64) {
        self.start_with_crash_point(step, passes);
    }
}
