//! Under random writes and faults, every watcher sees exactly the source's events, or a 410.
//!
//! With odd seeds, the objects are large enough to be stored as differences.

use std::cell::Cell;

use fastrand::Rng;
use serde_json::Value;
use tokio::sync::watch;

use super::*;

const SEEDS: u64 = 12;
const STEPS: usize = 150;
const WATCHERS: usize = 24;

/// A client that resumes from its last version, and lists again after a 410.
struct Informer {
    node: usize,
    selector: &'static str,
    /// Before each read and each request.
    pause: Duration,
    seen: Cell<u64>,
    cached_events: Cell<usize>,
    /// Those of them for which the cache holds a difference.
    differences: Cell<usize>,
}

impl Informer {
    async fn run(&self, mut gateways: watch::Receiver<Gateway>) {
        loop {
            sleep(self.pause + SECOND).await;
            let gateway = gateways.borrow_and_update().clone();
            tokio::select! {
                biased;
                _ = gateways.changed() => {}
                _ = self.watch(&gateway) => {}
            }
        }
    }

    async fn watch(&self, gateway: &Gateway) -> Option<()> {
        let mut watch = gateway
            .watch(self.node, self.selector, self.seen.get())
            .await?;
        loop {
            sleep(self.pause).await;
            let line = watch.next().await?;
            let event: Value = serde_json::from_str(&line).unwrap();
            if event["type"] == "ERROR" {
                assert_eq!(event["object"]["code"], 410);
                return self.list(gateway).await;
            }
            let version = event["object"]["metadata"]["resourceVersion"].as_str();
            let revision: u64 = version.unwrap().parse().unwrap();
            let next = self.next_expected(&gateway.apiserver);
            if event["type"] == "BOOKMARK" {
                let unseen = next.map_or(u64::MAX, |(revision, _)| revision);
                assert!((self.seen.get()..unseen).contains(&revision), "{line}");
            } else {
                assert_eq!(Some((revision, line)), next, "{}", self.selector);
                if watch.result == "hit" {
                    self.cached_events.update(|count| count + 1);
                    let differences = usize::from(is_difference(gateway, revision));
                    self.differences.update(|count| count + differences);
                }
            }
            self.seen.set(revision);
        }
    }

    fn next_expected(&self, apiserver: &ApiServer) -> Option<(u64, String)> {
        let state = apiserver.state.borrow();
        let seen = self.seen.get();
        state.next_event(&watch_request(self.selector, seen), seen)
    }

    async fn list(&self, gateway: &Gateway) -> Option<()> {
        let info = request(self.selector);
        let written = gateway.apiserver.revision();
        let mut reply = gateway.send("informer", info.clone()).await?;
        let body = reply.next().await?;
        let list: Value = serde_json::from_str(&body).unwrap();
        let version = list["metadata"]["resourceVersion"].as_str();
        let revision: u64 = version.unwrap().parse().unwrap();
        assert!(revision >= written, "{list}");
        let items = gateway.apiserver.state.borrow().items(&info, revision);
        assert!(body.contains(&format!(r#""items":{items}"#)), "{body}");
        self.seen.set(revision);
        Some(())
    }
}

/// Whether the history has the object of this revision as a difference.
fn is_difference(gateway: &Gateway, revision: u64) -> bool {
    let feeds = gateway.cache.feeds.load();
    let contents = feeds.iter().filter_map(|feed| feed.contents());
    let changes = contents.filter_map(|contents| contents.changes(revision - 1, revision));
    let mut objects = changes
        .flatten()
        .filter_map(|change| change.new.or(change.old));
    objects.any(|object| object.stored.is_difference())
}

async fn disturb(rng: &mut Rng, apiserver: &ApiServer, gateways: &watch::Sender<Gateway>) {
    for _ in 0..STEPS {
        let endpoints = apiserver.state.borrow().endpoints.len();
        let one = apiserver.only(rng.usize(..endpoints));
        match rng.u8(0..44) {
            0 => one.restart(),
            1 => one.set(|endpoint| endpoint.epoch += 1),
            2 => apiserver.change(|state| state.compacted = state.revision),
            3 => one.set(|endpoint| endpoint.is_down = true),
            4..8 => one.set(|endpoint| {
                endpoint.is_down = false;
                endpoint.is_unready = false;
            }),
            8 => drop(gateways.send_replace(Gateway::cold(apiserver))),
            9 => drop(gateways.send_replace(Gateway::warm(apiserver).await)),
            10..14 => _ = apiserver.write_other(),
            14..22 => sleep(Duration::from_millis(1 << rng.u8(6..15))).await,
            22 => one.set(|endpoint| endpoint.is_unready = true),
            // The history then holds only a few events, and overtakes slow readers.
            23 => {
                let limit = (12 << 10) + 32 * apiserver.state.borrow().annotation_bytes as u64;
                gateways
                    .borrow()
                    .configure(|settings| settings.memory_limit = limit);
            }
            _ => {
                let color = rng.choice([None, Some("red"), Some("blue")]).unwrap();
                apiserver.write(rng.choice(["a", "b", "c", "d", "e"]).unwrap(), color);
            }
        }
    }
    apiserver.set(|endpoint| endpoint.is_down = false);
    sleep(150 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn watchers_see_exactly_the_sources_events_or_a_410() {
    let mut cached_events = 0;
    let mut differences = 0;
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let apiserver = ApiServer::new(rng.usize(1..=2));
        apiserver.change(|state| state.annotation_bytes = if seed % 2 == 1 { 1200 } else { 0 });
        let first = apiserver.write("a", Some("red"));
        let gateways = watch::Sender::new(Gateway::cold(&apiserver));
        let informers = (0..WATCHERS).map(|node| Informer {
            node,
            selector: [ALL, RED, NAMED_A][node % 3],
            pause: rng.choice([Duration::ZERO, SECOND / 10, SECOND]).unwrap(),
            seen: Cell::new(first),
            cached_events: Cell::new(0),
            differences: Cell::new(0),
        });
        let informers: Vec<_> = informers.collect();
        let running = informers
            .iter()
            .map(|informer| informer.run(gateways.subscribe()));
        tokio::select! {
            biased;
            () = disturb(&mut rng, &apiserver, &gateways) => {}
            _ = join_all(running) => unreachable!("informers never stop"),
        }
        for informer in &informers {
            assert_eq!(informer.next_expected(&apiserver), None);
            cached_events += informer.cached_events.get();
            differences += informer.differences.get();
        }
    }
    assert!(
        cached_events > 1000,
        "the cache served only {cached_events} events"
    );
    assert!(differences > 200, "only {differences} were differences");
}
