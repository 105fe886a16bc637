//! Finds the files of a log, and unpacks gzip and tar. Formats are recognized by content, not by name.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use super::LogError;
use super::skip::Skip;

const STDIN: &str = "-";

/// A compressed archive of compressed files has three layers.
const LAYERS_MAX: u8 = 6;

/// One tar header, which is the longest signature.
const SIGNATURE_BYTES: u64 = 512;
const TAR_MAGIC: std::ops::Range<usize> = 257..262;

pub(super) struct Input {
    path: PathBuf,
    /// `None` for a pipe.
    pub(super) size: Option<u64>,
}

/// A file, or one file of an archive.
pub(super) enum Member<'a> {
    Text(&'a mut dyn Read),
    Unsupported(Skip),
    Broken(io::Error),
}

/// Takes each member with its name.
type Visit<'a> = dyn FnMut(&str, Member<'_>) + 'a;

/// The files at these paths and below them, each once.
pub(super) fn find(paths: &[PathBuf]) -> Result<Vec<Input>, LogError> {
    let mut inputs = Vec::new();
    let mut seen = HashSet::new();
    let mut pending: Vec<PathBuf> = paths.iter().rev().cloned().collect();
    while let Some(path) = pending.pop() {
        let mut size = None;
        if path != Path::new(STDIN) {
            let metadata = path.metadata().map_err(LogError::at(&path))?;
            if !seen.insert((metadata.dev(), metadata.ino())) {
                continue;
            }
            if metadata.is_dir() {
                pending.extend(
                    children(&path)
                        .map_err(LogError::at(&path))?
                        .into_iter()
                        .rev(),
                );
                continue;
            }
            size = metadata.is_file().then_some(metadata.len());
        }
        inputs.push(Input { path, size });
    }
    Ok(inputs)
}

/// A directory's files and directories, without hidden ones.
fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in directory.read_dir()? {
        let entry = entry?;
        let path = entry.path();
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_hidden && (path.is_file() || path.is_dir()) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

impl Input {
    /// Visits the file or its members. `on_read` gets the length of each read, and returns whether
    /// to go on.
    pub(super) fn unpack(
        &self,
        on_read: &dyn Fn(usize) -> bool,
        visit: &mut Visit<'_>,
    ) -> Result<(), LogError> {
        let raw: Box<dyn Read> = if self.path == Path::new(STDIN) {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(&self.path).map_err(LogError::at(&self.path))?)
        };
        let name = self.path.display().to_string();
        unpack(&name, &mut Counted { raw, on_read }, 0, visit);
        Ok(())
    }
}

/// Reports the length of each read, and ends the input if `on_read` returns false.
struct Counted<'a> {
    raw: Box<dyn Read>,
    on_read: &'a dyn Fn(usize) -> bool,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.raw.read(buffer)?;
        Ok(if (self.on_read)(length) { length } else { 0 })
    }
}

fn unpack(name: &str, reader: &mut dyn Read, layer: u8, visit: &mut Visit<'_>) {
    if layer > LAYERS_MAX {
        return visit(name, Member::Unsupported(Skip::TooDeep));
    }
    let mut signature = Vec::new();
    if let Err(error) = reader.take(SIGNATURE_BYTES).read_to_end(&mut signature) {
        visit(name, Member::Text(&mut signature.as_slice()));
        return visit(name, Member::Broken(error));
    }
    let mut whole = signature.as_slice().chain(reader);
    let is_tar = signature.get(TAR_MAGIC) == Some(b"ustar") && signature.contains(&0);
    if signature.starts_with(&[0x1f, 0x8b]) {
        unpack(name, &mut MultiGzDecoder::new(whole), layer + 1, visit);
    } else if let Some(why) = unsupported(&signature) {
        visit(name, Member::Unsupported(why));
    } else if !is_tar {
        visit(name, Member::Text(&mut whole));
    } else if let Err(error) = unpack_tar(name, &mut whole, layer, visit) {
        visit(name, Member::Broken(error));
    }
}

fn unpack_tar(
    name: &str,
    reader: &mut dyn Read,
    layer: u8,
    visit: &mut Visit<'_>,
) -> io::Result<()> {
    for entry in tar::Archive::new(reader).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let kind = entry.header().entry_type();
        // macOS adds a hidden file of metadata for each file.
        let file_name = path.file_name().unwrap_or_default();
        if (kind.is_file() || kind.is_gnu_sparse())
            && !file_name.as_encoded_bytes().starts_with(b".")
        {
            unpack(
                &format!("{name}/{}", path.display()),
                &mut entry,
                layer + 1,
                visit,
            );
        }
    }
    Ok(())
}

fn unsupported(signature: &[u8]) -> Option<Skip> {
    let (name, command) = match signature {
        [b'P', b'K', 3, 4, ..] => ("zip", "unzip FILE -d converted"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => ("zstd", "zstd -dc FILE > converted"),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => ("xz", "xz -dc FILE > converted"),
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => ("bzip2", "bzip2 -dc FILE > converted"),
        _ => return None,
    };
    Some(Skip::Unsupported { name, command })
}
