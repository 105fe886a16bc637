//! The heaviest source addresses of a client of a running gateway.
//!
//! Profiles only count a client's addresses, so they are sampled from the tap.

use std::time::Duration;

use http_body_util::BodyExt as _;
use sluice_observe::profile::SourceCounts;

use crate::admin::tap::TapLine;
use crate::cli::admin_client::{AdminClient, AdminClientError, with_query};

/// The tap passes 500 requests a second, so this is up to a thousand.
pub(super) const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// Above a thousand of the longest entries.
const SAMPLE_BYTES_MAX: usize = 16 << 20;

pub(super) async fn sample(
    admin: &AdminClient,
    client: &str,
) -> Result<SourceCounts, AdminClientError> {
    let path = with_query("/admin/v1/tap", [("user", client)]);
    let (mut body, mut bytes) = (admin.stream(&path).await?, Vec::new());
    let collect = async {
        while bytes.len() < SAMPLE_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            bytes.extend(frame.into_data().unwrap_or_default());
        }
    };
    // The stream has no end of its own.
    let _ = tokio::time::timeout(SAMPLE_TIME, collect).await;
    let mut sources = SourceCounts::default();
    for line in bytes.split(|byte| *byte == b'\n') {
        // The tap's filter is a pattern, and also matches those who impersonate the client.
        if let Ok(TapLine::Request(entry)) = serde_json::from_slice(line)
            && entry.impersonator.as_deref().or(entry.user.as_deref()) == Some(client)
            && let Ok(address) = entry.source.parse()
        {
            sources.add(address);
        }
    }
    Ok(sources)
}
