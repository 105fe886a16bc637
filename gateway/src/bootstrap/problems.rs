//! Finds the problems of this process in the state that its components already keep.
//!
//! Nothing here is remembered, so a problem clears with its cause; a reached bound or a loss
//! stays for a while. Thresholds are those of `config/deploy/alerts.yaml`. What any one client can
//! cause at will is not a problem, unless it uses up something that all share.

use std::path::Path;
use std::time::Duration;

use indicatif::BinaryBytes;
use rustix::process::{Resource, getrlimit};
use sluice_admin_api::status::{SectionName as Section, latch_prefix};
use sluice_config::{Diagnostics, load, load_last_good};
use sluice_core::runtime::clock;
use sluice_core::runtime::memory::Level;
use sluice_core::shell::shell_word;
use sluice_core::text::{plural, timestamp};
use sluice_metastore::{ReplicaStatus, Rescue, Store};
use sluice_policy::authn::ClientCas;
use sluice_proxy::upstream::Access;
use sluice_recycle_bin::volumes::RetainedVolumes;

use super::components::Components;
use super::store_slot::StoreSlot;
use super::{bounds, gauges, observing, preflight};
use crate::admin::problems::{Problems, SharedStore};
use crate::control;
use crate::live::token::Lifetime;
use crate::snapshot::{Certificate, RoutingSnapshot};

const EXPIRY_NOTICE_SECONDS: u64 = 14 * 86_400;

const AUDIT_LOSS_SHOWN_FOR: Duration = Duration::from_secs(600);

/// Of the metastore's quota, and of the limit of open files.
const USED_PERCENT_MAX: u64 = 60;

/// State files are replaced by writing a copy, so a disk fails them before it is quite full. A small
/// one needs only a twentieth of its size.
const FREE_BYTES_MIN: u64 = 16 << 20;

/// With the line that counts all, they fit into the notes that a section shows.
const STALLED_SETS_SHOWN: usize = 2;

/// Enough to find out with `sluice bin show` what is at stake.
const BATCHES_SHOWN: usize = 3;

impl Components {
    /// Blocking.
    pub(super) fn problems(&self, names_objects: bool) -> Problems {
        let snapshot = self.snapshot.load();
        let mut found = Problems::default();
        found.single_gateway = self.config.single_gateway;
        found.cut_off = self.serving.is_cut_off();
        self.next_start(&snapshot, names_objects, &mut found);
        self.skipped_rules(&mut found);
        self.sharing(&mut found);
        self.access(&snapshot, &mut found);
        self.host(&mut found);
        self.audit(&mut found);
        self.connect_failures(&mut found);
        stuck_apiservers(&snapshot, &mut found);
        bounds::find(&mut found);
        found.note(Section::Observing, observing::line(&snapshot));
        // `--apiservers` has no unit, and rewrites its configuration file at each start.
        if self.memory.limit().is_none() && self.config.upstream_dir().is_none() {
            found.note(Section::Host, preflight::NO_MEMORY_LIMIT.to_owned());
        }
        if snapshot.misdirected.is_frequent(clock::now()) {
            let text = "over a quarter of the latest requests got 421, because their host selects no cluster";
            let fix = "add the name or address that clients use to a cluster's spec.hosts, or set spec.default";
            found.add(Section::Errors, text, fix);
        }
        self.stalled_sets(names_objects, &mut found);
        deletions(&snapshot, names_objects, &mut found);
        if let Some(text) = self.store.as_ref().and_then(StoreSlot::loading) {
            let fix = "restart no other replica until it has caught up; if it gets no closer, check the engine and the network to it";
            found.add(Section::Etcd, text, fix);
        }
        if let Some(store) = self.store.as_ref().and_then(StoreSlot::get) {
            if self.config.api.is_some() && sluice_apiserver::holds_kube_apiserver_keys(store) {
                let text = "the embedded API server responds with 503, because the metastore holds the objects of a kube-apiserver";
                let fix = "remove `api` from the configuration file, and restart";
                found.add(Section::Etcd, text, fix);
            }
            metastore(store, &mut found);
        }
        found
    }

    /// What this process survives, but a new one would not.
    fn next_start(&self, snapshot: &RoutingSnapshot, is_operator: bool, found: &mut Problems) {
        let errors = self
            .start_errors()
            .unwrap_or_else(|invalid| vec![invalid.to_string()]);
        if let Some(error) = errors.first() {
            // An error can quote the file.
            let why = if is_operator {
                error
            } else {
                "the configuration is unusable"
            };
            let fix = "correct it; `sluice check` on that host shows all errors";
            found.add(Section::Reload, format!("a restart would fail: {why}"), fix);
        }
        for cluster in gauges::clusters(snapshot) {
            if cluster.depends_on_discovered() {
                let name = cluster.name();
                let text = format!(
                    "a restart would find no apiserver of {name}: only discovered ones work"
                );
                let working = cluster.endpoints_to_check().join(", ");
                let fix = format!("list {working} in its spec.endpoints");
                found.add(Section::Reload, text, &fix);
            }
        }
    }

