//! Keeps the watch caches small enough to leave room for the rest of the process.
//!
//! A cache that filled the process would make it shed lists and watches for good, whereas a
//! resource that does not fit in the cache is only forwarded. The chart's notes repeat these sums.

use std::sync::LazyLock;

use sluice_cache::Settings;
use sluice_config::{ByteSize, GatewayConfig, Mode, RuleSet};
use sluice_core::runtime::memory::Source;

use super::cache_lending::Claim;
use super::lower::lower_cache;

/// For the process itself, and the connections and watches of [`NODES_PER_RESERVE`] nodes.
const RESERVE_BYTES: u64 = 512 << 20;

/// For the tables that fill over weeks: tokens, reviews, names, profiles and the bin's index. They
/// end at about 300 MiB, and shedding starts at three quarters of the limit.
const TABLES_BYTES: u64 = 512 << 20;

/// A node with three connections and 85 watches takes about 700 KiB, and shedding starts at three
/// quarters of the limit.
const NODES_PER_RESERVE: u64 = 500;

/// Read once, as for load shedding.
static CGROUP_LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| Some(Source::cgroup()?.limit()));

/// The memory limit that a replica needs. Shedding starts at three quarters of it, and the
/// allocator can add an eighth to a full cache.
pub(crate) fn replica_bytes(cache_bytes: u64, nodes: u64) -> u64 {
    let reserve = RESERVE_BYTES.saturating_mul(nodes.div_ceil(NODES_PER_RESERVE).max(1));
    let cache = (cache_bytes / 2).saturating_mul(3);
    cache.saturating_add(reserve).saturating_add(TABLES_BYTES)
}

/// The inverse of [`replica_bytes`] for few nodes, except that a small process gives half. It leaves
/// the tables out, because a smaller cache would move load to the apiservers of a site that works.
fn room_within(process_bytes: u64) -> u64 {
    (process_bytes.saturating_sub(RESERVE_BYTES) / 3 * 2).max(process_bytes / 2)
}

/// What all caches together may take; `None` if the process has no limit.
fn room(config: &GatewayConfig, cgroup_limit: Option<u64>) -> Option<u64> {
    gateway_limit(config, cgroup_limit).map(room_within)
}

/// The process's limit, without what its metastore is known to take.
fn gateway_limit(config: &GatewayConfig, cgroup_limit: Option<u64>) -> Option<u64> {
    let configured = config.memory_limit.as_ref().map(|limit| limit.bytes());
    let store = config.metastore.as_ref();
    let store_limit = store.and_then(|store| store.memory_limit);
    let store_bytes = store_limit.map_or(0, ByteSize::bytes);
    // Only a cgroup counts the store's data. That may be far below its limit, so half always remains.
    let beside_store = cgroup_limit.map(|limit| limit - store_bytes.min(limit / 2));
    configured.or(beside_store)
}

/// The sum of the policies' limits.
fn wanted(rules: &RuleSet) -> u64 {
    let specs = rules.caches.iter().map(|policy| &policy.spec);
    specs
        .filter(|spec| spec.mode != Mode::Off)
        .map(|spec| spec.memory_limit.bytes())
        .fold(0, u64::saturating_add)
}

/// One cache's part of `room`. A cache that only guards read has no policy, and is not in `wanted`.
fn share(limit: u64, wanted: u64, room: u64) -> u64 {
    let part = u128::from(room) * u128::from(limit) / u128::from(wanted.max(limit).max(1));
    u64::try_from(part).map_or(limit, |part| part.min(limit))
}

/// The settings of a cluster's cache, with a limit that fits in this process.
pub(super) fn fitted_cache(config: &GatewayConfig, rules: &RuleSet, cluster: &str) -> Settings {
    let mut settings = lower_cache(rules, cluster);
    if let Some(room) = room(config, *CGROUP_LIMIT) {
        settings.memory_limit = share(settings.memory_limit, wanted(rules), room);
    }
    settings
}

