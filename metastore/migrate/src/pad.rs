//! Raises a live etcd's revision by repeatedly writing a reserved key.
//!
//! Clients of kube-apiserver hold resource versions, which are revisions. If those went back, a
//! client would mistake old objects for new ones. So the target's revision is raised above the
//! source's before the first key is copied.
//!
//! Each write leaves about 100 bytes of history in etcd, so millions of them would exhaust its
//! quota. With `--pad` the target is therefore compacted along the way. Without it, the writes take
//! 10 MB at most and the target's history is left alone.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::MigrateError;
use super::remote::Remote;
use super::report::Report;
use super::target;

/// Writes allowed without `--pad`. They take seconds on a fast disk, and minutes on a slow one.
pub(super) const UNASKED: i64 = 100_000;
/// Writes allowed with `--pad`. They take over ten days at 10,000 a second. A restored store, whose
/// revision is a time in microseconds, would need thousands of years.
const WRITES_MAX: i64 = 10_000_000_000;
/// Writes in flight; a server groups those that wait for the same sync.
const AT_ONCE: usize = 64;
/// Writes between two checks of the target's revision.
const ROUND: i64 = 4096;

/// Writes until the target's revision is at least `goal`.
///
/// # Errors
/// `Behind` when that takes more writes than are allowed, and `OutOfReach` when no flag allows them.
pub(super) async fn raise(
    target: &Remote,
    goal: i64,
    is_allowed: bool,
    report: &dyn Report,
) -> Result<(), MigrateError> {
    let begun = target.status().await?.revision;
    let needed = goal - begun;
    if needed <= 0 {
        return Ok(());
    }
    if needed > WRITES_MAX {
        return Err(MigrateError::OutOfReach {
            target: begun,
            source_revision: goal,
        });
    }
    if needed > UNASKED && !is_allowed {
        return Err(MigrateError::Behind {
            target: begun,
            source_revision: goal,
            needed,
        });
    }
    report.begin(
        "raising the target's revision",
        "writes",
        u64::try_from(needed).ok(),
    );
    let mut compacts = is_allowed && needed > ROUND;
    if compacts {
        report
            .say("the target is compacted while its revision is raised: its history is discarded");
    }
    let mut at = begun;
    while at < goal {
        let round = (goal - at).min(ROUND);
        let writes = stream::iter(0..round).map(|_| async {
            let value = Bytes::from_static(b"raises the revision");
            target.txn(target::put(target::PAD, value)).await
        });
        writes
            .buffer_unordered(AT_ONCE)
            .try_for_each(|_| async { Ok(()) })
            .await?;
        // One round behind, so that watches on the target are not overtaken.
        if compacts && at > begun {
            match target.compact(at).await {
                Err(error @ MigrateError::Refused { .. }) => {
                    compacts = false;
                    report.say(&format!(
                        "{error}; continuing without compaction: check the target's quota"
                    ));
                }
                other => other?,
            }
        }
        at = target.status().await?.revision;
        report.at(u64::try_from(at - begun).unwrap_or(0), 0);
    }
    report.end();
    Ok(())
}
