//! The timer of hyper's pings. It fires only for a silent client, and up to a little late, for many
//! connections at once.
//!
//! hyper does not count a download as activity, and on a slow link its ping waits behind the
//! response for longer than the timeout. So both the ping and its timeout are postponed until the
//! client has shown no [`Activity`] for one ping interval, and has had as long for its last download
//! as a kube-apiserver would allow.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use sluice_core::runtime::clock;
use tokio::time::Instant;

use crate::activity::Activity;
use crate::listener::ListenerOptions;

#[derive(Clone)]
pub(super) struct PingTimer {
    interval: Duration,
    download_time: Duration,
    activity: Activity,
}

impl PingTimer {
    pub(super) fn new(options: &ListenerOptions, activity: Activity) -> Self {
        PingTimer {
            interval: options.ping_interval,
            download_time: options.unread_timeout,
            activity,
        }
    }

    fn round_up(&self, deadline: Instant) -> Instant {
        let step = clock::step_for(self.interval);
        clock::round_down(deadline.into_std() + step, step).into()
    }
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(PingSleep {
            sleep: tokio::time::sleep_until(self.round_up(deadline.into())),
            timer: self.clone(),
        })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

pin_project_lite::pin_project! {
    struct PingSleep {
        #[pin]
        sleep: tokio::time::Sleep,
        timer: PingTimer,
    }
}

impl Sleep for PingSleep {}

impl Future for PingSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        loop {
            ready!(this.sleep.as_mut().poll(cx));
            let timer = &*this.timer;
            let silent_at = timer
                .activity
                .silent_at(timer.interval, timer.download_time);
            if silent_at <= this.sleep.deadline() {
                return Poll::Ready(());
            }
            this.sleep.as_mut().reset(timer.round_up(silent_at));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::poll_fn;
    use std::pin::pin;

    use http::{Request, Response};
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use sluice_core::body::Body;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, copy, duplex, split};

    use super::*;
    use crate::backpressure::SpaceWaiter;
    use crate::batch::Batched;
    use crate::listener::http2::stream::ResponseBody;

    const RESPONSE_BYTES: usize = 2 << 20;

    async fn serve(socket: DuplexStream, bytes: usize) -> hyper::Result<()> {
        let io = Batched::new(socket);
        let respond = |_| {
            let response = Response::new(Body::from(vec![0; bytes]));
            let space = SpaceWaiter::new(io.backpressure());
            let response = ResponseBody::wrap(response, space, io.activity(), None);
            async { Ok::<_, Infallible>(response) }
        };
        let builder = super::super::builder(&ListenerOptions::default(), io.activity());
        let connection = builder.serve_connection(TokioIo::new(io.clone()), service_fn(respond));
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx);
            io.send(cx);
            polled
        })
        .await
    }

    async fn download(socket: DuplexStream, window: u32) -> usize {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(window)
            .initial_connection_window_size(window);
        let (mut sender, connection) = builder.handshake::<_, &[u8]>(socket).await.unwrap();
        tokio::spawn(connection);
        let request = Request::get("https://localhost/").body(()).unwrap();
        let response = sender.send_request(request, true).unwrap().0;
        let mut body = response.await.unwrap().into_body();
        let mut bytes = 0;
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).unwrap();
            bytes += data.len();
        }
        bytes
    }

    /// The server's and the client's end of a link that delivers 10 kB/s for `seconds`, and then nothing.
    fn slow_link(seconds: u64) -> (DuplexStream, DuplexStream) {
        let (server, server_link) = duplex(256 * 1024);
        let (client, client_link) = duplex(10_000);
        let (mut from_server, mut to_server) = split(server_link);
        let (mut from_client, mut to_client) = split(client_link);
        tokio::spawn(async move { copy(&mut from_client, &mut to_server).await });
        tokio::spawn(async move {
            let mut piece = vec![0; 10_000];
            for _ in 0..seconds {
                let count = from_server.read(&mut piece).await.unwrap();
                if count == 0 || to_client.write_all(&piece[..count]).await.is_err() {
                    return to_client.shutdown().await.unwrap();
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        (server, client)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_download_finishes() {
        // The first client sends window updates and never fills the socket. The second does the opposite.
        for window in [200_000, 1 << 30] {
            let (server, client) = slow_link(600);
            tokio::spawn(serve(server, RESPONSE_BYTES));
            assert_eq!(download(client, window).await, RESPONSE_BYTES, "{window}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_times_out_once_its_link_has_stopped() {
        for (bytes, link_seconds, expected) in [
            (1000, 0, 25..=25),
            (RESPONSE_BYTES, 0, 70..=70),
            (RESPONSE_BYTES, 100, 110..=125),
        ] {
            let started = Instant::now();
            let (server, client) = slow_link(link_seconds);
            tokio::spawn(download(client, 200_000));
            let served = tokio::time::timeout(Duration::from_secs(600), serve(server, bytes)).await;
            assert!(served.unwrap().unwrap_err().is_timeout());
            let seconds = started.elapsed().as_secs();
            assert!(expected.contains(&seconds), "{link_seconds}: {seconds}");
        }
    }
}
