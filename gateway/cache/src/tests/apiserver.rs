//! A scripted apiserver with ConfigMaps in one namespace, in JSON. It ignores `limit`, as the API
//! allows, and knows the selectors `color=...` and `metadata.name=...`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_core::body::{Body, BodyError};
use sluice_core::request::RequestInfo;
use sluice_kube::{Error, ResponseFuture, SendOptions, Transport};
use sluice_proxy::upstream::IdentityMode;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::upstream::Upstream;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);

struct Write {
    revision: u64,
    name: String,
    /// The color before and after; `None` while the object does not exist.
    colors: [Option<&'static str>; 2],
}

#[derive(Default)]
pub(super) struct State {
    pub(super) revision: u64,
    writes: Vec<Write>,
    /// The oldest revision that a watch can start from.
    pub(super) history_from: u64,
    /// The oldest revision that etcd has.
    pub(super) compacted: u64,
    pub(super) is_down: bool,
    /// A change ends all open watches.
    pub(super) epoch: u64,
    pub(super) fails_lists: bool,
    /// Of lists and reviews.
    pub(super) delay: Duration,
}

impl State {
    fn objects_at(&self, revision: u64) -> BTreeMap<&str, (&'static str, u64)> {
        let mut objects = BTreeMap::new();
        for write in self
            .writes
            .iter()
            .filter(|write| write.revision <= revision)
        {
            match write.colors[1] {
                Some(color) => objects.insert(&*write.name, (color, write.revision)),
                None => objects.remove(&*write.name),
            };
        }
        objects
    }

    /// The lines that a watch gets above `after`, each with its revision.
    pub(super) fn events(&self, info: &RequestInfo, after: u64) -> Vec<(u64, String)> {
        let newer = self.writes.iter().filter(|write| write.revision > after);
        let events = newer.filter_map(|write| {
            let selected = |color: &&str| selects(info, &write.name, color);
            let (event_type, color) = match write.colors.map(|color| color.filter(selected)) {
                [None, None] => return None,
                [None, Some(new)] => ("ADDED", new),
                [Some(_), Some(new)] => ("MODIFIED", new),
                [Some(old), None] => ("DELETED", old),
            };
            let metadata = metadata(&write.name, color, write.revision);
            Some((write.revision, event(event_type, &metadata)))
        });
        events.collect()
    }
}

fn selects(info: &RequestInfo, name: &str, color: &str) -> bool {
    let wanted = info.label_selector().strip_prefix("color=");
    wanted.is_none_or(|wanted| wanted == color) && ["", name].contains(&info.name())
}

fn metadata(name: &str, color: &str, revision: u64) -> Value {
    json!({"name": name, "namespace": "default", "resourceVersion": revision.to_string(), "labels": {"color": color}})
}

fn event(event_type: &str, metadata: &Value) -> String {
    let object = format!(r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{metadata}}}"#);
    format!("{{\"type\":\"{event_type}\",\"object\":{object}}}\n")
}

fn respond(status: StatusCode, body: Body) -> Response<Body> {
    let response = Response::builder().header("content-type", "application/json");
    response.status(status).body(body).unwrap()
}

fn ok(text: impl ToString) -> Response<Body> {
    respond(StatusCode::OK, text.to_string().into_bytes().into())
}

#[derive(Clone, Default)]
pub(super) struct ApiServer {
    pub(super) state: watch::Sender<State>,
    /// Each open watch and each running review holds a reference.
    watches: Arc<()>,
    reviews: Arc<()>,
    pub(super) requests: Arc<Mutex<Vec<String>>>,
}

