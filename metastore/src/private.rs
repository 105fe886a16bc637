//! Files and folders for their owner alone: whoever reads a store's files reads every secret in it.
//!
//! Only what is made here gets these modes; what an operator has made stays as it is.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Of a new file.
pub(crate) const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;

/// Makes a folder and those above it that are missing, durably.
pub(crate) fn make_folder(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|it| !it.is_dir()).count();
    DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_MODE)
        .create(&path)?;
    let mut changed = path.ancestors().skip(1).take(missing);
    changed.try_for_each(|parent| File::open(parent)?.sync_all())
}
