//! Watches that start with all objects, and have no marker at the end of those.

use futures_util::FutureExt as _;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use sluice_core::body::BodyError;
use tokio::sync::mpsc;

use super::*;

const WATCH: &str = "/api/v1/pods?watch=1";

/// A watch that has responded, and whose client reads at once.
struct Watch {
    overload: Overload,
    uri: &'static str,
    events: mpsc::UnboundedSender<Bytes>,
    body: Body,
}

impl Watch {
    /// The pods are thought to have 5 MB, so it takes 51 seats.
    fn start() -> Self {
        let overload = overload(Settings::new("default", MAX_WAIT));
        overload
            .costs
            .set_size("prod", "", "pods", 5_000_000, clock::now());
        Watch::of(overload, WATCH)
    }

    fn of(overload: Overload, uri: &'static str) -> Self {
        let now = clock::now();
        let (events, mut receiver) = mpsc::unbounded_channel();
        let frames = futures_util::stream::poll_fn(move |cx| {
            let next = receiver.poll_recv(cx);
            next.map(|event| event.map(|data| Ok::<_, BodyError>(Frame::data(data))))
        });
        let response = Response::builder().header("content-type", "application/json");
        let response = response.body(Body::boxed(StreamBody::new(frames))).unwrap();
        let permit = enter(&overload, uri, now).permit;
        let (response, _) = permit.respond(&request(Method::GET, uri), Some("a"), response, now);
        Watch {
            overload,
            uri,
            events,
            body: response.into_body(),
        }
    }