    fn start_errors(&self) -> Result<Vec<String>, Diagnostics> {
        // While the file is unchanged, each reload checks the rules and certificates.
        if !self.control.state().view().restart_needed {
            return Ok(preflight::errors(&self.config));
        }
        let file = self.control.config.file();
        let mut loaded = load(file).or_else(|invalid| load_last_good(file).or(Err(invalid)))?;
        super::state_dir::waive_if_unneeded(&mut loaded);
        let unusable = control::unusable(&loaded.process, &loaded.rules);
        Ok([unusable, preflight::errors(&loaded.process)].concat())
    }

    /// Only a note, because an editor's backup must not fail `status`. It is one line, because a
    /// section shows only its first notes.
    fn skipped_rules(&self, found: &mut Problems) {
        let rules_dir = self.config.rules_dir.as_ref().map(|dir| dir.as_path());
        for dir in rules_dir.into_iter().chain(self.config.upstream_dir()) {
            let skipped = sluice_config::skipped_files(dir);
            let names = Vec::from_iter(skipped.iter().map(|warning| {
                let name = warning.file.strip_prefix(dir).unwrap_or(&warning.file);
                name.display().to_string()
            }));
            if !names.is_empty() {
                let names = names.join(", ");
                let text = format!("rules that are not read: {names}; `sluice check` says why");
                found.note(Section::Reload, text);
            }
        }
    }

    fn sharing(&self, found: &mut Problems) {
        let by_name = |setting, name: String| SharedStore {
            setting,
            address: name.clone(),
            members: vec![name.clone()],
            id: name,
        };
        let lease = self.config.shared_guard_state.lease();
        let lease = lease.map_or("none".to_owned(), |shared| {
            format!("{}/{}", *shared.namespace, *shared.name)
        });
        found.stores.push(by_name("sharedGuardState", lease));
        let Some(replicas) = &self.limits.replicas else {
            return found
                .stores
                .push(by_name("globalLimits", "none".to_owned()));
        };
        let address = replicas.address();
        let is_in_sync = self.limits.manual.is_in_sync();
        let shares = is_in_sync.is_some().to_string();
        found
            .stores
            .push(by_name("globalLimits.shareBreakers", shares));
        let fix = "start the store, or correct globalLimits; until then, send changes of breakers to every replica";
        if !replicas.is_in_touch() {
            let text = format!(
                "the shared store ({address}) is unavailable, so each replica enforces only its share of global limits: {}",
                replicas.last_error()
            );
            return found.add(Section::Replicas, text, fix);
        }
        if is_in_sync == Some(false) {
            let text = format!("breakers are not in sync with the shared store ({address})");
            let fix = "read the error in the gateway's log";
            found.add(Section::Replicas, text, fix);
        }
        let (id, members) = replicas.members();
        found.stores.push(SharedStore {
            setting: "globalLimits",
            address,
            id,
            members,
        });
    }

    fn access(&self, snapshot: &RoutingSnapshot, found: &mut Problems) {
        let checks = self.checks.lock().clone();
        let findings = Vec::from_iter(checks.iter().flat_map(|(_, status)| status.findings()));
        for finding in &findings {
            let text = format!("{}: {}", finding.subject, finding.problem);
            found.add(Section::Access, text, &finding.fix);
        }
        for file in &snapshot.certificates {
            let subject = format!("cluster {}: {}", file.cluster, file.key);
            if findings.iter().all(|finding| finding.subject != subject) {
                expiry(file, found);
            }
        }
        let check = "run `sluice check --live`, which names the cause";
        for cluster in gauges::clusters(snapshot) {
            let name = cluster.name();
            if let Some(Access::Rejected(reason)) = cluster.access() {
                let text = format!("no apiserver of {name} accepts the gateway: {reason}");
                found.add(Section::Access, text, check);
            }
            if cluster.endpoints().is_empty() {
                let text = format!("{name} has no apiserver, so its requests get 503");
                found.add(Section::Apiservers, text, "check spec.discovery");
            }
        }
        for route in snapshot.routes() {
            let proofs = route.authenticator.client_cas().map(|cas| cas.proofs());
            let mut ages = proofs
                .iter()
                .flatten()
                .map(|(_, sent)| sent.map(clock::since));
            if ages.any(|age| age.is_none_or(|age| age >= ClientCas::PROOF_LIFETIME)) {
                let text = format!(
                    "no apiserver of {} has recently confirmed a client CA, so nodes and other clients with its certificates get 503",
                    route.name
                );
                found.add(Section::Access, text, check);
            }
        }
    }

