//! Writes the renewals of node Leases straight to the metastore of this process.
//!
//! A renewal changes only `spec.renewTime`. One is forwarded every minute, and the following ones
//! are written here only if an apiserver stored for it exactly what this module would have. Every
//! other request is forwarded, so all errors are an apiserver's own.
//!
//! A replica may read an old Lease. That is safe, because its leader decides the compare-and-swap.

mod admission;
mod encoding;
#[cfg(test)]
mod tests;
mod verified;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT, WARNING,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::ORIGIN_HEADER;
use sluice_kube::Encoding;
use tokio::time::timeout;

use crate::access::{is_decided_upstream, node_name};
use crate::barrier::{Metastore, StoredValue};
use crate::cache::Cache;
use admission::Admission;
use verified::{Caller, Verified};

pub use admission::NO_LEASES_OR_EVENTS;

const NAMESPACE: &str = "kube-node-lease";

/// A kubelet's Lease holds a few names and times. A larger body is forwarded unread.
const BODY_BYTES_MAX: usize = 4096;

/// Half of the kubelet's timeout, which leaves time to forward the request.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a read waits: a kubelet has time, and forwarding would add to a busy store's load.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The write has succeeded by then, so a slow store must not keep its response from the node.
const VERIFY_TIMEOUT: Duration = Duration::from_millis(100);

/// Why a renewal is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    /// No apiserver has handled a renewal of this Lease as expected within the last minute.
    Unverified,
    /// More than the time differs from the stored Lease.
    Changed,
    /// An admission webhook or policy may match.
    Admission,
    /// Local authorization is suspended.
    Authorization,
    /// The store failed or was too slow.
    Store,
}

/// The labels of the counts: the reasons in their order, then renewals written here.
const RESULTS: [&str; 6] = [
    "unverified",
    "changed",
    "admission",
    "authorization",
    "store",
    "local",
];

/// The state of one cluster's renewals.
#[derive(Default)]
pub(crate) struct Leases {
    verified: Verified,
    admission: Admission,
    counts: [AtomicU64; RESULTS.len()],
}

/// A node's update of its own Lease.
#[derive(Clone)]
pub struct Renewal {
    cache: Arc<Cache>,
    store: Arc<dyn Metastore>,
    /// The apiservers' key prefix.
    root: String,
    key: String,
    caller: Caller,
    /// Only such a request shows what an apiserver does with a renewal.
    changes_only_time: bool,
}

impl Cache {
    /// `None` unless the request could be a renewal that the policy lets the gateway write. Its
    /// body then has a small, known length.
    #[must_use]
    pub fn renewal(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        headers: &HeaderMap,
    ) -> Option<Renewal> {
        if !updates_own_lease(info, user) || !has_small_protobuf_body(headers) {
            return None;
        }
        let settings = self.shared.settings.load();
        let mode = self.shared.cluster.identity_mode();
        if !settings.renews_node_leases || is_decided_upstream(headers, mode) {
            return None;
        }
        let root = settings.metastore_prefix.clone()?;
        let agent = headers.get(USER_AGENT);
        let accept = headers.get(ACCEPT);
        // A parameter can ask for another form, such as metadata only.
        if accept.is_some_and(|it| it.as_bytes().contains(&b';')) {
            return None;
        }
        Some(Renewal {
            cache: Arc::clone(self),
            store: Arc::clone(self.shared.metastore.get()?),
            key: format!("{root}/leases/{NAMESPACE}/{}", info.name()),
            root,
            caller: self.leases.verified.caller((user, agent, accept)),
            changes_only_time: false,
        })
    }

    /// The renewals of node Leases by result: `local`, or the reason for forwarding.
    #[must_use]
    pub fn renewal_counts(&self) -> Vec<(&'static str, u64)> {
        let counts = self.leases.counts.iter();
        let counts = counts.map(|it| it.load(Ordering::Relaxed));
        let counts = RESULTS.into_iter().zip(counts);
        counts.filter(|(_, count)| *count > 0).collect()
    }
}

