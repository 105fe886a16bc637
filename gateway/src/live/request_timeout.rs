//! Whether `timeouts.head` outlasts an apiserver's `--request-timeout`.

use std::time::Duration;

use sluice_kube::Error;

use super::{Finding, Needs};
use crate::direct_api::{Api, text};

/// As between the two defaults, so that the client gets the apiserver's own timeout.
pub(crate) const MARGIN_SECONDS: u64 = 5;

/// The flag in seconds, if `/flagz` shows that it is above its default of a minute.
pub(crate) async fn read(api: &Api) -> Result<Option<u64>, Error> {
    let flagz = sluice_cache::read_flagz(api.client()).await?;
    let flag = text(&flagz, "/flags/request-timeout").parse::<jiff::SignedDuration>();
    let seconds = flag.ok().and_then(|flag| flag.as_secs().try_into().ok());
    Ok(seconds.filter(|seconds| *seconds > 60))
}

pub(super) async fn check(api: &Api, endpoint: &str, needs: &Needs) -> Option<Finding> {
    let head = needs.spec.timeouts.head;
    let (problem, fix) = match read(api).await {
        Ok(Some(flag)) if head <= Duration::from_secs(flag) => (
            format!("it has --request-timeout={flag}s, but the gateway ends requests at {head:?}"),
            format!("set spec.timeouts.head to {}s", flag + MARGIN_SECONDS),
        ),
        // With local authorization, a missing permission is a finding of its own.
        Err(error) if !needs.authorizes_locally => (
            format!("cannot read its --request-timeout from /flagz: {error}"),
            format!("{} | kubectl apply -f -", needs.print_rbac),
        ),
        _ => return None,
    };
    Some(Finding::warning(endpoint, problem, fix))
}
