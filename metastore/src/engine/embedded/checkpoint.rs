//! The checkpoint file, which replaces every batch up to a revision.
//!
//! It is written under a temporary name, synced and renamed. A file under its final name is
//! therefore complete, and any error in it is corruption.
//!
//! ```text
//! header  0  magic    8 bytes "SLUICECP"
//!         8  version  u32
//!        12  zeros    4 bytes
//!        16  at       u64   the revision, as in the file name
//!        24  epoch    u64
//!        32  log      u64   newest segment when it was started, 0 for none
//!        40  needs    u64   oldest segment that it does not replace, 0 if unknown
//!        48  zeros    12 bytes
//!        60  crc      u32   crc32c of the 60 bytes before
//! chunk   0  bytes    u32   below 0xffffffff
//!         4  crc      u32   crc32c, seeded with the header's, of the chunk's number (u64), its
//!                           bytes (u32) and itself
//!         8  the chunk
//! footer  0  0xffffffff u32
//!         4  crc      u32   as a chunk's, over the number of chunks, 0xffffffff and the file's
//!                           bytes before the footer
//!         8  chunks   u64
//!        16  bytes    u64   of the file before the footer
//! ```

use std::io;

use bytes::{Buf, BufMut, Bytes};
use crc32c::{crc32c, crc32c_append};

use super::files::{File, Files};
use super::io_error;
use super::window::Window;
use crate::{Error, Revision};

/// The name of a checkpoint while it is written.
pub(super) const TEMPORARY: &str = "checkpoint.tmp";
/// The format version that this build writes and reads.
pub(super) const VERSION: u32 = 1;
const MAGIC: &[u8; 8] = b"SLUICECP";
const SUFFIX: &str = ".checkpoint";
const HEADER_BYTES: usize = 64;
const CHUNK_HEADER_BYTES: usize = 8;
const FOOTER_BYTES: usize = 24;
const FOOTER_MARK: u32 = u32::MAX;
/// The size of one write, the same as the log's limit.
const WRITE_BYTES: usize = 1 << 20;
/// Sync after this many bytes, so that a log sync never waits behind a whole checkpoint.
const SYNC_BYTES: u64 = 8 << 20;

/// A checkpoint's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) at: Revision,
    pub(super) epoch: u64,
    pub(super) log_sequence: u64,
    /// The oldest segment still needed. Revisions cannot show that a segment with only housekeeping
    /// batches is missing.
    pub(super) needs_from: u64,
}

/// The metadata of a complete checkpoint, kept in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Info {
    pub(super) at: Revision,
    /// The size of its file.
    pub(super) bytes: u64,
}

/// Why a checkpoint cannot be used.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The offset and a description of the corruption.
    Damaged(u64, &'static str),
    Version(u32),
    Io(io::Error),
    /// The consumer of the chunks failed.
    Sink(Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        ReadError::Io(error)
    }
}

/// The file name of the checkpoint at a revision.
pub(super) fn name(at: Revision) -> String {
    format!("{:020}{SUFFIX}", at.get())
}

/// Parses the revision from a checkpoint's file name.
pub(super) fn revision(name: &str) -> Option<Revision> {
    let digits = name.strip_suffix(SUFFIX)?;
    let number = (digits.len() == 20).then(|| digits.parse().ok())?;
    number.map(Revision::new)
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.at.get());
        bytes.put_u64_le(self.epoch);
        bytes.put_u64_le(self.log_sequence);
        bytes.put_u64_le(self.needs_from);
        bytes.put_bytes(0, 12);
        bytes.put_u32_le(crc32c(&bytes));
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<(Self, u32), ReadError> {
        let damaged = || ReadError::Damaged(0, "the header does not match its checksum");
        let (mut fields, mut crc) = bytes
            .split_at_checked(HEADER_BYTES - 4)
            .ok_or_else(damaged)?;
        let crc = crc.try_get_u32_le().map_err(|_| damaged())?;
        if crc != crc32c(fields) || !fields.starts_with(MAGIC) {
            return Err(damaged());
        }
        fields.advance(MAGIC.len());
        let version = fields.get_u32_le();
        if version != VERSION {
            return Err(ReadError::Version(version));
        }
        fields.advance(4);
        let header = Header {
            at: Revision::new(fields.get_u64_le()),
            epoch: fields.get_u64_le(),
            log_sequence: fields.get_u64_le(),
            needs_from: fields.get_u64_le(),
        };
        Ok((header, crc))
    }
}

