//! The audit file: appended to, rotated by size, old ones removed.
//!
//! As with a kube-apiserver, the name of a rotated file has the time of its rotation: `audit.log`
//! becomes `audit-2026-01-31T13-00-00.000.log`. A write error does not stop the process. It is
//! logged once, the lost events are counted, and writing is tried again with each event. No partial
//! line is left in a file. Standard output, pipes and devices are never rotated.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::event::{AdminChange, Event};
use super::format;
use super::policy::Policy;
use super::recorder::Sink;

/// The path that stands for standard output, as in kube-apiserver's `--audit-log-path`.
const STDOUT: &str = "-";

/// Lines are written once this many bytes have gathered, or at the end of a batch.
const BUFFER_BYTES: usize = 64 * 1024;

/// A full disk still takes the short lines that fit into the file's last block. A failure is
/// therefore logged again only after more than a block has been written.
const RECOVERY_BYTES: usize = 64 * 1024;

/// The path of the audit file, its rotation and its policy.
#[derive(Clone, Debug)]
pub struct FileOptions {
    /// The file, or `-` for standard output.
    pub path: PathBuf,
    /// Its size at which it is rotated.
    pub bytes_max: u64,
    /// Rotated files that are kept.
    pub backups_max: usize,
    /// Selects the events to write, among them the starts of watches.
    pub policy: Option<Policy>,
}

/// Writes events to a file.
pub struct FileSink {
    options: FileOptions,
    is_rotated: bool,
    file: Option<File>,
    /// The file's size, with the buffer.
    written: u64,
    failure: Option<String>,
    /// The bytes to write before another failure is logged.
    until_recovered: usize,
    /// The line being written. The buffer is reused.
    text: Vec<u8>,
    /// Whole lines that are not in the file yet.
    buffer: Vec<u8>,
    lost: u64,
}

impl FileSink {
    /// Opens the file for appending, and creates its directory if needed.
    ///
    /// # Errors
    /// When it cannot be opened; a wrong path is then known at start and not at the first request.
    pub fn open(options: FileOptions) -> std::io::Result<Self> {
        let (file, written) = open(&options.path)?;
        Ok(FileSink {
            is_rotated: can_rotate(&options.path, &file)?,
            options,
            file: Some(file),
            written,
            failure: None,
            until_recovered: 0,
            text: Vec::new(),
            buffer: Vec::new(),
            lost: 0,
        })
    }

    /// Its options, if it writes regular files, which can be read again.
    pub(crate) fn rotated_options(&self) -> Option<&FileOptions> {
        self.is_rotated.then_some(&self.options)
    }

    fn line(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.text.clear();
        write(&mut self.text);
        let length = self.text.len() as u64;
        if self.is_rotated && self.written > 0 && self.written + length > self.options.bytes_max {
            self.flush();
            // After a failure, the size is known only once the file is open again.
            if self.file.is_some() {
                self.rotate();
            }
        }
        if let Err(error) = self.reopen() {
            self.lost += 1;
            return self.fail(&error);
        }
        self.buffer.extend_from_slice(&self.text);
        self.written += length;
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush();
        }
    }

    fn fail(&mut self, error: &std::io::Error) {
        let path = self.options.path.display();
        if self.until_recovered == 0 {
            tracing::error!(%path, %error, "audit events cannot be written");
        }
        self.failure = Some(format!("{path} cannot be written: {error}"));
        self.until_recovered = RECOVERY_BYTES;
        self.file = None;
    }

    fn reopen(&mut self) -> std::io::Result<()> {
        if self.file.is_none() {
            let (file, written) = open(&self.options.path)?;
            self.is_rotated = can_rotate(&self.options.path, &file)?;
            self.file = Some(file);
            self.written = written;
        }
        Ok(())
    }

    /// Starts a new file. If the old one cannot be renamed, writing continues there. Neither that
    /// nor a failure to remove a file loses an event.
    fn rotate(&mut self) {
        // The size is reset even if the rotation fails, so the next try comes after as many bytes.
        self.written = 0;
        let path = &self.options.path;
        if let Err(error) = std::fs::rename(path, rotated_name(path)) {
            tracing::error!(path = %path.display(), %error, "the audit file cannot be rotated");
            return;
        }
        self.file = None;
        if let Err(error) = self.remove_surplus() {
            tracing::warn!(path = %path.display(), %error, "an old audit file cannot be removed");
        }
    }

    fn remove_surplus(&self) -> std::io::Result<()> {
        let old = rotated_files(&self.options.path)?;
        let surplus = old.len().saturating_sub(self.options.backups_max);
        let removed = old.iter().take(surplus).map(std::fs::remove_file);
        // A file that cannot be removed does not keep the others from being removed.
        removed.fold(Ok(()), std::io::Result::and)
    }
}

