//! Plain watches for which the forwarder asks for the final bookmark.

use bytes::Bytes;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use sluice_core::list_progress::ListProgress;

use super::*;

const PODS: &str = "/api/v1/pods?watch=1";
const ADDED: &str = "{\"type\":\"ADDED\",\"object\":{}}\n";
const FINAL: &str = "{\"type\":\"BOOKMARK\",\"object\":\"k8s.io/initial-events-end\"}\n";
const PERIODIC: &str = "{\"type\":\"BOOKMARK\",\"object\":{}}\n";
const ERROR: &str = "{\"type\":\"ERROR\",\"object\":{}}\n";

struct State {
    /// The status and the event that a streaming list gets.
    probe: (u16, &'static str),
    /// What follows the object in a plain watch that allows bookmarks.
    bookmarks: [&'static str; 2],
    watches: Vec<String>,
    probes: usize,
}

struct Site {
    cluster: Arc<Cluster>,
    state: Arc<Mutex<State>>,
}

async fn serve_watches(socket: TcpStream, state: Arc<Mutex<State>>) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    let mut connection = h2::server::handshake(socket).await.ok()?;
    let mut open = Vec::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let query = request.uri().query().unwrap_or_default();
        if !query.contains("watch=") {
            let _ = respond.send_response(Response::new(()), true);
            continue;
        }
        assert_eq!(request.headers()[AUTHORIZATION], "Bearer client");
        let mut state = state.lock();
        let (status, events) = if query.contains("sendInitialEvents") {
            state.probes += 1;
            (state.probe.0, state.probe.1.to_owned())
        } else if query.contains("allowWatchBookmarks=true") {
            // An apiserver would compress it, unlike the watch that the client has sent.
            assert!(!request.headers().contains_key(ACCEPT_ENCODING) || query.starts_with("watch"));
            state.watches.push(query.to_owned());
            (200, ADDED.to_owned() + &state.bookmarks.concat())
        } else {
            state.watches.push(query.to_owned());
            (200, ADDED.to_owned())
        };
        let response = Response::builder().status(status);
        let response = response.header(CONTENT_TYPE, "application/json").body(());
        let mut stream = respond.send_response(response.unwrap(), false).ok()?;
        stream.send_data(Bytes::from(events), false).ok()?;
        open.push(stream);
    }
    Some(())
}

/// What came of a watch.
struct Watched {
    is_asked: bool,
    received: String,
    /// Until its initial events were known to be over.
    took: Duration,
}

impl Site {
    async fn start(probe: (u16, &'static str)) -> Self {
        let state = Arc::new(Mutex::new(State {
            probe,
            bookmarks: [FINAL, PERIODIC],
            watches: Vec::new(),
            probes: 0,
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve_watches(socket, Arc::clone(&shared)));
            }
        });
        let cluster = start_cluster(ClusterSpec::new("test", [url])).await;
        Site { cluster, state }
    }

    async fn watch(&self, path: &str) -> Watched {
        self.watch_as(path, "application/json", true).await
    }

    /// Reads the watch until it has been silent for ten seconds.
    async fn watch_as(&self, path: &str, accept: &str, is_local: bool) -> Watched {
        let mut request = request(Method::GET, path);
        let headers = request.headers_mut();
        headers.insert(ACCEPT, accept.parse().unwrap());
        headers.insert(ACCEPT_ENCODING, "gzip".parse().unwrap());
        let mut options = options();
        options.may_ask_for_bookmark = is_local;
        let info = info(&request);
        let context = context();
        let mut served = None;
        let forwarding = forward(
            &self.cluster,
            &context,
            &info,
            options,
            request,
            &mut served,
        );
        let mut response = forwarding.await.unwrap();
        let began = clock::now();
        let (sender, mut ended) = tokio::sync::oneshot::channel();
        let progress = response.extensions().get::<ListProgress>().unwrap();
        progress.on_end(move |_| sender.send(clock::since(began)).unwrap());
        let mut received = String::new();
        while let Ok(Some(frame)) = timeout(2 * DEADLINE, response.frame()).await {
            received += str::from_utf8(frame.unwrap().data_ref().unwrap()).unwrap();
        }
        let query = self.state.lock().watches.pop().unwrap();
        Watched {
            is_asked: !path.ends_with(&format!("?{query}")),
            received,
            took: ended.try_recv().unwrap(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn after_one_probe_a_bookmark_that_the_client_never_sees_ends_the_list() {
    let site = Site::start((200, FINAL)).await;
    let first = site.watch(PODS).await;
    assert!(!first.is_asked && first.took >= Duration::from_millis(200));
    for path in [PODS, "/api/v1/pods?watch=1&allowWatchBookmarks=false"] {
        let later = site.watch(path).await;
        assert!(later.is_asked && later.took < Duration::from_millis(200));
        assert_eq!(later.received, ADDED);
    }
    let own = site
        .watch(&format!("{PODS}&allowWatchBookmarks=true"))
        .await;
    assert_eq!(own.received, [ADDED, FINAL, PERIODIC].concat());
    assert_eq!(site.state.lock().probes, 1);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_asked_where_the_client_would_notice_or_the_api_may_be_aggregated() {
    let long = format!("{PODS}{}", "&".repeat(9000));
    for (path, accept, is_local) in [
        (PODS, "application/json;as=Table;g=meta.k8s.io;v=v1", true),
        (PODS, "application/cbor,application/json", true),
        (PODS, "application/json", false),
        ("/api/v1/watch/pods?watch=1", "application/json", true),
        (long.as_str(), "application/json", true),
    ] {
        let site = Site::start((200, FINAL)).await;
        site.watch(PODS).await;
        let watched = site.watch_as(path, accept, is_local).await;
        assert!(!watched.is_asked, "{accept} {is_local} {path:.30}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_probe_holds_for_everybody_but_a_denied_or_slow_one_only_for_its_caller() {
    for (probe, probes) in [
        ((422, ""), 1),
        ((200, ERROR), 1),
        ((200, ""), 2),
        ((403, ""), 2),
    ] {
        let site = Site::start(probe).await;
        site.watch(PODS).await;
        assert!(!site.watch(PODS).await.is_asked, "{probe:?}");
        assert_eq!(site.state.lock().probes, probes, "{probe:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_watch_of_events_asks_too_and_a_missing_bookmark_only_repeats_the_probe() {
    let events = "/api/v1/events?watch=1";
    let site = Site::start((200, FINAL)).await;
    assert!(site.watch(events).await.is_asked);
    site.state.lock().bookmarks = ["", ""];
    let missing = site.watch(events).await;
    assert!(missing.is_asked && missing.took >= Duration::from_secs(5));
    site.state.lock().bookmarks = [ERROR, ""];
    assert!(site.watch(events).await.is_asked);
    assert_eq!(site.state.lock().probes, 2);
    assert!(site.watch(events).await.is_asked);
    site.state.lock().probe = (422, "");
    assert!(!site.watch(events).await.is_asked);
}

#[tokio::test(start_paused = true)]
async fn after_a_slow_probe_the_next_runs_in_the_background() {
    let events = "/api/v1/events?watch=1";
    let site = Site::start((200, "")).await;
    assert!(!site.watch(events).await.is_asked);
    site.state.lock().probe = (200, FINAL);
    // It would have asked if it had waited for its probe.
    assert!(!site.watch(events).await.is_asked);
    assert!(site.watch(events).await.is_asked);
}
