//! Replays the frames of the log's segments.
//!
//! A replay can stop at the current end and resume later under the lock; see `ahead`. `DESIGN.md`
//! explains how a torn write is distinguished from corruption.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::super::{Batch, Location, Recovered, Sink};
use super::files::Files;
use super::frame::{self, Kind, Position};
use super::recover::{RESTORE, RecoveredLog, Sources, open_source};
use super::segment::{self, BatchRevisions, Info};
use super::window::Window;
use super::{checkpoint, corrupt, io_error};
use crate::{Error, Revision};

/// The search for later frames skips zeroed blocks of this size.
const BLOCK: u64 = 4096;
const ZEROS: [u8; 4096] = [0; 4096];

/// How far a replay has come, which is enough to resume it.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last revision seen in the log.
    tail: Option<Revision>,
    /// The segments read so far, oldest first.
    segments: VecDeque<Info>,
    pub(super) sources: Sources,
    /// The position of the next frame in the newest segment.
    next: Position,
    /// The last frame in that segment.
    last: Option<FrameAt>,
}

/// A frame's header, and its offset in the segment.
#[derive(Clone, Copy, Debug)]
struct FrameAt {
    offset: u64,
    header: frame::Header,
}

/// A replay in progress.
pub(super) struct Replay<'a> {
    files: &'a dyn Files,
    /// The checkpoint's revision.
    at: Option<Revision>,
    sink: Sink<'a>,
    /// Another process may be writing, so an invalid last frame is just the current end.
    is_ahead: bool,
    progress: Progress,
}

impl<'a> Replay<'a> {
    /// Continues from `progress`.
    pub(super) fn new(
        files: &'a dyn Files,
        at: Option<Revision>,
        progress: Progress,
        sink: Sink<'a>,
    ) -> Self {
        Replay {
            files,
            at,
            sink,
            is_ahead: false,
            progress,
        }
    }

    /// Allows for another process that is still writing the log.
    pub(super) fn ahead(mut self) -> Self {
        self.is_ahead = true;
        self
    }

    /// Reads the rest of the last segment already read, and all segments after it.
    pub(super) fn all(&mut self, headers: &[segment::Header]) -> Result<(), Error> {
        let segments_read = self.progress.segments.len();
        let following = headers.iter().skip(1).map(Some).chain([None]);
        for (number, (header, next)) in headers.iter().zip(following).enumerate() {
            if number >= segments_read {
                self.begin(header)?;
            } else if number + 1 < segments_read {
                // An earlier pass has read this segment to its end. Only the last one that it read
                // can have grown.
                continue;
            }
            self.segment(header, next)?;
        }
        Ok(())
    }

    /// Returns the state needed to resume.
    pub(super) fn progress(self) -> Progress {
        self.progress
    }

