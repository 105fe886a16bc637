//! Public items that remain only for programs written against earlier releases.

use super::live::LiveState;

impl LiveState {
    /// How many decisions fell to a shared bucket because there were too many keys.
    #[must_use]
    pub fn keys_shared(&self) -> u64 {
        self.buckets.shared_hits()
            + self.in_flight.shared_hits()
            + self.debts.shared_hits()
            + self.global.buckets().shared_hits()
    }
}