impl ApiServer {
    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(change);
    }

    /// Creates, changes or deletes an object. Returns the new revision.
    pub(super) fn write(&self, name: &str, color: Option<&'static str>) -> u64 {
        self.change(|state| {
            let old = state.objects_at(state.revision).get(name).map(|old| old.0);
            state.revision += 1;
            state.writes.push(Write {
                revision: state.revision,
                name: name.to_owned(),
                colors: [old, color],
            });
        });
        self.revision()
    }

    pub(super) fn revision(&self) -> u64 {
        self.state.borrow().revision
    }

    /// Ends its watches, and loses the history for new ones.
    pub(super) fn restart(&self) {
        self.change(|state| (state.epoch, state.history_from) = (state.epoch + 1, state.revision));
    }

    /// Restores a backup without `--mark-compacted`. Other writes then pass the old revision.
    pub(super) fn restore(&self, backup: u64) {
        self.change(|state| {
            state.writes.retain(|write| write.revision <= backup);
            state.revision += 1000;
        });
        self.restart();
    }

    pub(super) fn open_watches(&self) -> usize {
        Arc::weak_count(&self.watches)
    }

    pub(super) fn running_reviews(&self) -> usize {
        Arc::weak_count(&self.reviews)
    }

    pub(super) async fn handle(&self, info: RequestInfo) -> Result<Response<Body>, Error> {
        if self.state.borrow().is_down {
            return Err(Error::Unreachable("connection refused".to_owned()));
        }
        self.requests.lock().push(info.uri().to_string());
        let delay = self.state.borrow().delay;
        Ok(match (info.resource(), info.path()) {
            ("configmaps", _) if info.is_watch() => self.watch(info),
            ("configmaps", _) => {
                sleep(delay).await;
                self.list(&info)
            }
            ("subjectaccessreviews", _) => {
                let _running = Arc::downgrade(&self.reviews);
                sleep(delay).await;
                ok(json!({"status": {"allowed": true}}))
            }
            (_, "/api/v1") => ok(
                json!({"resources": [{"name": "configmaps", "kind": "ConfigMap", "namespaced": true}]}),
            ),
            (_, "/version") => ok("{}"),
            _ => respond(StatusCode::FORBIDDEN, Body::default()),
        })
    }

    fn list(&self, info: &RequestInfo) -> Response<Body> {
        let state = self.state.borrow();
        let revision = info.resource_version().parse().unwrap_or(state.revision);
        if state.fails_lists {
            return respond(StatusCode::INTERNAL_SERVER_ERROR, Body::default());
        }
        if revision < state.compacted {
            return respond(StatusCode::GONE, Body::default());
        }
        let items: Value = (state.objects_at(revision).into_iter())
            .filter(|(name, (color, _))| selects(info, name, color))
            .map(|(name, (color, written))| json!({"metadata": metadata(name, color, written)}))
            .collect();
        ok(format!(
            r#"{{"kind":"ConfigMapList","apiVersion":"v1","metadata":{{"resourceVersion":"{revision}"}},"items":{items}}}"#
        ))
    }

    fn watch(&self, info: RequestInfo) -> Response<Body> {
        let (state, now) = (self.state.borrow(), Instant::now());
        let start: u64 = info.resource_version().parse().unwrap();
        if start < state.history_from {
            let status = json!({"kind": "Status", "code": 410, "reason": "Expired"});
            return ok(format!("{{\"type\":\"ERROR\",\"object\":{status}}}\n"));
        }
        let deadline = now + Duration::from_secs(info.timeout_seconds().unwrap_or(1800));
        let watch = OpenWatch {
            changes: self.state.subscribe(),
            info,
            epoch: state.epoch,
            start,
            sent: start,
            deadline,
            next_bookmark: (now + BOOKMARK_EVERY).min(deadline - Duration::from_secs(2)),
            _counted: Arc::downgrade(&self.watches),
        };
        let frames = futures_util::stream::unfold(watch, |mut watch| async move {
            let frame = Frame::data(Bytes::from(watch.next().await?));
            Some((Ok::<_, BodyError>(frame), watch))
        });
        respond(
            StatusCode::OK,
            Body::boxed(StreamBody::new(Box::pin(frames))),
        )
    }
}

struct OpenWatch {
    changes: watch::Receiver<State>,
    info: RequestInfo,
    epoch: u64,
    start: u64,
    sent: u64,
    deadline: Instant,
    next_bookmark: Instant,
    _counted: std::sync::Weak<()>,
}

impl OpenWatch {
    async fn next(&mut self) -> Option<String> {
        loop {
            {
                let (state, now) = (self.changes.borrow_and_update(), Instant::now());
                if state.epoch != self.epoch || state.is_down || now >= self.deadline {
                    return None;
                }
                if let Some((revision, line)) =
                    state.events(&self.info, self.sent).into_iter().next()
                {
                    self.sent = revision;
                    return Some(line);
                }
                if now >= self.next_bookmark {
                    self.next_bookmark = now + BOOKMARK_EVERY;
                    if state.revision > self.start {
                        let metadata = json!({"resourceVersion": state.revision.to_string()});
                        return Some(event("BOOKMARK", &metadata));
                    }
                }
            }
            let due = self.next_bookmark.min(self.deadline);
            if let Ok(changed) = timeout_at(due, self.changes.changed()).await {
                changed.ok()?;
            }
        }
    }
}

impl Transport for ApiServer {
    fn request(&self, request: Request<Bytes>, _: SendOptions) -> ResponseFuture<'_> {
        let info = RequestInfo::parse(request.method(), request.uri(), request.headers());
        Box::pin(self.handle(info.unwrap()))
    }
}

impl Upstream for ApiServer {
    fn name(&self) -> String {
        "scripted".to_owned()
    }

    fn identity_mode(&self) -> IdentityMode {
        IdentityMode::Impersonate
    }

    fn at<'a>(&'a self, _: &'a str) -> Box<dyn Transport + Send + 'a> {
        Box::new(self.clone())
    }

    fn is_probed(&self) -> bool {
        true
    }

    fn is_ready(&self) -> bool {
        !self.state.borrow().is_down
    }

    fn is_starting(&self) -> bool {
        false
    }

    fn is_endpoint_starting<'a>(&'a self, _: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }

    fn all_endpoints(&self) -> Vec<Arc<str>> {
        vec!["https://apiserver.test".into()]
    }

    fn usable_endpoints(&self) -> Vec<Arc<str>> {
        let all = self.all_endpoints().into_iter();
        all.filter(|_| self.is_ready()).collect()
    }

    fn serving_endpoints(&self) -> Vec<Arc<str>> {
        self.all_endpoints()
    }

    fn endpoints_to_check(&self) -> Vec<Arc<str>> {
        self.all_endpoints()
    }

    fn endpoints_by_preference(&self) -> Vec<Arc<str>> {
        self.all_endpoints()
    }

    fn endpoints_changed(&self) -> BoxFuture<'_, ()> {
        let mut changes = self.state.subscribe();
        Box::pin(async move { changes.changed().await.unwrap() })
    }
}
