//! Keeps a push from taking away a key that the batches in a host's recycle bin need.
//!
//! It tries the keys on samples that it reads from the host's disk. That also works where no gateway
//! runs, where it runs an earlier release, and where its bin has been turned off.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sluice_config::RuleSet;
use sluice_recycle_bin::{KeySample, Keys, Store};

use super::batches::active_bin;
use super::files::{Files, name_in};
use super::local::LocalSite;
use super::objections::Objection;
use super::plan::Plan;
use super::transfer::TransferError;
use crate::direct_api::items;

/// Takes the directory of all bins, and prints `./CLUSTER/BATCH-PART.jsonl:"sealed":"SAMPLE` for each
/// deletion. It fails if it may not look. grep's status is 2 if a file expires meanwhile.
const READ_SAMPLES: &str = r#"path=$1
until [ -e "$path" ]; do path=$(dirname "$path"); done
cd "$path"
[ "$path" = "$1" ] || exit 0
find . >/dev/null
LC_ALL=C grep -rsoE -m1 "\"sealed\":\"[^\"]{64}" . || [ $? -le 2 ]"#;

const READ_FILE: &str = r#"if [ -r "$1" ]; then cat "$1"; fi"#;

/// Enough to find out with `sluice bin show` what is at stake.
const BATCHES_SHOWN: usize = 3;

/// The lines of key files, each of which is one key.
type KeyLines = BTreeSet<String>;

/// Why it is unknown which keys the batches of a host need.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unverified {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("its gateway lists batches that are not in {}", .0.display())]
    Elsewhere(PathBuf),
}

/// Keys that the push takes away.
struct Loss {
    /// The path on the host of the file that has them now.
    file: PathBuf,
    /// Set if they stay on the host, and only this cluster's bin stops using them.
    cluster: Option<String>,
    keys: Keys,
}

/// One deletion on the host's disk.
struct Deletion<'a> {
    cluster: &'a str,
    batch: &'a str,
    sample: KeySample,
}

/// It looks at the batches only if a key goes, so an ordinary push costs nothing more.
pub(super) async fn objection(plan: &Plan<'_>, site: &LocalSite) -> Option<Objection> {
    let check = async {
        let losses = losses(plan, site)?;
        if losses.is_empty() {
            return Ok(None);
        }
        let samples = read_samples(plan).await?;
        let deletions = Vec::from_iter(samples.lines().filter_map(Deletion::parse));
        let mut needed = losses.iter().filter_map(|loss| loss.harm(plan, &deletions));
        Ok::<_, Unverified>(needed.next())
    };
    let checked = check.await;
    checked.unwrap_or_else(|reason| Some(Objection::UnverifiedKey(reason)))
}

/// Adds to the files that go back the keys that the push has added to them. The replica may have
/// encrypted a deletion with one while it was tested.
pub(super) fn keep_added(restored: &mut Files, pushed: &Files) {
    for name in pushed.0.keys() {
        let old = key_lines(&restored.text(name));
        let added = &key_lines(&pushed.text(name)) - &old;
        if old.is_empty() || added.is_empty() {
            continue;
        }
        let text = format!("{}\n{}", restored.text(name).trim_end(), join(&added));
        if let Some(file) = restored.0.get_mut(name) {
            file.bytes = text.into_bytes();
        }
    }
}

/// Empty unless the text is that of a key file.
fn key_lines(text: &str) -> KeyLines {
    if Keys::parse(text.as_bytes()).is_err() {
        return KeyLines::new();
    }
    text.split_whitespace().map(str::to_owned).collect()
}

fn join(lines: &KeyLines) -> String {
    lines
        .iter()
        .flat_map(|line| [line.as_str(), "\n"])
        .collect()
}

fn losses(plan: &Plan<'_>, site: &LocalSite) -> Result<Vec<Loss>, TransferError> {
    let mut losses = Vec::new();
    let mut add = |file, cluster, lost: KeyLines| {
        if let Ok(keys) = Keys::parse(join(&lost).as_bytes()) {
            losses.push(Loss {
                file,
                cluster,
                keys,
            });
        }
    };
    let names = plan.after.0.keys();
    let kept = KeyLines::from_iter(names.flat_map(|name| key_lines(&plan.after.text(name))));
    for name in plan.changes() {
        let lost = &key_lines(&plan.before.text(name)) - &kept;
        add(plan.transfer.dir.join(name), None, lost);
    }
    for cluster in &site.rules.clusters {
        let cluster = cluster.metadata.name.as_str();
        let old_file = key_file(plan, &plan.old_rules, cluster);
        let Some((old_file, new_file)) = old_file.zip(key_file(plan, &site.rules, cluster)) else {
            continue;
        };
        if old_file == new_file && copied_name(plan, &old_file).is_none() {
            continue;
        }
        let new = read_keys(plan, &plan.after, &new_file)?;
        // A replica rejects rules whose key it cannot read, and the push is then undone.
        if !new.is_empty() {
            let lost = &read_keys(plan, &plan.before, &old_file)? - &new;
            add(old_file, Some(cluster.to_owned()), lost);
        }
    }
    Ok(losses)
}

