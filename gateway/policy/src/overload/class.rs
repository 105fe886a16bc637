//! Classes of requests by size. They queue separately, so that a heavy one cannot hold up a light one.

/// A request with more seats is large.
pub(super) const SMALL_SEATS_MAX: u64 = 10;

/// What a request looked like when it arrived. It keeps its class when its seats change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Not a list, so it never takes more than one seat.
    Single,
    /// Small by its estimate, which may be wrong.
    SmallList,
    LargeList,
}

impl Class {
    pub(super) fn of(cost: u64, is_list: bool) -> Self {
        if cost > SMALL_SEATS_MAX {
            Class::LargeList
        } else if is_list {
            Class::SmallList
        } else {
            Class::Single
        }
    }
}