    /// Makes what was read durable. The caller must hold the lock.
    ///
    /// The last frame may be only in the page cache, and after a failed sync its pages are marked
    /// clean. It is therefore written again before the sync.
    pub(super) fn make_durable(&self) -> Result<(), Error> {
        let files = self.files;
        if let Some(info) = self.progress.segments.back() {
            let name = segment::name(info.sequence);
            let from = self
                .progress
                .last
                .map_or(segment::FRAMES_AT, |last| last.offset);
            let rewritten = files.open(&name).and_then(|file| {
                let bytes = usize::try_from(info.end - from).map_err(std::io::Error::other)?;
                let mut frames = vec![0; bytes];
                if file.read_at(&mut frames, from)? < bytes {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                file.write_at(&frames, from)?;
                file.sync()
            });
            rewritten.map_err(|source| io_error(files, "sync", &name, source))?;
        }
        files
            .sync_names()
            .map_err(|source| io_error(files, "sync the data directory", "", source))
    }

    /// Finishes the replay, and marks all other checkpoints as stale.
    pub(super) fn found(
        self,
        checkpoint: Option<checkpoint::Info>,
        mut stale: Vec<String>,
        names: &[String],
    ) -> RecoveredLog {
        let Progress {
            tail,
            segments,
            sources,
            ..
        } = self.progress;
        let at = self.at;
        let is_other = |name: &&String| checkpoint::revision(name).is_some_and(|r| Some(r) != at);
        stale.extend(names.iter().filter(is_other).cloned());
        RecoveredLog {
            checkpoint,
            segments,
            sources,
            tail: tail.max(at),
            stale,
        }
    }

    /// Reads the current segment from where reading last stopped.
    fn segment(
        &mut self,
        header: &segment::Header,
        next: Option<&segment::Header>,
    ) -> Result<(), Error> {
        let name = segment::name(header.sequence);
        let is_fresh = self.progress.next.ordinal == 0;
        let Some(mut info) = self.progress.segments.back().copied() else {
            return Ok(());
        };
        let is_covered = |next: &&segment::Header| self.at.is_some_and(|at| next.base < at);
        if let Some(next) = next.filter(is_covered).filter(|_| is_fresh) {
            // The checkpoint replaces the whole segment, so skip it.
            info.end = next.previous_end;
            self.progress.tail = Some(next.base);
            self.progress.put(info);
            return Ok(());
        }
        let read_error = |source| io_error(self.files, "read", &name, source);
        let file = self.files.open(&name).map_err(read_error)?;
        let mut scan = Scan {
            files: self.files,
            name: &name,
            window: Window::new(&*file).map_err(read_error)?,
            position: self.progress.next,
            offset: info.end,
            limit: next.map(|next| next.previous_end),
            is_ahead: self.is_ahead,
        };
        let held = self.progress.sources.get(&name);
        let source = match held.and_then(Weak::upgrade) {
            Some(source) => source,
            None => open_source(self.files, &name)?,
        };
        let weak = Arc::downgrade(&source);
        self.progress.sources.insert(name.clone(), weak);
        while let Some((header, body)) = scan.next()? {
            let frame = Location {
                source: Arc::clone(&source),
                offset: scan.offset - header.frame_bytes(),
            };
            self.progress.last = Some(FrameAt {
                offset: frame.offset,
                header,
            });
            let each = |batch: Batch, at| {
                info.last_batch = Some(BatchRevisions::of(&batch));
                self.batch(batch, frame.after(at), &name, scan.offset)
            };
            match frame::read_batches(&header, body, each) {
                Some(result) => result?,
                None => return Err(scan.damage("a frame does not match its header")),
            }
        }
        info.end = scan.offset;
        self.progress.next = scan.position;
        self.progress.put(info);
        Ok(())
    }

    /// Starts the next segment. Revisions may be missing before it only if the checkpoint has them.
    fn begin(&mut self, header: &segment::Header) -> Result<(), Error> {
        let tail = self.progress.tail.unwrap_or(header.base);
        let is_covered = header.base > tail && self.at.is_some_and(|at| header.base <= at);
        if header.base != tail && !is_covered {
            let what = format!(
                "continues from revision={}, the log before it ends at revision={tail}",
                header.base
            );
            let name = segment::name(header.sequence);
            return Err(corrupt(self.files, &name, &what, RESTORE));
        }
        let base = Some(header.base).filter(|base| *base > Revision::ZERO);
        self.progress.tail = base.or(self.progress.tail);
        self.progress.next = Position {
            sequence: header.sequence,
            salt: header.salt,
            ordinal: 0,
        };
        self.progress.last = None;
        self.progress.segments.push_back(Info {
            sequence: header.sequence,
            base: header.base,
            end: segment::FRAMES_AT,
            last_batch: None,
        });
        Ok(())
    }

    fn batch(
        &mut self,
        batch: Batch,
        place: Location,
        name: &str,
        offset: u64,
    ) -> Result<(), Error> {
        let tail = self.progress.tail;
        if tail.is_some_and(|tail| tail != batch.previous) || batch.last < batch.previous {
            let what = format!("before offset={offset}: a batch does not follow the one before it");
            return Err(corrupt(self.files, name, &what, RESTORE));
        }
        self.progress.tail = Some(batch.last);
        match self.at {
            Some(at) if batch.previous < at && batch.last > at => {
                let what = format!(
                    "before offset={offset}: the checkpoint at revision={at} lies within a batch"
                );
                Err(corrupt(self.files, name, &what, RESTORE))
            }
            // The checkpoint already has this batch. One that starts at the checkpoint's revision
            // is replayed even if it uses no revision, because it may be newer.
            Some(at) if batch.previous < at => Ok(()),
            _ => (self.sink)(Recovered::Batch(batch), Some(place)),
        }
    }
}

impl Progress {
    /// Updates the newest segment's information.
    fn put(&mut self, info: Info) {
        if let Some(last) = self.segments.back_mut() {
            *last = info;
        }
    }

