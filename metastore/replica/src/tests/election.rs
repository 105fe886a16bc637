//! Who leads, and when that changes.

use super::*;

#[tokio::test(start_paused = true)]
async fn an_idle_leader_keeps_its_role_with_six_heartbeats_per_lease() {
    let engine = Engine::default();
    let (leader, follower) = pair(&engine).await;
    let before = engine.head().version;
    sleep(5 * LEASE + SLACK).await;
    assert!(leader.leads() && follower.follows(&leader));
    assert_eq!(engine.head().epoch, 1);
    assert_eq!(engine.head().version - before, 30);
}

#[tokio::test(start_paused = true)]
async fn one_follower_replaces_a_dead_leader_after_one_lease() {
    let engine = Engine::default();
    let (old, first) = pair(&engine).await;
    let second = Replica::start(&engine, 3).await;
    old.crash();
    let took = until(|| first.follows(&second) || second.follows(&first)).await;
    assert_between(took, LEASE, LEASE + LEASE / 12);
    sleep(2 * LEASE).await;
    assert_ne!(first.leads(), second.leads());
    assert_eq!(engine.head().epoch, 2);
    assert_eq!((first.puts().await, second.puts().await), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_follower_waits_for_the_leaders_lease_and_not_its_own() {
    let engine = Engine::default();
    let old = leader(&engine).await;
    let follower = Replica::with_lease(&engine, 2, SECOND).await;
    old.crash();
    assert_between(until(|| follower.leads()).await, LEASE, LEASE + SECOND / 12);
}

#[tokio::test(start_paused = true)]
async fn a_handover_does_not_wait_for_the_lease() {
    let engine = Engine::default();
    let (old, follower) = pair(&engine).await;
    old.node.leaving.cancel();
    assert!(until(|| follower.leads() && old.follows(&follower)).await <= SLACK);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_leader_does_not_wait_for_its_old_lease() {
    let engine = Engine::default();
    leader(&engine).await.crash();
    let restarted = Replica::start(&engine, 1).await;
    assert!(until(|| restarted.leads()).await <= SLACK);
    assert_eq!(restarted.puts().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_the_election_if_the_leader_has_never_been_heard() {
    let engine = Engine::default();
    leader(&engine).await.crash();
    let new = Replica::start(&engine, 2).await;
    sleep(SECOND).await;
    assert_eq!(*new.node.route.borrow(), Route::Unknown);
    let (result, took) = timed(new.put()).await;
    result.unwrap();
    assert_between(SECOND + took, LEASE, LEASE + LEASE / 12);
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_leader_serves_nothing_stale_and_returns_as_a_follower() {
    for fault in [Fault::Refusing, Fault::Silent] {
        let engine = Engine::default();
        let (old, new) = pair(&engine).await;
        until(|| old.node.view.lock().members.len() == 2).await;
        old.set_fault(fault);
        until(|| new.leads()).await;
        new.put().await.unwrap();
        assert!(old.store.barrier().await.is_err(), "{fault:?}");
        until(|| !old.leads()).await;
        assert!(matches!(old.put().await, Err(Error::CutOff { .. })));
        old.set_fault(Fault::None);
        until(|| old.follows(&new)).await;
        assert_eq!((old.puts().await, engine.head().epoch), (2, 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_returns_from_an_outage_deposes_nobody() {
    let engine = Engine::default();
    let (leader, follower) = pair(&engine).await;
    follower.set_fault(Fault::Refusing);
    sleep(3 * LEASE).await;
    assert!(!follower.follows(&leader));
    follower.set_fault(Fault::None);
    assert!(until(|| follower.follows(&leader)).await <= SECOND + SLACK);
    assert_eq!(engine.head().epoch, 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_checkpoint_is_reported_while_the_replica_leads() {
    let engine = Engine::default();
    let leader = leader(&engine).await;
    let mut journal = crate::journal::Journal::bulk(&engine.options(&[Fault::None]));
    journal.delete("log/".into().."log0".into()).await.unwrap();
    leader.store.defragment().await.unwrap_err();
    assert!(leader.store.checkpoint_error().unwrap().contains("missing"));
    leader.set_fault(Fault::Refusing);
    until(|| leader.store.checkpoint_error().is_none()).await;
    assert_eq!(leader.store.stats().checkpoints_failed, 1);
}
