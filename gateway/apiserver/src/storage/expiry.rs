//! Expiry of core Events, an hour after their last write.
//!
//! Each Event is attached to a store lease. As in kube-apiserver, a bounded number of Events
//! written within a minute share one. A burst therefore creates few leases, and one expiry deletes
//! a bounded number of objects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_metastore::{LeaseId, Store};

use super::prepare;
use crate::errors;
use crate::resource::ResourceKind;

/// kube-apiserver's default `--event-ttl`.
const EVENT_TTL: Duration = Duration::from_secs(3600);
/// How long a lease is reused. An Event can outlive its TTL by this much.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// The most objects on one lease, all of which are deleted in one revision.
const SHARED_BY_MAX: usize = 1000;

/// The lease that is currently being reused. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    current: Arc<Mutex<Option<Current>>>,
}

#[derive(Clone, Copy, Debug)]
struct Current {
    id: LeaseId,
    granted: Instant,
    n_objects: usize,
}

impl Leases {
    /// The lease for a new write of `kind`, or [`LeaseId::NONE`] if the kind does not expire.
    pub(super) async fn of(&self, kind: &ResourceKind, store: &Store) -> Result<LeaseId, Refusal> {
        if !prepare::is_resource(kind, "", "events") {
            return Ok(LeaseId::NONE);
        }
        let now = clock::now();
        if let Some(id) = self.take(now) {
            return Ok(id);
        }
        // Concurrent callers may each get a new lease. The extra ones are used once and expire
        // normally.
        let granted = store
            .lease_grant(LeaseId::NONE, EVENT_TTL + SHARED_FOR)
            .await;
        let (id, _) = granted.map_err(|e| errors::from_store(&e))?;
        *self.current.lock() = Some(Current {
            id,
            granted: now,
            n_objects: 1,
        });
        Ok(id)
    }

    fn take(&self, now: Instant) -> Option<LeaseId> {
        let mut current = self.current.lock();
        let lease = current.as_mut()?;
        let is_fresh = now.saturating_duration_since(lease.granted) < SHARED_FOR;
        if !is_fresh || lease.n_objects >= SHARED_BY_MAX {
            return None;
        }
        lease.n_objects += 1;
        Some(lease.id)
    }
}
