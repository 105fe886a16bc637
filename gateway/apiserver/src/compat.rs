//! The names of earlier releases.

use sluice_core::status::Refusal;
use sluice_metastore::Revision;

use crate::object::JsonPrefix;
use crate::resource::ResourceKind;
use crate::storage::Storage;

pub use crate::object::JsonPrefix as Opening;
pub use crate::reviews::RESPONSE_STATUS as ANSWERED;
pub use crate::storage::ClockAndRandom as Sources;

impl JsonPrefix {
    /// The former name of [`JsonPrefix::standalone`].
    #[deprecated(note = "use `standalone`")]
    #[must_use]
    pub fn alone(kind: &ResourceKind) -> Self {
        Self::standalone(kind)
    }
}

impl Storage {
    /// The former name of [`Storage::wait_for_revision`].
    ///
    /// # Errors
    /// A retryable 504 if the version is not reached in time.
    #[deprecated(note = "use `wait_for_revision`")]
    pub async fn reach(&self, version: Revision) -> Result<(), Refusal> {
        self.wait_for_revision(version).await
    }
}
