//! Decides which replicas the EndpointSlice should list. Pure.
//!
//! A replica adds only itself, and removes others whose heartbeat has stopped. It measures that in
//! its own successful heartbeats, not in time: clocks need not agree, and an outage of the apiservers,
//! during which nobody can send one, removes nobody.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// About five seconds: longer than it takes a replica to move its heartbeat to another apiserver.
const MISSED_MAX: u32 = 5;

/// The replicas that have a heartbeat in the Lease, bounded by that object's size.
#[derive(Debug, Default)]
pub(super) struct Members(BTreeMap<SocketAddr, Heartbeat>);

#[derive(Debug)]
struct Heartbeat {
    value: String,
    missed: u32,
}

impl Members {
    /// Takes the heartbeats that the Lease held after one of this replica's own.
    pub(super) fn observe(&mut self, heartbeats: impl Iterator<Item = (SocketAddr, String)>) {
        let now = heartbeats.map(|(address, value)| {
            let same = self.0.get(&address).filter(|it| it.value == value);
            let missed = same.map_or(0, |it| it.missed.saturating_add(1));
            (address, Heartbeat { value, missed })
        });
        self.0 = now.collect();
    }

    /// A replica whose heartbeat has stopped.
    pub(super) fn expired(&self) -> Option<SocketAddr> {
        let mut all = self.0.iter();
        let (address, _) = all.find(|(_, heartbeat)| heartbeat.missed >= MISSED_MAX)?;
        Some(*address)
    }

    /// Those of `listed` that are alive, apart from this replica.
    pub(super) fn others(
        &self,
        listed: &BTreeSet<SocketAddr>,
        own: SocketAddr,
    ) -> BTreeSet<SocketAddr> {
        let is_alive = |it: &SocketAddr| self.0.get(it).is_some_and(|it| it.missed < MISSED_MAX);
        let others = listed.iter().copied().filter(|it| *it != own);
        others.filter(is_alive).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, n], 8443))
    }

    #[test]
    fn only_listed_replicas_whose_heartbeat_changes_are_kept() {
        let (own, alive, dead, apiserver, unlisted) = [1, 2, 3, 4, 5].map(address).into();
        let listed = BTreeSet::from([own, alive, dead, apiserver]);
        let mut members = Members::default();
        for beat in 0..=MISSED_MAX {
            assert_eq!(members.expired(), None, "before heartbeat {beat}");
            let slower = beat / (MISSED_MAX - 1);
            let values = [(own, beat), (alive, slower), (dead, 0), (unlisted, beat)];
            members.observe(values.into_iter().map(|(at, it)| (at, it.to_string())));
            let expected = match beat {
                MISSED_MAX => BTreeSet::from([alive]),
                _ => BTreeSet::from([alive, dead]),
            };
            assert_eq!(members.others(&listed, own), expected);
        }
        assert_eq!(members.expired(), Some(dead));
        members.observe([(dead, "restarted".to_owned())].into_iter());
        assert_eq!(members.others(&listed, own), BTreeSet::from([dead]));
    }
}
