//! `pods.yaml`, and the webhook configuration in it. The chart has a copy of these objects.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sluice_kube::{Attributes, Error, Resource};

use super::objects::SERVICE_LABEL;
use super::webhook::PATH;
use crate::direct_api::{Api, items, text};

pub(crate) const FILE: &str = "pods.yaml";

/// Of every object in the file.
pub(crate) const NAME: &str = "sluice-pods";

const GROUP: &str = "admissionregistration.k8s.io";
const KIND: &str = "MutatingWebhookConfiguration";

/// The webhooks of the replicas, in the order in which an apiserver calls them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) urls: Vec<String>,
    ca_bundle: String,
}

impl Registration {
    /// Each replica is a host with its client port. `authorities` is PEM.
    pub(crate) fn new(replicas: impl Iterator<Item = String>, authorities: &str) -> Self {
        Registration {
            urls: Vec::from_iter(replicas.map(|replica| format!("https://{replica}{PATH}"))),
            ca_bundle: BASE64_STANDARD.encode(authorities),
        }
    }

    fn of(configuration: &Value) -> Self {
        let webhooks = items(configuration, "/webhooks").iter();
        let urls = webhooks.map(|webhook| text(webhook, "/clientConfig/url").to_owned());
        Registration {
            urls: urls.collect(),
            ca_bundle: text(configuration, "/webhooks/0/clientConfig/caBundle").to_owned(),
        }
    }

    /// The one in the text of `pods.yaml`.
    pub(crate) fn in_file(yaml: &str) -> Option<Self> {
        let objects: Vec<Value> = serde_saphyr::from_multiple(yaml).ok()?;
        let found = objects.iter().find(|object| text(object, "/kind") == KIND);
        found.map(Registration::of)
    }

    /// The one in the cluster, if the gateway also has the rights of `pods.yaml`. It asks for those
    /// first, so that a cluster without that file logs no denied request.
    pub(crate) async fn applied(api: &Api) -> Result<Option<Self>, Error> {
        let write = Attributes {
            verb: "update",
            group: "discovery.k8s.io",
            resource: "endpointslices",
            name: "kubernetes",
            namespace: "default",
            ..Attributes::default()
        };
        if !api.client().allows_self(&write).await? {
            return Ok(None);
        }
        let path = Resource::new(GROUP, "v1", "mutatingwebhookconfigurations").object("", NAME);
        let configuration = api.client().get_optional(path).await?;
        Ok(configuration.as_ref().map(Registration::of))
    }

    fn webhook(&self, index: usize, url: &str) -> Value {
        json!({
            "name": format!("replica-{index}.sluice.io"),
            "clientConfig": {"url": url, "caBundle": self.ca_bundle},
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Ignore",
            // The calls are made in turn, so each replica that hangs delays a fallback by this much.
            "timeoutSeconds": 1,
            "rules": [{"apiGroups": ["discovery.k8s.io"], "apiVersions": ["v1"],
                "resources": ["endpointslices"], "operations": ["CREATE", "UPDATE"]}],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
            "objectSelector": {"matchLabels": {SERVICE_LABEL: "kubernetes"}},
            "matchConditions": [{"name": "the-slice", "expression": "object.metadata.name == 'kubernetes'"}],
        })
    }

    /// The text of `pods.yaml`, with the gateway's `rights`.
    pub(crate) fn manifest(&self, rights: &[Value]) -> Result<String, serde_saphyr::ser::Error> {
        let urls = self.urls.iter().enumerate();
        let configuration = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": KIND,
            "metadata": {"name": NAME, "labels": {"app.kubernetes.io/part-of": "sluice"}},
            "webhooks": Value::from_iter(urls.map(|(index, url)| self.webhook(index, url))),
        });
        let mut text = "\
# Applying this file points the kubernetes Service at the gateways, and deleting it points it back.
# While no gateway responds, the Service lists the apiservers. `sluice init --renew` rewrites it.
"
        .to_owned();
        for object in [configuration].iter().chain(rights) {
            text += &format!("---\n{}", serde_saphyr::to_string(object)?);
        }
        Ok(text)
    }
}
