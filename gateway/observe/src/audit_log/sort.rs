//! Sorts byte strings in bounded memory: sorted runs go to one temporary file, and are then merged.
//!
//! The file has no name, so nothing stays behind when the process is killed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// For writing, and at most for reading one run.
const BUFFER_MAX: usize = 256 << 10;

/// One page. With this much for each run, 64 MiB merge a terabyte.
const BUFFER_MIN: usize = 4 << 10;

type Visit<'a> = dyn FnMut(&[u8]) -> io::Result<()> + 'a;

pub(super) struct Sorter {
    memory: usize,
    /// The records that are not in a run yet, and where each is.
    bytes: Vec<u8>,
    spans: Vec<Range<usize>>,
    file: Option<File>,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub(super) fn new(memory: usize) -> Self {
        Sorter {
            memory,
            // Pages count only once they are used, whereas growing would leave copies behind.
            bytes: Vec::with_capacity(memory),
            spans: Vec::new(),
            file: None,
            runs: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, record: &[u8]) -> io::Result<()> {
        let used = self.bytes.len() + size_of_val(self.spans.as_slice());
        if used + record.len() > self.memory {
            self.write_run()?;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(record);
        self.spans.push(start..self.bytes.len());
        Ok(())
    }

    /// Visits all records in ascending order.
    pub(super) fn finish(mut self, visit: &mut Visit<'_>) -> io::Result<()> {
        if self.file.is_none() {
            return self.drain(visit);
        }
        self.write_run()?;
        self.bytes = Vec::new();
        self.spans = Vec::new();
        match &self.file {
            Some(file) => merge(file, &self.runs, self.memory, visit),
            None => Ok(()),
        }
    }

    fn drain(&mut self, visit: &mut Visit<'_>) -> io::Result<()> {
        let record = |span: &Range<usize>| self.bytes.get(span.clone()).unwrap_or_default();
        // The stable sort is the faster one on a log that is almost in order.
        self.spans.sort_by(|a, b| record(a).cmp(record(b)));
        self.spans.iter().try_for_each(|it| visit(record(it)))?;
        self.bytes.clear();
        self.spans.clear();
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let start = file.stream_position()?;
        let mut writer = BufWriter::with_capacity(BUFFER_MAX, file);
        self.drain(&mut |record| {
            let length = u32::try_from(record.len()).map_err(io::Error::other)?;
            writer.write_all(&length.to_le_bytes())?;
            writer.write_all(record)
        })?;
        let mut file = writer.into_inner()?;
        self.runs.push(start..file.stream_position()?);
        self.file = Some(file);
        Ok(())
    }
}

fn merge(file: &File, runs: &[Range<u64>], memory: usize, visit: &mut Visit<'_>) -> io::Result<()> {
    let capacity = (memory / runs.len()).clamp(BUFFER_MIN, BUFFER_MAX);
    let open = |run: &Range<u64>| {
        BufReader::with_capacity(
            capacity,
            Run {
                file,
                rest: run.clone(),
            },
        )
    };
    let mut readers: Vec<_> = runs.iter().map(open).collect();
    let mut heads = BinaryHeap::new();
    for (number, reader) in readers.iter_mut().enumerate() {
        let mut record = Vec::new();
        if read_record(reader, &mut record)? {
            heads.push(Reverse((record, number)));
        }
    }
    while let Some(mut head) = heads.peek_mut() {
        let Reverse((record, number)) = &mut *head;
        visit(record)?;
        let reader = readers.get_mut(*number).expect("each head has a run");
        if !read_record(reader, record)? {
            PeekMut::pop(head);
        }
    }
    Ok(())
}

fn read_record(reader: &mut BufReader<Run<'_>>, record: &mut Vec<u8>) -> io::Result<bool> {
    if reader.fill_buf()?.is_empty() {
        return Ok(false);
    }
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    record.resize(u32::from_le_bytes(length) as usize, 0);
    reader.read_exact(record)?;
    Ok(true)
}

/// The unread part of one run.
struct Run<'a> {
    file: &'a File,
    rest: Range<u64>,
}

impl Read for Run<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Run { file, rest } = self;
        let left = usize::try_from(rest.end - rest.start).unwrap_or(usize::MAX);
        let (buffer, _) = buffer.split_at_mut(left.min(buffer.len()));
        let length = file.read_at(buffer, rest.start)?;
        rest.start += length as u64;
        Ok(length)
    }
}
