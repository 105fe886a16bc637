//! The one file in a replica's data directory: which store it belongs to, and the last log position
//! that it saw. With it, a start detects the wrong engine, or one that has lost writes.

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use sluice_metastore::engine::embedded::marks_data_directory;

use crate::ReplicaError;
use crate::format::Head;

const NAME: &str = "sluice.replica";
const MAGIC: &str = "sluice-replica-1";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) store_id: String,
    pub(crate) position: u64,
}

impl Marker {
    pub(crate) fn of(head: &Head) -> Self {
        Marker {
            store_id: head.store_id.clone(),
            position: head.end.position,
        }
    }

    /// Checks that `head` belongs to the same store, and is not behind this marker.
    pub(crate) fn check(&self, head: Option<&Head>, dir: &Path) -> Result<(), ReplicaError> {
        let Marker { store_id, position } = self;
        let problem = match head {
            None => format!(
                "the engine is empty, but this replica belongs to store {store_id}: check the engine's endpoints and the store name"
            ),
            Some(head) if head.store_id != *store_id => format!(
                "the engine holds store {}, but this replica belongs to store {store_id}: check the engine's endpoints and the store name",
                head.store_id
            ),
            Some(head) if head.end.position < *position => format!(
                "the log in the engine has gone back from position {position} to {}, so acknowledged writes are lost: restore a snapshot with --bump-revision",
                head.end.position
            ),
            Some(_) => return Ok(()),
        };
        Err(ReplicaError::Fatal(format!(
            "{problem}. To accept the engine as it is, delete {} and restart",
            dir.join(NAME).display()
        )))
    }

    /// Replaces the file atomically. Blocks.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), ReplicaError> {
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            let temporary = dir.join(format!("{NAME}.tmp"));
            let mut file = File::create(&temporary)?;
            file.write_all(format!("{MAGIC} {} {}\n", self.store_id, self.position).as_bytes())?;
            file.sync_all()?;
            fs::rename(temporary, dir.join(NAME))
        };
        write().map_err(|error| {
            ReplicaError::Invalid(format!(
                "cannot write {}: {error}",
                dir.join(NAME).display()
            ))
        })
    }
}

/// Reads the marker; `None` for a new replica.
pub(crate) fn load(dir: &Path) -> Result<Option<Marker>, ReplicaError> {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    if entries.any(|it| marks_data_directory(&it.file_name().to_string_lossy())) {
        return Err(ReplicaError::Invalid(format!(
            "{} holds a store of the embedded engine, which a replica does not read: restore a snapshot of it into the engine, and give the replica an empty directory",
            dir.display()
        )));
    }
    let path = dir.join(NAME);
    let unreadable = |why: &dyn std::fmt::Display| {
        ReplicaError::Invalid(format!("cannot read {}: {why}", path.display()))
    };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(&error)),
    };
    if let [MAGIC, store_id, position] = *text.split_whitespace().collect::<Vec<_>>()
        && let Ok(position) = position.parse()
    {
        let store_id = store_id.to_owned();
        return Ok(Some(Marker { store_id, position }));
    }
    Err(unreadable(
        &"unknown format; delete it to join the store as a new replica",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        let (path, text) = (
            dir.path().join("sluice.replica"),
            "sluice-replica-1 a-b 42\n",
        );
        fs::write(&path, text).unwrap();
        let marker = load(dir.path()).unwrap().unwrap();
        assert_eq!((marker.store_id.as_str(), marker.position), ("a-b", 42));
        marker.save(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
        fs::write(&path, "sluice-replica-2 a-b 42\n").unwrap();
        assert!(load(dir.path()).is_err());
    }

    #[test]
    fn the_directory_of_an_embedded_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("sluice.lock"), "").unwrap();
        let error = load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("restore a snapshot"), "{error}");
    }
}
