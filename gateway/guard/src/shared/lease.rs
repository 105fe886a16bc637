//! Reads and writes the Lease whose annotation holds the shared state.
//!
//! It is a Lease because guards never check those, so a write cannot wait for its own review, and
//! because RBAC can limit its creation to one name.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::DATE;
use http::{HeaderMap, Method, StatusCode};
use jiff::fmt::rfc2822::DateTimeParser;
use serde_json::{Value, json};
use sluice_core::runtime::clock;
use sluice_kube::{Client, Error, Limits, Path, Request, Resource};
use sluice_proxy::upstream::{Cluster, Direct, ProbeState};

use super::{Failure, SharedSpec};
use crate::rules::SharedState;

const LEASES: Resource<'static> = Resource::new("coordination.k8s.io", "v1", "leases");
const ANNOTATION: &str = "sluice.io/guard-state";

/// A connection keeps the credential and the endpoint that it was opened with.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// The Lease as it was read.
pub(super) struct Stored {
    /// Without a resource version if it does not exist.
    object: Value,
    /// The apiserver's clock, rounded down to a second.
    pub(super) date: Option<Duration>,
}

impl Stored {
    /// `None` if the Lease or its annotation does not exist.
    pub(super) fn state(&self) -> Result<Option<SharedState>, Failure> {
        let annotations = self.object.pointer("/metadata/annotations");
        let text = annotations.and_then(|it| it.get(ANNOTATION)?.as_str());
        Ok(text.map(SharedState::decode).transpose()?)
    }

    /// The object with another state. Labels and annotations of others stay.
    fn with_state(mut self, text: String) -> Option<Value> {
        let metadata = self.object.get_mut("metadata")?.as_object_mut()?;
        metadata.remove("managedFields");
        let annotations = metadata.entry("annotations").or_insert_with(|| json!({}));
        annotations
            .as_object_mut()?
            .insert(ANNOTATION.to_owned(), text.into());
        Some(self.object)
    }
}

/// How a write ended that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Stored,
    /// The Lease has changed since it was read.
    Conflict,
}

/// The connection that writes use.
struct Connection {
    direct: Direct,
    opened: Instant,
}

pub(super) struct Lease {
    spec: SharedSpec,
    connection: Option<Connection>,
    /// Selects the endpoint for writes, and moves on when that fails.
    endpoint: usize,
}

impl Lease {
    pub(super) fn new(spec: SharedSpec) -> Self {
        Lease {
            spec,
            connection: None,
            endpoint: 0,
        }
    }

    fn path(&self) -> Path {
        LEASES.object(&self.spec.namespace, &self.spec.name)
    }

    fn limits(&self) -> Limits {
        Limits {
            timeout: self.spec.timeout,
            ..Limits::SMALL
        }
    }

    pub(super) async fn read(&mut self, cluster: &Cluster) -> Result<Stored, Error> {
        let is_old = |open: &mut Connection| clock::now() > open.opened + CONNECTION_AGE_MAX;
        self.connection.take_if(is_old);
        let client = Client::new(cluster, self.limits());
        let response = client.send(Request::get(self.path())).await?;
        let date = date(&response.headers);
        let object = match response.status {
            StatusCode::NOT_FOUND => json!({
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"namespace": self.spec.namespace, "name": self.spec.name},
            }),
            _ => response.json()?,
        };
        Ok(Stored { object, date })
    }

    /// Stores `text` if the Lease is still as it was read. An update creates a missing Lease.
    pub(super) async fn write(
        &mut self,
        cluster: &Cluster,
        read: Stored,
        text: String,
    ) -> Result<Written, Error> {
        let object = read.with_state(text);
        let object = object.ok_or(Error::InvalidRequest("the response was not a Lease"))?;
        let request = Request::new(Method::PUT, self.path())
            .param("fieldManager", "sluice")
            .body("application/json", object.to_string().into());
        let mut sent = self.send(cluster, request.clone()).await;
        // Repeating is safe: if the first one was stored, the second is a conflict.
        if matches!(sent, Err(Error::Unreachable(_))) {
            sent = self.send(cluster, request).await;
        }
        sent
    }

    async fn send(&mut self, cluster: &Cluster, request: Request) -> Result<Written, Error> {
        let limits = self.limits();
        // The connection is put back only after a success or a conflict, so the write after a
        // failure opens a new one to the next endpoint.
        let open = self.connection.take();
        let endpoint = self.endpoint;
        let send = async {
            let connection = match open {
                Some(open) => open,
                None => Connection {
                    direct: connect(cluster, endpoint).await?,
                    opened: clock::now(),
                },
            };
            let response = Client::new(&connection.direct, limits)
                .send(request)
                .await?;
            let written = match response.success() {
                Ok(_) => Written::Stored,
                Err(error) if is_conflict(&error) => Written::Conflict,
                Err(error) => return Err(error),
            };
            Ok((written, connection))
        };
        let sent = tokio::time::timeout(limits.timeout, send).await;
        let (written, open) = sent
            .unwrap_or(Err(Error::Timeout(limits.timeout)))
            .inspect_err(|_| self.endpoint = self.endpoint.wrapping_add(1))?;
        self.connection = Some(open);
        Ok(written)
    }
}

/// If another replica has just created the Lease, an update without a version is invalid.
fn is_conflict(error: &Error) -> bool {
    let Error::Status { code, message, .. } = error else {
        return false;
    };
    *code == StatusCode::CONFLICT
        || (*code == StatusCode::UNPROCESSABLE_ENTITY
            && message.contains("metadata.resourceVersion"))
}

async fn connect(cluster: &Cluster, number: usize) -> Result<Direct, Error> {
    let mut all = cluster.endpoints();
    all.retain(|it| !cluster.excludes(&it.id) && !cluster.is_gateway(&it.id));
    if all.iter().any(|it| it.probe == ProbeState::Ready) {
        all.retain(|it| it.probe == ProbeState::Ready);
    }
    let chosen = number.checked_rem(all.len()).and_then(|it| all.get(it));
    let id = chosen.map(|it| Arc::clone(&it.id));
    let id = id.ok_or_else(|| Error::Unreachable("the cluster has no endpoint".to_owned()))?;
    Ok(cluster.connect(&id).await?)
}

pub(super) fn date(headers: &HeaderMap) -> Option<Duration> {
    let date = DateTimeParser::new().parse_timestamp(headers.get(DATE)?.as_bytes());
    Duration::try_from(date.ok()?.as_duration()).ok()
}
