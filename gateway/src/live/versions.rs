//! Reads the Kubernetes versions of the apiservers, for `sluice status`.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use sluice_kube::{Error, Path};

use super::Visit;
use crate::direct_api::{Api, text};

/// Distributions add a suffix, as in `v1.35.2-eks-0a1b2c3`. Anything longer is no version.
const VERSION_BYTES_MAX: usize = 64;

/// Such as `v1.35.2`. Empty if the response has none.
pub(super) async fn read(api: &Api) -> Result<String, Error> {
    let response = api.client().get(Path::fixed("/version")).await?;
    Ok(text(&response, "/gitVersion").to_owned())
}

/// By endpoint. One that does not tell its version is left out.
pub(super) async fn of(visits: &[Visit]) -> HashMap<Arc<str>, String> {
    let reads = visits.iter().map(version_at);
    join_all(reads).await.into_iter().flatten().collect()
}

async fn version_at(visit: &Visit) -> Option<(Arc<str>, String)> {
    let version = read(&visit.session.as_ref()?.api).await.ok()?;
    let is_plausible = (1..=VERSION_BYTES_MAX).contains(&version.len());
    is_plausible.then(|| (Arc::clone(&visit.endpoint), version))
}
