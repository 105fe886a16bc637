//! The state that a store's handles, watchers and background threads share.

mod quota;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::changelog::log::Log;
use crate::cold::Residence;
use crate::engine::Engine;
use crate::inbox::Inbox;
use crate::lease::expiry::Expiry;
use crate::options::StoreOptions;
use crate::replication::Replication;
use crate::state::State;
use crate::stats::Counters;
use crate::txn::check::Limits;
use crate::{Error, Revision};

/// What readers, watchers and the sequencer share.
pub(crate) struct Shared {
    /// The newest durable state. Only the sequencer stores here.
    pub(crate) view: ArcSwap<State>,
    pub(crate) log: Log,
    pub(crate) inbox: Inbox,
    pub(crate) expiry: Mutex<Expiry>,
    pub(crate) newest: watch::Sender<Revision>,
    /// Why there will be no more writes; set once.
    pub(crate) failure: OnceLock<String>,
    pub(crate) counters: Counters,
    /// An operator has disabled puts, however much space is free.
    pub(crate) refuses_puts: AtomicBool,
    /// An operator has raised etcd's CORRUPT alarm.
    pub(crate) has_corrupt_alarm: AtomicBool,
    /// The largest put that was rejected for lack of space and still would be, or zero.
    pub(crate) refused_bytes: AtomicU64,
    /// More puts would take the room that a checkpoint needs on the disk.
    pub(crate) lacks_room: AtomicBool,
    /// The disk has had no room for a checkpoint since the store opened, so puts are still accepted.
    pub(crate) opened_without_room: AtomicBool,
    /// The memory of the states that a replica is building and does not show yet.
    pub(crate) loading_bytes: Arc<AtomicU64>,
    pub(crate) engine: Arc<dyn Engine>,
    /// Set in a replicated store.
    pub(crate) replication: Option<Arc<dyn Replication>>,
    /// False on a follower. Changes only while `expiry` is locked.
    pub(crate) is_leading: AtomicBool,
    /// The store is closing, so optional work is skipped.
    pub(crate) is_closing: AtomicBool,
    /// The memory accounting, if there is a memory limit.
    pub(crate) residence: Option<Arc<Residence>>,
    pub(crate) options: StoreOptions,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let revision = self.view.load().revision;
        f.debug_struct("Shared")
            .field("revision", &revision)
            .finish_non_exhaustive()
    }
}

impl Shared {
    pub(crate) fn view(&self) -> Arc<State> {
        self.view.load_full()
    }

    pub(crate) fn now(&self) -> Instant {
        (self.options.now)()
    }

    pub(crate) fn limits(&self) -> Limits {
        Limits {
            ops: self.options.txn_ops_max,
            bytes: self.options.request_bytes_max,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// # Errors
    /// `Stopped` when the store takes no more writes.
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        match self.failure.get() {
            None => Ok(()),
            Some(reason) => Err(Error::Stopped {
                reason: reason.clone(),
            }),
        }
    }
}
