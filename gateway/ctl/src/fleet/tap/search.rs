//! The searches of all replicas as one stream, in the order in which the requests ended.
//!
//! It holds one line of each replica. A progress line takes its place in that order too, so a
//! replica that finds nothing does not hold the others back. Every replica's part ends with its
//! coverage, or with a notice that it is not included.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{TapError, left, put};

/// A replica sends a line each second, even while its search gets no CPU.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The lines of one replica's search.
pub(super) type Lines = BoxStream<'static, Result<Value, TapError>>;

struct Source {
    replica: String,
    lines: Lines,
    /// The line that waits for its turn, with its time.
    head: Option<(Timestamp, Value)>,
}

pub(crate) struct Search {
    sources: Vec<Source>,
    /// About the replicas that have not started a search.
    notices: Vec<Value>,
}

impl Search {
    /// Takes each replica's name, with its lines or the reason why it has none.
    pub(super) fn new(replicas: impl IntoIterator<Item = (String, Result<Lines, String>)>) -> Self {
        let mut search = Search {
            sources: Vec::new(),
            notices: Vec::new(),
        };
        for (replica, lines) in replicas {
            match lines {
                Ok(lines) => search.sources.push(Source {
                    replica,
                    lines,
                    head: None,
                }),
                Err(why) => search.notices.push(left(&replica, &why)),
            }
        }
        search
    }

    /// `None` once every replica's part has ended.
    pub(super) async fn next(&mut self) -> Option<Value> {
        if let Some(notice) = self.notices.pop() {
            return Some(notice);
        }
        for index in 0..self.sources.len() {
            if let Some(last) = self.sources.get_mut(index)?.fill().await {
                self.sources.remove(index);
                return Some(last);
            }
        }
        let sources = self.sources.iter_mut();
        let earliest = sources.min_by_key(|it| it.head.as_ref().map(|(time, _)| *time))?;
        earliest.head.take().map(|(_, line)| line)
    }
}

impl Source {
    /// Reads the next line unless one waits. Returns it if it is the replica's last.
    async fn fill(&mut self) -> Option<Value> {
        if self.head.is_some() {
            return None;
        }
        let line = tokio::time::timeout(SILENCE_MAX, self.lines.next()).await;
        let line = line.map_err(|_| TapError::Silent);
        let mut line = match line.and_then(|it| it.unwrap_or(Err(TapError::Closed))) {
            Ok(line) => line,
            Err(error) => {
                let why = format!("its search broke off, because {error}");
                return Some(left(&self.replica, &why));
            }
        };
        put(&mut line, "replica", self.replica.as_str());
        if line.get("coverage").is_some() {
            return Some(line);
        }
        self.head = Some((time_of(&line).unwrap_or(Timestamp::MIN), line));
        None
    }
}

/// The end of a request, or the time that a search has reached.
fn time_of(line: &Value) -> Option<Timestamp> {
    let time = |pointer| line.pointer(pointer)?.as_str()?.parse::<Timestamp>().ok();
    time("/progress/reached").or_else(|| {
        let seconds = line.get("durationSeconds")?.as_f64()?;
        let took = SignedDuration::try_from_secs_f64(seconds).ok()?;
        time("/time")?.checked_add(took).ok()
    })
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use serde_json::json;

    use super::*;

    fn request(second: u8, took: f64) -> Value {
        json!({"time": format!("2026-03-01T14:03:{second:02}Z"), "durationSeconds": took})
    }

    #[tokio::test(start_paused = true)]
    async fn lines_are_ordered_and_every_replica_is_accounted_for() {
        let end = json!({"coverage": {}});
        let progress = json!({"progress": {"reached": "2026-03-01T14:03:04Z"}});
        let scripts = [
            (
                "a",
                vec![request(2, 0.0), request(0, 5.0), end.clone()],
                false,
            ),
            ("b", vec![request(1, 0.0), progress, end], false),
            ("closes", vec![request(3, 0.0)], false),
            ("hangs", vec![request(6, 0.0)], true),
        ];
        let replicas = scripts.map(|(name, lines, hangs)| {
            let lines = stream::iter(lines).map(Ok);
            let silence = stream::pending().take(usize::from(hangs));
            (name.to_owned(), Ok(lines.chain(silence).boxed()))
        });
        let down = ("down".to_owned(), Err("refused".to_owned()));
        let mut search = Search::new(replicas.into_iter().chain([down]));
        let mut seen = Vec::new();
        while let Some(line) = search.next().await {
            let mut kinds = ["time", "progress", "coverage", "notice"].into_iter();
            let kind = kinds.find(|kind| line.get(kind).is_some()).unwrap();
            seen.push(format!("{}:{kind}", line["replica"].as_str().unwrap()));
        }
        let expected = "down:notice b:time a:time closes:time closes:notice b:progress b:coverage \
                        a:time a:coverage hangs:time hangs:notice";
        assert_eq!(seen.join(" "), expected);
    }
}
