//! What the readings make of a limit.

use super::*;

/// The memory in use and the limit that the status shows after `reading`.
fn shown(overload: &Overload, limit: MemoryLimit, reading: MemoryReading) -> Option<(u64, u64)> {
    overload.set_control_plane(limits(limit));
    let _ = overload.start_memory_readings(Some(ENDPOINT), clock::now());
    overload.record_memory(ENDPOINT, Ok::<_, io::Error>(reading), clock::now());
    let apiserver = overload.memory_status(clock::now()).apiservers.pop()?;
    Some((apiserver.used_bytes? / MB, apiserver.limit_bytes / MB))
}

fn using(megabytes: u64) -> MemoryReading {
    MemoryReading {
        resident: megabytes * MB,
        next_gc: megabytes * MB,
        database: Some(100 * MB),
        ..MemoryReading::default()
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_node_with_etcd_loses_the_size_of_the_database() {
    let overload = nearly_full(Mode::Enforce);
    for (limit, expected) in [
        (MemoryLimit::SharedWithEtcd(4000 * MB), 3900),
        (MemoryLimit::Derived(4000 * MB), 4000),
        (MemoryLimit::Configured(4000 * MB), 4000),
    ] {
        assert_eq!(shown(&overload, limit, using(1200)), Some((1200, expected)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_derived_limit_is_unknown_while_the_apiserver_exceeds_it() {
    for limit in [
        MemoryLimit::Derived(1000 * MB),
        MemoryLimit::SharedWithEtcd(1100 * MB),
    ] {
        let overload = nearly_full(Mode::Enforce);
        assert_eq!(shown(&overload, limit, using(1001)), None);
        assert!(overload.notes()[0].contains("limit of https://a is unknown"));
        for _ in 0..100 {
            let charge = charge(&overload, "heavy", WORKFLOW).unwrap();
            assert!(!charge.is_over_allowance());
            charge.record(MB, clock::now());
        }
        assert_eq!(shown(&overload, limit, using(900)), Some((900, 1000)));
        assert!(overload.notes().is_empty());

        let key = MemoryLimit::Configured(1000 * MB);
        assert_eq!(shown(&overload, key, using(1001)), Some((1001, 1000)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_gomemlimit_counts_up_to_the_limit_itself() {
    let overload = nearly_full(Mode::Enforce);
    for limit in [
        MemoryLimit::Derived(LIMIT),
        MemoryLimit::SharedWithEtcd(LIMIT),
    ] {
        for (go_limit, used) in [(LIMIT - 1, 700), (LIMIT, 700), (LIMIT + 1, 3300)] {
            let reading = MemoryReading {
                go_limit: Some(go_limit),
                live_heap: Some(700 * MB),
                ..using(3300)
            };
            assert_eq!(shown(&overload, limit, reading).unwrap().0, used);
        }
    }
}
