//! Load beyond a memory that has an end: what is beyond is told to wait, what is essential is served,
//! nothing is killed, and after it all is as before.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::process::eventually;
use sluice_e2e::threshold::at_most;
use tokio::task::JoinSet;

use crate::neighbour;
use crate::rig::{Front, LARGE, LARGE_BYTES, LIMIT, QUICK, WATCH, benchmark, full, huge_pages};

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n";

const VITAL: &str = "/api/v1/namespaces/vital/configmaps";

const EXEMPT: &str = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: limits }\nspec:\n\
                      \x20 cluster: main\n  rules:\n  - name: vital\n    match: { namespaces: [vital] }\n\
                      \x20   exempt: true\n";

/// Lists of one connection of the crowd; a connection may have more.
const STREAMS: usize = 100;

/// The most pages of its own that a process had, looked at all the time.
struct Pages {
    most: Arc<AtomicUsize>,
    looking: tokio::task::JoinHandle<()>,
}

impl Pages {
    fn of(process: u32) -> Pages {
        let most = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&most);
        let looking = tokio::spawn(async move {
            loop {
                let text = std::fs::read_to_string(format!("/proc/{process}/status"));
                let line = text.unwrap_or_default();
                let line = line.lines().find_map(|it| it.strip_prefix("RssAnon:"));
                let kib = line.and_then(|it| it.trim().split(' ').next()?.parse::<usize>().ok());
                seen.fetch_max(kib.unwrap_or(0) << 10, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Pages { most, looking }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.looking.abort();
    }
}

/// Large lists that were answered and are not read.
struct Crowd {
    unread: Vec<Response<Incoming>>,
    refused: usize,
    connections: Vec<Http2>,
}

impl Crowd {
    fn new() -> Crowd {
        Crowd {
            unread: Vec::new(),
            refused: 0,
            connections: Vec::new(),
        }
    }

    /// More clients that each open a connection, ask for large lists, and read none of them.
    async fn come(&mut self, user: &Client, clients: usize) {
        for _ in 0..clients {
            let connection = user.http2_narrow().await.unwrap();
            let mut all = JoinSet::new();
            for _ in 0..STREAMS {
                let request = user.request("GET", LARGE).body(Full::default()).unwrap();
                let connection = connection.clone();
                all.spawn(async move { connection.open(request).await.unwrap() });
            }
            for answer in all.join_all().await {
                if answer.status() == 200 {
                    self.unread.push(answer);
                } else {
                    told_to_wait(answer).await;
                    self.refused += 1;
                }
            }
            self.connections.push(connection);
        }
    }
}

/// A refusal as a kube-apiserver's clients want it.
async fn told_to_wait(answer: Response<Incoming>) {
    assert_eq!(answer.status(), 429);
    let wait = answer.headers()["retry-after"].to_str().unwrap();
    assert!((1..=5).contains(&wait.parse::<u32>().unwrap()), "{wait}");
    assert_eq!(answer.headers()["x-sluice-origin"], "memory");
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    let status: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(status["reason"], "TooManyRequests", "{status}");
}

/// Serves what it did before, as quickly: the worst of a hundred reads, and a large list whole.
async fn as_before(user: &Client) -> Result<Duration, String> {
    let connection = user.http2().await.map_err(|e| e.to_string())?;
    let mut worst = Duration::ZERO;
    for _ in 0..100 {
        let began = Instant::now();
        let answer = connection.send("GET", QUICK, "").await;
        let answer = answer.map_err(|e| e.to_string())?;
        if answer.status != 200 {
            return Err(answer.status.to_string());
        }
        worst = worst.max(began.elapsed());
    }
    let answer = connection.send("GET", LARGE, "").await;
    let answer = answer.map_err(|e| e.to_string())?;
    if answer.status != 200 || answer.body.len() != LARGE_BYTES {
        return Err(format!("a list: {}", answer.status));
    }
    Ok(worst)
}

/// A memory cgroup of its own; gone with this value.
struct Capped(PathBuf);

impl Capped {
    /// `None` where none can be made.
    fn of(bytes: usize) -> Option<Capped> {
        let name = format!("sluice-{}", std::process::id());
        let path = PathBuf::from("/sys/fs/cgroup/memory").join(name);
        std::fs::create_dir(&path).ok()?;
        let capped = Capped(path);
        std::fs::write(capped.0.join("memory.limit_in_bytes"), bytes.to_string()).ok()?;
        Some(capped)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.join(name)).unwrap()
    }
}

impl Drop for Capped {
    fn drop(&mut self) {
        // Refused while a process is in it, which is a failing test's then.
        let _ = std::fs::remove_dir(&self.0);
    }
}

fn in_mib(bytes: f64) -> String {
    format!("{:.0}", bytes / f64::from(1 << 20))
}

/// How many were refused for memory since the gateway began, at whatever level.
async fn shed(front: &Front) -> f64 {
    let mut all = 0.0;
    for level in ["calm", "tight", "scarce", "spent"] {
        let series = format!("sluice_memory_shed_total{{level=\"{level}\"}}");
        all += front.metric(&series).await;
    }
    all
}

async fn calm(front: &Front) {
    eventually("memory to be calm", LIMIT, || async {
        let level = front.metric("sluice_memory_level").await;
        (level < 1.0).then_some(()).ok_or(level.to_string())
    })
    .await;
}

/// A crowd beyond `limit_mib` comes, and goes. The most pages of its own that the gateway had.
async fn overload(front: &mut Front, limit_mib: usize, clients: usize) -> usize {
    let user = front.site.user();
    calm(front).await;
    let inside = user.http2().await.unwrap();
    // A connection without a request has ten seconds.
    assert_eq!(inside.send("GET", QUICK, "").await.unwrap().status, 200);
    let alone = as_before(&user).await.unwrap();
    let pages = Pages::of(front.gateway.process().unwrap().id());

    let shed_before = shed(front).await;
    let mut crowd = Crowd::new();
    crowd.come(&user, clients).await;
    // Those who wait come again: what is let in with each reading stays, until it is seen.
    let began = Instant::now();
    while front.metric("sluice_memory_level").await < 1.0 {
        assert!(began.elapsed() < LIMIT, "it is held and not seen");
        crowd.come(&user, 1).await;
    }
    let refused = shed(front).await - shed_before;
    let used = front.metric("sluice_memory_used_bytes").await;
    let level = front.metric("sluice_memory_level").await;
    println!(
        "{} served, {} refused, {} MiB used at level {level}",
        crowd.unread.len(),
        crowd.refused,
        in_mib(used)
    );
    assert!(crowd.refused > 0 && !crowd.unread.is_empty());
    assert_eq!(format!("{refused:.0}"), crowd.refused.to_string());
    let limit = front.metric("sluice_memory_limit_bytes").await;
    assert_eq!(in_mib(limit), limit_mib.to_string());
    // Whatever the level: what keeps the cluster alive, on old connections and new ones.
    for connection in [inside, user.http2().await.unwrap()] {
        for (method, path) in [("PUT", LEASE), ("GET", "/livez")] {
            let answer = connection.send(method, path, "{}").await.unwrap();
            let status = answer.status;
            assert!(status.is_success(), "{method} {path}: {status}");
        }
    }
    let answer = user.once("GET", VITAL, "").await.unwrap();
    assert_eq!(answer.status, 200, "a list that a rule exempts");
    let request = user.request("GET", WATCH).body(Full::default()).unwrap();
    let watch = user.http2().await.unwrap().open(request).await.unwrap();
    if watch.status() != 200 {
        told_to_wait(watch).await;
    }

    drop(crowd);
    let ended = Instant::now();
    let worst = std::cell::Cell::new(Duration::ZERO);
    eventually("all to be as before", LIMIT, || async {
        as_before(&user).await.map(|it| worst.set(it))
    })
    .await;
    let (took, worst) = (ended.elapsed(), worst.get());
    let most = pages.most.load(Ordering::Relaxed) >> 20;
    println!("at most {most} of {limit_mib} MiB; as before {took:?} after");
    println!("the worst of 100 reads: {alone:?} before, {worst:?} after");
    benchmark("recovery", took, 5_000);
    // Some lists pass while memory is still tight, and one more can raise the level again.
    calm(front).await;
    most
}

/// By the process file, which counts the process's own pages.
#[tokio::test(flavor = "multi_thread")]
async fn fault_20_memory_limit() {
    let limit_mib = full(64, 512);
    let mut front = Front::of(1).await;
    let text = format!("{}memoryLimit: {limit_mib}MiB\n", front.site.front());
    front.site.write("sluice.yaml", &text);
    front.site.write("rules/limits.yaml", EXEMPT);
    front.gateway.start_after(&huge_pages());
    front.gateway.ready().await;
    let most = overload(&mut front, limit_mib, full(20, 200)).await;
    at_most("peak MiB", most, limit_mib);
    // Afterwards: as quick as a gateway that never had the load.
    neighbour::notices_nothing(&front).await;
}

/// By the control group that the gateway finds itself in: what is over there ends a process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a cgroup v1 memory controller; `make test` runs it where there is one"]
async fn fault_20_memory_cap() {
    let limit_mib = full(64, 512);
    let capped = Capped::of(limit_mib << 20).expect("the right to create a memory cgroup");
    let mut front = Front::of(1).await;
    front.site.write("rules/limits.yaml", EXEMPT);
    let procs = capped.0.join("cgroup.procs");
    let enter = format!("echo $$ > {} && {}", procs.display(), huge_pages());
    front.gateway.start_after(&enter);
    front.gateway.ready().await;
    // Ten minutes at length, of which each crowd takes some seconds.
    for _ in 0..full(1, 60) {
        overload(&mut front, limit_mib, full(20, 200)).await;
    }
    let killed = capped.read("memory.oom_control");
    let is_none = !killed.contains("oom_kill ") || killed.contains("oom_kill 0");
    assert!(is_none, "{killed}");
    assert!(!front.gateway.process().unwrap().has_ended());
    front.gateway.kill();
}
