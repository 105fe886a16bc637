//! A store that is read while another process still has it, so that opening it takes moments.

use std::sync::Arc;

use super::{Store, StoreOptions};
use crate::engine::Engine;
use crate::recovery::{self, Loading};
use crate::{Error, Revision};

/// A store that is not open yet, and of which all was read that there was. Takes as much memory as
/// the open store.
pub struct StoreAhead {
    engine: Arc<dyn Engine>,
    options: StoreOptions,
    loading: Option<Box<Loading>>,
}

impl StoreAhead {
    /// Reads what the holder of `engine`'s data has written so far, and changes nothing. Blocks until
    /// that is done. What cannot be read is left for [`StoreAhead::open`] to read, and to complain of.
    #[must_use]
    pub fn read(engine: Arc<dyn Engine>, options: StoreOptions) -> StoreAhead {
        let loading = recovery::read_ahead(engine.as_ref(), &options);
        StoreAhead {
            engine,
            options,
            loading,
        }
    }

    /// The revision that was read up to; `None` when nothing was read.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        self.loading.as_ref().map(|loading| loading.revision())
    }

    /// Takes the engine's lock and reads what has come since; all of it anew, where what was read has
    /// been replaced by a checkpoint meanwhile. Blocks until that is done.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open(self) -> Result<Store, Error> {
        Store::open_from(self.engine, self.options, self.loading, None)
    }
}

impl std::fmt::Debug for StoreAhead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreAhead")
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}
