//! Access control for the etcd listener: converts its settings, and records the use of break-glass
//! mode. A gateway records it in the audit log and the process log; a standalone metastore only in
//! the process log.

use std::fmt;
use std::time::SystemTime;

use sluice_core::runtime::clock;
use sluice_metastore::etcd::{AccessEvent, AccessLog, BreakGlass, EtcdAccess};
use sluice_observe::audit::{AdminChange, Recorder};

/// The target of the audit events.
const SETTING: &str = "metastore.etcd.access.breakGlass";
/// The path of the audit events. The etcd listener has no URL paths of its own.
const PATH: &str = "/metastore/etcd";

/// Converts `metastore.etcd.access` to the listener's settings.
pub(super) fn lower(config: &sluice_config::EtcdAccess) -> EtcdAccess {
    let sluice_config::EtcdAccess {
        writers,
        readers,
        break_glass,
    } = config;
    let names = |names: &[sluice_config::Located<String>]| {
        names.iter().map(|name| name.value.clone()).collect()
    };
    EtcdAccess {
        writers: names(writers),
        readers: names(readers),
        break_glass: break_glass.as_ref().map(|glass| {
            let sluice_config::BreakGlass { reason, until } = glass;
            BreakGlass {
                reason: reason.value.clone(),
                until: until.map(sluice_config::Moment::get),
            }
        }),
    }
}

/// Writes access events to the process log, with the target `audit`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessAccessLog;

impl AccessLog for ProcessAccessLog {
    fn note(&self, event: &AccessEvent<'_>) {
        match event {
            AccessEvent::Broken { glass } => {
                let until = glass.until.and_then(rfc3339);
                tracing::warn!(
                    target: "audit",
                    verb = "break-glass",
                    reason = glass.reason,
                    until,
                    "break-glass mode: every client certificate may write to the store"
                );
            }
            AccessEvent::Admitted { glass, name, peer } => tracing::warn!(
                target: "audit",
                verb = "break-glass-admit",
                user = name,
                source = %peer,
                reason = glass.reason,
                "a client has write access only through break-glass mode"
            ),
        }
    }
}

fn rfc3339(at: SystemTime) -> Option<String> {
    let seconds = at.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs();
    let timestamp = jiff::Timestamp::from_second(i64::try_from(seconds).ok()?).ok()?;
    Some(timestamp.to_string())
}

/// Writes access events to both the process log and the audit log.
pub(super) struct AuditAccessLog(pub(super) Recorder);

impl fmt::Debug for AuditAccessLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuditAccessLog")
    }
}

impl AccessLog for AuditAccessLog {
    fn note(&self, event: &AccessEvent<'_>) {
        ProcessAccessLog.note(event);
        let (glass, verb, user, source) = match event {
            AccessEvent::Broken { glass } => (glass, "break-glass", "", None),
            AccessEvent::Admitted { glass, name, peer } => {
                (glass, "break-glass-admit", *name, Some(*peer))
            }
        };
        self.0.admin(AdminChange {
            at: clock::wall(),
            user: user.to_owned(),
            groups: Vec::new(),
            source,
            path: PATH.to_owned(),
            verb: verb.to_owned(),
            target: SETTING.to_owned(),
            reason: glass.reason.clone(),
            code: 200,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;
    use sluice_observe::audit::{self, Event, Sink};

    #[derive(Clone, Default)]
    struct RecordingSink(Arc<Mutex<Vec<AdminChange>>>);

    impl Sink for RecordingSink {
        fn event(&mut self, _event: &Event) {}

        fn admin(&mut self, change: &AdminChange) {
            self.0.lock().push(change.clone());
        }

        fn flush(&mut self) {}
    }

    #[test]
    fn break_glass_events_are_audited() {
        let sink = RecordingSink::default();
        let recorder = audit::spawn(vec![Box::new(sink.clone())]).unwrap();
        let glass = BreakGlass {
            reason: "the CA was lost".to_owned(),
            until: None,
        };
        let log = AuditAccessLog(recorder.clone());
        log.note(&AccessEvent::Broken { glass: &glass });
        log.note(&AccessEvent::Admitted {
            glass: &glass,
            name: "ops",
            peer: ([127, 0, 0, 1], 9).into(),
        });
        recorder.flush(Duration::from_secs(10));
        let written: Vec<String> = sink
            .0
            .lock()
            .iter()
            .map(|change| format!("{} {} {}", change.verb, change.user, change.reason))
            .collect();
        let expected = [
            "break-glass  the CA was lost",
            "break-glass-admit ops the CA was lost",
        ];
        assert_eq!(written, expected);
    }
}
