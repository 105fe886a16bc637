//! Keeps the watch caches small enough to leave memory for the rest of the process.
//!
//! A cache that filled the process would make it shed lists and watches for good, whereas a
//! resource that does not fit in the cache is only forwarded.
//!
//! The caches of all clusters have one budget, which follows from the process's memory limit. If
//! their policies' limits add up to more, each cache gets a proportional share of the budget.
//!
//! The Helm chart prints the same advice without running the binary, so its `_memory.tpl` repeats
//! [`replica_bytes`]. A test compares their constants.

use std::sync::Arc;

use sluice_cache::{Cache, Settings};
use sluice_config::{ByteSize, GatewayConfig, Mode, RuleSet};
use sluice_core::runtime::memory::cgroup_limit;

use super::cache_lending::{CacheSizes, Member};
use super::lower::lower_cache;

/// For the process itself, and the connections and watches of [`NODES_PER_RESERVE`] nodes.
const RESERVE_BYTES: u64 = 512 << 20;

/// For the tables that fill over weeks: tokens, reviews, names, profiles and the bin's index. They
/// end at about 300 MiB, and shedding starts at three quarters of the limit.
const TABLES_BYTES: u64 = 512 << 20;

/// A node with three connections and 85 watches takes about 700 KiB, and shedding starts at three
/// quarters of the limit.
const NODES_PER_RESERVE: u64 = 500;

/// The sum of `memoryLimit` over the cache policies that are not off.
pub(crate) fn total_of_limits(rules: &RuleSet) -> u64 {
    let specs = rules.caches.iter().map(|policy| &policy.spec);
    specs
        .filter(|spec| spec.mode != Mode::Off)
        .map(|spec| spec.memory_limit.bytes())
        .fold(0, u64::saturating_add)
}

/// The memory limit that a replica needs. Shedding starts at three quarters of it, and the
/// allocator can add an eighth to a full cache.
pub(crate) fn replica_bytes(cache_bytes: u64, nodes: u64) -> u64 {
    let reserve = RESERVE_BYTES.saturating_mul(nodes.div_ceil(NODES_PER_RESERVE).max(1));
    let cache = (cache_bytes / 2).saturating_mul(3);
    cache.saturating_add(reserve).saturating_add(TABLES_BYTES)
}

/// The caches' budget in a process of this size: the inverse of [`replica_bytes`] for few nodes, but
/// at least half of the process. It does not subtract [`TABLES_BYTES`], because a smaller cache would
/// move load to the apiservers of a site that works.
fn budget_within(process_bytes: u64) -> u64 {
    (process_bytes.saturating_sub(RESERVE_BYTES) / 3 * 2).max(process_bytes / 2)
}

/// What the caches' shares follow from, besides the cgroup's limit, which can change at any time.
#[derive(Clone, Copy)]
pub(super) struct CacheBudget {
    configured: Option<u64>,
    store_bytes: u64,
    /// See [`total_of_limits`].
    total: u64,
}

impl CacheBudget {
    fn new(config: &GatewayConfig, total: u64) -> Self {
        let store = config.metastore.as_ref();
        let store_limit = store.and_then(|store| store.memory_limit);
        CacheBudget {
            configured: config.memory_limit.as_ref().map(|limit| limit.bytes()),
            store_bytes: store_limit.map_or(0, ByteSize::bytes),
            total,
        }
    }

    /// The process's limit, without what its metastore is known to take.
    fn gateway_limit(self, cgroup_limit: Option<u64>) -> Option<u64> {
        // Only a cgroup counts the store's data. That may be far below its limit, so half always remains.
        let beside_store = cgroup_limit.map(|limit| limit - self.store_bytes.min(limit / 2));
        self.configured.or(beside_store)
    }

    /// What a cache gets whose settings ask for `limit`.
    pub(super) fn share(self, limit: u64, cgroup_limit: Option<u64>) -> u64 {
        let budget = self.gateway_limit(cgroup_limit).map(budget_within);
        budget.map_or(limit, |budget| share_of_budget(limit, self.total, budget))
    }
}

