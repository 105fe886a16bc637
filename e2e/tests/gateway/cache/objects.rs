//! The kinds under test, their objects, and the selections that the checks read.

use serde_json::{Value, json};
use sluice_e2e::robust::rng::SeededRng;

use super::cluster::{Cluster, Reads};
use super::wire::Encoding;

/// Keys are ordered as bytes, so the objects of `a-b` come before those of `a`.
const NAMESPACES: [&str; 3] = ["a", "a-b", "b"];
/// Objects `o-0` to `o-17` of each kind change; the large ones after them do not.
pub(super) const MUTABLE: usize = 18;
const LARGE: usize = 4;
pub(super) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub(super) struct Kind {
    /// As a policy names it.
    pub(super) resource: &'static str,
    api_version: &'static str,
    kind: &'static str,
    namespaced: bool,
    pub(super) encodings: &'static [Encoding],
    /// Selectors on fields other than the name and namespace. All match a new `o-0`.
    fields: &'static [&'static str],
}

pub(super) const PODS: Kind = Kind {
    resource: "pods",
    api_version: "v1",
    kind: "Pod",
    namespaced: true,
    encodings: &[Encoding::Json, Encoding::Protobuf],
    fields: &[
        "spec.nodeName=node-0",
        "spec.nodeName!=,status.phase!=Running",
        "status.phase==Pending,spec.restartPolicy=Always,spec.hostNetwork=false",
    ],
};

pub(super) const NODES: Kind = Kind {
    resource: "nodes",
    api_version: "v1",
    kind: "Node",
    namespaced: false,
    encodings: &[Encoding::Json, Encoding::Protobuf],
    fields: &["spec.unschedulable=false"],
};

pub(super) const WIDGETS: Kind = Kind {
    resource: "widgets.example.com",
    api_version: "example.com/v1",
    kind: "Widget",
    namespaced: true,
    encodings: &[Encoding::Json],
    fields: &[],
};

pub(super) const KINDS: [&Kind; 3] = [&PODS, &NODES, &WIDGETS];

/// A collection's path with selectors. It ends in `?` or `&`, ready for more parameters.
#[derive(Clone, Debug)]
pub(super) struct Selection(pub(super) String);

impl Selection {
    pub(super) fn with(&self, query: &str) -> String {
        let path = format!("{}{query}", self.0);
        path.trim_end_matches(['?', '&']).to_owned()
    }

    pub(super) fn at(&self, version: u64) -> String {
        self.with(&format!(
            "resourceVersion={version}&resourceVersionMatch=Exact"
        ))
    }

    pub(super) fn has_selector(&self) -> bool {
        !self.0.ends_with('?')
    }

    /// An apiserver writes the first token of such a list relative to the namespace, but reads
    /// tokens relative to the whole resource, and so loses the later pages.
    pub(super) fn breaks_apiserver_tokens(&self) -> bool {
        self.0.contains("metadata.namespace%3D")
    }

    /// One name or one node. Consistent reads of these need the metastore barrier to be cached.
    pub(super) fn is_small(&self) -> bool {
        self.0.contains("metadata.name%3D") || self.0.contains("spec.nodeName%3D")
    }
}

impl Kind {
    fn collection(&self, namespace: Option<&str>) -> String {
        let (root, plural) = match self.resource.split_once('.') {
            Some((plural, _)) => ("apis", plural),
            None => ("api", self.resource),
        };
        let scope = namespace.filter(|_| self.namespaced);
        let scope = scope.map_or_else(String::new, |name| format!("/namespaces/{name}"));
        format!("/{root}/{}{scope}/{plural}", self.api_version)
    }

    pub(super) fn path(&self, n: usize) -> String {
        format!("{}/o-{n}", self.collection(Some(NAMESPACES[n % 3])))
    }

    pub(super) fn all(&self) -> Selection {
        self.select(None, "", "")
    }

    pub(super) fn select(&self, namespace: Option<&str>, labels: &str, fields: &str) -> Selection {
        let mut path = format!("{}?", self.collection(namespace));
        for (name, selector) in [("labelSelector", labels), ("fieldSelector", fields)] {
            if !selector.is_empty() {
                let escaped = selector
                    .replace('=', "%3D")
                    .replace('<', "%3C")
                    .replace(' ', "+");
                path += &format!("{name}={}&", escaped.replace(',', "%2C"));
            }
        }
        Selection(path)
    }

    /// Selections that all contain a new `o-0`.
    pub(super) fn selections(&self) -> Vec<Selection> {
        let mut all = vec![
            self.all(),
            self.select(None, "color=red", ""),
            self.select(None, "color in (red, blue),size", ""),
            self.select(None, "color notin (blue),!absent,size!=2", ""),
            self.select(None, "size<2", "metadata.name!=o-1"),
            self.select(Some("a"), "", "metadata.name=o-0"),
        ];
        all.extend(self.fields.iter().map(|it| self.select(None, "", it)));
        if self.namespaced {
            all.extend([
                self.select(Some("a"), "", ""),
                self.select(Some("a"), "color==red", ""),
                self.select(None, "", "metadata.namespace=a"),
                self.select(None, "", "metadata.namespace!=b"),
                self.select(None, "", "metadata.name=o-0"),
            ]);
        }
        all
    }

