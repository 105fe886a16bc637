//! The limits of the control plane's own processes, which others find out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_core::mode::Mode;

use super::{EtcdSettings, MemoryLimit, Overload};

/// What is known of the control plane's resources, from the policy's keys and from mirror pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControlPlaneLimits {
    /// By the endpoint's URL. An endpoint that is absent has an unknown limit.
    pub memory: BTreeMap<Arc<str>, MemoryLimit>,
    /// In bytes, from mirror pods. The policy's `etcd.quota` overrides it.
    pub etcd_quota: Option<u64>,
    /// The longest `--request-timeout` that a mirror pod sets.
    pub request_timeout: Option<Duration>,
    /// Why a number is unknown and how to supply it, in words for `status`. Empty if all are known.
    pub notes: Vec<String>,
}

impl Overload {
    /// Takes the current limits.
    pub fn set_control_plane(&self, limits: ControlPlaneLimits) {
        *self.control_plane.lock() = limits;
        self.apply_limits();
        // Nobody is held back before the first reading, which starts after a tick.
        if self.memory.lock().needs_ticks() {
            self.loaded.notify_waiters();
        }
    }

    /// Combines the settings with the limits; to be called after either has changed.
    pub(super) fn apply_limits(&self) {
        // The lock is held throughout, so that an older combination cannot replace a newer one.
        let limits = self.control_plane.lock();
        let settings = self.settings();
        let mode = match settings.memory.mode {
            Mode::Enforce => settings.mode,
            mode => mode,
        };
        self.memory.lock().apply(mode, &limits);
        let mut space = self.space.lock();
        let by_default = EtcdSettings::new(None, settings.mode);
        let etcd = settings.etcd.or(limits.etcd_quota.map(|_| by_default));
        let found = limits.etcd_quota.filter(|quota| !space.exceeds(*quota));
        space.apply(etcd.map(|etcd| etcd.or_quota(found)));
    }

    /// Why a limit is unknown, and how to supply it.
    pub(super) fn notes(&self) -> Vec<String> {
        let limits = self.control_plane.lock();
        let mut notes = limits.notes.clone();
        notes.extend(self.memory.lock().beyond_limit().map(|url| format!(
            "the memory limit of {url} is unknown, because it uses more than its mirror pod and its node allow; to follow it, set apiserverMemory.limit in the OverloadPolicy"
        )));
        let space = self.space.lock();
        if !space.has_quota() && limits.etcd_quota.is_some_and(|it| space.exceeds(it)) {
            notes.push(
                "etcd's database is larger than the quota of its mirror pod, so its space is not protected; check whether etcd is full, or else set etcd.quota in the OverloadPolicy".to_owned(),
            );
        }
        notes
    }
}
