//! Tracks the frame boundaries of a tunnel, recognizes pings, and builds the frames that close it.
//!
//! A tunnel's bytes pass unchanged. When the gateway closes one, it waits for a frame boundary and
//! sends a WebSocket close frame or a SPDY GOAWAY. Before that it sends a `Status` on the error
//! channel, if the subprotocol has one: with an empty error stream, kubectl would report an
//! interrupted command as successful. This module does no I/O.

/// The subprotocols that end a command with a `Status` in JSON.
const STATUS_PROTOCOLS: [&[u8]; 2] = [b"v5.channel.k8s.io", b"v4.channel.k8s.io"];

/// The WebSocket error channel, in binary frames.
const ERROR_CHANNEL: u8 = 3;

/// The SPDY error stream, which every client opens first.
const ERROR_STREAM: [u8; 4] = [0, 0, 0, 1];

/// Types of SPDY control frames.
const SYN_REPLY: u8 = 2;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

/// Close codes of RFC 6455.
const NORMAL: u16 = 1000;
const GOING_AWAY: u16 = 1001;

/// Why the gateway closes a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The gateway is shutting down.
    Stopping,
    /// The caller's credential or permission is no longer valid.
    Revoked,
    /// The idle timeout has expired.
    Idle,
}

impl CloseReason {
    /// The value in audit events and traces.
    pub(super) fn label(self) -> &'static str {
        match self {
            CloseReason::Stopping => "drained",
            CloseReason::Revoked => "disowned",
            CloseReason::Idle => "idle",
        }
    }

    /// The message for the client.
    fn text(self) -> &'static str {
        match self {
            CloseReason::Stopping => "the gateway is stopping; try again to reach another instance",
            CloseReason::Revoked => {
                "the credential or permission that this request started with is no longer valid"
            }
            CloseReason::Idle => "the session was idle for longer than the gateway allows",
        }
    }

    /// The message as a Kubernetes `Status`.
    fn status(self) -> String {
        let (reason, code) = match self {
            CloseReason::Stopping => ("ServiceUnavailable", 503),
            CloseReason::Revoked => ("Unauthorized", 401),
            CloseReason::Idle => ("Timeout", 408),
        };
        let text = self.text();
        format!(
            r#"{{"kind":"Status","apiVersion":"v1","metadata":{{}},"status":"Failure","message":"{text}","reason":"{reason}","code":{code}}}"#
        )
    }
}

/// The tunnel's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    WebSocket {
        has_status: bool,
    },
    Spdy {
        has_status: bool,
    },
    /// Another protocol, whose frames are not known.
    Opaque,
}

/// The state of the SPDY error stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorStream {
    Unopened,
    Open,
    /// The upstream has sent the command's result, or is closing the tunnel itself.
    Closed,
}

/// Follows the frames of one direction.
#[derive(Clone, Debug)]
pub struct FrameTracker {
    framing: Framing,
    header: [u8; 14],
    header_len: usize,
    payload_left: u64,
    /// Between two fragments of one WebSocket message.
    is_in_message: bool,
    errors: ErrorStream,
}

impl FrameTracker {
    /// `protocol` is the value of `Upgrade`, and `chosen` the negotiated Kubernetes subprotocol.
    pub fn new(protocol: &[u8], chosen: Option<&[u8]>) -> Self {
        let has_status = chosen.is_some_and(|it| STATUS_PROTOCOLS.contains(&it));
        let framing = if protocol.eq_ignore_ascii_case(b"websocket") {
            Framing::WebSocket { has_status }
        } else if protocol.eq_ignore_ascii_case(b"SPDY/3.1") {
            Framing::Spdy { has_status }
        } else {
            Framing::Opaque
        };
        FrameTracker {
            framing,
            header: [0; 14],
            header_len: 0,
            payload_left: 0,
            is_in_message: false,
            errors: ErrorStream::Unopened,
        }
    }

    /// Consumes forwarded bytes. Returns whether they had payload other than pings.
    pub fn advance(&mut self, mut bytes: &[u8]) -> bool {
        if self.framing == Framing::Opaque {
            return !bytes.is_empty();
        }
        let mut is_used = false;
        while let Some((&first, rest)) = bytes.split_first() {
            if self.payload_left > 0 {
                is_used |= !self.is_in_ping();
                let left = usize::try_from(self.payload_left).unwrap_or(usize::MAX);
                let taken = left.min(bytes.len());
                self.payload_left -= taken as u64;
                bytes = bytes.get(taken..).unwrap_or_default();
                continue;
            }
            if let Some(slot) = self.header.get_mut(self.header_len) {
                *slot = first;
                self.header_len += 1;
            }
            bytes = rest;
            if let Some(payload) = self.payload_len() {
                self.payload_left = payload;
                self.header_len = 0;
            }
        }
        is_used
    }

