//! How much of one answer an endpoint may send ahead of its reader. Pure numbers.
//!
//! What was granted cannot be taken back, and has to be held if the client stops. So a stream is granted
//! no more than its reader says there is room for, and much only while it is one of a few, whom
//! `streams.rs` counts. What is long-running is never one of them: it would be so for good.

use crate::http2::flow::Overrun;

/// What a list of megabytes needs to run at 250 MB/s a millisecond away.
pub(super) const WIDE: u32 = 256 * 1024;

/// For what is long-running and has used up a narrow one, as a watch does that begins with a list.
pub(super) const LASTING: u32 = 64 * 1024;

/// An object, or some events. Every stream begins so: with less, an endpoint that answers before it has
/// read our grant cuts small answers in two, which cost 1.4x the CPU.
pub(super) const NARROW: u32 = 16 * 1024;

/// Granted whatever the client's room: one that takes byte by byte must not make the endpoint send so.
pub(super) const LEAST: u32 = 512;

/// One stream's.
#[derive(Debug)]
pub(super) struct Window {
    /// Granted, and not come.
    left: u32,
    /// Come, and not taken.
    held: u32,
    /// What both together are filled up to, if there is room.
    size: u32,
    is_long_running: bool,
}

impl Window {
    /// As the connection's settings have it.
    pub(super) fn new(is_long_running: bool) -> Self {
        Window {
            left: NARROW,
            held: 0,
            size: NARROW,
            is_long_running,
        }
    }

    pub(super) fn is_wide(&self) -> bool {
        self.size == WIDE
    }

    pub(super) fn held(&self) -> u32 {
        self.held
    }

    /// A frame of this length has come, padding included.
    pub(super) fn come(&mut self, bytes: u32) -> Result<(), Overrun> {
        self.left = self.left.checked_sub(bytes).ok_or(Overrun)?;
        if self.is_long_running && self.left == 0 {
            self.size = LASTING;
        }
        Ok(())
    }

    pub(super) fn hold(&mut self, bytes: u32) {
        self.held += bytes;
    }

    pub(super) fn take(&mut self, bytes: u32) {
        self.held -= bytes;
    }

    /// The reader comes for more, and can hand on `room` bytes: what the endpoint has to be told,
    /// once that is worth a frame.
    pub(super) fn refill(&mut self, room: u64, may_widen: bool) -> Option<u32> {
        let room = u32::try_from(room).unwrap_or(u32::MAX).max(LEAST);
        let promised = self.left + self.held;
        if room.max(promised) <= NARROW {
            self.size = NARROW;
        } else if may_widen && !self.is_long_running && self.held == 0 {
            self.size = WIDE;
        }
        let more = self.size.min(room).saturating_sub(promised);
        (more > 0 && more >= self.left / 2).then(|| {
            self.left += more;
            more
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// An endpoint sends all it may, in any frames, to a client that stops after `room` bytes.
        #[test]
        fn a_client_that_stops_is_served_to_its_last_byte_and_held_the_least(
            room in u64::from(NARROW)..3_000_000_u64,
            frame in 1_000..=16_384_u32,
            may_widen: bool,
        ) {
            let (mut window, mut room) = (Window::new(false), room);
            let unsent = loop {
                window.refill(room, may_widen);
                let bytes = window.left;
                window.come(bytes).unwrap();
                window.hold(bytes);
                let piece = window.held.min(frame);
                prop_assert!(piece > 0, "it hangs with room for {room}");
                window.take(piece);
                match room.checked_sub(piece.into()) {
                    Some(less) => room = less,
                    None => break u64::from(piece) - room,
                }
            };
            prop_assert!(unsent + u64::from(window.held + window.left) <= u64::from(LEAST));
            prop_assert!(!window.is_wide());
        }
    }
}
