//! A removal tells running replicas from stopped ones, and fences those that it cannot see.

use super::*;
use crate::format::{Member, encode, member_key, only};
use crate::journal::Journal;
use crate::{ReplicaError, remove};

#[tokio::test(start_paused = true)]
async fn a_removal_waits_long_enough_for_a_follower_to_show_itself() {
    let engine = Engine::default();
    let (leader, follower) = pair(&engine).await;
    leader.crash();
    let result = remove(&engine.options(&[Fault::None])).await;
    assert!(matches!(result, Err(ReplicaError::Invalid(_))));
    assert_eq!(follower.puts().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_cut_off_during_the_removal_does_not_revive_the_store() {
    let engine = Engine::default();
    let leader = leader(&engine).await;
    let options = engine.options(&[Fault::None]);
    leader.set_fault(Fault::Silent);
    assert!(remove(&options).await.unwrap());
    leader.set_fault(Fault::None);
    until(|| leader.store.failure().is_some()).await;
    assert!(leader.store.failure().unwrap().contains("new store name"));
    assert!(matches!(leader.put().await, Err(Error::CutOff { .. })));
    assert_eq!(Journal::bulk(&options).read(None).await.unwrap().head, None);
}

#[tokio::test(start_paused = true)]
async fn members_do_not_expire_while_the_engine_is_full() {
    let engine = Engine::default();
    let leader = leader(&engine).await;
    leader.set_fault(Fault::Full);
    until(|| leader.node.is_engine_full()).await;
    let mut journal = Journal::bulk(&engine.options(&[Fault::None]));
    let key = member_key("other");
    let expired = encode(&Member::default());
    journal.put((key.clone(), expired)).await.unwrap();
    sleep(60 * SECOND).await;
    for (fault, expected) in [(Fault::Full, 1), (Fault::None, 0)] {
        leader.set_fault(fault);
        sleep(2 * LEASE).await;
        let page = journal.read(Some(only(key.clone()))).await.unwrap();
        assert_eq!(page.rows.len(), expected, "{fault:?}");
    }
}
