//! The long tests: apiservers killed in turn every 20 seconds, front proxy mode, and apiservers of
//! mixed versions. `SLUICE_PLANE_SECONDS` sets the length of each.

use std::time::Duration;

use sluice_e2e::parts::Parts;

use super::cluster::{Cluster, ClusterOptions};
use super::{PARTS, rounds};

/// Apiservers may differ by one minor version during an upgrade. The other components run the older
/// one, as no client may be newer than an apiserver. `SLUICE_PLANE_MIXED` overrides this.
const MIXED: &str = "1.35.4+1.36.2 1.36.2+1.37.2";
/// The minimum length of a round, in seconds.
const ROUND: u64 = 20;

/// The duration of each test.
fn length() -> Duration {
    let text = std::env::var("SLUICE_PLANE_SECONDS").unwrap_or_else(|_| "180".to_owned());
    Duration::from_secs(text.parse().expect("a number of seconds"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn three_apiservers_are_killed_in_turn_each_20_seconds() {
    let length = length();
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let setup = ClusterOptions {
        apiservers: 3,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(&parts, home.path(), &setup).await;
    let kills = usize::try_from(length.as_secs() / ROUND).unwrap().max(3);
    let victims: Vec<usize> = (0..kills).map(|n| n % 3).collect();
    // An apiserver that restarted less than a minute ago may lack the history that a watch needs.
    // Relists are therefore allowed here, but no event may be missed.
    rounds::all(&mut cluster, &victims).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn control_plane_runs_with_a_front_proxy_and_etcd() {
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let setup = ClusterOptions {
        identity: "frontProxy",
        etcd: true,
        clients: "    serviceAccounts:\n      issuers: [\"https://kubernetes.default.svc\"]\n",
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(&parts, home.path(), &setup).await;
    let lists = rounds::all(&mut cluster, &[1, 1]).await;
    assert_eq!(lists, 0, "relists by informers");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn apiservers_of_two_versions_serve_one_cluster() {
    let pairs = std::env::var("SLUICE_PLANE_MIXED").unwrap_or(MIXED.to_owned());
    for pair in pairs.split_whitespace() {
        let (older, newer) = pair.split_once('+').expect("OLDER+NEWER");
        let own = &PARTS[..4];
        let rest = Parts::require(&PARTS[4..]);
        let of = Parts::require_kubernetes(older, own);
        let newer = Parts::require_kubernetes(newer, &own[..1]);
        println!("apiservers of {pair}");
        let parts = rest.with(of);
        let home = tempfile::tempdir().unwrap();
        let setup = ClusterOptions {
            newer: Some(&newer),
            ..ClusterOptions::default()
        };
        let mut cluster = Cluster::start(&parts, home.path(), &setup).await;
        let lists = rounds::all(&mut cluster, &[0, 0, 1, 1]).await;
        println!("{pair}: {lists} relists");
    }
}
