//! The taps of all replicas as one stream.
//!
//! Each line gains the field `replica`. A line with `notice` reports that a replica has left the
//! stream or joined it. A search of the audit logs has an end, and no replica joins it later.

mod search;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use sluice_admin_api::query;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use self::search::Search;
use super::Fleet;
use super::merge::{elements, put, text};
use super::replica::{self, Replica, ReplicaOutcome, describe};
use crate::admin_client::AdminClientError;

/// Far above the longest entry.
const LINE_BYTES_MAX: usize = 1 << 20;

/// When it is full the replicas drop entries, and report how many.
const QUEUE_MAX: usize = 256;

/// How often a replica is checked, or connected again. A hung one looks like one without requests.
const CHECK_EVERY: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum TapError {
    #[error("the connection was lost: {0}")]
    Lost(#[from] hyper::Error),
    #[error("the response is not a tap stream; check the address")]
    NotTap,
    #[error("the gateway closed the stream; it is shutting down")]
    Closed,
    #[error("the gateway has stopped responding")]
    Silent,
    #[error("the search has ended")]
    Finished,
}

/// The lines of one gateway, or of all replicas.
pub(crate) enum TapLines {
    One(LineReader),
    Merged(mpsc::Receiver<Value>),
    /// Ends with [`TapError::Finished`].
    Search(Search),
}

impl TapLines {
    pub(crate) async fn next(&mut self) -> Result<Value, TapError> {
        match self {
            TapLines::One(lines) => lines.next().await,
            TapLines::Merged(lines) => lines.recv().await.ok_or(TapError::Closed),
            TapLines::Search(search) => search.next().await.ok_or(TapError::Finished),
        }
    }
}

/// Splits one response into lines.
pub(crate) struct LineReader {
    body: Incoming,
    pending: Vec<u8>,
}

impl LineReader {
    fn new(body: Incoming) -> Self {
        let pending = Vec::new();
        LineReader { body, pending }
    }

    fn into_stream(self) -> search::Lines {
        let next = |mut lines: Self| async { Some((lines.next().await, lines)) };
        futures_util::stream::unfold(self, next).boxed()
    }

    async fn next(&mut self) -> Result<Value, TapError> {
        let LineReader { body, pending } = self;
        loop {
            if let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = pending.drain(..=end).collect();
                return serde_json::from_slice(&line).map_err(|_| TapError::NotTap);
            }
            if pending.len() > LINE_BYTES_MAX {
                return Err(TapError::NotTap);
            }
            let frame = body.frame().await.ok_or(TapError::Closed)??;
            pending.extend(frame.into_data().unwrap_or_default());
        }
    }
}

impl Fleet {
    /// Fails only if no replica starts a tap.
    pub(crate) async fn tap(&self, path: &str) -> Result<TapLines, AdminClientError> {
        let replicas = self.replicas().await;
        let is_search = parameters(path).any(|key| key == "since" || key == "until");
        let mut opened = join_all(replicas.iter().map(|it| open(it, path))).await;
        if self.single().is_some()
            && let Some(only) = opened.pop_if(|it| it.is_err() || !is_search)
        {
            return Ok(TapLines::One(LineReader::new(only?)));
        }
        let is_failure = opened.iter().all(Result::is_err);
        let opened = replicas.into_iter().zip(opened);
        if is_failure {
            let outcomes =
                opened.map(|(it, tap)| ReplicaOutcome::new(&it, tap.map(|_| Value::Null)));
            return Err(replica::failure(outcomes.collect()));
        }
        if is_search {
            return Ok(TapLines::Search(Search::new(opened.map(|(it, tap)| {
                let lines = tap.map(|body| LineReader::new(body).into_stream());
                (it.name.clone(), lines.map_err(|error| describe(&error)))
            }))));
        }
        let (lines, merged) = mpsc::channel(QUEUE_MAX);
        let mut taps = Taps {
            path: path.to_owned(),
            lines,
            readers: HashMap::new(),
        };
        for (replica, tap) in opened {
            taps.add(replica, tap).await;
        }
        tokio::spawn(taps.maintain(self.clone()));
        Ok(TapLines::Merged(merged))
    }
}

