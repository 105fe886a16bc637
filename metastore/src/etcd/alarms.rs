//! etcd alarms, raised by the store or by an operator.
//!
//! | Alarm | Raised by | Cleared by | Rejects |
//! | --- | --- | --- | --- |
//! | NOSPACE | a put that does not fit | free space, or an operator | puts that do not fit |
//! | NOSPACE | a replica's full engine | the engine accepting writes | all writes |
//! | NOSPACE | an operator | an operator, or a restart | puts and new leases |
//! | CORRUPT | an operator | an operator, or a restart | writes of keys and leases |
//!
//! Unlike etcd, the store never raises CORRUPT itself: corruption on disk keeps it from opening.
//! Alarms are not persisted. A follower also shows its leader's NOSPACE, and can disarm it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::AlarmType;
use super::proto::etcdserverpb::alarm_request::AlarmAction;
use super::shared::Shared;
use crate::Error;

/// The limit on manual alarms. Real ones name few members.
const RAISED_MAX: usize = 1024;

/// An alarm on one member. Alarms are listed in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm {
    /// An [`AlarmType`] as on the wire, where it may have an unknown value.
    kind: i32,
    member_id: u64,
}

impl Alarm {
    fn of_request(request: &pb::AlarmRequest) -> Self {
        Alarm {
            kind: request.alarm,
            member_id: request.member_id,
        }
    }

    fn no_space(member_id: u64) -> Self {
        Alarm {
            kind: AlarmType::Nospace as i32,
            member_id,
        }
    }

    fn to_wire(self) -> pb::AlarmMember {
        pb::AlarmMember {
            member_id: self.member_id,
            alarm: self.kind,
        }
    }
}

/// The alarms that operators have raised.
#[derive(Default)]
pub(crate) struct Alarms {
    raised: Mutex<BTreeSet<Alarm>>,
}

/// Handles an alarm request, and returns the alarms that it concerns.
///
/// # Errors
/// If the leader's alarm is to be disarmed, and the leader does not respond.
pub(crate) async fn handle(
    shared: &Shared,
    request: &pb::AlarmRequest,
) -> Result<Vec<pb::AlarmMember>, Error> {
    let alarms = handle_locally(shared, request);
    if (request.action(), request.alarm()) == (AlarmAction::Deactivate, AlarmType::Nospace)
        && let Some(replication) = &shared.store.shared().replication
        && replication.status().leader_alarm == Some(request.member_id)
        && replication.disarm(request.member_id).await? == Some(true)
    {
        return Ok(vec![Alarm::of_request(request).to_wire()]);
    }
    Ok(alarms)
}

fn handle_locally(shared: &Shared, request: &pb::AlarmRequest) -> Vec<pb::AlarmMember> {
    let wanted = request.alarm;
    let one = Alarm::of_request(request);
    match request.action() {
        AlarmAction::Get => {
            let mut all = list(shared);
            all.retain(|alarm| wanted == AlarmType::None as i32 || alarm.alarm == wanted);
            all
        }
        AlarmAction::Activate if wanted == AlarmType::None as i32 => Vec::new(),
        AlarmAction::Activate => {
            let mut raised = shared.alarms.raised.lock();
            if raised.len() < RAISED_MAX {
                raised.insert(one);
            }
            apply(shared, &raised);
            vec![one.to_wire()]
        }
        AlarmAction::Deactivate => {
            let mut raised = shared.alarms.raised.lock();
            let mut was = raised.remove(&one);
            apply(shared, &raised);
            if one == own(shared) {
                was |= shared.store.forget_refused();
            }
            was.then(|| one.to_wire()).into_iter().collect()
        }
    }
}

/// All active alarms.
pub(crate) fn list(shared: &Shared) -> Vec<pb::AlarmMember> {
    let mut all = shared.alarms.raised.lock().clone();
    let replica = shared.store.replica_status().unwrap_or_default();
    if let Some(member_id) = replica.leader_alarm {
        all.insert(Alarm::no_space(member_id));
    } else if shared.store.shared().is_full() || replica.is_engine_full {
        all.insert(own(shared));
    }
    all.into_iter().map(Alarm::to_wire).collect()
}

/// The NOSPACE alarm that the store raises itself.
fn own(shared: &Shared) -> Alarm {
    Alarm::no_space(shared.member.id)
}

fn apply(shared: &Shared, raised: &BTreeSet<Alarm>) {
    let is_active = |wanted: AlarmType| raised.iter().any(|alarm| alarm.kind == wanted as i32);
    let is_corrupt = &shared.store.shared().has_corrupt_alarm;
    is_corrupt.store(is_active(AlarmType::Corrupt), Ordering::Relaxed);
    shared.store.refuse_puts(is_active(AlarmType::Nospace));
}

/// The alarm's name as etcd writes it.
pub(crate) fn name(alarm: &pb::AlarmMember) -> &'static str {
    alarm.alarm().as_str_name()
}
