//! The admin addresses of all replicas, as an extension of a kubeconfig's cluster.
//!
//! kubectl and earlier releases ignore it and use `server`, which is one of them.

use serde_json::{Map, Value, json};

use super::ADMIN_CONTEXT;

/// A different format needs a different name.
pub(super) const EXTENSION: &str = "sluice.io/replicas/v1";

/// `None` if the extension is malformed.
pub(super) fn servers(extension: &Value) -> Option<Vec<String>> {
    serde_json::from_value(extension.get("servers")?.clone()).ok()
}

pub(super) fn is_named(entry: &Value, name: &str) -> bool {
    entry.get("name").is_some_and(|found| found == name)
}

pub(super) fn admin_cluster(config: &mut Value) -> Option<&mut Map<String, Value>> {
    let mut clusters = config.get_mut("clusters")?.as_array_mut()?.iter_mut();
    let cluster = clusters.find(|entry| is_named(entry, ADMIN_CONTEXT))?;
    cluster.get_mut("cluster")?.as_object_mut()
}

/// The text of a kubeconfig with further replicas in its admin cluster, and all its replicas.
/// `None` if it has no such cluster, or is malformed.
pub fn add_replicas(text: &str, added: &[String]) -> Option<(String, Vec<String>)> {
    let mut config: Value = serde_saphyr::from_str(text).ok()?;
    let cluster = admin_cluster(&mut config)?;
    let extensions = cluster.entry("extensions").or_insert(json!([]));
    let extensions = extensions.as_array_mut()?;
    let old = extensions
        .iter()
        .position(|entry| is_named(entry, EXTENSION));
    let mut all = match old {
        Some(index) => servers(extensions.remove(index).get("extension")?)?,
        None => Vec::new(),
    };
    for server in added {
        if !all.contains(server) {
            all.push(server.clone());
        }
    }
    extensions.push(json!({"name": EXTENSION, "extension": {"servers": all}}));
    if old.is_none() {
        // The address of a single gateway is on loopback.
        cluster.insert("server".to_owned(), json!(all.first()?));
    }
    Some((serde_saphyr::to_string(&config).ok()?, all))
}
