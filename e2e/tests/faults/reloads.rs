//! The effect of reloads on latency. `life/reloads.rs` tests that they take effect.
//!
//! Periods with and without a reload alternate under a steady load, so that noise on the machine
//! affects both equally.

use std::time::{Duration, Instant};

use sluice_e2e::client::Http2;
use sluice_e2e::lines::Lines;
use tokio::task::JoinSet;

use crate::rig::{Front, QUICK, WATCH, is_full, smoke_or_full};

/// Long enough for a reload.
const SPAN: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "compares latencies: make faults"]
async fn reloads_do_not_slow_requests() {
    let mut front = Front::of(2).await;
    let both = std::fs::read_to_string(front.site.path("rules/main.yaml")).unwrap();
    let second = format!(
        ", {{ url: \"https://127.0.0.1:{}\" }}",
        front.upstreams[1].port
    );
    let clusters = [both.replace(&second, ""), both];
    front.site.write("rules/main.yaml", &clusters[0]);
    front.gateway.start();
    front.gateway.ready().await;
    let site = &front.site;
    let admin = front.gateway.admin.http2().await.unwrap();
    let mut watch = Lines::open(&site.superuser_client(), WATCH).await.unwrap();
    let users = [
        site.superuser_client().http2().await.unwrap(),
        site.superuser_client().http2().await.unwrap(),
    ];
    let rounds = smoke_or_full(4, 100);
    let rate = smoke_or_full(200, 10_000);
    let mut with_reload = Vec::new();
    let mut without = Vec::new();
    let mut loaded = Duration::ZERO;
    for round in 1..=rounds {
        site.write("rules/main.yaml", &clusters[round % 2]);
        site.write("rules/limits.yaml", &rules(round));
        drop(site.own.issue("sluice", &[], &[]));
        let started = Instant::now();
        let reload = async {
            tokio::time::sleep(SPAN / 10).await;
            admin
                .send("POST", "/admin/v1/reload", "")
                .await
                .unwrap()
                .status
        };
        let (times, status) = tokio::join!(span(&users, rate), reload);
        assert_eq!(status, 200);
        with_reload.extend(times);
        without.extend(span(&users, rate).await);
        loaded += started.elapsed();
    }
    assert!(front.metric("sluice_config_generation").await > rounds as f64);
    front.upstreams[0].state.event(2);
    assert_eq!(watch.event().await.2, 2, "the watch is still open");
    let achieved = (with_reload.len() + without.len()) as f64 / loaded.as_secs_f64();
    let at = with_reload.len() * 99 / 100;
    let [with_reload, without] = [with_reload, without].map(|mut it| *it.select_nth_unstable(at).1);
    println!("{achieved:.0} a second; p99 {with_reload:?} against {without:?}");
    if is_full() {
        assert!(
            achieved >= rate as f64 * 0.98,
            "the target rate was not reached"
        );
        assert!(with_reload <= without.mul_f64(1.5));
    }
}

/// Sends requests at a fixed rate for one [`SPAN`], without waiting for responses. Returns their
/// latencies.
async fn span(users: &[Http2], rate: usize) -> Vec<Duration> {
    let period = Duration::from_secs(1).div_f64(rate as f64);
    let count = usize::try_from(SPAN.as_micros() / period.as_micros()).unwrap();
    let mut ticks = tokio::time::interval(period);
    let mut requests = JoinSet::new();
    for user in users.iter().cycle().take(count) {
        ticks.tick().await;
        let user = user.clone();
        let started = Instant::now();
        requests.spawn(async move {
            assert_eq!(user.send("GET", QUICK, "").await.unwrap().status, 200);
            started.elapsed()
        });
    }
    requests.join_all().await
}

fn rules(round: usize) -> String {
    format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: limits }}\n\
         spec: {{ cluster: main, rules: [{{ name: all, inFlight: {{ max: {round}0000, key: [user] }} }}] }}\n"
    )
}
