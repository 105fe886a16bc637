//! Three gateways share one global rate limit through a Sluice store or a real etcd, which is then
//! killed or paused. `ratelimit`'s tests cover the arithmetic in simulated time.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::time::{Duration, Instant};

use rustix::process::Signal;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Authority;
use sluice_e2e::ports;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;
use sluice_e2e::store::Store;
use sluice_e2e::threshold::{at_most, is_full};
use tokio::time::{MissedTickBehavior, interval, sleep};

/// No token of `secrets` returns during a test, so even the slowest client is refused.
const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: main
  rules:
  - name: secrets
    match: { resources: [secrets] }
    rate: { perSecond: 0.001, burst: 30, key: [user], global: true }
  - name: users
    rate: { perSecond: 100, burst: 100, key: [user], global: true }
";

const IN_TOUCH: &str = "sluice_global_limits_in_touch";

/// A replica falls back to its own share within this time after it loses the store.
const FALLBACK_MAX: Duration = Duration::from_secs(1);

struct Replica {
    gateway: Gateway,
    site: Site,
    _upstream: Fake,
}

/// Starts three replicas. `store` is the rest of `globalLimits`, after `replicas`.
async fn three(store: &str) -> Vec<Replica> {
    let mut all = Vec::new();
    for _ in 0..3 {
        let site = Site::create();
        let process = format!(
            "{}globalLimits: {{ replicas: 3, {store} }}\n",
            site.proxy_config()
        );
        site.write("sluice.yaml", &process);
        site.write("rules/limits.yaml", RULES);
        let leaf = site.own.issue("upstream", &[], &[]);
        let upstream = Fake::start(0, &leaf, |_| async { fake::answer(200, "{}") }).await;
        site.cluster("main", upstream.port, "own.crt", "  default: true\n");
        let mut gateway = site.gateway();
        gateway.start();
        gateway.ready().await;
        all.push(Replica {
            gateway,
            site,
            _upstream: upstream,
        });
    }
    all
}

/// Prefers `/dev/shm`, because a disk stall of one second would make the replicas fall back.
fn store_folder() -> tempfile::TempDir {
    let has_space =
        rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize > 1 << 30);
    if has_space {
        tempfile::tempdir_in("/dev/shm")
    } else {
        tempfile::tempdir()
    }
    .unwrap()
}

async fn wait_until_connected(all: &[Replica]) {
    for one in all {
        eventually(
            "a replica to reach the store",
            Duration::from_secs(60),
            || async {
                let is = one.gateway.metric(IN_TOUCH).await > 0.5;
                is.then_some(()).ok_or("not connected".to_owned())
            },
        )
        .await;
    }
}

#[derive(Debug, Default)]
struct Offered {
    admitted: u32,
    refused: u32,
    took: Duration,
}

impl Offered {
    /// Asserts that `rate`, plus a burst of one second, was admitted. A busy machine may admit
    /// less, but a replica that ignored the others would admit three times as much.
    #[track_caller]
    fn assert_limited_to(&self, rate: f64) {
        let expected = rate * (self.took.as_secs_f64() + 1.0);
        let admitted = f64::from(self.admitted);
        let offered = f64::from(self.admitted + self.refused);
        assert!(self.admitted > 0, "{self:?}");
        assert!(self.refused > 0 || offered < expected * 1.2, "{self:?}");
        assert!(admitted < expected * 2.0, "{expected:.0} due: {self:?}");
        at_most(
            "deviation from the rate",
            (admitted - expected).abs() / expected,
            0.05,
        );
    }
}

/// Sends one user's requests to these replicas in turn, at most `per_second` per second.
async fn offer(at: &[Replica], user: &str, per_second: u32, seconds: u64) -> Offered {
    let mut connections = Vec::new();
    for Replica { site, .. } in at {
        let leaf = site.users.issue(user, &[], &[]);
        connections.push(site.client(Some(&leaf)).http2().await.unwrap());
    }
    let mut ticks = interval(Duration::from_secs(1) / per_second);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let started = Instant::now();
    let mut offered = Offered::default();
    for connection in connections.iter().cycle() {
        ticks.tick().await;
        let response = connection.send("GET", "/api/v1/pods", "").await.unwrap();
        if response.status == 200 {
            offered.admitted += 1;
        } else {
            assert_eq!(response.status, 429);
            assert!(response.json().to_string().contains("over all replicas"));
            offered.refused += 1;
        }
        offered.took = started.elapsed();
        if offered.took.as_secs() >= seconds {
            break;
        }
    }
    offered
}

