//! How endpoints are found: the addresses of a name, and the slice that apiservers keep of
//! themselves, which is listed and then watched.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_gateway::upstream::{ClusterSpec, DiscoverySpec, ProbeState};
use tokio::sync::mpsc;

use crate::fake::{Exchange, Fake, Options, Script, answer, fine, script};
use crate::namespace::in_namespace;
use crate::rig::{Rig, alice, until};
use crate::threshold::at_most;

const POD: &str = "/api/v1/namespaces/n/pods/p";

/// What apiservers say of the slice, all the same.
#[derive(Clone, Default)]
struct Slice {
    inner: Arc<Mutex<Told>>,
}

#[derive(Default)]
struct Told {
    version: u32,
    port: u16,
    /// The last parts of the addresses.
    hosts: Vec<u8>,
    refused: Vec<Verb>,
    /// Everything is answered with 503.
    is_out: bool,
    asked: Vec<(Verb, String)>,
    watches: Vec<mpsc::UnboundedSender<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Get,
    List,
    Watch,
}

impl Slice {
    /// Changes it, and says so to nobody.
    fn set(&self, hosts: &[u8]) {
        let mut told = self.inner.lock();
        told.version += 10;
        told.hosts = hosts.to_vec();
    }

    /// Changes it and says so.
    fn change(&self, hosts: &[u8]) {
        self.set(hosts);
        let object = self.inner.lock().object();
        self.say(&format!(r#"{{"type":"MODIFIED","object":{object}}}"#));
    }

    /// Says a line to those who watch.
    fn say(&self, line: &str) {
        let mut told = self.inner.lock();
        told.watches
            .retain(|it| it.send(format!("{line}\n")).is_ok());
    }

    fn asked(&self, verb: Verb) -> Vec<String> {
        let told = self.inner.lock();
        let asked = told.asked.iter().filter(|(it, _)| *it == verb);
        asked.map(|(_, query)| query.clone()).collect()
    }

    fn refuse(&self, verbs: &[Verb]) {
        self.inner.lock().refused = verbs.to_vec();
    }

    /// Ends all watches, as an apiserver does in the end.
    fn close(&self) {
        self.inner.lock().watches.clear();
    }

    fn script(&self) -> Script {
        let slice = self.clone();
        script(move |exchange| {
            let slice = slice.clone();
            async move { slice.serve(exchange).await }
        })
    }

    async fn serve(&self, mut exchange: Exchange) {
        let uri = exchange.request.uri().clone();
        if !uri.path().contains("endpointslices") {
            return answer(exchange, StatusCode::OK, "{}").await;
        }
        let query = uri.query().unwrap_or_default().to_owned();
        let verb = match uri.path().ends_with("/kubernetes") {
            true => Verb::Get,
            false if query.contains("watch=true") => Verb::Watch,
            false => Verb::List,
        };
        let (status, first, mut more) = self.inner.lock().answer(verb, query);
        let head = http::Response::builder().status(status).body(()).unwrap();
        let mut stream = exchange.respond.send_response(head, false).unwrap();
        let _ = stream.send_data(first.into(), more.is_none());
        while let Some(lines) = &mut more {
            let line = lines.recv().await;
            if stream
                .send_data(line.clone().unwrap_or_default().into(), line.is_none())
                .is_err()
                || line.is_none()
            {
                return;
            }
        }
    }
}

type Lines = mpsc::UnboundedReceiver<String>;

impl Told {
    fn object(&self) -> String {
        let Told {
            version,
            port,
            hosts,
            ..
        } = self;
        let address = |host| format!(r#"{{"addresses":["127.0.0.{host}"]}}"#);
        let addresses: Vec<String> = hosts.iter().map(address).collect();
        format!(
            r#"{{"metadata":{{"name":"kubernetes","resourceVersion":"{version}"}},"endpoints":[{}],"ports":[{{"port":{port}}}]}}"#,
            addresses.join(",")
        )
    }

    fn answer(&mut self, verb: Verb, query: String) -> (u16, String, Option<Lines>) {
        self.asked.push((verb, query));
        if self.is_out {
            return (503, "out".to_owned(), None);
        }
        if self.refused.contains(&verb) {
            return (403, "no".to_owned(), None);
        }
        let object = self.object();
        let version = self.version;
        match verb {
            Verb::Get => (200, object, None),
            Verb::List => {
                let list = format!(
                    r#"{{"metadata":{{"resourceVersion":"{version}"}},"items":[{object}]}}"#
                );
                (200, list, None)
            }
            Verb::Watch => {
                let (sender, lines) = mpsc::unbounded_channel();
                self.watches.push(sender);
                (200, String::new(), Some(lines))
            }
        }
    }
}

/// Apiservers on one port each, of 127.0.0.1, 127.0.0.2 and so on.
async fn apiservers(slice: &Slice, count: u8) -> Vec<Fake> {
    let first = Fake::start(Options::default(), slice.script()).await;
    let port = first.address.port();
    slice.inner.lock().port = port;
    let mut all = vec![first];
    for at in 2..=count {
        let options = Options {
            address: Some(([127, 0, 0, at], port).into()),
            ..Options::default()
        };
        all.push(Fake::start(options, slice.script()).await);
    }
    all
}

fn found_by_slice(bootstrap: &Fake, interval: Duration, watch_for: Duration) -> ClusterSpec {
    let mut spec = ClusterSpec::new("test", [bootstrap.url()]);
    spec.discovery = Some(DiscoverySpec::Kubernetes {
        interval,
        watch_for,
    });
    spec
}

/// An hour, so that nothing here is found by asking again.
const LONG: Duration = Duration::from_secs(3600);

impl Rig {
    fn ids(&self) -> Vec<String> {
        let all = self.cluster.endpoints();
        all.iter().map(|it| it.id.to_string()).collect()
    }

    fn has(&self, fake: &Fake) -> bool {
        self.ids().contains(&fake.url())
    }
}

/// A gateway without a static endpoint, which has found `fake` by name.
async fn found_by_name(fake: &Fake) -> Rig {
    let mut spec = ClusterSpec::new("test", []);
    spec.discovery = Some(DiscoverySpec::Dns {
        url: format!("http://localhost:{}", fake.address.port()),
        interval: Duration::from_millis(50),
    });
    let rig = Rig::with(spec, alice()).await;
    until(|| !rig.cluster.endpoints().is_empty()).await;
    rig.probed().await;
    rig
}

#[tokio::test]
async fn endpoints_are_found_by_name() {
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = found_by_name(&fake).await;
    assert_eq!(rig.http2().await.get(POD).await.status(), StatusCode::OK);
}

#[tokio::test]
#[ignore = "needs a network namespace"]
async fn dns_failure_leaves_the_static_endpoint_serving() {
    if !in_namespace() {
        return;
    }
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = found_by_name(&fake).await;
    let mut client = rig.http2().await;
    let mut gone = ClusterSpec::new("test", [fake.url()]);
    gone.discovery = Some(DiscoverySpec::Dns {
        url: "http://name.invalid:1".to_owned(),
        interval: Duration::from_millis(50),
    });
    rig.cluster.apply(gone).unwrap();
    assert_eq!(client.get(POD).await.status(), StatusCode::OK);
}

/// The cluster says which its apiservers are; they change under load, no request fails, and each
/// change is there within a second of its event, without a further question.
#[tokio::test]
async fn endpoints_that_come_and_go_are_known_by_a_watch() {
    let slice = Slice::default();
    let bootstrap = Fake::start(Options::default(), slice.script()).await;
    let all = apiservers(&slice, 3).await;
    slice.set(&[1]);
    let rig = Rig::with(found_by_slice(&bootstrap, LONG, LONG), alice()).await;
    let mut client = rig.http2().await;
    until(|| slice.asked(Verb::Watch).len() == 1 && rig.has(&all[0])).await;
    for count in [3, 1, 2] {
        let changed = clock::now();
        slice.change(&[1, 2, 3][..count]);
        while rig.ids().len() != count + 1 {
            assert!(clock::since(changed).as_secs() < 60, "{:?}", rig.ids());
            assert_eq!(client.get(POD).await.status(), StatusCode::OK);
        }
        at_most(
            "a change applied",
            clock::since(changed),
            Duration::from_secs(1),
        );
        let expected: Vec<String> = all.iter().take(count).map(Fake::url).collect();
        let expected = [expected, vec![bootstrap.url()]].concat();
        assert_eq!(rig.ids(), expected, "what is written stays in reserve");
    }
    let is_ready = || {
        let all = rig.cluster.endpoints();
        let ready = all.iter().filter(|it| it.probe == ProbeState::Ready);
        ready.count() == 3
    };
    until(is_ready).await;
    let before = all[1].seen.requests.load(Ordering::SeqCst);
    for _ in 0..20 {
        assert_eq!(client.get(POD).await.status(), StatusCode::OK);
    }
    assert!(all[1].seen.requests.load(Ordering::SeqCst) > before);
    assert_eq!(slice.asked(Verb::List).len(), 1);
    assert_eq!(slice.asked(Verb::Get).len(), 0);
    let watches = slice.asked(Verb::Watch);
    let first = watches.first().unwrap();
    for word in [
        "fieldSelector=metadata.name%3Dkubernetes",
        "resourceVersion=10",
        "allowWatchBookmarks=true",
        "timeoutSeconds=",
    ] {
        assert!(first.contains(word), "{first}");
    }
}

/// A watch that ends goes on from where it was, which bookmarks move along; one whose apiserver
/// dies goes on at another.
#[tokio::test]
async fn a_watch_that_ends_goes_on_from_where_it_was() {
    let slice = Slice::default();
    let mut all = apiservers(&slice, 2).await;
    slice.set(&[1, 2]);
    let rig = Rig::with(found_by_slice(&all[0], LONG, LONG), alice()).await;
    until(|| slice.asked(Verb::Watch).len() == 1 && rig.ids().len() == 2).await;
    let bookmark = r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"77"}}}"#;
    slice.say(bookmark);
    slice.close();
    until(|| slice.asked(Verb::Watch).len() == 2).await;
    let asked = slice.asked(Verb::Watch);
    assert!(asked[1].contains("resourceVersion=77"), "{asked:?}");
    assert_eq!(slice.asked(Verb::List).len(), 1);

