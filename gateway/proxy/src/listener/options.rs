//! The bounds of a listener, each with the reason for its default.

use std::sync::Arc;
use std::time::Duration;

use sluice_core::net::networks::Networks;
use sluice_core::runtime::memory::Memory;

/// What a listener grants to clients that nobody knows yet.
#[derive(Clone, Debug)]
pub struct ListenerOptions {
    /// Connections at once. A node has two or three; 50,000 nodes behind three replicas need
    /// 50,000 each.
    pub connections_max: usize,
    /// TLS handshakes under way, 16 KiB each and 64 more for a hello of the largest size.
    /// When all places are taken, the silent lose theirs.
    pub handshakes_max: usize,
    /// From accept to the end of the handshake, waiting for a place included.
    pub handshake_timeout: Duration,
    /// From the handshake to the first request: clients connect because they have one. Over
    /// HTTP/1.1 also from the first pause in any head to its end.
    pub first_request_timeout: Duration,
    /// HTTP/1.1: between requests; Go's servers idle out at 90 s.
    pub http1_idle_timeout: Duration,
    /// HTTP/1.1: for the beginning of a content, before its request is served; what a kube-apiserver
    /// grants for all of one.
    pub content_timeout: Duration,
    /// All header fields of a request. A kube-apiserver accepts 1 MiB.
    pub header_bytes_max: u32,
    /// Header lines of an HTTP/1.1 request, and distinct header names of an HTTP/2 request.
    pub header_count_max: usize,
    /// HTTP/2 streams of a connection: a kubelet holds a watch a secret, Go opens a second
    /// connection when these run out.
    pub streams_max: u32,
    /// HTTP/2 bytes of an upload taken before someone reads them, per stream.
    pub stream_window: u32,
    /// The same for the connection: seven stuck uploads do not stop the eighth.
    pub connection_window: u32,
    /// HTTP/2 pings find a dead client: `ping_interval` + `ping_timeout` after its last frame.
    pub ping_interval: Duration,
    /// See `ping_interval`.
    pub ping_timeout: Duration,
    /// HTTP/2: for a client to go on with an answer that has an end; what a kube-apiserver grants
    /// for all of one.
    pub unread_timeout: Duration,
    /// HTTP/2 streams that a client may reset before they are accepted, `streams_max` at least. Beyond
    /// that its connection is closed (CVE-2023-44487).
    pub hasty_resets_max: u32,
    /// Balancers that say before TLS whose connection they pass on (the PROXY protocol): from
    /// them a connection without that is refused, from others one with it.
    pub proxied_from: Networks,
    /// Proxies that say in a header whose request they pass on.
    pub forwarded_from: Arc<Networks>,
    /// What connections are paced by once it is spent.
    pub memory: Arc<Memory>,
}

impl Default for ListenerOptions {
    fn default() -> Self {
        ListenerOptions {
            connections_max: 65_536,
            handshakes_max: 3072,
            handshake_timeout: Duration::from_secs(10),
            first_request_timeout: Duration::from_secs(10),
            http1_idle_timeout: Duration::from_secs(90),
            content_timeout: Duration::from_secs(60),
            header_bytes_max: 1024 * 1024,
            header_count_max: 256,
            streams_max: 250,
            stream_window: 256 * 1024,
            connection_window: 2 * 1024 * 1024,
            ping_interval: Duration::from_secs(15),
            ping_timeout: Duration::from_secs(10),
            unread_timeout: Duration::from_secs(60),
            hasty_resets_max: 100,
            proxied_from: Networks::default(),
            forwarded_from: Arc::default(),
            memory: Memory::boundless(),
        }
    }
}
