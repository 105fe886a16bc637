//! Public items that remain only so that programs written against earlier releases compile.

#![expect(deprecated, reason = "these items refer to each other")]

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body::Body as HttpBody;
use tokio_util::sync::CancellationToken;
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use crate::body::{Body, BodyError};
use crate::context::{Cancellation, RequestContext};
use crate::net::certificate::parse_shallow;
use crate::net::file_or_inline::FileOrInline;
use crate::request::RequestInfo;
use crate::runtime::memory::{Level, Memory, Source};
use crate::tunnel::Traffic;

pub use crate::body::BodyObserver as Witness;
pub use crate::context::Cancellation as Tether;
pub use crate::json::{Parsed as Written, deeply_nested as abyss};
pub use crate::runtime::drain::LongRunningKind as Carries;
pub use crate::runtime::memory::{
    Reservation as Newcomer, reclaim_periodically as give_back, trigger_collection as stir,
};

/// The former name of [`crate::tunnel`].
pub mod tenure {
    pub use crate::tunnel::{Traffic, TunnelGuard as Tenure};
}

/// The former name of [`crate::runtime::log_limit`].
pub mod ration {
    pub use crate::runtime::log_limit::{LogRateLimit as Ration, may_warn};
}

/// The former name of [`crate::runtime::workers`].
pub mod lanes {
    pub use crate::runtime::workers::{WorkerId as Lane, all, here, open, spawn};
}

/// The former name of [`crate::net::file_or_inline`].
pub mod material {
    pub use crate::net::file_or_inline::FileOrInline as Material;
}

impl FileOrInline {
    /// The former name of [`FileOrInline::location`].
    #[deprecated(note = "use `location`")]
    #[must_use]
    pub fn place(&self) -> &Path {
        self.location()
    }
}

impl Source {
    /// The former name of `cgroup`.
    #[deprecated(note = "use `cgroup`")]
    pub fn group() -> Option<Self> {
        Self::cgroup()
    }
}

impl Cancellation {
    /// The former name of [`Cancellation::revoke`].
    #[deprecated(note = "use `revoke`")]
    pub fn disown(&self) {
        self.revoke();
    }

    /// The former name of [`Cancellation::is_revoked`].
    #[deprecated(note = "use `is_revoked`")]
    #[must_use]
    pub fn is_disowned(&self) -> bool {
        self.is_revoked()
    }
}

impl Memory {
    /// The former name of [`Memory::unlimited`].
    #[deprecated(note = "use `unlimited`")]
    #[must_use]
    pub fn boundless() -> Arc<Self> {
        Self::unlimited()
    }

    /// The former name of `record_sample`.
    #[deprecated(note = "use `record_sample`")]
    #[doc(hidden)]
    pub fn note(&self, used: u64, level: Level) {
        self.record_sample(used, level);
    }
}

impl RequestContext {
    /// The former name of [`RequestContext::close_token`].
    #[deprecated(note = "use `close_token`")]
    #[must_use]
    pub fn ending(&self) -> CancellationToken {
        self.close_token()
    }

    /// The former name of [`RequestContext::abort_token`].
    #[deprecated(note = "use `abort_token`")]
    #[must_use]
    pub fn closing(&self) -> CancellationToken {
        self.abort_token()
    }
}

impl Traffic {
    /// The former name of `record_end`.
    #[deprecated(note = "use `record_end`")]
    #[doc(hidden)]
    pub fn over(&self, reason: &'static str) {
        self.record_end(reason);
    }
}

impl RequestInfo {
    /// The former name of [`RequestInfo::query_error`].
    #[deprecated(note = "use `query_error`")]
    #[must_use]
    pub fn query_fault(&self) -> Option<&'static str> {
        self.query_error()
    }
}

/// A body that can be told how many bytes its client can take.
#[deprecated(note = "the listener does not pace bodies; use `Body::boxed`")]
pub trait Paced: HttpBody<Data = Bytes, Error = BodyError> + Send + Unpin {
    /// The client can take `room` more bytes.
    fn offer(&mut self, room: u64);
}

impl std::fmt::Debug for dyn Paced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Paced")
    }
}

impl Body {
    /// Tells a paced body how many bytes its client can take. Other bodies ignore it.
    #[deprecated(note = "the listener does not pace bodies; remove the call")]
    pub fn offer(&mut self, room: u64) {
        match self {
            Body::Paced(paced) => paced.offer(room),
            Body::Watched(watched) => watched.inner.offer(room),
            Body::Empty | Body::Full(_) | Body::Incoming(_) | Body::Boxed(_) => {}
        }
    }
}

/// Parses `der` if it is a version 1 certificate.
pub fn parse_v1(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse_shallow(der).filter(|parsed| parsed.version() == X509Version::V1)
}