    fn send(&mut self, kind: &str, bytes: usize) {
        let event = format!(r#"{{"type":"{kind}","object":"{}"}}"#, "x".repeat(bytes));
        self.events.send(Bytes::from(event + "\n")).unwrap();
        self.read();
    }

    fn read(&mut self) {
        while self.body.frame().now_or_never().is_some() {}
    }

    async fn tick(&mut self, probe: Duration) -> u64 {
        self.read();
        tokio::time::advance(TICK).await;
        self.overload.record_probe("a", probe, clock::now());
        self.overload.tick(|_| vec!["a".into()], clock::now());
        in_use(&self.overload)
    }

    fn known_bytes(&self) -> Option<u64> {
        let info = request(Method::GET, self.uri);
        let list = self
            .overload
            .costs
            .estimate_work("prod", &info, clock::now());
        list.unwrap().known_bytes()
    }
}

#[test]
fn only_a_watch_that_gets_all_objects_is_admitted_as_a_list() {
    for (query, started) in [
        ("", 2),
        ("&resourceVersion=0", 2),
        ("&allowWatchBookmarks=true", 2),
        ("&resourceVersion=7", 100),
        (
            "&sendInitialEvents=false&resourceVersionMatch=NotOlderThan",
            100,
        ),
        ("&fieldSelector=metadata.name%3Da", 100),
    ] {
        let overload = overload(Settings::new("default", MAX_WAIT));
        let uri = format!("{WATCH}{query}");
        let entries = [(); 100].map(|()| enter(&overload, &uri, clock::now()));
        let running = entries.iter().filter(|it| !it.is_queued()).count();
        assert_eq!(running, started, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_ends_the_list_and_records_its_size() {
    let mut watch = Watch::start();
    for _ in 0..10 {
        watch.send("ADDED", 100_000);
        assert_eq!(watch.tick(PROMPT).await, 51);
    }
    assert_eq!(watch.tick(PROMPT).await, 51);
    assert_eq!(watch.tick(PROMPT).await, 0);
    let recorded = watch.known_bytes();
    assert_eq!(recorded.map(|it| it / 1000), Some(1000));
    // Later events are not a part of the list.
    watch.send("ADDED", 20_000_000);
    assert_eq!(watch.tick(PROMPT).await, 0);
    assert_eq!(watch.known_bytes(), recorded);
}

#[tokio::test(start_paused = true)]
async fn an_event_that_adds_nothing_ends_the_list_at_once() {
    let mut watch = Watch::start();
    watch.send("ADDED", 300_000);
    assert_eq!(in_use(&watch.overload), 51);
    watch.send("MODIFIED", 10);
    assert_eq!(in_use(&watch.overload), 0);
    assert_eq!(watch.known_bytes().map(|it| it / 1000), Some(300));
}

#[tokio::test(start_paused = true)]
async fn an_empty_resource_and_one_that_keeps_growing_hold_no_seats() {
    for bytes in [None, Some(2000)] {
        let mut watch = Watch::of(overload(Settings::new("default", MAX_WAIT)), WATCH);
        for _ in 0..3 {
            bytes.into_iter().for_each(|it| watch.send("ADDED", it));
            watch.tick(PROMPT).await;
        }
        let status = watch.overload.status(clock::now());
        assert_eq!(status.lanes[2].running, 0, "{bytes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_apiserver_may_pause_for_longer() {
    let mut watch = Watch::start();
    watch.overload.record_probe("a", PROMPT, clock::now());
    for _ in 0..3 {
        watch.overload.record_probe("a", 2 * TICK, clock::now());
    }
    watch.send("ADDED", 100_000);
    for _ in 0..8 {
        assert_eq!(watch.tick(2 * TICK).await, 51);
    }
    assert_eq!(watch.tick(2 * TICK).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_events_may_take_seconds_to_begin() {
    let uri = "/api/v1/events?watch=1";
    for bytes in [0, 3_000_000] {
        let mut watch = Watch::of(overload(Settings::new("default", MAX_WAIT)), uri);
        for _ in 0..40 {
            watch.tick(PROMPT).await;
        }
        assert_eq!(watch.known_bytes(), None);
        if bytes > 0 {
            watch.send("ADDED", bytes);
            assert_eq!(watch.tick(PROMPT).await, 31);
        }
        for _ in 0..11 {
            watch.tick(PROMPT).await;
        }
        assert_eq!(watch.overload.status(clock::now()).lanes[2].running, 0);
        let recorded = watch.known_bytes().map(|it| it / 1000);
        assert_eq!(recorded, Some(bytes as u64 / 1000));
    }
}

/// Opens a watch in each of 500 empty namespaces, and responds to those that have been sent on.
/// Returns their bodies, once half a second has passed.
async fn watch_empty_namespaces(overload: &Overload) -> Vec<Body> {
    let uris = (0..500).map(|n| format!("/api/v1/namespaces/n{n}/pods?watch=1"));
    let enter = |uri: String| (enter(overload, &uri, clock::now()), uri);
    let mut waiting: Vec<_> = uris.map(enter).collect();
    let mut bodies = Vec::new();
    for _ in 0..5 {
        let has_turn = |(entry, _): &mut (Entry, String)| match &mut entry.joined {
            Joined::Waiting(woken, _) => {
                woken.try_recv() == Err(oneshot::error::TryRecvError::Closed)
            }
            _ => true,
        };
        while let Some(at) = waiting.iter_mut().position(has_turn) {
            let (entry, uri) = waiting.swap_remove(at);
            let silence = futures_util::stream::pending::<Result<Frame<Bytes>, BodyError>>();
            let response = Response::new(Body::boxed(StreamBody::new(silence)));
            let info = request(Method::GET, &uri);
            let (response, _) = entry
                .permit
                .respond(&info, Some("a"), response, clock::now());
            let mut body = response.into_body();
            assert!(body.frame().now_or_never().is_none());
            bodies.push(body);
        }
        tokio::time::advance(TICK).await;
        for body in &mut bodies {
            assert!(body.frame().now_or_never().is_none());
        }
        overload.tick(|_| vec!["a".into()], clock::now());
    }
    bodies
}

#[tokio::test(start_paused = true)]
async fn watches_of_many_empty_namespaces_do_not_wait_for_each_others_pauses() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let opened = watch_empty_namespaces(&overload).await.len();
    assert!(opened >= 300, "{opened}");
}

#[tokio::test(start_paused = true)]
async fn observed_watches_leave_nothing_behind() {
    let mut settings = Settings::new("default", MAX_WAIT);
    settings.mode = Mode::Observe;
    let overload = overload(settings);
    let open = watch_empty_namespaces(&overload).await;
    assert_eq!(open.len(), 500);
    assert!(overload.main.lock().flows.is_empty());
}
