//! Replaces a file so that it holds either its old or its new content, also after a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Creates missing directories. Only the owner can read the file. Blocking.
///
/// # Errors
/// The file could not be written or synced.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // The PID keeps the name unique during a handover, when two processes can write at once.
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let new = Path::new(&name);
    let written = (|| {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(new, path)?;
        // The rename is durable only after the directory is synced.
        match path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => File::open(folder)?.sync_all(),
            _ => Ok(()),
        }
    })();
    if written.is_err() {
        // A partial file is useless, and takes space on what may be a full disk.
        let _ = fs::remove_file(new);
    }
    written
}
