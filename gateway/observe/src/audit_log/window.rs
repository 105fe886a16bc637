//! A buffer over a file that keeps the text from a mark on, so that a value can be parsed after its
//! end was found, and lines can be read again after a syntax error.

use std::io::{self, Read};

/// The most text after the mark. An event with request and response bodies has a few MiB.
const PENDING_MAX: usize = 64 << 20;

/// A longer line is returned in parts.
const LINE_MAX: usize = 1 << 20;

const CHUNK: u64 = 128 << 10;

pub(super) struct Window<'a> {
    /// Returns valid UTF-8.
    reader: &'a mut dyn Read,
    buffer: Vec<u8>,
    mark: usize,
    /// What `read` returns next.
    position: usize,
    /// The number of the mark's line, from 1.
    pub(super) line: u64,
    is_at_end: bool,
    /// Why the file ended early.
    pub(super) error: Option<io::Error>,
}

impl<'a> Window<'a> {
    pub(super) fn new(reader: &'a mut dyn Read) -> Self {
        Window {
            reader,
            buffer: Vec::new(),
            mark: 0,
            position: 0,
            line: 1,
            is_at_end: false,
            error: None,
        }
    }

    fn fill(&mut self) -> bool {
        if self.is_at_end {
            return false;
        }
        self.buffer.drain(..self.mark);
        self.position -= self.mark;
        self.mark = 0;
        let before = self.buffer.len();
        self.error = (&mut self.reader)
            .take(CHUNK)
            .read_to_end(&mut self.buffer)
            .err();
        self.is_at_end = self.error.is_some() || self.buffer.len() == before;
        self.buffer.len() > before
    }

    fn unread(&self) -> &[u8] {
        self.buffer.get(self.mark..).unwrap_or_default()
    }

    /// The text from the mark to the end of its line, with the newline. Empty at the end of the file.
    pub(super) fn peek_line(&mut self) -> &str {
        let mut searched = 0;
        let length = loop {
            let unread = self.unread();
            if let Some(at) = memchr::memchr(b'\n', unread.get(searched..).unwrap_or_default()) {
                break searched + at + 1;
            }
            searched = unread.len();
            if searched >= LINE_MAX || !self.fill() {
                break searched;
            }
        };
        text(self.unread().get(..length).unwrap_or_default())
    }

    /// What was read since the mark.
    pub(super) fn pending(&self) -> &str {
        text(
            self.buffer
                .get(self.mark..self.position)
                .unwrap_or_default(),
        )
    }

    /// Moves the mark forward. What was read beyond it stays read.
    pub(super) fn advance(&mut self, length: usize) {
        let passed = self.unread().get(..length).unwrap_or_default();
        let newlines = memchr::memchr_iter(b'\n', passed).count();
        self.line += newlines as u64;
        self.mark += length;
        self.position = self.position.max(self.mark);
    }

    /// Moves the mark to `back` bytes before the end of what was read.
    pub(super) fn commit(&mut self, back: usize) {
        self.advance((self.position - self.mark).saturating_sub(back));
    }

    /// Moves the mark to the next line, from where reading then goes on.
    pub(super) fn skip_line(&mut self) {
        loop {
            let newline = memchr::memchr(b'\n', self.unread());
            self.advance(newline.map_or(self.unread().len(), |at| at + 1));
            if newline.is_some() || !self.fill() {
                break;
            }
        }
        self.position = self.mark;
    }
}

/// The end of the buffer may divide a character.
fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).unwrap_or_else(|_| bytes.utf8_chunks().next().map_or("", |it| it.valid()))
}

impl Read for Window<'_> {
    /// Fails only if too much is pending.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position - self.mark > PENDING_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if self.position == self.buffer.len() {
            self.fill();
        }
        let length = self
            .buffer
            .get(self.position..)
            .unwrap_or_default()
            .read(buffer)?;
        self.position += length;
        Ok(length)
    }
}
