//! Reads a store while another process still has it open, so that taking over is fast.

use std::sync::Arc;

use super::{Store, StoreOptions};
use crate::engine::Engine;
use crate::recovery::{self, Loading};
use crate::{Error, Revision};

/// A store that has been read but not opened. It uses as much memory as the open store.
pub struct PreloadedStore {
    engine: Arc<dyn Engine>,
    options: StoreOptions,
    loading: Option<Box<Loading>>,
}

impl PreloadedStore {
    /// Reads what the current holder has written so far, without changing anything. Blocks. Errors
    /// are left for [`PreloadedStore::open`] to report.
    #[must_use]
    pub fn read(engine: Arc<dyn Engine>, options: StoreOptions) -> PreloadedStore {
        let loading = recovery::read_ahead(engine.as_ref(), &options);
        PreloadedStore {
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

    /// Takes the engine's lock and reads what was written since, or everything if a checkpoint has
    /// replaced what was read. Blocks.
    ///
    /// # Errors
    /// As for [`Store::open`].
    pub fn open(self) -> Result<Store, Error> {
        Store::open_from(self.engine, self.options, self.loading, None)
    }
}

impl std::fmt::Debug for PreloadedStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PreloadedStore")
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}
