//! The HTTP/2 receive windows of upstream connections.
//!
//! A stream moves at most one window per round trip, and holds a whole window here while its client
//! does not read. hyper gives all streams of a connection the same size, also with its adaptive
//! window. So there are two kinds of connection, and only as many clients' responses use the wide
//! kind as memory allows. The others are slower over a distance, but never wait.

/// Large enough that unread responses never block the other streams. h2 also derives from it how many
/// small DATA frames, such as log lines, may wait unread before it closes the connection.
pub(super) const CONNECTION_WINDOW: u32 = 1 << 30;

/// Even if all of them stall on one connection, they take only a quarter of its window.
pub(in crate::upstream) const WIDE_STREAMS_MAX: usize = 64;

/// Wide windows get a sixteenth of the memory limit. That fits twice above the 85 % at which load
/// shedding stops admitting lists.
const MEMORY_DIVISOR: u64 = 16;

/// Not part of that budget: a process this small needs all its headroom for a burst's overshoot.
const BASE_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// The window of each stream of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Window {
    /// Affordable for any number of streams.
    Narrow,
    /// The same as a Go client's.
    Wide,
}

impl Window {
    pub(crate) fn bytes(self) -> u32 {
        match self {
            Window::Narrow => 128 * 1024,
            Window::Wide => 4 * 1024 * 1024,
        }
    }
}

/// How many clients' responses may have a wide window under this memory limit.
pub(in crate::upstream) fn wide_streams_within(memory_bytes: u64) -> usize {
    let budget = memory_bytes.saturating_sub(BASE_MEMORY_BYTES) / MEMORY_DIVISOR;
    let streams = budget / u64::from(Window::Wide.bytes());
    WIDE_STREAMS_MAX.min(usize::try_from(streams).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_streams_follow_the_memory_limit() {
        let streams = [64, 128, 1024, 65_536].map(|mib| wide_streams_within(mib << 20));
        assert_eq!(streams, [0, 1, 15, 64]);
    }
}
