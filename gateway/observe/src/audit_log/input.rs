//! One file, split into documents: lines, or indented objects that span lines.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use flate2::bufread::MultiGzDecoder;

use super::{BadLine, LogError};

/// A batch of 400 events with request and response bodies fits.
const DOCUMENT_MAX: usize = 64 << 20;
const BUFFER: usize = 128 << 10;
const STDIN: &str = "-";

pub(super) struct Input {
    path: PathBuf,
    /// `None` for a pipe.
    pub(super) size: Option<u64>,
    bytes_read: Rc<Cell<u64>>,
    reader: Option<Box<dyn BufRead>>,
    document: Vec<u8>,
    /// The lines read, and the first line of the document.
    lines: u64,
    first_line: u64,
    is_held: bool,
    is_too_long: bool,
    read_error: Option<io::Error>,
}

/// The files at these paths and below them, each once.
pub(super) fn find(paths: &[PathBuf], bytes_read: &Rc<Cell<u64>>) -> Result<Vec<Input>, LogError> {
    let (mut inputs, mut seen) = (Vec::new(), HashSet::new());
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
        inputs.push(Input {
            path,
            size,
            bytes_read: Rc::clone(bytes_read),
            reader: None,
            document: Vec::new(),
            lines: 0,
            first_line: 0,
            is_held: false,
            is_too_long: false,
            read_error: None,
        });
    }
    Ok(inputs)
}

/// A directory's files and directories, without hidden ones.
fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in directory.read_dir()? {
        let entry = entry?;
        let (path, is_hidden) = (
            entry.path(),
            entry.file_name().as_encoded_bytes().starts_with(b"."),
        );
        if !is_hidden && (path.is_file() || path.is_dir()) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

struct Counted(Box<dyn Read>, Rc<Cell<u64>>);

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.set(self.1.get() + length as u64);
        Ok(length)
    }
}

impl Input {
    fn open(&self) -> io::Result<Box<dyn BufRead>> {
        let raw: Box<dyn Read> = if self.path == Path::new(STDIN) {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(&self.path)?)
        };
        let mut reader =
            BufReader::with_capacity(BUFFER, Counted(raw, Rc::clone(&self.bytes_read)));
        let unsupported = |why: &str| Err(io::Error::other(why));
        match reader.fill_buf()? {
            [0x1f, 0x8b, ..] => {
                let decoder = MultiGzDecoder::new(reader);
                Ok(Box::new(BufReader::with_capacity(BUFFER, decoder)))
            }
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
                unsupported("it is UTF-16; convert it with `iconv -f UTF-16 -t UTF-8`")
            }
            [0x28, 0xb5, 0x2f, 0xfd, ..]
            | [0xfd, b'7', b'z', b'X', ..]
            | [b'B', b'Z', b'h', ..]
            | [b'P', b'K', 3, 4, ..] => {
                unsupported("only gzip compression is supported; unpack it first")
            }
            _ => Ok(Box::new(reader)),
        }
    }

    /// Moves to the next document. False at the end, which closes the file.
    pub(super) fn advance(&mut self) -> Result<bool, LogError> {
        if std::mem::take(&mut self.is_held) {
            return Ok(true);
        }
        if self.reader.is_none() {
            self.reader = Some(self.open().map_err(LogError::at(&self.path))?);
        }
        let found = self.read_document().unwrap_or_else(|error| {
            self.read_error = Some(error);
            false
        });
        if !found {
            (self.reader, self.document) = (None, Vec::new());
        }
        Ok(found)
    }

    fn read_document(&mut self) -> io::Result<bool> {
        loop {
            self.document.clear();
            self.first_line = self.lines + 1;
            if !self.read_line()? {
                return Ok(false);
            }
            if self.document.starts_with(b"\xef\xbb\xbf") {
                self.document.drain(..3);
            }
            match self.document.trim_ascii() {
                // The brackets of an indented array, whose items are read one by one.
                b"" | b"[" | b"]" => {}
                b"{" => return self.read_indented().map(|()| true),
                _ => return Ok(true),
            }
        }
    }

    /// Reads up to the closing brace that is indented like the opening one.
    fn read_indented(&mut self) -> io::Result<()> {
        let indentation = |line: &[u8]| line.len() - line.trim_ascii_start().len();
        let outer = indentation(&self.document);
        loop {
            // A lone brace among JSON lines is a truncated line, and must not swallow the others.
            let reader = self.reader.as_mut().map(|it| it.fill_buf()).transpose()?;
            if reader.is_some_and(|next| next.starts_with(b"{")) {
                return Ok(());
            }
            let start = self.document.len();
            if !self.read_line()? {
                return Ok(());
            }
            let line = self.document.get(start..).unwrap_or_default();
            if indentation(line) <= outer && line.trim_ascii_start().starts_with(b"}") {
                return Ok(());
            }
        }
    }

    /// Appends a line. What exceeds the limit is dropped, with all of the document before it.
    fn read_line(&mut self) -> io::Result<bool> {
        let Some(reader) = &mut self.reader else {
            return Ok(false);
        };
        let length = reader
            .by_ref()
            .take(DOCUMENT_MAX as u64)
            .read_until(b'\n', &mut self.document)?;
        self.lines += 1;
        if self.document.len() >= DOCUMENT_MAX {
            if !self.document.ends_with(b"\n") {
                reader.skip_until(b'\n')?;
            }
            self.is_too_long = true;
            self.document = b"...".to_vec();
        }
        Ok(length > 0)
    }

    /// The current document; empty if it was too long.
    pub(super) fn text(&self) -> Cow<'_, str> {
        if self.is_too_long {
            return Cow::Borrowed("");
        }
        // The first check is several times faster than the lossy conversion.
        str::from_utf8(&self.document)
            .map_or_else(|_| String::from_utf8_lossy(&self.document), Cow::from)
    }

    /// Makes the next `advance` stay on this document.
    pub(super) fn hold(&mut self) {
        self.is_held = true;
    }

    pub(super) fn rewind(&mut self) {
        (self.reader, self.document, self.read_error) = (None, Vec::new(), None);
        (self.lines, self.is_too_long) = (0, false);
    }

    pub(super) fn take_size_error(&mut self) -> Option<String> {
        let why = "the JSON document is larger than 64 MiB; put its events on separate lines with `jq -c`";
        std::mem::take(&mut self.is_too_long).then(|| why.to_owned())
    }

    pub(super) fn take_read_error(&mut self) -> Option<String> {
        self.read_error.take().map(|it| it.to_string())
    }

    pub(super) fn bad_line(&self, error: String) -> BadLine {
        BadLine {
            file: self.path.display().to_string(),
            line: self.first_line,
            error,
        }
    }
}