    /// Whether the last complete header is that of a ping or a pong.
    fn is_in_ping(&self) -> bool {
        match self.framing {
            Framing::Spdy { .. } => matches!(self.header, [0x80, _, 0, PING, ..]),
            Framing::WebSocket { .. } => matches!(self.header, [0x89 | 0x8a, ..]),
            Framing::Opaque => false,
        }
    }

    /// Whether the last frame is complete.
    pub fn is_at_frame_boundary(&self) -> bool {
        self.header_len == 0 && self.payload_left == 0
    }

    /// The payload length, once the frame header is complete.
    fn payload_len(&mut self) -> Option<u64> {
        let seen = self.header.get(..self.header_len)?;
        match self.framing {
            Framing::Opaque => None,
            Framing::Spdy { .. } => {
                let (header, length) = seen.split_first_chunk::<5>()?;
                let [a, b, c] = *length else { return None };
                let length = u64::from(u32::from_be_bytes([0, a, b, c]));
                self.errors = match (*header, self.errors) {
                    ([0x80, _, 0, SYN_REPLY, _], ErrorStream::Unopened) => ErrorStream::Open,
                    ([0x80, _, 0, RST_STREAM | GOAWAY, _], _) => ErrorStream::Closed,
                    ([a, b, c, d, _], _) if [a, b, c, d] == ERROR_STREAM => ErrorStream::Closed,
                    (_, errors) => errors,
                };
                Some(length)
            }
            Framing::WebSocket { .. } => {
                let &first = seen.first()?;
                let &second = seen.get(1)?;
                let wide = match second & 0x7f {
                    126 => 2,
                    127 => 8,
                    _ => 0,
                };
                let mask = if second & 0x80 == 0 { 0 } else { 4 };
                if seen.len() < 2 + wide + mask {
                    return None;
                }
                let is_control = first & 0x08 != 0;
                if !is_control {
                    self.is_in_message = first & 0x80 == 0;
                }
                let length = seen.get(2..2 + wide)?;
                let length = length.iter().fold(0, |n, &b| n << 8 | u64::from(b));
                Some(if wide == 0 {
                    u64::from(second & 0x7f)
                } else {
                    length
                })
            }
        }
    }

    /// The frames to send, at a frame boundary, before closing the tunnel.
    pub fn close_frames(&self, cause: CloseReason) -> Vec<u8> {
        match self.framing {
            Framing::Opaque => Vec::new(),
            Framing::Spdy { has_status } => {
                let mut frames = Vec::new();
                if has_status && self.errors == ErrorStream::Open {
                    let status = cause.status();
                    let length = u32::try_from(status.len()).unwrap_or_default();
                    let [_, length @ ..] = length.to_be_bytes();
                    frames.extend_from_slice(&ERROR_STREAM);
                    frames.push(1); // FLAG_FIN
                    frames.extend_from_slice(&length);
                    frames.extend_from_slice(status.as_bytes());
                }
                // Version 3, no flags, eight bytes: the highest possible stream id, so that no
                // stream counts as refused, and the status OK.
                frames.extend_from_slice(&[0x80, 3, 0, GOAWAY, 0, 0, 0, 8]);
                frames.extend_from_slice(&0x7fff_ffff_u32.to_be_bytes());
                frames.extend_from_slice(&0_u32.to_be_bytes());
                frames
            }
            Framing::WebSocket { has_status } => {
                let sends_status = has_status && !self.is_in_message;
                let mut frames = Vec::new();
                if sends_status {
                    let payload = [&[ERROR_CHANNEL], cause.status().as_bytes()].concat();
                    push_frame(&mut frames, 0x82, &payload);
                }
                // Clients use the status only after a normal close.
                let code = if sends_status { NORMAL } else { GOING_AWAY };
                let payload = [&code.to_be_bytes()[..], cause.text().as_bytes()].concat();
                push_frame(&mut frames, 0x88, &payload);
                frames
            }
        }
    }
}