impl Renewal {
    /// Stores the renewal. `None` means that the caller must forward it, which is safe even after
    /// a write that timed out: the version in the body lets only one of the two succeed.
    pub async fn write(&mut self, body: &[u8]) -> Option<Response<Body>> {
        let result = timeout(STORE_TIMEOUT, self.try_write(body)).await;
        let result = result.unwrap_or(Err(Reason::Store));
        let counts = &self.cache.leases.counts;
        let count = match &result {
            Ok(_) => counts.last(),
            Err(reason) => counts.get(*reason as usize),
        };
        count.map(|it| it.fetch_add(1, Ordering::Relaxed));
        let mut response = Response::new(Body::from(result.ok()?));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, Encoding::Protobuf.content_type(false));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        headers.insert(ORIGIN_HEADER, HeaderValue::from_static("cache"));
        Some(response)
    }

    async fn try_write(&mut self, body: &[u8]) -> Result<Vec<u8>, Reason> {
        let leases = &self.cache.leases;
        let verified = leases.verified.take(&self.key, self.caller, clock::now());
        let known = verified.map(|entry| entry.revision);
        let stored = self.read(|stored| Some(stored.revision) >= known).await?;
        let stored = stored.filter(|it| encoding::is_renewal(body, &it.value, it.revision));
        let stored = stored.ok_or(Reason::Changed)?;
        self.changes_only_time = true;
        let verified = verified.filter(|it| it.revision == stored.revision);
        let mut verified = verified.ok_or(Reason::Unverified)?;
        if !self.cache.access.is_local() {
            return Err(Reason::Authorization);
        }
        leases.admission.check(&*self.store, &self.root).await?;
        let seconds = clock::wall().as_secs().cast_signed();
        let value = encoding::to_stored(body, seconds).ok_or(Reason::Changed)?;
        let value = Bytes::from(value);
        let swapped = self.store.swap(&self.key, stored.revision, value.clone());
        verified.revision = swapped.await.ok_or(Reason::Store)?.ok_or(Reason::Changed)?;
        let response = encoding::with_version(&value, verified.revision);
        leases.verified.put(&self.key, verified, clock::now());
        response.ok_or(Reason::Changed)
    }

    /// Checks what an apiserver made of the forwarded request. If it stored what
    /// [`Renewal::write`] would have, the next renewals can be written here.
    pub async fn verify(&self, body: &[u8], status: StatusCode, headers: &HeaderMap) {
        let is_plain = is_protobuf(headers) && !headers.contains_key(WARNING);
        if !self.changes_only_time || status != StatusCode::OK || !is_plain {
            return;
        }
        // It goes on after the response, or a busy follower would forward every renewal.
        let confirming = timeout(STORE_TIMEOUT, self.clone().confirm(body.to_vec()));
        drop(timeout(VERIFY_TIMEOUT, tokio::spawn(confirming)).await);
    }

    async fn confirm(self, body: Vec<u8>) {
        let is_expected = |stored: &StoredValue| encoding::is_stored_form(&body, &stored.value);
        if let Ok(Some(stored)) = self.read(is_expected).await
            && is_expected(&stored)
        {
            let verified = &self.cache.leases.verified;
            verified.confirm(&self.key, self.caller, stored.revision, clock::now());
        }
    }

    /// The stored Lease. The store catches up only if it has another version than expected.
    async fn read(
        &self,
        is_expected: impl Fn(&StoredValue) -> bool,
    ) -> Result<Option<StoredValue>, Reason> {
        let stored = self.store.get(&self.key).await.ok_or(Reason::Store)?;
        if stored.as_ref().is_none_or(is_expected) {
            return Ok(stored);
        }
        catch_up(&*self.store).await?;
        self.store.get(&self.key).await.ok_or(Reason::Store)
    }
}

async fn catch_up(store: &dyn Metastore) -> Result<(), Reason> {
    let is_current = timeout(CATCH_UP_TIMEOUT, store.catch_up()).await == Ok(true);
    is_current.then_some(()).ok_or(Reason::Store)
}

/// The Node authorizer and NodeRestriction allow this from the request alone.
fn updates_own_lease(info: &RequestInfo, user: &UserInfo) -> bool {
    // `dryRun` and `fieldManager` change the result, and the apiserver rejects a bad timeout.
    let is_timeout = |query: &str| {
        let seconds = query
            .strip_prefix("timeout=")
            .filter(|it| !it.starts_with('+'));
        let seconds = seconds.and_then(|it| it.strip_suffix('s')?.parse::<u16>().ok());
        seconds.is_some_and(|it| it > 0)
    };
    info.verb() == Verb::Update
        && info.resource() == "leases"
        && (info.group(), info.version()) == ("coordination.k8s.io", "v1")
        && info.namespace() == NAMESPACE
        && info.subresource().is_empty()
        && node_name(user) == Some(info.name())
        && info.uri().query().is_none_or(is_timeout)
}

fn has_small_protobuf_body(headers: &HeaderMap) -> bool {
    let length = headers.get(CONTENT_LENGTH);
    let length = length.and_then(|it| it.to_str().ok()?.parse::<usize>().ok());
    is_protobuf(headers)
        && !headers.contains_key(CONTENT_ENCODING)
        && length.is_some_and(|it| it <= BODY_BYTES_MAX)
}

fn is_protobuf(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|it| it == Encoding::Protobuf.media_type())
}
