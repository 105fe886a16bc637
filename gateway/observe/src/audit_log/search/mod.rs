//! Searches a running gateway's own audit files for the requests of a period.
//!
//! The gateway writes events in the order of their ends, so a bisection finds the part of each file
//! that has to be read. Memory holds one line. Whatever the search cannot see is a [`Gap`].

mod files;
mod gap;
mod line;

use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::PathBuf;
use std::time::Duration;

use self::files::{LINE_BYTES_MAX, Part};
use super::entry::UriParser;
use crate::audit::{EventView, FileSink, Loss, Recorder};

pub use gap::Gap;

#[cfg(test)]
mod tests;

/// How far events may be out of order. Threads queue them a moment after their end, and during an
/// upgrade two processes append to one file.
const DISORDER_MAX: Duration = Duration::from_secs(60);

/// How long after the period the log is read for requests that arrived in it. Apiservers end all
/// but long-running requests after a minute, which leaves four for the gateway's queues.
const LATE_END_MAX: Duration = Duration::from_mins(5);

/// How long a search waits for the events that are still queued. They usually take 100 ms.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A few milliseconds of work, after which a search notices that it is no longer wanted.
const PROGRESS_BYTES: u64 = 1 << 20;

const READ_BYTES: usize = 128 << 10;

/// Times since the Unix epoch. A request belongs to it if it arrived or ended in it.
pub type Period = RangeInclusive<Duration>;

/// How far a search has come.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The bytes that it has read.
    pub read_bytes: u64,
    /// The bytes that it has to read in all.
    pub total_bytes: u64,
    /// The end of the last request that it has read.
    pub reached: Option<Duration>,
}

/// What a search reports while it runs.
pub enum Step<'a> {
    /// A request of the period.
    Request(&'a EventView<'a>),
    /// Comes first, and after each MiB.
    Progress(Progress),
}

/// What a search could see.
#[derive(Debug)]
pub struct Coverage {
    /// The end of the first request in the log.
    pub oldest: Option<Duration>,
    /// Why requests of the period may be missing.
    pub gaps: Vec<Gap>,
    /// What the audit policy leaves out.
    pub omitted: Vec<String>,
}

/// The audit files of this process.
pub struct OwnLog {
    path: PathBuf,
    omitted: Vec<String>,
    started: Duration,
    recorder: Recorder,
}

/// The files of a sink, before its recorder exists.
pub struct OwnFiles {
    path: PathBuf,
    omitted: Vec<String>,
}

impl OwnFiles {
    /// `None` if the sink writes to standard output, a pipe or a device.
    #[must_use]
    pub fn of(sink: &FileSink) -> Option<Self> {
        let options = sink.rotated_options()?;
        let omitted = options.policy.as_ref().map(|policy| policy.omissions());
        Some(OwnFiles {
            path: options.path.clone(),
            omitted: omitted.unwrap_or_default(),
        })
    }

    /// `recorder` has taken all events since `started`.
    #[must_use]
    pub fn written_by(self, recorder: Recorder, started: Duration) -> OwnLog {
        OwnLog {
            path: self.path,
            omitted: self.omitted,
            started,
            recorder,
        }
    }
}

