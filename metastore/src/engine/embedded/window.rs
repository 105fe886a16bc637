//! A sliding buffer over a file, so that recovery reads large pieces and holds one at a time.

use std::io;

use super::files::File;

/// The size of one read: enough to amortize system calls, and small compared with a segment.
const WINDOW_BYTES: usize = 1 << 20;

/// A buffered view of a file. It grows to the largest range requested.
pub(super) struct Window<'a> {
    file: &'a dyn File,
    /// The file's length when the window was created.
    bytes: u64,
    buffer: Vec<u8>,
    /// The file offset of the buffer.
    start: u64,
}

impl<'a> Window<'a> {
    pub(super) fn new(file: &'a dyn File) -> io::Result<Self> {
        Ok(Window {
            file,
            bytes: file.len()?,
            buffer: Vec::new(),
            start: 0,
        })
    }

    /// The file's length.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns `count` bytes at `offset`, or `None` if the file is too short.
    pub(super) fn view(&mut self, offset: u64, count: usize) -> io::Result<Option<&[u8]>> {
        let end = offset.checked_add(count as u64);
        if end.is_none_or(|end| end > self.bytes) {
            return Ok(None);
        }
        if !self.holds(offset, count) {
            let left = usize::try_from(self.bytes - offset).unwrap_or(usize::MAX);
            self.buffer.resize(left.min(count.max(WINDOW_BYTES)), 0);
            self.start = offset;
            let filled = self.file.read_at(&mut self.buffer, offset)?;
            self.buffer.truncate(filled);
            crate::engine::progress::add(filled);
        }
        let skip = usize::try_from(offset - self.start).unwrap_or(usize::MAX);
        Ok(self.buffer.get(skip..).and_then(|rest| rest.get(..count)))
    }

    fn holds(&self, offset: u64, count: usize) -> bool {
        let end = self.start + self.buffer.len() as u64;
        offset >= self.start && offset + count as u64 <= end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::progress::loaded_bytes;

    #[test]
    fn reads_count_as_progress() {
        let file = tempfile::tempfile().unwrap();
        let before = loaded_bytes();
        file.set_len(100).unwrap();
        Window::new(&file).unwrap().view(0, 1).unwrap();
        assert!(loaded_bytes() >= before + 100);
    }
}