    fn connect_failures(&self, found: &mut Problems) {
        for (_, status) in self.checks.lock().iter() {
            for finding in status.connect_failures.lock().iter() {
                let text = format!("{}: {}", finding.subject, finding.problem);
                found.add(Section::Apiservers, text, &finding.fix);
            }
        }
    }

    /// Only notes, because a tenant can cause the same state at will, such as with a quota.
    fn stalled_sets(&self, names_objects: bool, found: &mut Problems) {
        for (cluster, status) in self.checks.lock().iter() {
            let sets = status.stalled_sets.lock();
            let shown = if names_objects { STALLED_SETS_SHOWN } else { 0 };
            for finding in sets.iter().take(shown) {
                let text = format!("{}: {}", finding.subject, finding.problem);
                found.note_with_fix(Section::Deletions, text, &finding.fix);
            }
            if sets.len() > shown {
                let count = plural(sets.len() as u64, "StatefulSet");
                let text =
                    format!("cluster {cluster}: pods are missing for the kept claims of {count}");
                let fix = "run `sluice check --live`, which names each with its command";
                found.note_with_fix(Section::Deletions, text, fix);
            }
        }
    }

    fn audit(&self, found: &mut Problems) {
        let fix = "check the disk of audit.path, and look for a flood with `sluice top`; this clears 10 minutes after the last loss";
        let lost = self.recorder.dropped();
        if let Some(why) = self.recorder.failure() {
            found.add(Section::Host, format!("audit events are lost: {why}"), fix);
        } else if lost > 0 && self.config.audit.is_some() {
            let text = format!("audit events were lost: {lost} since the start");
            match self.recorder.last_loss().map(clock::since) {
                Some(age) if age < AUDIT_LOSS_SHOWN_FOR => found.add(Section::Host, text, fix),
                _ => found.note(Section::Host, text),
            }
        }
    }

    fn host(&self, found: &mut Problems) {
        let state_dir = self.config.state_dir.as_ref().map(|it| it.as_path());
        if let Some((path, why)) = state_dir.and_then(|path| Some((path, disk_problem(path)?))) {
            let path = path.display();
            let text = format!(
                "stateDir {path} {why}, so breakers, latches and deleted objects may not be saved"
            );
            let fix = "free space on its disk, and keep it writable";
            found.add(Section::Host, text, fix);
        }
        if control::audit_policy::configured(&self.config).is_err() {
            let text = if self.has_audit_policy {
                "audit.policyFile is unusable, so the last good policy is active"
            } else {
                "audit.policyFile is unusable, so every request is logged"
            };
            let fix = "correct it; `sluice check` on that host shows the error";
            found.add(Section::Host, text, fix);
        }
        if self.memory.level() != Level::Calm {
            let limit = BinaryBytes(self.memory.limit().unwrap_or_default());
            let text = format!("memory is near its limit of {limit}, so requests are rejected");
            let fix = "raise the limit, shrink the watch cache, or limit concurrent lists";
            found.add(Section::Host, text, fix);
        }
        let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let limit = getrlimit(Resource::Nofile).current;
        if let Some(limit) = limit.filter(|limit| is_mostly_used(open as u64, *limit)) {
            let text = format!("over {USED_PERCENT_MAX}% of {limit} file descriptors are in use");
            let fix = "raise LimitNOFILE, or find the client that leaks connections with `ss -tn`";
            found.add(Section::Host, text, fix);
        }
    }
}

fn stuck_apiservers(snapshot: &RoutingSnapshot, found: &mut Problems) {
    for (cluster, cache) in snapshot.caches() {
        for endpoint in cache.stuck_endpoints() {
            let text = format!(
                "{endpoint} of {cluster} has stopped following etcd, so its watches miss changes"
            );
            let url = shell_word(Path::new(&*endpoint));
            let fix = format!(
                "run `sluice breaker trip endpoint {url} --reason stuck`, and restart that apiserver"
            );
            found.add(Section::Apiservers, text, &fix);
        }
    }
}

fn is_mostly_used(used: u64, limit: u64) -> bool {
    used.saturating_mul(100) > limit.saturating_mul(USED_PERCENT_MAX)
}