/// What a cluster's cache may lend or borrow: nothing without a policy or a limit of the process.
pub(super) fn claim(config: &GatewayConfig, rules: &RuleSet, cluster: &str) -> Claim {
    let mut specs = rules.caches.iter().map(|policy| &policy.spec);
    let spec = specs.find(|spec| spec.cluster.as_str() == cluster && spec.mode != Mode::Off);
    let sizes = spec.zip(room(config, *CGROUP_LIMIT));
    let (limit, room) = sizes.map_or((0, 0), |(spec, room)| (spec.memory_limit.bytes(), room));
    Claim {
        share: share(limit, wanted(rules), room),
        limit,
        peak: 0,
    }
}

/// A warning if the process has less memory than is advised for its caches.
pub(crate) fn warning(config: &GatewayConfig, rules: &RuleSet) -> Option<String> {
    shortage(gateway_limit(config, *CGROUP_LIMIT)?, wanted(rules))
}

fn shortage(limit: u64, wanted: u64) -> Option<String> {
    let advised = replica_bytes(wanted, 0);
    if limit >= advised {
        return None;
    }
    let room = room_within(limit);
    let problem = if wanted > room {
        format!(
            "the watch cache gets {}Mi of its memoryLimit of {}Mi, to leave room for the rest of the process",
            room >> 20,
            wanted >> 20,
        )
    } else {
        format!(
            "the memory limit of {}Mi has no room for the tables that fill over weeks, so the gateway may then reject lists",
            limit >> 20,
        )
    };
    let alternative = if wanted > 0 {
        ", or lower memoryLimit in the CachePolicy"
    } else {
        ""
    };
    Some(format!(
        "{problem}; give the process at least {}Mi besides any metastore (MemoryMax=, the container's limit, or memoryLimit in the configuration file){alternative}",
        advised.div_ceil(1 << 20),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_replica_of_the_advised_size_keeps_its_whole_cache() {
        assert_eq!(replica_bytes(GIB, 0), 5 * GIB / 2);
        assert_eq!(replica_bytes(7 * GIB, 5000), 16 * GIB);
        for cache in [GIB, 3 * GIB / 2, 40 * GIB] {
            assert_eq!(room_within(replica_bytes(cache, 1) - TABLES_BYTES), cache);
            assert_eq!(shortage(replica_bytes(cache, 1), cache), None);
        }
    }

    #[test]
    fn a_limit_without_room_for_the_tables_keeps_its_cache_and_gets_a_warning() {
        assert_eq!(room_within(2 * GIB), GIB);
        for (limit, cache, problem, advice) in [
            (
                2 * GIB,
                GIB,
                "limit of 2048Mi has no room",
                "at least 2560Mi",
            ),
            (GIB / 2, 0, "limit of 512Mi has no room", "at least 1024Mi"),
            (GIB, GIB, "the watch cache gets 512Mi", "at least 2560Mi"),
        ] {
            let text = shortage(limit, cache).unwrap();
            assert!(text.contains(problem) && text.contains(advice), "{text}");
        }
    }

    #[test]
    fn caches_shrink_in_proportion_and_never_grow() {
        assert_eq!(share(6 * GIB, 8 * GIB, 4 * GIB), 3 * GIB);
        assert_eq!(share(GIB, 2 * GIB, 4 * GIB), GIB);
        assert_eq!(share(GIB, 0, GIB / 4), GIB / 4);
        assert_eq!(share(u64::MAX, u64::MAX, GIB), GIB);
    }

    #[test]
    fn the_room_follows_the_configured_limit_or_else_the_cgroup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("g.yaml");
        let store = "metastore: {dataDir: d, memoryLimit: 1Gi}";
        let both = format!("memoryLimit: 1Gi\n{store}");
        for (settings, cgroup, expected) in [
            ("", None, None),
            ("", Some(GIB), Some(GIB / 2)),
            ("memoryLimit: 2Gi", Some(8 * GIB), Some(GIB)),
            (store, Some(3 * GIB), Some(GIB)),
            (store, Some(GIB), Some(GIB / 4)),
            (both.as_str(), None, Some(GIB / 2)),
        ] {
            let text = format!(
                "apiVersion: sluice.io/v1alpha1\nkind: GatewayConfig\n\
                 listen: {{address: ':8443', tls: {{certFile: g.yaml, keyFile: g.yaml}}}}\n{settings}\n"
            );
            std::fs::write(&file, text).unwrap();
            let config = sluice_config::load_process(&file).unwrap();
            assert_eq!(room(&config, cgroup), expected, "{settings}");
        }
    }
}