fn chunk_crc(seed: u32, number: u64, bytes: u32, chunk: &[u8]) -> u32 {
    let crc = crc32c_append(seed, &number.to_le_bytes());
    crc32c_append(crc32c_append(crc, &bytes.to_le_bytes()), chunk)
}

/// Writes a checkpoint durably, and returns its size and the offset of each chunk.
pub(super) fn write(
    files: &dyn Files,
    header: &Header,
    chunks: &mut dyn Iterator<Item = Result<Bytes, Error>>,
) -> Result<(u64, Vec<u64>), Error> {
    let failed = |source| io_error(files, "write", &name(header.at), source);
    let begun = CheckpointWriter::begin(files, header).map_err(failed);
    let written = begun.and_then(|mut writer| {
        let mut offsets = Vec::new();
        for chunk in chunks {
            offsets.push(writer.bytes() + CHUNK_HEADER_BYTES as u64);
            writer.chunk(&chunk?).map_err(failed)?;
        }
        Ok((writer.finish(files).map_err(failed)?, offsets))
    });
    if written.is_err() {
        // If this fails, the next recovery removes the file.
        let _ = files.remove(TEMPORARY);
    }
    written
}

/// Writes a checkpoint chunk by chunk. Recovery ignores it until it is finished.
pub(super) struct CheckpointWriter {
    out: BufferedFile,
    at: Revision,
    /// The seed of the chunk checksums.
    seed: u32,
    chunks: u64,
}

impl CheckpointWriter {
    pub(super) fn begin(files: &dyn Files, header: &Header) -> io::Result<Self> {
        let begin = header.encode();
        let mut out = BufferedFile::new(files.create(TEMPORARY)?);
        out.put(&begin)?;
        Ok(CheckpointWriter {
            out,
            at: header.at,
            seed: crc32c(begin.get(..HEADER_BYTES - 4).unwrap_or_default()),
            chunks: 0,
        })
    }

    pub(super) fn chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        // The largest length is reserved to mark the footer.
        let bytes = u32::try_from(chunk.len())
            .ok()
            .filter(|bytes| *bytes != FOOTER_MARK);
        let bytes = bytes.ok_or(io::ErrorKind::FileTooLarge)?;
        self.out.put(&bytes.to_le_bytes())?;
        let crc = chunk_crc(self.seed, self.chunks, bytes, chunk);
        self.out.put(&crc.to_le_bytes())?;
        self.out.put(chunk)?;
        self.chunks += 1;
        Ok(())
    }

    /// The bytes written so far.
    pub(super) fn bytes(&self) -> u64 {
        self.out.bytes()
    }

    /// Writes the footer, durably renames the file, and returns its size.
    pub(super) fn finish(mut self, files: &dyn Files) -> io::Result<u64> {
        let end = self.out.bytes().to_le_bytes();
        let crc = chunk_crc(self.seed, self.chunks, FOOTER_MARK, &end);
        self.out.put(&FOOTER_MARK.to_le_bytes())?;
        self.out.put(&crc.to_le_bytes())?;
        self.out.put(&self.chunks.to_le_bytes())?;
        self.out.put(&end)?;
        let bytes = self.out.finish()?;
        files.rename(TEMPORARY, &name(self.at))?;
        files.sync_names()?;
        Ok(bytes)
    }
}

/// Buffers small writes, and syncs periodically.
struct BufferedFile {
    file: Box<dyn File>,
    buffer: Vec<u8>,
    flushed: u64,
    synced: u64,
}

