//! The walk along the log's segments and their frames.
//!
//! It can stop at the end of what is there and be gone on with later, by whoever holds the lock then:
//! see `ahead`. What damage is, and what a crash leaves, is argued in the crate's `DESIGN.md`.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::super::{Batch, Place as Kept, Recovered};
use super::files::Files;
use super::frame::{self, Kind, Place};
use super::recover::{Found, RESTORE, Sink, Sources, open_source};
use super::segment::{self, Info};
use super::window::Window;
use super::{checkpoint, corrupt, io_error};
use crate::{Error, Revision};

/// A search for later frames steps over what is still zero by this much.
const BLOCK: u64 = 4096;
const ZEROS: [u8; 4096] = [0; 4096];

/// How far a walk has come: what it needs to be gone on with, by another one too.
#[derive(Debug)]
pub(super) struct Progress {
    /// The last revision seen in the log.
    tail: Option<Revision>,
    /// What was read, oldest first.
    pub(super) segments: VecDeque<Info>,
    sources: Sources,
    /// The place of the next frame in the newest of them, whose data ends there so far.
    next: Place,
    /// The last frame of that one, and where it lies.
    last: Option<(u64, frame::Header)>,
}

/// The walk along the log.
pub(super) struct Replay<'a, 'b> {
    files: &'a dyn Files,
    /// Where the checkpoint stands.
    at: Option<Revision>,
    sink: &'a mut Sink<'b>,
    /// Somebody else may be writing: what is no frame (yet) at the end is just the end.
    is_ahead: bool,
    progress: Progress,
}

impl<'a, 'b> Replay<'a, 'b> {
    pub(super) fn new(files: &'a dyn Files, at: Option<Revision>, sink: &'a mut Sink<'b>) -> Self {
        let progress = Progress {
            tail: None,
            segments: VecDeque::new(),
            sources: Sources::new(),
            next: Place::default(),
            last: None,
        };
        Replay::going_on(files, at, progress, sink)
    }

    /// From where another one stopped.
    pub(super) fn going_on(
        files: &'a dyn Files,
        at: Option<Revision>,
        progress: Progress,
        sink: &'a mut Sink<'b>,
    ) -> Self {
        Replay {
            files,
            at,
            sink,
            is_ahead: false,
            progress,
        }
    }

    /// Of a log that another may be writing to.
    pub(super) fn ahead(mut self) -> Self {
        self.is_ahead = true;
        self
    }

    /// Reads the segments of these headers that were not read yet, which are the first ones, and what
    /// has come into the last one of those that were.
    pub(super) fn all(&mut self, headers: &[segment::Header]) -> Result<(), Error> {
        let is_read = self.progress.segments.len();
        let following = headers.iter().skip(1).map(Some).chain([None]);
        for (number, (header, next)) in headers.iter().zip(following).enumerate() {
            if number >= is_read {
                self.begin(header)?;
            } else if number + 1 < is_read {
                continue;
            }
            self.segment(header, next)?;
        }
        Ok(())
    }

    /// How far it has come.
    pub(super) fn progress(self) -> Progress {
        self.progress
    }

    /// Makes sure that what was read is on the disk; for the holder of the lock. The last frame may
    /// be in the page cache alone, after a failed sync even in pages that count as clean: hence it is
    /// written once more.
    pub(super) fn make_durable(&self) -> Result<(), Error> {
        let files = self.files;
        if let Some(info) = self.progress.segments.back() {
            let name = segment::name(info.sequence);
            let from = self.progress.last.map_or(segment::FRAMES_AT, |(at, _)| at);
            let again = files.open(&name).and_then(|file| {
                let bytes = usize::try_from(info.end - from).map_err(std::io::Error::other)?;
                let mut frames = vec![0; bytes];
                if file.read_at(&mut frames, from)? < bytes {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                file.write_at(&frames, from)?;
                file.sync()
            });
            again.map_err(|source| io_error(files, "sync", &name, source))?;
        }
        files
            .sync_names()
            .map_err(|source| io_error(files, "sync the data directory", "", source))
    }

    /// All of it, with what lies beside the log.
    pub(super) fn found(
        self,
        checkpoint: Option<(Revision, u64)>,
        mut stale: Vec<String>,
        names: &[String],
    ) -> Found {
        let Progress {
            tail,
            segments,
            sources,
            ..
        } = self.progress;
        let at = self.at;
        let is_other = |name: &&String| checkpoint::revision(name).is_some_and(|r| Some(r) != at);
        stale.extend(names.iter().filter(is_other).cloned());
        Found {
            checkpoint,
            segments,
            sources,
            tail: tail.max(at),
            stale,
        }
    }

    /// Reads the newest segment that was begun, from where it was read to.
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
            // The checkpoint stands for all of it, so it is not read.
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
            place: self.progress.next,
            offset: info.end,
            limit: next.map(|next| next.previous_end),
            is_ahead: self.is_ahead,
        };
        let held = self.progress.sources.get(&header.sequence);
        let source = match held.and_then(Weak::upgrade) {
            Some(source) => source,
            None => open_source(self.files, &name)?,
        };
        let weak = Arc::downgrade(&source);
        self.progress.sources.insert(header.sequence, weak);
        while let Some((header, body)) = scan.next()? {
            let frame = Kept {
                source: Arc::clone(&source),
                offset: scan.offset - header.frame_bytes(),
            };
            self.progress.last = Some((frame.offset, header));
            let each = |batch: Batch, at| {
                info.last_batch = Some((batch.previous, batch.last));
                self.batch(batch, frame.after(at), &name, scan.offset)
            };
            match frame::read_batches(&header, body, each) {
                Some(result) => result?,
                None => return Err(scan.damage("a frame does not match its header")),
            }
        }
        info.end = scan.offset;
        self.progress.next = scan.place;
        self.progress.put(info);
        Ok(())
    }

    /// The log goes on in a new segment; only what a checkpoint stands for may be missing before.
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
        self.progress.next = Place {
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

    fn batch(&mut self, batch: Batch, place: Kept, name: &str, offset: u64) -> Result<(), Error> {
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
            Some(at) if batch.previous < at => Ok(()),
            _ => (self.sink)(Recovered::Batch(batch), Some(place)),
        }
    }
}