fn disk_problem(path: &Path) -> Option<String> {
    let writable = rustix::fs::access(path, rustix::fs::Access::WRITE_OK);
    let disk = match writable.and_then(|()| rustix::fs::statvfs(path)) {
        Ok(disk) => disk,
        Err(error) => return Some(format!("cannot be written ({error})")),
    };
    let [free, size] = [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
    let lacks_inodes = disk.f_files > 0 && disk.f_favail == 0;
    (free < FREE_BYTES_MIN.min(size / 20) || lacks_inodes).then(|| "is on a full disk".to_owned())
}

fn expiry(file: &Certificate, found: &mut Problems) {
    let (what, end, notice, fix) = if file.key == Certificate::TOKEN {
        let Some(token) = Lifetime::of(&file.pem) else {
            return;
        };
        // The kubelet replaces a projected token with a fifth of its lifetime left.
        let notice = EXPIRY_NOTICE_SECONDS.min(token.expires.abs_diff(token.issued) / 10);
        ("token", token.expires.try_into().ok(), notice, "replace it")
    } else {
        let fix = "replace it, for example with `sluice init --renew`; no restart is needed";
        ("certificate", file.expires(), EXPIRY_NOTICE_SECONDS, fix)
    };
    let now = clock::wall().as_secs();
    if let Some(end) = end.filter(|end| *end < now + notice) {
        let verb = if end < now { "expired" } else { "expires" };
        let key = file.key;
        let path = file.pem.location().display();
        let end = timestamp(end);
        let text = format!("{key}: the {what} in {path} {verb} at {end}");
        found.add(Section::Access, text, fix);
    }
}

fn deletions(snapshot: &RoutingSnapshot, names_objects: bool, found: &mut Problems) {
    for (cluster, guards) in snapshot.all_guards() {
        for guard in guards.table().status() {
            let Some(latch) = guard.latch else {
                continue;
            };
            let name = guard.name;
            let text = format!("{}{}", latch_prefix(cluster, &name), latch.reason);
            let fix = format!(
                "stop {}, then run `sluice guard reset {cluster} {name}`",
                latch.user
            );
            found.add(Section::Deletions, text, &fix);
        }
        if let Some(error) = guards.shared_error() {
            let text = format!(
                "the guards of {cluster} cannot use their shared state, so deletion limits deny what they would count: {error}"
            );
            let fix = "run `sluice check --live`, and check the Lease of sharedGuardState";
            found.add(Section::Deletions, text, fix);
        }
        if let Some(why) = guards.why_unshared() {
            let text = format!(
                "the guards of {cluster} count deletions on each replica separately, because {why}"
            );
            let fix = format!(
                "run `sluice check --config FILE --print-rbac {cluster} | kubectl apply -f -`, or set `sharedGuardState: false` and restart"
            );
            found.add(Section::Deletions, text, &fix);
        }
    }
    for (cluster, bin) in snapshot.bins() {
        found.mass_deletions.extend(bin.mass_deletions(cluster));
        missing_key(cluster, &bin.batches_without_key(), found);
        if let Some(error) = bin.recent_failure() {
            let why = if names_objects {
                &error
            } else {
                "see the gateway's log"
            };
            let text = format!("the recycle bin of {cluster} did not save a deletion: {why}");
            let fix = "remove that cause; this clears 15 minutes after the last failure";
            found.add(Section::Deletions, text, fix);
        }
        let volumes = bin.retained_volumes();
        if bin.retains_volumes() {
            retained_volumes(cluster, &volumes, found);
        } else if volumes.count > 0 {
            leftover_volumes(cluster, &volumes, names_objects, found);
        }
    }
}

/// The note for marked volumes that nothing releases, because `retainVolumes` is not true.
fn leftover_volumes(
    cluster: &str,
    volumes: &RetainedVolumes,
    names_objects: bool,
    found: &mut Problems,
) {
    let count = plural(volumes.count, "volume");
    let size = BinaryBytes(volumes.bytes);
    let text = format!(
        "the recycle bin of {cluster} has marked {count} of {size}, and releases none without `retainVolumes: true`"
    );
    // A long note is shortened, but its fix is printed whole.
    let mut fix = "see `kubectl get pv -l sluice.io/retained-by-bin`, and remove that label from each that you want to keep".to_owned();
    if names_objects && !volumes.releasable.is_empty() {
        let number = volumes.releasable.len();
        let names = volumes.releasable.iter();
        let names = Vec::from_iter(names.map(|name| shell_word(name.as_ref()))).join(" ");
        let patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#;
        fix += &format!(
            "; to release {number} of them and erase the data, run `kubectl patch pv {names} -p '{patch}'`, without those that you keep"
        );
    }
    found.note_with_fix(Section::Deletions, text, &fix);
}

fn retained_volumes(cluster: &str, volumes: &RetainedVolumes, found: &mut Problems) {
    if volumes.count > 0 {
        let count = plural(volumes.count, "volume");
        let size = BinaryBytes(volumes.bytes);
        let text = format!(
            "the recycle bin of {cluster} retains {count} of {size}; see `kubectl get pv -l sluice.io/retained-by-bin`"
        );
        found.note(Section::Deletions, text);
    }
    if let Some(why) = &volumes.failure {
        let text = format!("the recycle bin of {cluster} cannot release expired volumes: {why}");
        let fix = "run `sluice check --live`, and check the admission rules for PersistentVolumes";
        found.add(Section::Deletions, text, fix);
    }
}

fn missing_key(cluster: &str, batches: &[String], found: &mut Problems) {
    if let Some(examples) = batches.chunks(BATCHES_SHOWN).next() {
        let text = format!(
            "the recycle bin of {cluster} has no key for {} of its batches, such as {}, so they cannot be restored",
            batches.len(),
            examples.join(", ")
        );
        let fix = "add the earlier key as a further line of its secretsKeyFile; if that key is lost, run `sluice bin purge ID`, or wait until they expire";
        found.add(Section::Deletions, text, fix);
    }
}

fn metastore(store: &Store, found: &mut Problems) {
    if is_mostly_used(store.size().in_use, store.quota_bytes()) {
        let text = format!(
            "the metastore uses over {USED_PERCENT_MAX}% of its quota, and its log needs room too"
        );
        let fix = "check that it is compacted, find the writer with `sluice top`, or raise metastore.quotaBytes";
        found.add(Section::Etcd, text, fix);
    }
    if store.is_disk_full() {
        let text = "the metastore's disk is too full for more data and a checkpoint, so puts fail";
        let fix = "free up space on the disk of metastore.dataDir, or delete objects and compact";
        found.add(Section::Etcd, text, fix);
    } else if store.opened_without_room() {
        let text = "the metastore's disk has no room for a checkpoint, so its log will fill it";
        let fix = "free up space on the disk of metastore.dataDir";
        found.add(Section::Etcd, text, fix);
    }
    if let Some(error) = store.checkpoint_error() {
        let text = format!("the metastore's last checkpoint failed, so its log grows: {error}");
        let fix = "check its disk or engine; `etcdctl defrag` tries again at once";
        found.add(Section::Etcd, text, fix);
    }
    if let Some(error) = store.snapshot_error() {
        let fix = "check space and permissions in metastore.snapshots.dir";
        let text = format!("the last snapshot was not saved: {error}");
        found.add(Section::Etcd, text, fix);
    }
    let (id, members) = match store.replica_status() {
        None => ("this process".to_owned(), Vec::new()),
        Some(replica) => {
            lost_writes(&replica, found);
            if replica.is_engine_full {
                let fix = "make room in it; see docs/metastore-replication.md";
                let text = "the metastore's engine is full, so writes fail";
                found.add(Section::Etcd, text, fix);
            } else if let Some(error) = &replica.engine_error {
                let text = format!("the metastore cannot use its engine: {error}");
                let fix = "start the engine, or check the network to it";
                found.add(Section::Etcd, text, fix);
            }
            if replica.unready_reason().is_some() {
                return;
            }
            let members = replica.members.into_iter().map(|(_, url)| url);
            (replica.url, members.collect())
        }
    };
    found.stores.push(SharedStore {
        setting: "metastore",
        address: id.clone(),
        id,
        members,
    });
}

/// Writes that the engine can lose, or may have lost.
fn lost_writes(replica: &ReplicaStatus, found: &mut Problems) {
    if let Some(risk) = &replica.durability_risk {
        let fix = "change that setting of the server; see docs/metastore-engines.md";
        found.add(Section::Etcd, risk.clone(), fix);
    }
    let (state, fix) = match &replica.rescue {
        None => return,
        Some(Rescue::Saving) => ("are being saved".to_owned(), "do not kill this process"),
        Some(Rescue::Saved(file)) => (
            format!("are saved in {}", file.display()),
            "copy that snapshot away and restore it; see docs/metastore-replication.md",
        ),
        Some(Rescue::Failed(error)) => (
            format!("cannot be saved: {error}"),
            "do not restart this process; free space in metastore.dataDir, or run `sluice metastore snapshot save` against it",
        ),
    };
    let text = format!(
        "the metastore's replica has stopped, and its writes, which the engine may have lost, {state}"
    );
    found.add(Section::Etcd, text, fix);
}