/// The path on the host of the key file of a cluster's bin, unless that is off.
fn key_file(plan: &Plan<'_>, rules: &RuleSet, cluster: &str) -> Option<PathBuf> {
    let bin = active_bin(rules, cluster)?;
    let path = bin.spec.secrets_key_file.as_ref()?.as_path();
    // The rules were read from a copy of the site on this machine.
    let copy = bin.file().parent()?.parent()?;
    let relative = path.strip_prefix(copy).unwrap_or(path);
    let on_host = plan.transfer.dir.join(relative);
    let name = name_in(&plan.transfer.dir, &on_host);
    Some(name.map_or(on_host, |name| plan.transfer.dir.join(name)))
}

fn copied_name(plan: &Plan<'_>, path: &Path) -> Option<String> {
    name_in(&plan.transfer.dir, path).filter(|name| plan.is_copied(name))
}

/// The keys at a path of the host, when it has `files`.
fn read_keys(plan: &Plan<'_>, files: &Files, path: &Path) -> Result<KeyLines, TransferError> {
    Ok(match copied_name(plan, path) {
        Some(name) => key_lines(&files.text(&name)),
        None => key_lines(&plan.transfer.shell(READ_FILE, &[path.to_owned()])?),
    })
}

/// The output of [`READ_SAMPLES`].
async fn read_samples(plan: &Plan<'_>) -> Result<String, Unverified> {
    let bins = Store::parent_directory(&plan.state_dir(&plan.before));
    let words = std::slice::from_ref(&bins);
    let samples = plan.transfer.shell(READ_SAMPLES, words)?;
    // A container may have its state at another path than its host.
    if samples.is_empty() && plan.was_responding {
        let list = plan.replica.get("/admin/v1/bin").await.unwrap_or_default();
        let mut batches = items(&list, "/items").iter();
        if batches.any(|batch| batch.get("objects").is_some_and(|count| count != 0)) {
            return Err(Unverified::Elsewhere(bins));
        }
    }
    Ok(samples)
}

impl<'a> Deletion<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (path, sealed) = line.split_once(r#".jsonl:"sealed":""#)?;
        let (cluster, file) = path.strip_prefix("./")?.split_once('/')?;
        let (batch, _) = file.split_once('-')?;
        Some(Deletion {
            cluster,
            batch,
            sample: KeySample::of(sealed)?,
        })
    }
}

impl Loss {
    fn harm(&self, plan: &Plan<'_>, deletions: &[Deletion<'_>]) -> Option<Objection> {
        let is_affected = |deletion: &&Deletion<'_>| {
            self.cluster.iter().all(|name| name == deletion.cluster)
                && self.keys.fit(&deletion.sample)
        };
        let affected = deletions.iter().filter(is_affected);
        let batches = BTreeSet::from_iter(affected.map(|deletion| deletion.batch));
        let file = self.file.strip_prefix(&plan.transfer.dir);
        let file = file.unwrap_or(&self.file).display().to_string();
        let shown = batches.iter().take(BATCHES_SHOWN).copied();
        (!batches.is_empty()).then(|| Objection::NeededKey {
            fetch: plan.transfer.fetch_command(&file),
            file,
            count: batches.len(),
            examples: Vec::from_iter(shown).join(", "),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::push::files::File;

    #[test]
    fn files_that_go_back_keep_an_added_key_below_their_own() {
        let [old, new] = ["B", "A"].map(|letter| format!("{}A=", letter.repeat(42)));
        let files = |key: &str, token: &str| {
            let file = |text: &str| File {
                bytes: text.into(),
                mode: 0o600,
            };
            let all = [("tls/bin.key", key), ("tls/token", token)];
            Files(all.map(|(name, text)| (name.to_owned(), file(text))).into())
        };
        let mut restored = files(&old, "old");
        keep_added(&mut restored, &files(&format!("{new}\n{old}"), "new"));
        assert!(restored == files(&format!("{old}\n{new}\n"), "old"));
    }
}
