//! How long a feed's list counts as making progress, for the watches that wait for it.

use std::time::{Duration, Instant};

use sluice_core::runtime::clock;

use super::source::PAGE_TIMEOUT;
use super::{Feed, Phase};

/// Several times what 150,000 pods take. It covers all attempts together.
pub(crate) const LOAD_AWAITED_MAX: Duration = Duration::from_secs(180);

/// The attempts to list since the feed last had contents, or since an outage.
#[derive(Clone, Copy)]
pub(super) struct LoadProgress {
    began: Instant,
    last_page: Option<Instant>,
}

impl LoadProgress {
    /// When the list stops counting as making progress, unless another page arrives.
    fn deadline(self) -> Instant {
        let next_page_due = self.last_page.unwrap_or(self.began) + PAGE_TIMEOUT;
        next_page_due.min(self.began + LOAD_AWAITED_MAX)
    }
}

impl Feed {
    pub(super) fn note_list(&self) {
        self.load_progress.lock().get_or_insert(LoadProgress {
            began: clock::now(),
            last_page: None,
        });
    }

    pub(super) fn note_page(&self) {
        if let Some(progress) = &mut *self.load_progress.lock() {
            progress.last_page = Some(clock::now());
        }
    }

    /// Until when a watch that arrived at `since` may wait for the feed's list. `None` unless the
    /// list has been making progress at or after that time.
    pub(crate) fn load_deadline(&self, since: Instant) -> Option<Instant> {
        let progress = (*self.load_progress.lock())?;
        let link = self.link.borrow();
        let is_listing = link.data.is_none()
            && matches!(link.phase, Phase::Loading | Phase::Reconnecting)
            && (progress.last_page.is_some() || !link.keeps_failing);
        let deadline = progress.deadline();
        (deadline > since && (is_listing || progress.last_page > Some(since))).then_some(deadline)
    }
}
