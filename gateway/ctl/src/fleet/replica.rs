//! One replica, and the outcome of a request to it.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::merge::{Part, put};
use super::service::KubectlError;
use crate::admin_client::{AdminClient, AdminClientError};

/// Until the response headers of a read. The other replicas' figures wait this long.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// For a while after a timeout reads wait less, so that a hung replica does not slow every refresh.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const SHORT_TIMEOUT_FOR: Duration = Duration::from_secs(20);

/// One gateway process.
pub struct Replica {
    /// `HOST:PORT`, or the name of its pod.
    pub name: String,
    /// The error is why it has no address.
    client: Result<AdminClient, KubectlError>,
    timed_out_at: Mutex<Option<Instant>>,
}

impl Replica {
    pub(super) fn new(name: String, client: Result<AdminClient, KubectlError>) -> Arc<Self> {
        Arc::new(Replica {
            name,
            client,
            timed_out_at: Mutex::default(),
        })
    }

    /// Its client.
    ///
    /// # Errors
    /// If its pod has no forwarded port.
    pub fn client(&self) -> Result<&AdminClient, AdminClientError> {
        self.client
            .as_ref()
            .map_err(|it| self.unreachable(&it.to_string()))
    }

    /// The replica at another admin address, which is called with the same credentials.
    ///
    /// # Errors
    /// If the address is invalid, or this replica has no client.
    pub fn at(&self, address: &str) -> Result<Arc<Self>, AdminClientError> {
        let client = self.client()?.at(address)?;
        Ok(Replica::new(client.name(), Ok(client)))
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.timed_out_at.lock().is_some()
    }

    /// A successful response, as it arrives.
    pub(crate) async fn open(&self, path: &str) -> Result<Response<Incoming>, AdminClientError> {
        let timed_out_at = *self.timed_out_at.lock();
        let is_short = timed_out_at.is_some_and(|it| it.elapsed() < SHORT_TIMEOUT_FOR);
        let limit = if is_short {
            SHORT_TIMEOUT
        } else {
            READ_TIMEOUT
        };
        let Ok(response) = timeout(limit, self.client()?.begin(path)).await else {
            if !is_short {
                *self.timed_out_at.lock() = Some(Instant::now());
            }
            return Err(self.unreachable(&format!("no response within {limit:?}")));
        };
        *self.timed_out_at.lock() = None;
        response
    }

    /// Its own response to `path`.
    ///
    /// # Errors
    /// If it cannot be reached in time, or refuses the request.
    pub async fn get(&self, path: &str) -> Result<Value, AdminClientError> {
        let body = self.open(path).await?.into_body();
        self.client()?.object(body).await
    }

    pub(super) fn unreachable(&self, fault: &str) -> AdminClientError {
        AdminClientError::Reach {
            server: self.name.clone(),
            fault: fault.to_owned(),
        }
    }
}

pub(super) struct ReplicaOutcome {
    pub(super) replica: String,
    pub(super) result: Result<Value, AdminClientError>,
    /// The error only means that this replica has nothing to add, or to change.
    pub(super) is_harmless: bool,
}

impl ReplicaOutcome {
    pub(super) fn new(replica: &Replica, result: Result<Value, AdminClientError>) -> Self {
        ReplicaOutcome {
            replica: replica.name.clone(),
            result,
            is_harmless: false,
        }
    }

    pub(super) fn response(&self) -> Option<Part<'_>> {
        Some(Part::new(&self.replica, self.result.as_ref().ok()?))
    }

    pub(super) fn error(&self) -> Option<String> {
        let error = self.result.as_ref().err();
        error.filter(|_| !self.is_harmless).map(describe)
    }
}

/// An error on one line, without the address.
pub(super) fn describe(error: &AdminClientError) -> String {
    match error {
        AdminClientError::Reach { fault, .. } => fault.clone(),
        other => other.to_string().replace('\n', "; "),
    }
}

/// The field `replicas` of a response.
pub(super) fn report(outcomes: &[ReplicaOutcome]) -> Value {
    let entry = |outcome: &ReplicaOutcome| {
        let mut entry = json!({ "name": outcome.replica });
        if let Some(error) = outcome.error() {
            put(&mut entry, "error", error);
        }
        entry
    };
    outcomes.iter().map(entry).collect()
}

/// The error of a request that succeeded on no replica.
pub(super) fn failure(outcomes: Vec<ReplicaOutcome>) -> AdminClientError {
    let errors = outcomes.into_iter();
    let mut errors: Vec<_> = errors
        .filter_map(|it| Some((it.replica, it.result.err()?)))
        .collect();
    let is_refusal = |it: &AdminClientError| matches!(it, AdminClientError::Refused { .. });
    let is_unanimous = errors.first().is_some_and(|(_, first)| {
        is_refusal(first)
            && errors
                .iter()
                .all(|(_, error)| describe(error) == describe(first))
    });
    if is_unanimous {
        let (_, error) = errors.swap_remove(0);
        return error;
    }
    let lines = errors
        .iter()
        .map(|(name, error)| format!("\n  {name}: {}", describe(error)));
    AdminClientError::Refused {
        code: StatusCode::BAD_GATEWAY,
        reason: "ServiceUnavailable".to_owned(),
        message: format!(
            "the request failed on every replica:{}",
            String::from_iter(lines)
        ),
    }
}
