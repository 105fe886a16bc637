//! Owner-only permissions for files and directories, since a store's files contain every secret.
//!
//! They apply only to what the store creates. Existing paths keep their modes.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

pub(crate) const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;

/// Durably creates a directory and its missing parents.
pub(crate) fn make_folder(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|it| !it.is_dir()).count();
    DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_MODE)
        .create(&path)?;
    // A new directory is durable only once its parent has been synced.
    let mut changed = path.ancestors().skip(1).take(missing);
    changed.try_for_each(|parent| File::open(parent)?.sync_all())
}
