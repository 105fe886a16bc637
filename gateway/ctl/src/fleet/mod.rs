//! The replicas of a gateway, as one admin API for commands and the dashboard.
//!
//! With one address, every call returns that gateway's response unchanged. Otherwise a response
//! lists all replicas under `replicas`, with an `error` for each one that it does not cover.

mod change;
mod differences;
mod merge;
mod problems;
mod replica;
mod report;
mod routes;
mod service;
mod tap;

use std::sync::Arc;

use futures_util::future::join_all;
use http::Response;
use hyper::body::Incoming;
use serde_json::Value;
use sluice_admin_api::replicas::missing;

use super::admin_client::{AdminClient, AdminClientError};
use super::audit_files::warn;
use merge::Part;
use replica::ReplicaOutcome;

pub(crate) use change::{ensure_complete, print_change};
pub use replica::Replica;
pub(super) use service::{Service, ServiceName};
pub(crate) use tap::{TapError, TapLines};

/// Each costs a connection per request, and with a Service a kubectl process.
pub const REPLICAS_MAX: usize = 64;

/// See the module. Cheap to clone.
#[derive(Clone)]
pub struct Fleet(Members);

#[derive(Clone)]
enum Members {
    Addresses(Vec<Arc<Replica>>),
    Service(Arc<Service>),
}

impl Fleet {
    pub(super) fn of_clients(clients: impl IntoIterator<Item = AdminClient>) -> Self {
        let mut replicas: Vec<Arc<Replica>> = Vec::new();
        for client in clients {
            let name = client.name();
            // An address that is given twice must not be counted twice.
            if replicas.iter().all(|it| it.name != name) {
                replicas.push(Replica::new(name, Ok(client)));
            }
        }
        Fleet(Members::Addresses(replicas))
    }

    pub(super) fn of_service(service: Service) -> Self {
        Fleet(Members::Service(Arc::new(service)))
    }

    /// The client, if exactly one address was given.
    pub fn single(&self) -> Option<&AdminClient> {
        match &self.0 {
            Members::Addresses(all) if all.len() == 1 => all.first()?.client().ok(),
            _ => None,
        }
    }

    /// The replicas: those that were given, or the current pods of the Service.
    pub async fn replicas(&self) -> Vec<Arc<Replica>> {
        match &self.0 {
            Members::Addresses(all) => all.clone(),
            Members::Service(service) => service.replicas().await,
        }
    }

    /// The merged response, with a warning for each replica that it does not cover, and for each
    /// difference between them.
    ///
    /// # Errors
    /// If the request fails on every replica.
    pub async fn get(&self, path: &str) -> Result<Value, AdminClientError> {
        let response = self.read(path).await?;
        missing(&response).iter().for_each(|it| warn(it));
        let differences = merge::list(&response, "differences").iter();
        differences.filter_map(Value::as_str).for_each(warn);
        Ok(response)
    }

    /// The merged response. Of a route that cannot be merged, that of the first replica to respond.
    pub(crate) async fn read(&self, path: &str) -> Result<Value, AdminClientError> {
        if let Some(client) = self.single() {
            return client.get(path).await;
        }
        let route = routes::Route::of(path);
        let replicas = self.replicas().await;
        let outcomes = join_all(replicas.iter().map(|it| route.read(it))).await;
        let responses = outcomes.iter().filter_map(ReplicaOutcome::response);
        let Some(mut merged) = route.merge(&responses.collect::<Vec<_>>()) else {
            return Err(replica::failure(outcomes));
        };
        merge::put(&mut merged, "replicas", replica::report(&outcomes));
        Ok(merged)
    }

    /// The body from whichever replica has `path`.
    pub(super) async fn stream(&self, path: &str) -> Result<Incoming, AdminClientError> {
        match self.single() {
            Some(client) => Ok(client.begin(path).await?.into_body()),
            None => Ok(self.find(path).await?.into_body()),
        }
    }

    /// The response of the first replica that has `path`.
    pub(crate) async fn find(&self, path: &str) -> Result<Response<Incoming>, AdminClientError> {
        let mut replicas = self.replicas().await;
        replicas.sort_by_key(|it| it.has_timed_out());
        let mut outcomes = Vec::new();
        for replica in replicas {
            match replica.open(path).await {
                Ok(response) => return Ok(response),
                Err(error) => outcomes.push(ReplicaOutcome::new(&replica, Err(error))),
            }
        }
        Err(replica::failure(outcomes))
    }
}

/// Whether the dashboard gets `path` as a merged response.
pub fn is_fleet_read(path: &str) -> bool {
    routes::Route::of(path).is_known()
}

/// Merges these replicas' responses to `path`.
pub fn merged(path: &str, responses: &[(&str, &Value)]) -> Option<Value> {
    let parts = responses
        .iter()
        .map(|&(replica, value)| Part { replica, value });
    routes::Route::of(path).merge(&parts.collect::<Vec<_>>())
}