impl OwnLog {
    /// Visits the requests of `period` in the order of the log, until `visit` breaks. It blocks.
    pub fn search(
        &self,
        period: &Period,
        visit: &mut dyn FnMut(Step<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<(), Coverage> {
        let mut gaps = Vec::new();
        if !self.recorder.is_flushed_within(FLUSH_TIMEOUT) {
            gaps.push(Gap::Unwritten);
        }
        let from = period.start().saturating_sub(DISORDER_MAX);
        let to = period.end().saturating_add(LATE_END_MAX);
        let plan = files::plan(&self.path, from..to);
        let mut unreadable = plan.unreadable;
        let mut scan = Scan {
            period,
            visit,
            parser: UriParser::default(),
            progress: Progress::default(),
            damaged_lines: 0,
        };
        let sizes = plan.parts.iter().map(|it| it.bytes.end - it.bytes.start);
        scan.progress.total_bytes = sizes.sum();
        scan.report()?;
        for part in &plan.parts {
            match scan.read(part) {
                Ok(flow) => flow?,
                Err(error) => unreadable.add(&part.path, error),
            }
        }
        scan.report()?;
        gaps.extend(unreadable.into_gap());
        gaps.extend((scan.damaged_lines > 0).then_some(Gap::Damaged(scan.damaged_lines)));
        gaps.extend(self.gaps_in_time(period, plan.oldest));
        ControlFlow::Continue(Coverage {
            oldest: plan.oldest,
            gaps,
            omitted: self.omitted.clone(),
        })
    }

    /// The parts of `period` for which events were never written, or are gone.
    fn gaps_in_time(&self, period: &Period, oldest: Option<Duration>) -> Vec<Gap> {
        let since = *period.start();
        let mut gaps = Vec::new();
        match oldest {
            None => gaps.push(Gap::Empty),
            // A period without a start asks for as much as there is.
            Some(oldest) if since < oldest && (!since.is_zero() || *period.end() < oldest) => {
                gaps.push(Gap::Before(oldest));
            }
            Some(_) => {}
        }
        if oldest.is_some_and(|it| it.max(since) < self.started && it <= *period.end()) {
            gaps.push(Gap::Restart(self.started));
        }
        // An event is lost at the end of its request, or when it is written.
        let latest = period.end().saturating_add(DISORDER_MAX);
        let within = |losses: Vec<Loss>| {
            let losses = losses.into_iter();
            let losses = losses.filter(|it| it.last >= since && it.first <= latest);
            losses.reduce(Loss::join)
        };
        gaps.extend(within(self.recorder.losses()).map(|loss| Gap::Lost {
            events: loss.events,
            period: loss.first..=loss.last,
        }));
        let unauthenticated = within(self.recorder.unauthenticated_losses());
        gaps.extend(unauthenticated.map(|loss| Gap::Unauthenticated {
            events: loss.events,
            period: loss.first..=loss.last,
        }));
        gaps
    }
}

struct Scan<'a> {
    period: &'a Period,
    visit: &'a mut dyn FnMut(Step<'_>) -> ControlFlow<()>,
    parser: UriParser,
    progress: Progress,
    damaged_lines: u64,
}

impl Scan<'_> {
    fn report(&mut self) -> ControlFlow<()> {
        (self.visit)(Step::Progress(self.progress))
    }

    fn read(&mut self, part: &Part) -> io::Result<ControlFlow<()>> {
        let mut file = part.open()?;
        file.seek(SeekFrom::Start(part.bytes.start))?;
        let mut left = part.bytes.end - part.bytes.start;
        let mut reader = BufReader::with_capacity(READ_BYTES, file);
        let mut text = Vec::new();
        while left > 0 {
            text.clear();
            let mut limited = (&mut reader).take(left.min(LINE_BYTES_MAX));
            let length = limited.read_until(b'\n', &mut text)? as u64;
            if length == 0 {
                return Err(io::Error::other("it was truncated during the search"));
            }
            left -= length;
            let before = self.progress.read_bytes;
            self.progress.read_bytes += length;
            let is_due = before / PROGRESS_BYTES != self.progress.read_bytes / PROGRESS_BYTES;
            if self.take_line(&text).is_break() || (is_due && self.report().is_break()) {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Parses a line only if its times lie in the period.
    fn take_line(&mut self, text: &[u8]) -> ControlFlow<()> {
        let event = line::last_event(text);
        let times = line::received(event).zip(line::ended(event));
        self.damaged_lines += u64::from(event.len() < text.len() || times.is_none());
        let Some((received, ended)) = times else {
            return ControlFlow::Continue(());
        };
        self.progress.reached = Some(ended);
        if !self.period.contains(&received) && !self.period.contains(&ended) {
            return ControlFlow::Continue(());
        }
        let Ok(parsed) = serde_json::from_slice::<line::Line<'_>>(event) else {
            self.damaged_lines += 1;
            return ControlFlow::Continue(());
        };
        let visit = |view: &EventView<'_>| (self.visit)(Step::Request(view));
        let flow = parsed.with_view(received..=ended, &mut self.parser, visit);
        flow.unwrap_or(ControlFlow::Continue(()))
    }
}
