//! The names of earlier releases.

use crate::events::{Wakeup, Watcher};
use crate::replication::ReplicaStatus;

pub use crate::backup::PieceSink as Pieces;
pub use crate::engine::{AppendDoneWithLocation as PlacedDone, Location as Place};
pub use crate::events::Wakeup as Bell;
pub use crate::import::ImportCounters as Standing;
pub use crate::read::RangeResult as RangeAnswer;
pub use crate::store::PreloadedStore as StoreAhead;
pub use crate::txn::{OpResult as OpAnswer, TxnResult as TxnAnswer};

impl Watcher {
    /// The former name of [`Watcher::wakeup`].
    #[deprecated(note = "use `wakeup`")]
    pub fn bell(&self) -> Wakeup {
        self.wakeup()
    }
}

impl ReplicaStatus {
    /// The former name of [`ReplicaStatus::unready_reason`].
    #[deprecated(note = "use `unready_reason`")]
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.unready_reason()
    }
}
