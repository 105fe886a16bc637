//! Why a feed exists.

use std::time::Instant;

use super::Feed;

/// When memory is short, earlier ones give way to later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// Only guards read it, and they can read from the apiservers instead.
    Guards,
    /// It takes no new reads, and stops when its watches have ended by themselves.
    Draining,
    /// The previous process had it in use.
    Restart,
    Demand,
    Policy,
}

impl Reason {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Reason::Draining => "draining",
            Reason::Restart => "restart",
            Reason::Demand => "demand",
            Reason::Policy => "policy",
            Reason::Guards => "guards",
        }
    }
}

impl Feed {
    pub(crate) fn reason(&self, now: Instant) -> Reason {
        let settings = self.shared.settings.load();
        if self.usage.is_viewed(now) && !self.has_clients(now) {
            Reason::Guards
        } else if settings.names(&self.key.group, &self.key.resource) {
            Reason::Policy
        } else if self.usage.has_paid(now) {
            Reason::Demand
        } else if self.usage.is_in_demand(now) {
            Reason::Restart
        } else {
            Reason::Draining
        }
    }

    pub(crate) fn has_watches(&self) -> bool {
        self.contents().is_some_and(|it| it.sizes().watchers > 0)
    }

    pub(crate) fn has_clients(&self, now: Instant) -> bool {
        (self.usage.is_requested(now) && self.is_serving(now)) || self.has_watches()
    }

    /// Whether it takes clients' new reads.
    pub(crate) fn is_serving(&self, now: Instant) -> bool {
        let settings = self.shared.settings.load();
        let key = &self.key;
        settings.names(&key.group, &key.resource)
            || (self.usage.is_in_demand(now)
                && settings.is_automatic_for(&key.group, &key.resource))
    }

    /// Its recent reads and open watches.
    pub(crate) fn uses(&self, now: Instant) -> f64 {
        if let Some(demand) = self.shared.demands.get(&self.key) {
            return demand.uses(now);
        }
        let watchers = self.contents().map(|contents| contents.sizes().watchers);
        self.usage.uses(watchers.unwrap_or(0), now)
    }
}