/// Appends an unmasked frame of less than 64 KiB.
fn push_frame(frames: &mut Vec<u8>, first: u8, payload: &[u8]) {
    frames.push(first);
    match u8::try_from(payload.len()) {
        Ok(short @ 0..=125) => frames.push(short),
        _ => {
            let length = u16::try_from(payload.len()).unwrap_or(u16::MAX);
            frames.push(126);
            frames.extend_from_slice(&length.to_be_bytes());
        }
    }
    frames.extend_from_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offsets at which frames end, when `bytes` arrive one by one.
    fn ends(mut frame_tracker: FrameTracker, bytes: &[u8]) -> Vec<usize> {
        let mut ends = Vec::new();
        for (at, byte) in bytes.iter().enumerate() {
            frame_tracker.advance(&[*byte]);
            if frame_tracker.is_at_frame_boundary() {
                ends.push(at + 1);
            }
        }
        ends
    }

    #[test]
    fn finds_websocket_frame_boundaries() {
        let mut bytes = vec![0x82, 2, 1, b'a', 0x89, 0];
        bytes.extend([0x82, 126, 1, 0]);
        bytes.extend([7; 256]);
        bytes.extend([0x82, 127, 0, 0, 0, 0, 0, 0, 0, 1, 9]);
        bytes.extend([0x82, 0x81, 1, 2, 3, 4, 9]); // masked
        let frame_tracker = || FrameTracker::new(b"WebSocket", None);
        assert_eq!(ends(frame_tracker(), &bytes), [4, 6, 266, 277, 284]);
        let mut whole = frame_tracker();
        whole.advance(&bytes);
        assert!(whole.is_at_frame_boundary());
        whole.advance(&[0x82]);
        assert!(!whole.is_at_frame_boundary());
    }

    #[test]
    fn finds_spdy_frame_boundaries() {
        let ping = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1];
        let data = [0, 0, 0, 1, 1, 0, 0, 2, b'h', b'i'];
        let bytes = [&ping[..], &data, &ping].concat();
        assert_eq!(
            ends(FrameTracker::new(b"SPDY/3.1", None), &bytes),
            [12, 22, 34]
        );
    }

    #[test]
    fn close_frames_are_valid_and_give_the_reason() {
        for (protocol, chosen) in [
            (&b"SPDY/3.1"[..], None),
            (b"websocket", None),
            (b"websocket", Some(&b"v5.channel.k8s.io"[..])),
        ] {
            let mut frame_tracker = FrameTracker::new(protocol, chosen);
            let close_frames = frame_tracker.close_frames(CloseReason::Stopping);
            frame_tracker.advance(&close_frames);
            assert!(frame_tracker.is_at_frame_boundary(), "{protocol:?}");
            let text = String::from_utf8_lossy(&close_frames).into_owned();
            assert_eq!(
                text.contains(CloseReason::Stopping.text()),
                protocol != b"SPDY/3.1"
            );
            assert_eq!(text.contains("\"code\":503"), chosen.is_some());
        }
        let replied = [0x80, 3, 0, SYN_REPLY, 0, 0, 0, 4, 0, 0, 0, 1];
        let finished = [0, 0, 0, 1, 1, 0, 0, 2, b'{', b'}'];
        for (seen, is_open) in [
            (&[][..], false), // a stream that is not there
            (&replied, true),
            (&[&replied[..], &finished].concat(), false), // the result was already sent
        ] {
            let mut frame_tracker = FrameTracker::new(b"SPDY/3.1", Some(b"v4.channel.k8s.io"));
            frame_tracker.advance(seen);
            let close_frames = frame_tracker.close_frames(CloseReason::Stopping);
            let text = String::from_utf8_lossy(&close_frames).into_owned();
            assert_eq!(text.contains("\"code\":503"), is_open, "{seen:?}");
            frame_tracker.advance(&close_frames);
            assert!(frame_tracker.is_at_frame_boundary());
        }
        let revoked = FrameTracker::new(b"websocket", Some(b"v4.channel.k8s.io"))
            .close_frames(CloseReason::Revoked);
        let text = String::from_utf8_lossy(&revoked).into_owned();
        assert!(text.contains("is no longer valid") && text.contains("\"code\":401"));
        let mut torn = FrameTracker::new(b"websocket", Some(b"v4.channel.k8s.io"));
        torn.advance(&[0x02, 1, 1]);
        let text = String::from_utf8_lossy(&torn.close_frames(CloseReason::Stopping)).into_owned();
        assert!(!text.contains("Status"), "not inside another message");
    }
}