    /// Selections without `o-0`, most of them empty.
    pub(super) fn other_selections(&self) -> Vec<Selection> {
        let mut all = vec![
            self.select(None, "color=none", ""),
            self.select(None, "color=red,color=blue", ""),
            self.select(None, "!color", ""),
            self.select(None, "color=", ""),
            self.select(Some("a"), "", "metadata.name=absent"),
        ];
        if self.namespaced {
            all.extend([
                self.select(Some("a-b"), "", ""),
                self.select(Some("absent"), "", ""),
                self.select(None, "", "metadata.namespace=a-b"),
                self.select(Some("a"), "", "metadata.namespace=b"),
            ]);
        }
        if self.kind == "Pod" {
            all.push(self.select(None, "", "spec.nodeName="));
            all.push(self.select(Some("b"), "size", "spec.nodeName=node-1"));
        }
        all
    }

    /// Creates `o-N`, and returns its version.
    pub(super) async fn create(&self, cluster: &Cluster, n: usize, annotations: Value) -> u64 {
        let node = ["node-0", "node-1", "node-0", "node-1", ""][n % 5];
        let spec = match self.kind {
            "Pod" => json!({"nodeName": node, "containers": [{"name": "main", "image": "image"}]}),
            "Node" => json!({}),
            // Decoys for a reader that searches the text instead of parsing it.
            _ => {
                json!({"big": 9_007_199_254_740_993_u64, "metadata": {"name": "x", "resourceVersion": "7"}})
            }
        };
        let labels = json!({"color": (["red", "blue"][n % 2]), "size": (n % 4).to_string()});
        let object = json!({
            "apiVersion": self.api_version,
            "kind": self.kind,
            "metadata": {"name": format!("o-{n}"), "labels": labels, "annotations": annotations},
            "spec": spec,
        });
        let collection = self.collection(Some(NAMESPACES[n % 3]));
        cluster.write("POST", &collection, &object).await
    }

    /// Changes a label or a selectable field of `o-N`, and returns its version.
    pub(super) async fn change(&self, cluster: &Cluster, n: usize, rng: &mut SeededRng) -> u64 {
        let mut pick = |values: Value| rng.pick(values.as_array().unwrap()).unwrap().clone();
        let color = pick(json!(["red", "blue", "", null]));
        let size = pick(json!(["1", "2", null]));
        let phase = pick(json!(["Pending", "Running"]));
        let flag = pick(json!([true, false]));
        let (path, patch) = match self.kind {
            "Pod" if rng.chance(30) => (
                self.path(n) + "/status",
                json!({"status": {"phase": phase}}),
            ),
            "Node" if rng.chance(30) => (self.path(n), json!({"spec": {"unschedulable": flag}})),
            _ => {
                let note = format!(
                    "<\"resourceVersion\":\"{}\"> \u{e9}\u{2028}",
                    rng.below(1000)
                );
                let labels = json!({"color": color, "size": size});
                (
                    self.path(n),
                    json!({"metadata": {"labels": labels, "annotations": {"note": note}}}),
                )
            }
        };
        cluster.write("PATCH", &path, &patch).await
    }
}

impl Reads {
    /// Waits until the feed serves reads, and has every earlier write. Returns its version.
    pub(super) async fn warm(&self) -> u64 {
        let nothing = self.kind.select(None, "absent", "").with("");
        self.user.gateway.cached(&nothing).await.list().version
    }
}

pub(super) async fn define_widgets(cluster: &Cluster) {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let definition = json!({
        "metadata": {"name": WIDGETS.resource},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    });
    cluster.write("POST", CRDS, &definition).await;
    let widgets = WIDGETS.all().with("");
    cluster.reader.direct.await_status(&widgets, 200).await;
}

/// Creates the objects of every kind. A whole list is large enough to be compressed.
pub(super) async fn populate(cluster: &Cluster) {
    for name in NAMESPACES {
        let namespace = json!({"metadata": {"name": name}});
        cluster
            .write("POST", "/api/v1/namespaces", &namespace)
            .await;
    }
    define_widgets(cluster).await;
    let mut rng = SeededRng::new(0, 0);
    for kind in KINDS {
        for n in 0..MUTABLE + LARGE {
            let words = if n < MUTABLE { 1 } else { 2200 };
            let padding: String = (0..words).map(|_| format!("{:016x}", rng.draw())).collect();
            kind.create(cluster, n, json!({"padding": padding})).await;
        }
    }
}