/// How many lists of Secrets a replica admits before it refuses one.
async fn admitted_burst(Replica { site, .. }: &Replica, user: &str) -> u32 {
    let leaf = site.users.issue(user, &[], &[]);
    let connection = site.client(Some(&leaf)).http2().await.unwrap();
    for admitted in 0..=30 {
        let response = connection.send("GET", "/api/v1/secrets", "").await.unwrap();
        if response.status != 200 {
            assert_eq!(response.status, 429);
            return admitted;
        }
    }
    panic!("more than the whole burst was admitted");
}

async fn replicas_admit_the_rate_together(all: &[Replica]) {
    wait_until_connected(all).await;
    let seconds = if is_full() { 15 } else { 6 };
    let (alice, bob) = tokio::join!(
        offer(all, "alice", 1_000, seconds),
        offer(all, "bob", 50, seconds)
    );
    alice.assert_limited_to(100.0);
    assert_eq!(bob.refused, 0, "{bob:?}");
}

async fn each_replica_falls_back_to_its_share(all: &[Replica]) {
    sleep(FALLBACK_MAX).await;
    for one in all {
        at_most("still connected", one.gateway.metric(IN_TOUCH).await, 0.0);
        eventually(
            "a replica to fall back",
            Duration::from_secs(60),
            || async {
                let is_alone = one.gateway.metric(IN_TOUCH).await < 0.5;
                is_alone.then_some(()).ok_or("connected".to_owned())
            },
        )
        .await;
    }
    assert_eq!(admitted_burst(&all[0], "carol").await, 10);
    offer(&all[..1], "carol", 500, 4)
        .await
        .assert_limited_to(100.0 / 3.0);
}

async fn one_replica_has_the_whole_rate(all: &[Replica]) {
    wait_until_connected(all).await;
    let dave = offer(&all[..1], "dave", 500, 4).await;
    dave.assert_limited_to(100.0);
    // A starved replica loses the store for a moment, so each attempt needs a full bucket.
    let mut attempts = 0;
    eventually("the whole burst", Duration::from_secs(60), || {
        attempts += 1;
        async move {
            let admitted = admitted_burst(&all[0], &format!("dave-{attempts}")).await;
            (admitted == 30).then_some(()).ok_or(admitted.to_string())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_share_one_rate_and_survive_a_store_kill() {
    let dir = store_folder();
    let authority = Authority::new(dir.path(), "store-ca");
    let serving = authority.issue("store", &[], &[]);
    let own = authority.issue("replica", &[], &[]);
    let mut store = Store::new(dir.path(), Some((authority.ca.clone(), serving)));
    let url = store.url();
    let ca = &authority.ca;
    let cert = &own.cert;
    let key = &own.key;
    let tls = format!("{{ caFile: {ca:?}, certFile: {cert:?}, keyFile: {key:?} }}");
    // The replicas become ready without the store.
    let all = three(&format!("endpoints: [{url:?}], tls: {tls}")).await;
    store.start(&[]).await;
    replicas_admit_the_rate_together(&all).await;
    store.process.take().unwrap().kill();
    each_replica_falls_back_to_its_share(&all).await;
    store.start(&[]).await;
    one_replica_has_the_whole_rate(&all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_share_one_rate_and_survive_an_etcd_pause() {
    let parts = Parts::require(&["etcd"]);
    let dir = store_folder();
    let etcd = Etcd::start(&parts, dir.path()).await;
    let gone = format!("http://127.0.0.1:{}", ports::free());
    let all = three(&format!("endpoints: [{gone:?}, {:?}]", etcd.url)).await;
    replicas_admit_the_rate_together(&all).await;
    etcd.process.signal(Signal::STOP);
    each_replica_falls_back_to_its_share(&all).await;
    etcd.process.signal(Signal::CONT);
    one_replica_has_the_whole_rate(&all).await;
}