/// The names of the query's parameters.
fn parameters(path: &str) -> impl Iterator<Item = String> {
    let pairs = path.parse().ok().and_then(|uri| query::pairs(&uri).ok());
    pairs.into_iter().flatten().map(|(key, _)| key)
}

async fn open(replica: &Replica, path: &str) -> Result<Incoming, AdminClientError> {
    let mut error = match replica.open(path).await {
        Ok(response) => return Ok(response.into_body()),
        Err(error) => error,
    };
    if let AdminClientError::Refused { code, message, .. } = &mut error
        && *code == StatusCode::BAD_REQUEST
        && let Some(key) = lacking_parameter(replica, path).await
    {
        *message = format!("the gateway's release has no `{key}` in its tap; upgrade it");
    }
    Err(error)
}

/// The first parameter that the replica's own description of the route does not have.
async fn lacking_parameter(replica: &Replica, path: &str) -> Option<String> {
    let document = replica.get("/admin/v1/openapi.json").await.ok()?;
    let known = elements(document.pointer("/paths/~1admin~1v1~1tap/get/parameters")?);
    parameters(path).find(|key| known.iter().all(|it| text(it, "name") != key))
}

struct Taps {
    path: String,
    lines: mpsc::Sender<Value>,
    /// By replica. `None` or finished once it has been reported as missing.
    readers: HashMap<String, Option<JoinHandle<()>>>,
}

impl Taps {
    async fn add(&mut self, replica: Arc<Replica>, tap: Result<Incoming, AdminClientError>) {
        let name = replica.name.clone();
        let is_known = self.readers.contains_key(&name);
        let (notice, reader) = match tap {
            Ok(body) => {
                let reader = tokio::spawn(read(replica, body, self.lines.clone()));
                (is_known.then(|| joined(&name)), Some(reader))
            }
            Err(error) => ((!is_known).then(|| left(&name, &describe(&error))), None),
        };
        if let Some(notice) = notice {
            // The receiver may be gone, which `maintain` notices.
            let _ = self.lines.send(notice).await;
        }
        self.readers.insert(name, reader);
    }

    /// Connects replicas that are new or back, until nobody reads the stream.
    async fn maintain(mut self, fleet: Fleet) {
        while tokio::time::timeout(CHECK_EVERY, self.lines.closed())
            .await
            .is_err()
        {
            let mut replicas = fleet.replicas().await;
            let is_reading =
                |it: &Option<JoinHandle<()>>| it.as_ref().is_some_and(|it| !it.is_finished());
            self.readers.retain(|name, reader| {
                is_reading(reader) || replicas.iter().any(|it| it.name == *name)
            });
            replicas.retain(|it| !self.readers.get(&it.name).is_some_and(is_reading));
            let opened = join_all(replicas.iter().map(|it| open(it, &self.path))).await;
            for (replica, tap) in replicas.into_iter().zip(opened) {
                self.add(replica, tap).await;
            }
        }
    }
}

async fn read(replica: Arc<Replica>, body: Incoming, lines: mpsc::Sender<Value>) {
    let copy = async {
        let mut own = LineReader::new(body);
        loop {
            match own.next().await {
                Ok(mut line) => {
                    put(&mut line, "replica", replica.name.as_str());
                    let _ = lines.send(line).await;
                }
                Err(error) => break error.to_string(),
            }
        }
    };
    let check = async {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if let Err(error) = replica.get("/admin/v1/config").await {
                break describe(&error);
            }
        }
    };
    let why = tokio::select! {
        why = copy => why,
        why = check => why,
        () = lines.closed() => return,
    };
    let _ = lines.send(left(&replica.name, &why)).await;
}

fn left(name: &str, why: &str) -> Value {
    let notice = format!("replica {name} is not included: {why}");
    json!({ "replica": name, "included": false, "notice": notice })
}

fn joined(name: &str) -> Value {
    let notice = format!("replica {name} is included again");
    json!({ "replica": name, "included": true, "notice": notice })
}
