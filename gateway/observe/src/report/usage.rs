//! The CPU time and memory of this process.

/// What cannot be read is zero.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) cpu_millis: u64,
    resident_bytes: u64,
    /// Since the process started.
    peak_bytes: u64,
}

impl Usage {
    #[cfg(target_os = "linux")]
    pub(super) fn read() -> Self {
        let read = || {
            let process = procfs::process::Process::myself().ok()?;
            let stat = process.stat().ok()?;
            let status = process.status().ok()?;
            Some(Usage {
                cpu_millis: (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second(),
                resident_bytes: status.vmrss? << 10,
                peak_bytes: status.vmhwm? << 10,
            })
        };
        read().unwrap_or_default()
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn read() -> Self {
        Usage::default()
    }

    /// The kernel's peak shows a spike between two readings, but only if it is a new record.
    pub(super) fn peak_since(&self, earlier: &Usage) -> u64 {
        if self.peak_bytes > earlier.peak_bytes {
            self.peak_bytes
        } else {
            self.resident_bytes
        }
    }
}
