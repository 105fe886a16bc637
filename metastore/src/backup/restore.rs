//! Restores a snapshot into a data directory.

use std::collections::HashSet;
use std::path::Path;

use super::contents::{Contents, Row};
use crate::import::{ImportCounters, ImportProgress};
use crate::{Error, Import, Revision};

/// The number of versions between progress reports.
const REPORT_EVERY: u64 = 10_000;

/// How far to raise the revision, so that clients of the lost server never see it go back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bump {
    /// Added to the newest revision. If it is not zero, all earlier revisions count as compacted,
    /// which makes watchers list again.
    pub by: u64,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The revision of the restored store.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The numbers of keys, versions and leases, and the hash that `HashKV` will return.
    pub made: ImportProgress,
}

impl Contents {
    /// Creates a data directory from the snapshot, atomically. Calls `progress` with the versions
    /// done and the total. Blocks.
    ///
    /// # Errors
    /// `Import` if the directory is not empty or the data is inconsistent, `NoSpace`, or `Io`.
    pub fn restore(
        &self,
        dir: &Path,
        holder: &str,
        bump: Bump,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, Error> {
        let newest = self.summary().revision;
        let revision = newest.get().checked_add(bump.by).map(Revision::new);
        let revision = revision.ok_or_else(|| Error::Import {
            reason: format!("revision {newest} cannot be raised by {}", bump.by),
        })?;
        let compacted = if bump.by > 0 {
            revision
        } else {
            self.summary().compacted
        };
        let counters = ImportCounters {
            revision,
            compacted,
            next_lease: self.next_lease,
        };
        let mut import = Import::begin(dir, holder, counters)?;
        for (id, ttl) in &self.leases {
            import.lease(*id, *ttl)?;
        }
        for id in &self.missing_leases {
            import.lease_gone(*id)?;
        }
        self.import_versions(&mut import, compacted, progress)?;
        self.import_orders(&mut import, compacted)?;
        let made = import.finish()?;
        Ok(Restored {
            revision,
            compacted,
            made,
        })
    }

    fn import_versions(
        &self,
        import: &mut Import,
        compact_revision: Revision,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), Error> {
        let all = self.summary().versions;
        let mut done = 0;
        let mut reported = 0;
        for rows in self.by_key() {
            let rows_of_key: Vec<&Row> =
                rows.iter().filter_map(|row| self.rows.get(*row)).collect();
            let key = rows.first().map_or(&[][..], |row| self.key(*row));
            for row in readable(&rows_of_key, compact_revision) {
                if row.at.is_deletion {
                    import.delete(key, row.at.revision)?;
                } else {
                    import.put(&self.record(row)?)?;
                }
            }
            done += rows.len() as u64;
            if done - reported >= REPORT_EVERY {
                reported = done;
                progress(done, all);
            }
        }
        progress(all, all);
        Ok(())
    }

    /// Imports the order of changes within each uncompacted revision.
    fn import_orders(&self, import: &mut Import, compact_revision: Revision) -> Result<(), Error> {
        let mut at = 0;
        for changes in self
            .rows
            .chunk_by(|one, two| one.at.revision == two.at.revision)
        {
            let begin = at;
            at += changes.len();
            let revision = changes
                .first()
                .map_or(Revision::ZERO, |row| row.at.revision);
            if changes.len() < 2 || revision < compact_revision {
                continue;
            }
            // If a revision changed a key twice, only the last change was imported.
            let mut seen_keys = HashSet::new();
            let newest = (begin..at).rev().map(|row| self.key(row));
            let mut kept: Vec<&[u8]> = newest.filter(|key| seen_keys.insert(*key)).collect();
            kept.reverse();
            import.order(revision, &kept)?;
        }
        Ok(())
    }
}

/// Returns the versions of a key that can be read or watched from `compact_revision` on. etcd lets
/// a transaction write a key twice in one revision; the last write wins.
fn readable<'a>(rows: &[&'a Row], compact_revision: Revision) -> Vec<&'a Row> {
    let mut kept: Vec<&Row> = Vec::with_capacity(rows.len());
    for row in rows {
        let is_same = |last: &&mut &Row| last.at.revision == row.at.revision;
        if let Some(last) = kept.last_mut().filter(is_same) {
            *last = row;
        } else {
            kept.push(row);
        }
    }
    let seen = kept.partition_point(|row| row.at.revision <= compact_revision);
    // Keep the version that is current at `compact_revision`, unless it is an older deletion.
    let first = match seen.checked_sub(1).and_then(|at| kept.get(at)) {
        Some(row) if row.at.is_deletion && row.at.revision < compact_revision => seen,
        _ => seen.saturating_sub(1),
    };
    kept.split_off(first.min(kept.len()))
}
