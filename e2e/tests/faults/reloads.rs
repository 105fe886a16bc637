//! What reloads cost those who ask meanwhile. That each takes effect is shown in `life/reloads.rs`.
//!
//! Spans with a reload and spans without take turns under one steady load, so that what the machine
//! does falls on both alike.

use std::time::{Duration, Instant};

use sluice_e2e::client::Http2;
use sluice_e2e::lines::Lines;
use tokio::task::JoinSet;

use crate::rig::{Front, QUICK, WATCH, full, is_full};

/// Longer than a reload and the look at the files that follows their change.
const SPAN: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
async fn fault_23_reloads_slow_nobody() {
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
    let (site, admin) = (&front.site, front.gateway.admin.http2().await.unwrap());
    let mut watch = Lines::open(&site.user(), WATCH).await.unwrap();
    let users = [
        site.user().http2().await.unwrap(),
        site.user().http2().await.unwrap(),
    ];
    let (rounds, rate) = (full(4, 100), full(200, 10_000));
    let (mut beside, mut without, mut loaded) = (Vec::new(), Vec::new(), Duration::ZERO);
    for round in 1..=rounds {
        site.write("rules/main.yaml", &clusters[round % 2]);
        site.write("rules/limits.yaml", &rules(round));
        drop(site.own.issue("sluice", &[], &[]));
        let began = Instant::now();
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
        beside.extend(times);
        without.extend(span(&users, rate).await);
        loaded += began.elapsed();
    }
    assert!(front.metric("sluice_config_generation").await > rounds as f64);
    front.upstreams[0].told.event(2);
    assert_eq!(watch.event().await.2, 2, "the watch goes on");
    let achieved = (beside.len() + without.len()) as f64 / loaded.as_secs_f64();
    let at = beside.len() * 99 / 100;
    let [beside, without] = [beside, without].map(|mut it| *it.select_nth_unstable(at).1);
    println!("{achieved:.0} a second; p99 {beside:?} against {without:?}");
    if is_full() {
        assert!(achieved >= rate as f64 * 0.98, "the load was not kept up");
        assert!(beside <= without.mul_f64(1.5));
    }
}

/// Asks by the clock, whether answers come or not; what each took.
async fn span(users: &[Http2], rate: usize) -> Vec<Duration> {
    let apart = Duration::from_secs(1).div_f64(rate as f64);
    let count = usize::try_from(SPAN.as_micros() / apart.as_micros()).unwrap();
    let (mut ticks, mut asked) = (tokio::time::interval(apart), JoinSet::new());
    for user in users.iter().cycle().take(count) {
        ticks.tick().await;
        let (user, began) = (user.clone(), Instant::now());
        asked.spawn(async move {
            assert_eq!(user.send("GET", QUICK, "").await.unwrap().status, 200);
            began.elapsed()
        });
    }
    asked.join_all().await
}

fn rules(round: usize) -> String {
    format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: limits }}\n\
         spec: {{ cluster: main, rules: [{{ name: all, inFlight: {{ max: {round}0000, key: [user] }} }}] }}\n"
    )
}
