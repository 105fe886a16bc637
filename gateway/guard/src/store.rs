//! A cluster's ledger, and its file `guards/CLUSTER.json` in `stateDir`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_core::atomic_file;
use sluice_core::runtime::log_limit::may_warn;

use crate::rules::Ledger;
use crate::shared::{SharedSpec, Sharing};

/// The state of one cluster's guards. It outlives reloads.
pub struct Store {
    ledger: Arc<Ledger>,
    file: Option<PathBuf>,
    pub(crate) sharing: Option<Sharing>,
    /// The revision in the file. Held while writing, so that an older one cannot overtake.
    saved: Mutex<u64>,
}

impl Store {
    /// Loads the ledger of `cluster`, or starts an empty one. Blocking; writes nothing.
    ///
    /// # Errors
    /// The file and what is wrong with it. Starting without it would silently clear latches.
    pub fn open(
        state_dir: Option<&Path>,
        cluster: &str,
    ) -> Result<Arc<Self>, (PathBuf, io::Error)> {
        Store::open_shared(state_dir, cluster, None)
    }

    /// As [`Store::open`]. With `shared`, the file holds a copy of what replicas share.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_shared(
        state_dir: Option<&Path>,
        cluster: &str,
        shared: Option<SharedSpec>,
    ) -> Result<Arc<Self>, (PathBuf, io::Error)> {
        let file = state_dir.map(|it| it.join("guards").join(format!("{cluster}.json")));
        let ledger = match &file {
            Some(path) => load(path).map_err(|error| (path.clone(), error))?,
            None => Ledger::default(),
        };
        ledger.set_shared(shared.is_some());
        let ledger = Arc::new(ledger);
        Ok(Arc::new(Store {
            sharing: shared.map(|spec| Sharing::new(spec, Arc::clone(&ledger))),
            ledger,
            file,
            saved: Mutex::new(0),
        }))
    }

    /// The ledger to compile the guards over.
    #[must_use]
    pub fn ledger(&self) -> Arc<Ledger> {
        Arc::clone(&self.ledger)
    }

    /// Writes the ledger to disk if it has changed.
    pub(crate) async fn save(self: &Arc<Self>) -> io::Result<()> {
        let Some(file) = self.file.clone() else {
            return Ok(());
        };
        let store = Arc::clone(self);
        let write = move || {
            let mut saved = store.saved.lock();
            let Some((revision, bytes)) = store.ledger.save(*saved) else {
                return Ok(());
            };
            atomic_file::write(&file, &bytes).inspect_err(|error| {
                if may_warn() {
                    let file = file.display();
                    tracing::error!(%error, %file, "cannot save guard state; a restart would lose it");
                }
            })?;
            *saved = revision;
            Ok(())
        };
        tokio::task::spawn_blocking(write).await?
    }
}

fn load(path: &Path) -> io::Result<Ledger> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Ledger::default()),
        read => Ledger::load(&read?).map_err(|why| {
            io::Error::other(format!(
                "{why}; remove the file to clear this cluster's guard latches"
            ))
        }),
    }
}
