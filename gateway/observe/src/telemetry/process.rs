//! Metrics of the process itself: the standard `process_*` set, and the build.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use super::span_queue;

static REVISION: OnceLock<&str> = OnceLock::new();

/// Sets the commit of the build. Only the binary's `main` has it compiled in, so that a new commit
/// rebuilds no library.
#[doc(hidden)]
pub fn set_revision(commit: &'static str) {
    // The Containerfile's default is `unknown`.
    if !["", "unknown"].contains(&commit) {
        let _ = REVISION.set(commit);
    }
}

/// The commit of the build, if it is known.
#[doc(hidden)]
pub fn revision() -> Option<&'static str> {
    REVISION.get().copied()
}

pub(super) fn register(meter: &Meter) {
    register_one(meter, "sluice_build_info", || {
        let revision = revision().unwrap_or("unknown");
        let labels = vec![
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("revision", revision.to_owned()),
        ];
        vec![Reading { value: 1, labels }]
    });
    meter
        .u64_observable_counter("sluice_log_lines_dropped_total")
        .with_callback(|observer| observer.observe(super::log_queue::dropped() as u64, &[]))
        .build();
    meter
        .u64_observable_counter("sluice_spans_dropped_total")
        .with_callback(|observer| {
            observer.observe(span_queue::DROPPED.load(Ordering::Relaxed), &[])
        })
        .build();
    #[cfg(target_os = "linux")]
    register_usage(meter);
}

/// A value that cannot be read is left out.
#[cfg(target_os = "linux")]
fn register_usage(meter: &Meter) {
    use procfs::process::{LimitValue, Process};

    type Read = fn(&Process) -> Option<u64>;
    let gauges: [(&'static str, Read); 6] = [
        ("process_resident_memory_bytes", |process| {
            Some(process.stat().ok()?.rss * procfs::page_size())
        }),
        ("process_virtual_memory_bytes", |process| {
            Some(process.stat().ok()?.vsize)
        }),
        ("process_threads", |process| {
            process.stat().ok()?.num_threads.try_into().ok()
        }),
        ("process_start_time_seconds", |process| {
            let after_boot = process.stat().ok()?.starttime / procfs::ticks_per_second();
            Some(procfs::boot_time_secs().ok()? + after_boot)
        }),
        ("process_open_fds", |process| {
            process.fd_count().ok()?.try_into().ok()
        }),
        ("process_max_fds", |process| {
            match process.limits().ok()?.max_open_files.soft_limit {
                LimitValue::Value(limit) => Some(limit),
                LimitValue::Unlimited => None,
            }
        }),
    ];
    for (name, read) in gauges {
        register_one(meter, name, move || {
            let value = Process::myself().ok().and_then(|it| read(&it));
            let labels = Vec::new();
            Vec::from_iter(value.map(|value| Reading { value, labels }))
        });
    }
    meter
        .f64_observable_counter("process_cpu_seconds_total")
        .with_callback(|observer| {
            if let Ok(stat) = Process::myself().and_then(|it| it.stat()) {
                let ticks = (stat.utime + stat.stime) as f64;
                observer.observe(ticks / procfs::ticks_per_second() as f64, &[]);
            }
        })
        .build();
}