/// The part of `budget` for a cache with `limit`, among caches whose limits add up to `total`. It is
/// never more than `limit`.
fn share_of_budget(limit: u64, total: u64, budget: u64) -> u64 {
    // A cache that only guards read has no policy, so `total` does not include it and may be zero.
    let total = total.max(limit).max(1);
    let share = u128::from(budget) * u128::from(limit) / u128::from(total);
    u64::try_from(share).map_or(limit, |share| share.min(limit))
}

/// The settings of a cluster's cache, with a limit that fits in this process.
pub(super) fn fitted_cache(config: &GatewayConfig, rules: &RuleSet, cluster: &str) -> Settings {
    let mut settings = lower_cache(rules, cluster);
    let budget = CacheBudget::new(config, total_of_limits(rules));
    settings.memory_limit = budget.share(settings.memory_limit, cgroup_limit());
    settings
}

/// A cluster's cache as a member of the lending. Without a policy it neither lends nor borrows.
pub(super) fn lending_member(
    config: &GatewayConfig,
    rules: &RuleSet,
    cluster: &str,
    cache: &Arc<Cache>,
) -> Member {
    let mut specs = rules.caches.iter().map(|policy| &policy.spec);
    let spec = specs.find(|spec| spec.cluster.as_str() == cluster && spec.mode != Mode::Off);
    Member {
        cache: Arc::clone(cache),
        budget: CacheBudget::new(config, total_of_limits(rules)),
        settings_limit: lower_cache(rules, cluster).memory_limit,
        sizes: CacheSizes {
            limit: spec.map_or(0, |spec| spec.memory_limit.bytes()),
            ..CacheSizes::default()
        },
    }
}

/// A warning if the process has less memory than is advised for its caches.
pub(crate) fn warning(config: &GatewayConfig, rules: &RuleSet) -> Option<String> {
    let budget = CacheBudget::new(config, total_of_limits(rules));
    shortage(budget.gateway_limit(cgroup_limit())?, budget.total)
}

fn shortage(limit: u64, cache_bytes: u64) -> Option<String> {
    let advised = replica_bytes(cache_bytes, 0);
    if limit >= advised {
        return None;
    }
    let budget = budget_within(limit);
    let problem = if cache_bytes > budget {
        format!(
            "the watch cache gets {}Mi of its memoryLimit of {}Mi, to leave room for the rest of the process",
            budget >> 20,
            cache_bytes >> 20,
        )
    } else {
        format!(
            "the memory limit of {}Mi has no room for the tables that fill over weeks, so the gateway may then reject lists",
            limit >> 20,
        )
    };
    let alternative = if cache_bytes > 0 {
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
            assert_eq!(budget_within(replica_bytes(cache, 1) - TABLES_BYTES), cache);
            assert_eq!(shortage(replica_bytes(cache, 1), cache), None);
        }
    }

    #[test]
    fn a_limit_without_room_for_the_tables_keeps_its_cache_and_gets_a_warning() {
        assert_eq!(budget_within(2 * GIB), GIB);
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
    fn the_helm_chart_advises_the_same_size() {
        let chart = include_str!("../../../config/deploy/helm/sluice/templates/_memory.tpl");
        let fixed = replica_bytes(0, 0) >> 20;
        let reserve = RESERVE_BYTES >> 20;
        for text in [
            format!("add (div (mul $cache 3) 2) {fixed} "),
            format!("{reserve}Mi more for each further {NODES_PER_RESERVE}."),
        ] {
            assert!(chart.contains(&text), "{text}");
        }
    }

    #[test]
    fn caches_shrink_in_proportion_and_never_grow() {
        assert_eq!(share_of_budget(6 * GIB, 8 * GIB, 4 * GIB), 3 * GIB);
        assert_eq!(share_of_budget(GIB, 2 * GIB, 4 * GIB), GIB);
        assert_eq!(share_of_budget(GIB, 0, GIB / 4), GIB / 4);
        assert_eq!(share_of_budget(u64::MAX, u64::MAX, GIB), GIB);
    }

    #[test]
    fn the_budget_follows_the_configured_limit_or_else_the_cgroup() {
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
            let share = CacheBudget::new(&config, 9 * GIB).share(9 * GIB, cgroup);
            assert_eq!(share, expected.unwrap_or(9 * GIB), "{settings}");
        }
    }
}
