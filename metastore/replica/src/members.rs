//! A replica's background chores: the member list, the marker file, and compaction of the engine.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crate::ReplicaError;
use crate::format::{Member, decode, encode, member_key, member_keys, only};
use crate::journal::Journal;
use crate::node::{Node, Route};

const TICK: Duration = Duration::from_secs(2);
/// A replica rewrites its record when it is this old, in seconds.
const REFRESH: u64 = 10;
/// A record of this age, in seconds, belongs to a replica that has stopped.
const EXPIRY: u64 = 60;
/// Heartbeats alone make etcd's history grow.
const RECLAIM_EVERY: Duration = Duration::from_secs(300);

pub(crate) async fn run(node: Arc<Node>) {
    let mut journal = Journal::bulk(&node.options.engine);
    let mut reclaimed = Instant::now();
    loop {
        // The driver reports an engine that is unavailable.
        if let Err(error) = refresh(&node, &mut journal).await {
            tracing::debug!(%error, "cannot refresh the member list");
        }
        let is_leader = *node.route.borrow() == Route::Local;
        if is_leader && reclaimed.elapsed() >= RECLAIM_EVERY {
            reclaimed = Instant::now();
            if let Err(error) = journal.reclaim().await {
                tracing::warn!(%error, "cannot compact the engine");
            }
        }
        tokio::time::sleep(TICK).await;
        if let Err(error) = node.save_marker().await {
            tracing::warn!(%error, "cannot record the log position");
        }
    }
}

async fn refresh(node: &Node, journal: &mut Journal) -> Result<(), ReplicaError> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let own = Member {
        name: node.options.name.clone(),
        url: node.options.url.clone(),
        seen: now.map_or(0, |since| since.as_secs()),
    };
    let mut members = vec![(own.name.clone(), own.url.clone())];
    let mut is_current = false;
    for (key, value) in journal.read(Some(member_keys())).await?.rows {
        let member: Member = decode(&key, value)?;
        let age = own.seen.abs_diff(member.seen);
        if member.url == own.url {
            is_current = age < REFRESH && member.name == own.name;
        } else if age < EXPIRY {
            members.push((member.name, member.url));
        } else {
            journal.delete(only(key)).await?;
        }
    }
    members.sort();
    node.view.lock().members = members;
    if !is_current {
        journal.put((member_key(&own.url), encode(&own))).await?;
    }
    Ok(())
}
