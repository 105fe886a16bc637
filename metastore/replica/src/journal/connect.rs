//! Finds an endpoint of the engine that accepts a connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{JournalResult, Session, etcd, postgres};
use crate::{EngineKind, EngineOptions, ReplicaError};

/// The head start of one attempt over the next. A host that drops packets costs no more than this.
const HEAD_START: Duration = Duration::from_millis(300);
/// The limit of one attempt follows the timeout of requests within these bounds. It covers several
/// round trips, TLS and password hashing.
const ATTEMPT_MIN: Duration = Duration::from_secs(4);
const ATTEMPT_MAX: Duration = Duration::from_secs(10);

/// A session, and the endpoint that it is with.
#[derive(Clone)]
pub(super) struct Connected {
    pub(super) session: Arc<dyn Session>,
    pub(super) index: usize,
    /// For messages. It has no credentials.
    pub(super) name: Arc<str>,
}

/// Whether an endpoint accepts writes. Only PostgreSQL has any that do not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Writable,
    ReadOnlyPrimary,
    Standby,
}

impl Role {
    pub(super) fn refusal(self) -> ReplicaError {
        let why = match self {
            Role::Standby => "the server is a standby",
            _ => "the database is read-only",
        };
        ReplicaError::Unavailable(why.to_owned())
    }
}

/// Tries every endpoint, starting at index `first`. `timeout` is the longest that a request on the
/// session will be waited for. The error names each endpoint with its failure.
pub(super) async fn connect(
    options: &EngineOptions,
    first: usize,
    timeout: Duration,
) -> JournalResult<Connected> {
    let names = match options.kind {
        EngineKind::Postgres => postgres::hosts(options)?,
        EngineKind::Etcd | EngineKind::Tikv => {
            let addresses = options.access().addresses()?;
            addresses.into_iter().map(|it| it.url).collect()
        }
    };
    let count = names.len();
    let mut untried: Vec<(usize, String)> = names.into_iter().enumerate().collect();
    untried.rotate_left(first % count);
    untried.reverse();
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();
    let mut read_only = None;
    let mut standbys = 0;
    while errors.len() < count {
        if let Some((index, name)) = untried.pop() {
            attempts.push(attempt(options, index, name, timeout));
        }
        match tokio::time::timeout(HEAD_START, attempts.next()).await {
            Ok(Some(Ok((connected, Role::Writable)))) => return Ok(connected),
            Ok(Some(Ok((connected, role)))) => {
                errors.push(role.refusal().at(&connected.name));
                match role {
                    Role::Standby => standbys += 1,
                    _ => read_only = Some(connected),
                }
            }
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) | Err(_) => {}
        }
    }
    // A failover may leave the old primary read-only, so it is current only if no other host can
    // have been promoted.
    if let Some(connected) = read_only.filter(|_| standbys + 1 == count) {
        return Ok(connected);
    }
    let error = errors.into_iter().reduce(ReplicaError::and);
    Err(error.expect("there is an endpoint"))
}

async fn attempt(
    options: &EngineOptions,
    index: usize,
    name: String,
    timeout: Duration,
) -> JournalResult<(Connected, Role)> {
    let limit = timeout.clamp(ATTEMPT_MIN, ATTEMPT_MAX);
    let late = |_| {
        Err(ReplicaError::Unavailable(format!(
            "no connection within {limit:?}"
        )))
    };
    let session = tokio::time::timeout(limit, open(options, index, timeout)).await;
    let (session, role) = session.unwrap_or_else(late).map_err(|it| it.at(&name))?;
    let connected = Connected {
        session,
        index,
        name: name.into(),
    };
    Ok((connected, role))
}

async fn open(
    options: &EngineOptions,
    index: usize,
    timeout: Duration,
) -> JournalResult<(Arc<dyn Session>, Role)> {
    #[cfg(test)]
    if let Some(fake) = options.fakes.get(index) {
        return Ok((fake.connect().await?, Role::Writable));
    }
    let session: Arc<dyn Session> = match options.kind {
        EngineKind::Etcd => Arc::new(Box::pin(etcd::connect(options, index)).await?),
        EngineKind::Postgres => {
            let (session, role) = Box::pin(postgres::connect(options, index, timeout)).await?;
            return Ok((Arc::new(session), role));
        }
        #[cfg(feature = "tikv")]
        EngineKind::Tikv => Arc::new(Box::pin(super::tikv::connect(options, index)).await?),
        #[cfg(not(feature = "tikv"))]
        EngineKind::Tikv => {
            return Err(super::validate(options).expect_err("there is no TiKV client"));
        }
    };
    Ok((session, Role::Writable))
}