impl Progress {
    /// Sets what is known of the newest segment.
    fn put(&mut self, info: Info) {
        if let Some(last) = self.segments.back_mut() {
            *last = info;
        }
    }

    /// Whether the log of these headers, in which `files` hold frames, has all of this as it was read,
    /// and may only go on from there. What was read ahead may not have been durable yet: frames are
    /// written only after those before them are, so that the last one alone could be another by now.
    pub(super) fn is_beginning_of(
        &self,
        files: &dyn Files,
        headers: &[segment::Header],
        were: &[segment::Header],
    ) -> Result<bool, Error> {
        let Some(end) = self.segments.back().map(|info| info.end) else {
            return Ok(false);
        };
        let next = headers.get(were.len());
        if !headers.starts_with(were) || next.is_some_and(|next| next.previous_end < end) {
            return Ok(false);
        }
        let Some((offset, last)) = self.last else {
            return Ok(true);
        };
        let name = segment::name(self.next.sequence);
        let read_error = |source| io_error(files, "read", &name, source);
        let file = files.open(&name).map_err(read_error)?;
        let mut scan = Scan {
            files,
            name: &name,
            window: Window::new(&*file).map_err(read_error)?,
            place: Place {
                ordinal: last.ordinal,
                ..self.next
            },
            offset,
            limit: None,
            is_ahead: true,
        };
        let frame = scan.frame().map_err(read_error)?;
        Ok(frame.is_some_and(|(header, _)| header == last))
    }
}

/// The walk along one segment's frames.
struct Scan<'a> {
    files: &'a dyn Files,
    name: &'a str,
    window: Window<'a>,
    /// Of the next frame.
    place: Place,
    offset: u64,
    /// Where the segment's data ends, known from the segment after it.
    limit: Option<u64>,
    /// See [`Replay`].
    is_ahead: bool,
}

impl Scan<'_> {
    /// The next frame; `None` at the end of the log's data in this segment.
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
                self.place.ordinal += 1;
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
            None => self.cut(),
        }
    }

    fn frame(&mut self) -> std::io::Result<Option<(frame::Header, Bytes)>> {
        let place = self.place;
        let bytes = self.window.view(self.offset, frame::HEADER_BYTES)?;
        let Some(header) = bytes
            .and_then(|bytes| frame::read_header(bytes, place))
            .filter(|header| header.ordinal == place.ordinal)
        else {
            return Ok(None);
        };
        let body_at = self.offset + frame::HEADER_BYTES as u64;
        let body = self.window.view(body_at, header.body_bytes)?;
        Ok(body
            .filter(|body| frame::is_whole(&header, body, place))
            .map(|body| (header, Bytes::copy_from_slice(body))))
    }

    /// The last segment's data ends here, unless a later frame shows that this one was synced: a
    /// frame is written only after the one before it is durable.
    fn cut(&mut self) -> Result<Option<(frame::Header, Bytes)>, Error> {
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

    /// Where a header of a later frame of this segment is found.
    fn later_frame(&mut self) -> std::io::Result<Option<u64>> {
        let mut offset = self.offset + frame::ALIGN;
        let mut has_tail = false;
        while offset < self.window.bytes() {
            let count = BLOCK.min(self.window.bytes() - offset);
            let count = usize::try_from(count).unwrap_or(ZEROS.len());
            let block = self.window.view(offset, count)?.unwrap_or_default();
            if Some(block) != ZEROS.get(..count) {
                has_tail = true;
                let places: Vec<u64> = frame::places(block).collect();
                for place in places {
                    let bytes = self.window.view(offset + place, frame::HEADER_BYTES)?;
                    let header = bytes.and_then(|bytes| frame::read_header(bytes, self.place));
                    if header.is_some_and(|header| header.ordinal > self.place.ordinal) {
                        return Ok(Some(offset + place));
                    }
                }
            }
            offset += BLOCK;
        }
        if has_tail {
            let (segment, offset) = (self.name, self.offset);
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
