//! The cluster as guards read it: live with the gateway's own credential, or from the watch cache.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::Value;
use sluice_cache::{Cache, Object, View};
use sluice_core::json;
use sluice_policy::guard::{ClusterState, Labelled, Resource, Snapshot};
use sluice_proxy::upstream::{CallOptions, Cluster};

/// A page of 500 large objects fits.
const READ: CallOptions = CallOptions {
    timeout: Duration::from_secs(15),
    answer_max: 128 << 20,
};

/// Pauses before a read is repeated after 429, which an apiserver returns for about a second while
/// it starts the cache of a custom resource.
const BUSY_PAUSES_MS: [u64; 5] = [50, 150, 400, 1000, 2000];

pub(crate) struct Upstream {
    pub(crate) cluster: Arc<Cluster>,
    pub(super) cache: Arc<Cache>,
}

impl Upstream {
    pub(super) fn view(&self, resource: Resource<'_>) -> Option<View> {
        self.cache
            .view(resource.group, resource.version, resource.plural)
    }
}

impl ClusterState for Upstream {
    async fn read(&self, path: &str) -> Result<Option<Value>, String> {
        let shown = path.split('?').next().unwrap_or(path);
        let failed =
            |why: &dyn std::fmt::Display| format!("the gateway cannot read {shown} ({why})");
        let mut pauses = BUSY_PAUSES_MS.into_iter();
        loop {
            let (status, body) = self
                .cluster
                .read(path, READ)
                .await
                .map_err(|it| failed(&it))?;
            return match status {
                StatusCode::OK => json::read(&body).map(Some).map_err(|it| failed(&it)),
                // A resource that cannot be read stores nothing to protect.
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Ok(None),
                StatusCode::FORBIDDEN => {
                    Err(failed(&"403 Forbidden; grant its user get, list and watch"))
                }
                StatusCode::TOO_MANY_REQUESTS if let Some(pause) = pauses.next() => {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    continue;
                }
                other => Err(failed(&other)),
            };
        }
    }

    fn cached(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        Some(Box::new(CachedResource(self.view(resource)?)))
    }
}

/// An object in the watch cache.
pub(crate) struct Cached<'a>(pub(crate) &'a Object);

impl Labelled for Cached<'_> {
    fn namespace(&self) -> &str {
        self.0.namespace()
    }

    fn name(&self) -> &str {
        self.0.name()
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.0.label(key)
    }
}

struct CachedResource(View);

impl Snapshot for CachedResource {
    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn json(&self, namespace: &str, name: &str) -> Option<&[u8]> {
        self.0.get(namespace, name).map(Object::json)
    }

    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled)) {
        for object in self.0.objects(None) {
            visit(&Cached(object));
        }
    }

    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>> {
        let changes = self.0.changes_since(revision)?.into_iter();
        let objects = changes.filter_map(|it| it.new.or(it.old));
        Some(
            objects
                .map(|it| (it.namespace().to_owned(), it.name().to_owned()))
                .collect(),
        )
    }
}
