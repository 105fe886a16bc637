//! The tap with `since` or `until`: searches the audit log on a thread of the lowest priority.
//!
//! Unlike the live tap, a search drops nothing. It waits for its reader, and ends when that leaves.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use sluice_admin_api::tap::{SearchCoverage, SearchProgress, TapLine};
use sluice_core::status::Refusal;
use sluice_observe::audit_log::search::{OwnLog, Period, Step};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::entry::{encode, entry_of, rfc3339};
use super::filter::Filter;
use crate::admin::answer::{internal_error, refuse};

/// Each has a thread. More than one, so that a reader in a pager does not lock its colleagues out.
const SEARCHES_MAX: usize = 4;

/// Lines are sent in batches of this size, so that the threads of normal priority have little to do.
const BATCH_BYTES: usize = 32 << 10;

/// Batches that wait for the reader. The search can fill one while another is sent.
const QUEUE_MAX: usize = 2;

/// Progress is repeated after this silence, so that a client can tell a busy host from a dead one.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Where the audit events of this process go.
pub(crate) enum Log {
    Files(OwnLog),
    Stream,
    Off,
}

/// Starts the searches of one process. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Searches {
    log: Arc<Log>,
    slots: Arc<Semaphore>,
}

impl Searches {
    pub(crate) fn new(log: Log) -> Self {
        Searches {
            log: Arc::new(log),
            slots: Arc::new(Semaphore::new(SEARCHES_MAX)),
        }
    }

    /// The response body of a new search, which breaks off at `stop`. `doubt` says why the filter
    /// may be mistyped, and is a gap if nothing is found.
    pub(super) fn start(
        &self,
        period: Period,
        filter: Filter,
        doubt: Option<String>,
        stop: CancellationToken,
    ) -> Result<Body, Refusal> {
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            let message = format!("{SEARCHES_MAX} searches are running already; try again later");
            refuse(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message)
        })?;
        let (queue, found) = mpsc::channel(QUEUE_MAX);
        let log = Arc::clone(&self.log);
        let work = move || {
            lower_priority();
            let mut output = Output {
                batch: Batch::default(),
                queue,
            };
            let flow = search(&log, &period, &filter, &mut output);
            // A client that has read the last line can start another search at once.
            drop(slot);
            if let ControlFlow::Continue(mut coverage) = flow {
                let doubt = doubt.filter(|_| coverage.matched == 0);
                coverage.gaps.extend(doubt);
                let coverage = Box::new(coverage);
                // The reader may have left.
                let _ = output.push(TapLine::Coverage { coverage });
            }
        };
        let thread = std::thread::Builder::new().name("audit-search".to_owned());
        let started = thread.spawn(work);
        started.map_err(|error| internal_error(format!("cannot start a search: {error}")))?;
        let lines = Lines {
            found,
            progress: SearchProgress::default(),
            stop,
        };
        let lines = futures_util::stream::unfold(lines, |mut lines| async move {
            Some((Ok::<_, Infallible>(lines.next().await?), lines))
        });
        Ok(Body::from_stream(lines))
    }
}

/// Only Linux has a priority for each thread. Elsewhere this would slow the whole process.
fn lower_priority() {
    const LOWEST: i32 = 19;
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::process::setpriority_process(None, LOWEST)
    {
        tracing::warn!(%error, "a search of the audit log runs at normal priority");
    }
}

/// Breaks if the reader has left.
fn search(
    log: &Log,
    period: &Period,
    filter: &Filter,
    output: &mut Output,
) -> ControlFlow<(), SearchCoverage> {
    let unsearched = |why: &str| {
        ControlFlow::Continue(SearchCoverage {
            gaps: vec![why.to_owned()],
            ..SearchCoverage::default()
        })
    };
    let log = match log {
        Log::Files(log) => log,
        Log::Stream => {
            return unsearched(
                "the audit log goes to standard output or a pipe; search where that is collected, or set audit.path to a file",
            );
        }
        Log::Off => return unsearched("the gateway has no audit log; set audit.path"),
    };
    let mut matched = 0;
    let coverage = log.search(period, &mut |step| {
        let line = match step {
            Step::Request(event) if !filter.matches(event) => return ControlFlow::Continue(()),
            Step::Request(event) => {
                matched += 1;
                TapLine::Request(Box::new(entry_of(event)))
            }
            Step::Progress(progress) => TapLine::Progress {
                progress: SearchProgress {
                    read_bytes: progress.read_bytes,
                    total_bytes: progress.total_bytes,
                    reached: progress.reached.map(rfc3339),
                },
            },
        };
        output.push(line)
    })?;
    ControlFlow::Continue(SearchCoverage {
        searched: true,
        oldest: coverage.oldest.map(rfc3339),
        matched,
        gaps: coverage.gaps.iter().map(ToString::to_string).collect(),
        omitted: coverage.omitted,
    })
}

#[derive(Default)]
struct Batch {
    lines: Vec<u8>,
    /// Set if its last line reports progress.
    progress: Option<SearchProgress>,
}

/// The search's end of the queue.
struct Output {
    batch: Batch,
    queue: mpsc::Sender<Batch>,
}

impl Output {
    /// Blocks while the queue is full, and breaks if the reader has left.
    fn push(&mut self, line: TapLine) -> ControlFlow<()> {
        self.batch.lines.extend_from_slice(&encode(&line));
        match line {
            TapLine::Request(_) if self.batch.lines.len() < BATCH_BYTES => {
                return ControlFlow::Continue(());
            }
            TapLine::Progress { progress } => self.batch.progress = Some(progress),
            _ => {}
        }
        match self.queue.blocking_send(std::mem::take(&mut self.batch)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    }
}

/// The response's end of the queue.
struct Lines {
    found: mpsc::Receiver<Batch>,
    /// The latest.
    progress: SearchProgress,
    stop: CancellationToken,
}

impl Lines {
    async fn next(&mut self) -> Option<Bytes> {
        let next = tokio::time::timeout(SILENCE_MAX, self.found.recv());
        let Ok(batch) = self.stop.run_until_cancelled(next).await? else {
            let progress = self.progress.clone();
            return Some(encode(&TapLine::Progress { progress }));
        };
        let Batch { lines, progress } = batch?;
        if let Some(progress) = progress {
            self.progress = progress;
        }
        Some(lines.into())
    }
}
