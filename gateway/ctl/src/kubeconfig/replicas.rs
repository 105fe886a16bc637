//! The admin addresses of all replicas, as an extension of a kubeconfig's cluster.
//!
//! kubectl ignores it and uses `server`, which is one of them. It is the site's one list of
//! replicas. A second extension has those that were removed, so that a push can move their batches.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::ADMIN_CONTEXT;

/// A different format needs a different name.
pub(super) const EXTENSION: &str = "sluice.io/replicas/v1";

const REMOVALS: &str = "sluice.io/removed-replicas/v1";

/// A replica that was taken off the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Its admin address, as a URL.
    pub server: String,
    /// Tells this removal from another of the same address.
    pub id: String,
}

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

/// The replicas in a kubeconfig's admin cluster.
pub struct ReplicaList {
    config: Value,
    /// Their admin addresses, as URLs.
    pub servers: Vec<String>,
    /// The replicas that it no longer has.
    pub removals: Vec<Removal>,
}

impl ReplicaList {
    /// `None` if the text has no such cluster, or is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut config: Value = serde_saphyr::from_str(text).ok()?;
        let extensions = admin_cluster(&mut config)?.entry("extensions");
        let extensions = extensions.or_insert(json!([])).as_array_mut()?;
        let mut take = |name: &str| {
            let index = extensions.iter().position(|entry| is_named(entry, name))?;
            Some(extensions.remove(index))
        };
        let servers = match take(EXTENSION) {
            Some(entry) => servers(entry.get("extension")?)?,
            None => Vec::new(),
        };
        let removals = match take(REMOVALS) {
            Some(entry) => Vec::deserialize(entry.pointer("/extension/removals")?).ok()?,
            None => Vec::new(),
        };
        Some(ReplicaList {
            config,
            servers,
            removals,
        })
    }

    /// Appends a replica, unless it is listed.
    pub fn add(&mut self, server: &str) {
        // The address of a single gateway is on loopback.
        if self.servers.is_empty() {
            self.set_server(server);
        }
        self.removals.retain(|removal| removal.server != server);
        if !self.servers.iter().any(|listed| listed == server) {
            self.servers.push(server.to_owned());
        }
    }

    /// Takes a replica off the list. An earlier removal of it keeps its ID.
    pub fn remove(&mut self, removal: Removal) {
        self.servers.retain(|listed| *listed != removal.server);
        let server = admin_cluster(&mut self.config).and_then(|cluster| cluster.get("server"));
        if server.is_some_and(|server| *server == *removal.server)
            && let Some(first) = self.servers.first().cloned()
        {
            self.set_server(&first);
        }
        if self.removals.iter().all(|old| old.server != removal.server) {
            self.removals.push(removal);
        }
    }

    fn set_server(&mut self, server: &str) {
        if let Some(cluster) = admin_cluster(&mut self.config) {
            cluster.insert("server".to_owned(), json!(server));
        }
    }

    /// The kubeconfig with this list. `None` if the list is empty.
    #[must_use]
    pub fn to_text(&self) -> Option<String> {
        self.servers.first()?;
        let mut config = self.config.clone();
        let extensions = admin_cluster(&mut config)?.get_mut("extensions")?;
        let extensions = extensions.as_array_mut()?;
        extensions.push(json!({"name": EXTENSION, "extension": {"servers": self.servers}}));
        if !self.removals.is_empty() {
            extensions.push(json!({"name": REMOVALS, "extension": {"removals": self.removals}}));
        }
        serde_saphyr::to_string(&config).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Files;
    use super::*;

    /// As `sluice init --replica` of 0.1.3 wrote it. Never regenerate it.
    const V1: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/kubeconfig/replicas-v1.yaml"
    );
    const REPLICAS: [&str; 2] = ["https://127.0.0.2:9443", "https://127.0.0.3:9443"];

    #[test]
    fn version_1_is_read() {
        let files = Files::read(&[V1.into()]).unwrap();
        let context = files.context(files.default_context()).unwrap();
        assert_eq!(context.replicas, REPLICAS);
    }

    #[test]
    fn version_1_is_written_as_before_and_can_grow() {
        let text = std::fs::read_to_string(V1).unwrap();
        let mut list = ReplicaList::parse(&text).unwrap();
        assert_eq!(list.to_text().unwrap(), text);
        let added = "https://127.0.0.4:9443";
        list.add(added);
        assert_eq!(list.servers, [REPLICAS[0], REPLICAS[1], added]);
    }

    #[test]
    fn version_1_of_a_removal_is_read_and_written() {
        let stored = "    - extension:
        removals:
        - id: first
          server: https://127.0.0.2:9443
      name: sluice.io/removed-replicas/v1
    server: https://127.0.0.3:9443
";
        let text = std::fs::read_to_string(V1).unwrap();
        let expected = text
            .replace("        - https://127.0.0.2:9443\n", "")
            .replace("    server: https://127.0.0.2:9443\n", stored);
        let removal = |id: &str| Removal {
            server: REPLICAS[0].to_owned(),
            id: id.to_owned(),
        };
        let mut list = ReplicaList::parse(&text).unwrap();
        list.remove(removal("first"));
        list.remove(removal("second"));
        assert_eq!(list.to_text().unwrap(), expected);
        let mut list = ReplicaList::parse(&expected).unwrap();
        assert_eq!(list.removals, [removal("first")]);
        list.add(REPLICAS[0]);
        assert!(list.removals.is_empty());
    }
}
