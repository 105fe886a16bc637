//! The etcd client's types, from `sluice-metastore-client`.

pub use sluice_metastore_client::{Access, AccessError, TlsFiles};
#[doc(hidden)]
pub use sluice_metastore_client::{Address, one_watch};

#[doc(hidden)]
#[expect(deprecated, reason = "its path in earlier releases")]
pub use crate::compat::open;
