//! When events were lost, so that a search can tell whether its time is affected.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

/// Losses that are closer together count as one.
const PAUSE_MIN: Duration = Duration::from_secs(60);

/// Beyond this, the oldest two are joined. That blurs their time, but forgets neither.
const LOSSES_MAX: usize = 64;

/// Events that were lost between two times since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) first: Duration,
    pub(crate) last: Duration,
    pub(crate) events: u64,
}

impl Loss {
    pub(crate) fn join(self, other: Loss) -> Loss {
        Loss {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
            events: self.events + other.events,
        }
    }
}

/// The losses since the start of the process, oldest first.
#[derive(Default)]
pub(super) struct Losses(Mutex<VecDeque<Loss>>);

impl Losses {
    pub(super) fn add(&self, events: u64, now: Duration) {
        let new = Loss {
            first: now,
            last: now,
            events,
        };
        let mut all = self.0.lock();
        match all.back_mut() {
            Some(latest) if now < latest.last + PAUSE_MIN => *latest = latest.join(new),
            _ => all.push_back(new),
        }
        if all.len() > LOSSES_MAX
            && let Some(oldest) = all.pop_front()
            && let Some(second) = all.front_mut()
        {
            *second = second.join(oldest);
        }
    }

    pub(super) fn all(&self) -> Vec<Loss> {
        self.0.lock().iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_losses_are_joined_and_none_is_forgotten() {
        let losses = Losses::default();
        for hour in 0..100 {
            losses.add(1, Duration::from_hours(hour));
            losses.add(2, Duration::from_hours(hour) + Duration::from_secs(1));
        }
        let all = losses.all();
        assert_eq!(all.len(), LOSSES_MAX);
        assert_eq!(all.iter().map(|it| it.events).sum::<u64>(), 300);
        assert_eq!(all[0].first, Duration::ZERO);
        assert_eq!(all[LOSSES_MAX - 1].first, Duration::from_hours(99));
    }
}
