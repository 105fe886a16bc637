//! Watches over WebSocket, through hyper on an in-memory connection.

use std::convert::Infallible;

use futures_util::{SinkExt as _, StreamExt as _};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::*;

type Socket = WebSocketStream<DuplexStream>;

/// Small, so that a client that does not read soon blocks the server.
const PIPE_BYTES: usize = 4096;

/// Opens a watch on ConfigMaps. Returns the response headers too, or the status of a rejection.
async fn connect(
    client: &Arc<Client>,
    query: &str,
    headers: &[(&'static str, &str)],
) -> Result<(Socket, HeaderMap), StatusCode> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let client = Arc::clone(client);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let client = Arc::clone(&client);
        async move { Ok::<_, Infallible>(client.send(request.map(Body::from)).await) }
    });
    let server = hyper::server::conn::http1::Builder::new();
    let connection = server.serve_connection(TokioIo::new(far), service);
    tokio::spawn(connection.with_upgrades());
    let uri = format!("ws://localhost{CONFIGMAPS}?watch=true&{query}");
    let mut request = uri.into_client_request().unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    match tokio_tungstenite::client_async(request, near).await {
        Ok((socket, response)) => Ok((socket, response.headers().clone())),
        Err(Error::Http(response)) => Err(response.status()),
        Err(other) => panic!("handshake failed: {other}"),
    }
}

async fn open(client: &Arc<Client>, query: &str) -> Socket {
    connect(client, query, &[]).await.unwrap().0
}

async fn message(socket: &mut Socket) -> Message {
    let next = tokio::time::timeout(TIMEOUT, socket.next()).await;
    next.expect("a message in time").unwrap().unwrap()
}

async fn event(socket: &mut Socket) -> Value {
    match message(socket).await {
        Message::Text(text) => serde_json::from_str(&text).expect("exactly one event"),
        other => panic!("expected a text message, got {other:?}"),
    }
}

async fn close_code(socket: &mut Socket) -> CloseCode {
    match message(socket).await {
        Message::Close(Some(frame)) => frame.code,
        other => panic!("expected a close frame, got {other:?}"),
    }
}

/// Waits until no session is running.
async fn sessions_end(client: &Client) {
    let tracker = &client.connection.drain.tracker;
    tracker.close();
    let ended = tokio::time::timeout(TIMEOUT, tracker.wait()).await;
    ended.expect("the session ends");
}

#[tokio::test]
async fn each_event_of_the_http_watch_is_one_text_message() {
    let client = Arc::new(Client::new().await);
    client.create(CONFIGMAPS, named("a")).await;
    let large = json!({"metadata": {"name": "b"}, "data": {"k": "line\n".repeat(50_000)}});
    client.create(CONFIGMAPS, large).await;
    let query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut socket = open(&client, query).await;
    let mut http = client.watch(&format!("{CONFIGMAPS}?watch=1&{query}")).await;
    let a = format!("{CONFIGMAPS}/a");
    client.patch("merge", &a, json!({"data": {"x": "1"}})).await;
    client.delete(&a).await;
    for expected in ["ADDED", "ADDED", "BOOKMARK", "MODIFIED", "DELETED"] {
        let event = event(&mut socket).await;
        assert_eq!(event["type"], expected);
        assert_eq!(Some(event), http.next().await);
    }
}

#[tokio::test]
async fn pings_get_pongs_and_a_close_frame_ends_the_watch() {
    let client = Arc::new(Client::new().await);
    let mut socket = open(&client, "").await;
    socket.send(Message::text("ignored")).await.unwrap();
    socket.send(Message::Ping("1".into())).await.unwrap();
    assert_eq!(message(&mut socket).await, Message::Pong("1".into()));
    client.create(CONFIGMAPS, named("a")).await;
    assert_eq!(event(&mut socket).await["type"], "ADDED");
    socket.close(None).await.unwrap();
    assert_eq!(message(&mut socket).await, Message::Close(None));
    sessions_end(&client).await;
}

#[tokio::test]
async fn a_dropped_connection_or_an_oversized_message_ends_the_watch() {
    let client = Arc::new(Client::new().await);
    drop(open(&client, "").await);
    let mut socket = open(&client, "").await;
    let sent = socket.send(Message::binary(vec![0; 1 << 20])).await;
    assert!(sent.is_err(), "the server stops reading");
    sessions_end(&client).await;
}

#[tokio::test]
async fn the_close_code_gives_the_reason() {
    let mut client = Client::new().await;
    let cancellation = Cancellation::new(&client.connection.drain);
    client.cancellation = Some(Arc::clone(&cancellation));
    let client = Arc::new(client);
    let mut socket = open(&client, "timeoutSeconds=1").await;
    assert_eq!(close_code(&mut socket).await, CloseCode::Normal);
    let mut socket = open(&client, "").await;
    cancellation.revoke();
    assert_eq!(close_code(&mut socket).await, CloseCode::Policy);

    let client = Arc::new(Client::new().await);
    let mut socket = open(&client, "").await;
    client.connection.drain.ending.cancel();
    assert_eq!(close_code(&mut socket).await, CloseCode::Away);
}

#[tokio::test]
async fn a_client_that_does_not_read_is_still_timed_out() {
    let client = Arc::new(Client::new().await);
    let large = json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(100 * PIPE_BYTES)}});
    client.create(CONFIGMAPS, large).await;
    let _socket = open(&client, "timeoutSeconds=1").await;
    assert_eq!(client.connection.drain.tracker.len(), 1);
    sessions_end(&client).await;
}

#[tokio::test]
async fn a_subprotocol_is_chosen_but_never_the_token() {
    let client = Arc::new(Client::new().await);
    let offered = "base64url.bearer.authorization.k8s.io.c2VjcmV0, base64.binary.k8s.io";
    let headers = [("sec-websocket-protocol", offered)];
    let (_socket, headers) = connect(&client, "", &headers).await.unwrap();
    assert_eq!(headers["sec-websocket-protocol"], "base64.binary.k8s.io");
}

#[tokio::test]
async fn invalid_requests_are_rejected_before_the_upgrade() {
    let client = Arc::new(Client::new().await);
    for (query, headers, expected) in [
        ("labelSelector=a%20b", &[][..], 400),
        ("", &[("sec-websocket-version", "8")], 400),
        ("", &[("sec-websocket-key", "short")], 400),
        ("", &[("impersonate-user", "nobody")], 403),
    ] {
        let status = connect(&client, query, headers).await.unwrap_err();
        assert_eq!(status, expected, "{query} {headers:?}");
    }
    assert!(client.connection.drain.tracker.is_empty());
}
