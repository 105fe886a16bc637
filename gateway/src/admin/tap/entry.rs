//! Turns an event into a line of the tap.

use std::time::Duration;

use bytes::Bytes;
use sluice_admin_api::tap::{TapEntry, TapLine};
use sluice_core::status::Stage;
use sluice_observe::audit::{EventStage, EventView};

/// Clients choose the length of URIs and user agents.
const TEXT_CHARS_MAX: usize = 1024;

pub(super) fn entry_of(event: &EventView<'_>) -> TapEntry {
    let cut = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let stage = match event.stage {
        EventStage::Started => "started",
        EventStage::Complete => "complete",
    };
    TapEntry {
        time: rfc3339(event.received),
        id: event.id.to_string(),
        stage: stage.to_owned(),
        cluster: event.cluster.map(cut),
        user: event.user.map(|it| cut(&it.name)),
        impersonator: event.impersonator.map(cut),
        user_agent: event.agent.map(cut),
        source: event.source.to_string(),
        verb: cut(event.verb),
        uri: cut(event.uri),
        code: event.code,
        duration_seconds: event.took.as_secs_f64(),
        response_bytes: event.sent,
        rule: event.rule.map(cut),
        rejected_by: event.refused_by.map(cut),
        guard: denying_guard(event).map(cut),
        // The rules bound it, and a name that was cut would find nothing.
        bucket: event.bucket.map(str::to_owned),
        wait_reason: event.wait_reason.map(cut),
        message: event.message.map(cut),
        cache: event.cache.map(cut),
        endpoint: event.endpoint.map(cut),
    }
}

/// Of the rejections in the stage `authz`, only those of guards and of the recycle bin name a rule.
fn denying_guard<'a>(event: &EventView<'a>) -> Option<&'a str> {
    let is_denial = event.is_rejected_by_rule && event.refused_by == Some(Stage::Authz.as_str());
    let rule = event.rule;
    rule.filter(|it| is_denial && *it != sluice_recycle_bin::inline::RULE)
}

/// Formats a time since the Unix epoch.
pub(super) fn rfc3339(time: Duration) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH.checked_add(time);
    format!("{:.3}", time.unwrap_or_default())
}

pub(super) fn encode(line: &TapLine) -> Bytes {
    let mut bytes = serde_json::to_vec(line).unwrap_or_default();
    bytes.push(b'\n');
    bytes.into()
}