    /// Whether what was read is still a prefix of the log with these `headers`.
    ///
    /// A frame is written only after the previous one is durable, so only the last frame read can
    /// have changed.
    pub(super) fn is_prefix_of(
        &self,
        files: &dyn Files,
        headers: &[segment::Header],
        earlier_headers: &[segment::Header],
    ) -> Result<bool, Error> {
        let Some(end) = self.segments.back().map(|info| info.end) else {
            return Ok(false);
        };
        let next = headers.get(earlier_headers.len());
        if !headers.starts_with(earlier_headers) || next.is_some_and(|next| next.previous_end < end)
        {
            return Ok(false);
        }
        let Some(last) = self.last else {
            return Ok(true);
        };
        let name = segment::name(self.next.sequence);
        let read_error = |source| io_error(files, "read", &name, source);
        let file = files.open(&name).map_err(read_error)?;
        let mut scan = Scan {
            files,
            name: &name,
            window: Window::new(&*file).map_err(read_error)?,
            position: Position {
                ordinal: last.header.ordinal,
                ..self.next
            },
            offset: last.offset,
            limit: None,
            is_ahead: true,
        };
        let frame = scan.frame().map_err(read_error)?;
        Ok(frame.is_some_and(|(header, _)| header == last.header))
    }
}

/// Iterates over the frames of one segment.
struct Scan<'a> {
    files: &'a dyn Files,
    name: &'a str,
    window: Window<'a>,
    /// The position of the next frame.
    position: Position,
    offset: u64,
    /// The end of the segment's data, from the next segment's header.
    limit: Option<u64>,
    /// See [`Replay`].
    is_ahead: bool,
}

impl Scan<'_> {
    /// Returns the next frame, or `None` at the end of the segment's data.
    fn next(&mut self) -> Result<Option<(frame::Header, Bytes)>, Error> {
        if self.limit.is_some_and(|limit| self.offset == limit) {
            return Ok(None);
        }
        match self
            .frame()
            .map_err(|source| io_error(self.files, "read", self.name, source))?
        {
            Some((header, body)) => {
                self.offset += header.frame_bytes();
                self.position.ordinal += 1;
                if self.limit.is_some_and(|limit| self.offset > limit) {
                    return Err(self.damage("a frame reaches beyond the segment's data"));
                }
                if header.kind == Kind::Closed && self.limit.is_none() {
                    return Ok(None);
                }
                Ok(Some((header, body)))
            }
            None if self.limit.is_some() => {
                Err(self.damage("a frame does not match its checksum, and valid data follows"))
            }
            None if self.is_ahead => Ok(None),
            None => self.end_at_invalid_frame(),
        }
    }

    fn frame(&mut self) -> std::io::Result<Option<(frame::Header, Bytes)>> {
        let position = self.position;
        let bytes = self.window.view(self.offset, frame::HEADER_BYTES)?;
        let Some(header) = bytes
            .and_then(|bytes| frame::read_header(bytes, position))
            .filter(|header| header.ordinal == position.ordinal)
        else {
            return Ok(None);
        };
        let body_at = self.offset + frame::HEADER_BYTES as u64;
        let body = self.window.view(body_at, header.body_bytes)?;
        Ok(body
            .filter(|body| frame::body_matches(&header, body, position))
            .map(|body| (header, Bytes::copy_from_slice(body))))
    }

    /// Handles an invalid frame in the last segment. It is a torn write, unless a later frame
    /// proves that it had been synced.
    fn end_at_invalid_frame(&mut self) -> Result<Option<(frame::Header, Bytes)>, Error> {
        let later = self
            .later_frame()
            .map_err(|source| io_error(self.files, "read", self.name, source))?;
        if let Some(later) = later {
            let what = format!(
                "a frame does not match its checksum, and a later one follows at offset={later}"
            );
            return Err(self.damage(&what));
        }
        Ok(None)
    }

    /// Searches the rest of the segment for the header of a later frame, and returns its offset.
    fn later_frame(&mut self) -> std::io::Result<Option<u64>> {
        let mut offset = self.offset + frame::ALIGN;
        let mut has_tail = false;
        while offset < self.window.bytes() {
            let count = BLOCK.min(self.window.bytes() - offset);
            let count = usize::try_from(count).unwrap_or(ZEROS.len());
            let block = self.window.view(offset, count)?.unwrap_or_default();
            if Some(block) != ZEROS.get(..count) {
                has_tail = true;
                let candidates: Vec<u64> = frame::header_candidates(block).collect();
                for candidate in candidates {
                    let bytes = self.window.view(offset + candidate, frame::HEADER_BYTES)?;
                    let header = bytes.and_then(|bytes| frame::read_header(bytes, self.position));
                    if header.is_some_and(|header| header.ordinal > self.position.ordinal) {
                        return Ok(Some(offset + candidate));
                    }
                }
            }
            offset += BLOCK;
        }
        if has_tail {
            let segment = self.name;
            let offset = self.offset;
            tracing::warn!(
                segment,
                offset,
                "truncating an unfinished frame at the end of the log"
            );
        }
        Ok(None)
    }

    fn damage(&self, what: &str) -> Error {
        corrupt(
            self.files,
            self.name,
            &format!("at offset={}: {what}", self.offset),
            RESTORE,
        )
    }
}