impl Sink for FileSink {
    fn event(&mut self, event: &Event) {
        let is_selected = match &self.options.policy {
            Some(policy) => policy.selects(event),
            // What no apiserver serves is in no other audit log, so its start is written too.
            None => !event.is_stream_start() || event.endpoint.is_none(),
        };
        if is_selected {
            self.line(|out| format::line(out, event));
        }
    }

    fn wants_responses(&self) -> bool {
        true
    }

    fn admin(&mut self, change: &AdminChange) {
        self.line(|out| format::admin_line(out, change));
    }

    fn flush(&mut self) {
        let Some(file) = self.file.as_mut().filter(|_| !self.buffer.is_empty()) else {
            return;
        };
        match write_lines(file, &self.buffer) {
            Ok(()) => {
                self.until_recovered = self.until_recovered.saturating_sub(self.buffer.len());
                self.failure = None;
            }
            Err((lost, error)) => {
                self.lost += lost;
                self.fail(&error);
            }
        }
        self.buffer.clear();
    }

    fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    fn failure(&self) -> Option<String> {
        self.failure.clone()
    }
}

impl Drop for FileSink {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Fails with the number of lines that were lost, after it has removed a partial one.
fn write_lines(file: &mut File, lines: &[u8]) -> Result<(), (u64, std::io::Error)> {
    let mut done = 0;
    let error = loop {
        match lines
            .get(done..)
            .filter(|rest| !rest.is_empty())
            .map(|rest| file.write(rest))
        {
            None => return Ok(()),
            Some(Ok(0)) => break ErrorKind::WriteZero.into(),
            Some(Ok(bytes)) => done += bytes,
            Some(Err(error)) if error.kind() == ErrorKind::Interrupted => {}
            Some(Err(error)) => break error,
        }
    };
    let (written, rest) = lines.split_at(done);
    let partial = written
        .iter()
        .rev()
        .take_while(|byte| **byte != b'\n')
        .count();
    if partial > 0 {
        // A pipe cannot take anything back.
        let _ = truncate_by(file, partial as u64);
    }
    Err((
        rest.split_inclusive(|byte| *byte == b'\n').count() as u64,
        error,
    ))
}

fn truncate_by(file: &mut File, bytes: u64) -> std::io::Result<()> {
    let end = file.stream_position()?;
    // During an upgrade, the other process may have appended its own lines.
    if file.metadata()?.len() == end {
        let start = file.seek(SeekFrom::Start(end.saturating_sub(bytes)))?;
        file.set_len(start)?;
    }
    Ok(())
}

fn can_rotate(path: &Path, file: &File) -> std::io::Result<bool> {
    // `/dev/stdout` is a link, and leads to a regular file when the output is redirected.
    let is_descriptor =
        path.is_symlink() && (path.starts_with("/dev") || path.starts_with("/proc"));
    Ok(path != Path::new(STDOUT) && !is_descriptor && file.metadata()?.is_file())
}

fn open(path: &Path) -> std::io::Result<(File, u64)> {
    if path == Path::new(STDOUT) {
        let file = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        return Ok((file, 0));
    }
    if let Some(directory) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(directory)?;
    }
    // URIs contain the commands of exec sessions. The group may read, for log shippers.
    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(path)?;
    let length = file.metadata()?.len();
    Ok((file, length))
}

fn parts(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| {
        part.map(|p| p.to_string_lossy().into_owned())
            .unwrap_or_default()
    };
    let extension = match text(path.extension()) {
        empty if empty.is_empty() => empty,
        extension => format!(".{extension}"),
    };
    (format!("{}-", text(path.file_stem())), extension)
}

fn rotated_name(path: &Path) -> PathBuf {
    let (stem, extension) = parts(path);
    let micros = i64::try_from(sluice_core::runtime::clock::wall().as_micros()).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX);
    path.with_file_name(format!(
        "{stem}{}{extension}",
        time.strftime("%Y-%m-%dT%H-%M-%S.%6f")
    ))
}

/// The rotated files of the log at `path`, oldest first.
pub(crate) fn rotated_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    let (stem, extension) = parts(path);
    let folder = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let middle = name
            .strip_prefix(&stem)
            .and_then(|n| n.strip_suffix(&extension));
        if middle.is_some_and(|m| m.starts_with("20") && m.contains('T')) {
            found.push(entry.path());
        }
    }
    // Names sort by time.
    found.sort();
    Ok(found)
}