impl BufferedFile {
    fn new(file: Box<dyn File>) -> Self {
        BufferedFile {
            file,
            buffer: Vec::with_capacity(WRITE_BYTES),
            flushed: 0,
            synced: 0,
        }
    }

    fn bytes(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let remaining = WRITE_BYTES - self.buffer.len();
            let (now, later) = bytes.split_at(remaining.min(bytes.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
            if self.buffer.len() == WRITE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(&self.buffer, self.flushed)?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        if self.flushed - self.synced >= SYNC_BYTES {
            self.file.sync()?;
            self.synced = self.flushed;
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<u64> {
        self.flush()?;
        self.file.sync()?;
        Ok(self.flushed)
    }
}

/// Reads only the header of a checkpoint.
pub(super) fn peek(files: &dyn Files, name: &str) -> Result<Header, ReadError> {
    let mut bytes = [0; HEADER_BYTES];
    files.open(name)?.read_at(&mut bytes, 0)?;
    let (header, _) = Header::decode(&bytes)?;
    check_name(name, &header).map(|()| header)
}

fn check_name(name: &str, header: &Header) -> Result<(), ReadError> {
    if revision(name) == Some(header.at) {
        Ok(())
    } else {
        Err(ReadError::Damaged(0, "the header is of another revision"))
    }
}

/// Passes each chunk and its offset to `each`, and returns the header and the file size. The chunks
/// must not be relied on unless this succeeds.
pub(super) fn read(
    file: &dyn File,
    name: &str,
    each: &mut dyn FnMut(Bytes, u64) -> Result<(), Error>,
) -> Result<(Header, u64), ReadError> {
    let mut window = Window::new(file)?;
    let begin = window.view(0, HEADER_BYTES)?.unwrap_or_default();
    let (header, seed) = Header::decode(begin)?;
    check_name(name, &header)?;
    let mut offset = HEADER_BYTES as u64;
    let mut number = 0;
    loop {
        let short = ReadError::Damaged(offset, "the file ends before its footer");
        let Some(mut fields) = window.view(offset, CHUNK_HEADER_BYTES)? else {
            return Err(short);
        };
        let bytes = fields.get_u32_le();
        let crc = fields.get_u32_le();
        if bytes == FOOTER_MARK {
            return read_footer(&mut window, offset, seed, number, crc)
                .map(|bytes| (header, bytes));
        }
        let count = usize::try_from(bytes).unwrap_or(usize::MAX);
        let Some(chunk) = window.view(offset + CHUNK_HEADER_BYTES as u64, count)? else {
            return Err(short);
        };
        if chunk_crc(seed, number, bytes, chunk) != crc {
            return Err(ReadError::Damaged(
                offset,
                "a chunk does not match its checksum",
            ));
        }
        let at = offset + CHUNK_HEADER_BYTES as u64;
        each(Bytes::copy_from_slice(chunk), at).map_err(ReadError::Sink)?;
        offset += (CHUNK_HEADER_BYTES + count) as u64;
        number += 1;
    }
}

/// Verifies the footer at `offset`, whose stored checksum is `crc`, and returns the file size.
fn read_footer(
    window: &mut Window<'_>,
    offset: u64,
    seed: u32,
    chunks: u64,
    crc: u32,
) -> Result<u64, ReadError> {
    let damaged = ReadError::Damaged(offset, "the footer does not match the file");
    let is_end = window.bytes() == offset + FOOTER_BYTES as u64;
    let expected = chunk_crc(seed, chunks, FOOTER_MARK, &offset.to_le_bytes());
    let Some(fields) = window.view(offset, FOOTER_BYTES)? else {
        return Err(damaged);
    };
    let (_, mut counts) = fields.split_at(CHUNK_HEADER_BYTES);
    let counts_match = counts.get_u64_le() == chunks && counts.get_u64_le() == offset;
    if is_end && counts_match && crc == expected {
        Ok(offset + FOOTER_BYTES as u64)
    } else {
        Err(damaged)
    }
}