    let holder = |fake: &Fake| {
        let endpoints = rig.cluster.endpoints();
        let mut long = endpoints.iter().filter(|it| it.long_running > 0);
        long.any(|it| *it.id == *fake.url())
    };
    until(|| all.iter().any(holder)).await;
    let at = all.iter().position(holder).unwrap();
    all.remove(at).kill();
    until(|| slice.asked(Verb::Watch).len() == 3).await;
    until(|| all.iter().any(holder)).await;
    slice.change(&[1, 2, 3]);
    until(|| rig.ids().len() == 3).await;
    assert_eq!(slice.asked(Verb::List).len(), 1);
}

/// Of a version that is gone nothing is known any more: the list says what there is.
#[tokio::test]
async fn a_version_that_is_gone_is_listed_anew() {
    let slice = Slice::default();
    let all = apiservers(&slice, 3).await;
    slice.set(&[1]);
    let rig = Rig::with(found_by_slice(&all[0], LONG, LONG), alice()).await;
    until(|| slice.asked(Verb::Watch).len() == 1).await;
    slice.set(&[1, 2]);
    slice.say(r#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired"}}"#);
    until(|| rig.has(&all[1])).await;
    until(|| slice.asked(Verb::Watch).len() == 2).await;
    assert_eq!(slice.asked(Verb::List).len(), 2);
    // Neither is there sense in this.
    slice.set(&[1, 2, 3]);
    slice.say("what?");
    until(|| rig.has(&all[2])).await;
    until(|| slice.asked(Verb::Watch).len() == 3).await;
    let asked = slice.asked(Verb::Watch);
    assert!(asked[2].contains("resourceVersion=30"), "{asked:?}");
}

/// An apiserver that neither says anything nor ends the watch is left after a while.
#[tokio::test]
async fn a_silent_watch_is_given_up() {
    let slice = Slice::default();
    let all = apiservers(&slice, 1).await;
    slice.set(&[1]);
    let second = Duration::from_secs(1);
    let rig = Rig::with(found_by_slice(&all[0], LONG, second), alice()).await;
    until(|| slice.asked(Verb::Watch).len() == 2).await;
    let asked = slice.asked(Verb::Watch);
    assert!(asked[1].contains("timeoutSeconds=1"), "{asked:?}");
    assert!(asked[1].contains("resourceVersion=10"), "{asked:?}");
    assert_eq!(slice.asked(Verb::List).len(), 1);
    assert!(rig.has(&all[0]));
}

/// Whatever the source says or does not say, there are endpoints.
#[tokio::test]
async fn endpoints_stay_while_nobody_knows_them() {
    let slice = Slice::default();
    let all = apiservers(&slice, 2).await;
    slice.set(&[1, 2]);
    let rig = Rig::with(found_by_slice(&all[0], LONG, LONG), alice()).await;
    until(|| slice.asked(Verb::Watch).len() == 1).await;
    let both = rig.ids();
    assert_eq!(both.len(), 2);
    slice.change(&[]);
    slice.say(
        r#"{"type":"DELETED","object":{"metadata":{"name":"kubernetes","resourceVersion":"25"}}}"#,
    );
    slice.inner.lock().is_out = true;
    slice.close();
    until(|| slice.asked(Verb::List).len() >= 3).await;
    assert_eq!(rig.ids(), both);
    let mut client = rig.http2().await;
    assert_eq!(client.get(POD).await.status(), StatusCode::OK);
    slice.inner.lock().is_out = false;
    slice.set(&[1]);
    until(|| rig.ids() == [all[0].url()]).await;
}

/// Who may not watch asks, by what is allowed.
#[tokio::test]
async fn a_watch_that_is_forbidden_is_asked_for_instead() {
    for (refused, verb) in [
        (&[Verb::Watch][..], Verb::List),
        (&[Verb::Watch, Verb::List], Verb::Get),
    ] {
        let slice = Slice::default();
        let all = apiservers(&slice, 2).await;
        slice.set(&[1]);
        slice.refuse(refused);
        let interval = Duration::from_millis(20);
        let rig = Rig::with(found_by_slice(&all[0], interval, LONG), alice()).await;
        until(|| slice.asked(verb).len() > 3).await;
        assert_eq!(rig.ids(), [all[0].url()]);
        slice.set(&[1, 2]);
        until(|| rig.has(&all[1])).await;
        assert!(slice.asked(Verb::Watch).len() <= 1, "not again and again");
    }
}

/// An apiserver that starts refuses everybody, and its refusals are not remembered for long.
#[tokio::test]
async fn refusals_to_everything_are_not_kept() {
    let slice = Slice::default();
    let all = apiservers(&slice, 2).await;
    slice.set(&[1, 2]);
    slice.refuse(&[Verb::Watch, Verb::List, Verb::Get]);
    let rig = Rig::with(found_by_slice(&all[0], LONG, LONG), alice()).await;
    until(|| slice.asked(Verb::Get).len() >= 2).await;
    assert_eq!(rig.ids(), [all[0].url()]);
    slice.refuse(&[]);
    until(|| rig.has(&all[1]) && slice.asked(Verb::Watch).len() == 1).await;
}
