//! The member list depends on no host's wall clock.

use super::*;
use crate::format::{Member, encode, member_key};
use crate::journal::Journal;

fn members(replica: &Replica) -> usize {
    replica.node.view.lock().members.len()
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_wrong_clock_is_listed_until_its_heartbeat_stops() {
    let engine = Engine::default();
    let leader = leader(&engine).await;
    leader.ticking.abort();
    let mut journal = Journal::bulk(&engine.options(&[Fault::None]));
    for seen in [1, u64::MAX, 2] {
        let member = Member {
            seen,
            ..Member::default()
        };
        journal
            .put((member_key(""), encode(&member)))
            .await
            .unwrap();
        sleep(40 * SECOND).await;
        assert_eq!(members(&leader), 2);
    }
    let took = until(|| members(&leader) == 1).await;
    assert_between(took, 20 * SECOND, 24 * SECOND);
}

/// On paused time, the wall clock all but stands still.
#[tokio::test(start_paused = true)]
async fn replicas_whose_clocks_stand_still_keep_each_other_listed() {
    let (leader, follower) = pair(&Engine::default()).await;
    until(|| members(&leader) == 2).await;
    leader.ticking.abort();
    follower.ticking.abort();
    for _ in 0..130 {
        sleep(SECOND).await;
        assert_eq!((members(&leader), members(&follower)), (2, 2));
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_current_leader_measures_the_table() {
    let (leader, follower) = pair(&Engine::default()).await;
    let scans = |replica: &Replica| replica.endpoint().counts.lock().table_scans;
    let shows_size = |replica: &Replica| replica.node.view.lock().table_bytes.is_some();
    sleep(10 * SECOND).await;
    assert_eq!((scans(&leader), scans(&follower)), (1, 0));
    assert!(shows_size(&leader) && !shows_size(&follower));

    leader.node.leaving.cancel();
    until(|| follower.leads()).await;
    sleep(10 * SECOND).await;
    assert_eq!((scans(&leader), scans(&follower)), (1, 1));
    assert!(!shows_size(&leader) && shows_size(&follower));
}
