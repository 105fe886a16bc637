//! Pods for tests, in both encodings. Those of one workload differ only in their random IDs.

use fastrand::Rng;
use serde_json::json;

use crate::codec::Encoding;
use crate::codec::protobuf::write_field;

/// Pending, scheduled, creating its containers, and running. Each adds so much to the status.
const STATUS_BYTES: [usize; 4] = [0, 150, 1200, 600];
pub(super) const RUNNING: usize = STATUS_BYTES.len() - 1;

#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) namespace: &'static str,
    pub(super) name: String,
    /// Decides the template.
    pub(super) workload: u64,
    /// A rollout changes the image.
    pub(super) generation: u64,
    /// An index of [`STATUS_BYTES`].
    pub(super) stage: usize,
    pub(super) id: u64,
}

/// Text that only an equal seed repeats.
fn text(seed: u64, length: usize) -> String {
    let mut rng = Rng::with_seed(seed);
    (0..length).map(|_| rng.alphanumeric()).collect()
}

impl Pod {
    pub(super) fn new(
        namespace: &'static str,
        workload: u64,
        generation: u64,
        rng: &mut Rng,
    ) -> Self {
        let id = rng.u64(..);
        Pod {
            namespace,
            name: format!("app{workload}-{}-{}", text(generation, 10), text(!id, 5)),
            workload,
            generation,
            stage: 0,
            id,
        }
    }

    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub(super) fn item(&self, encoding: Encoding, revision: u64) -> Vec<u8> {
        let version = revision.to_string();
        let uid = text(self.id, 36);
        let hash = text(self.generation, 10);
        let managed = text(1000 + self.workload, 1500);
        let template = [text(2000 + self.workload, 2000), hash.clone(), uid.clone()].concat();
        let node = format!("node-{}", self.id % 50);
        let node = if self.stage == 0 { "" } else { &node };
        let stages = (0..).zip(&STATUS_BYTES[..=self.stage]);
        let status: String = stages
            .map(|(stage, bytes)| {
                text(3000 + 4 * self.workload + stage, *bytes) + &text(self.id ^ (stage + 1), 40)
            })
            .collect();
        if encoding == Encoding::Json {
            let metadata = json!({
                "name": self.name, "namespace": self.namespace, "uid": uid, "resourceVersion": version,
                "labels": {"pod-template-hash": hash}, "managedFields": [managed],
            });
            let spec = json!({"containers": [template], "nodeName": node});
            let pod =
                json!({"metadata": metadata, "spec": spec, "status": {"conditions": [status]}});
            return pod.to_string().into_bytes();
        }
        let label = message(&[(1, b"pod-template-hash"), (2, hash.as_bytes())]);
        let metadata = message(&[
            (1, self.name.as_bytes()),
            (3, self.namespace.as_bytes()),
            (5, uid.as_bytes()),
            (6, version.as_bytes()),
            (11, &label),
            (17, managed.as_bytes()),
        ]);
        let spec = message(&[(2, template.as_bytes()), (10, node.as_bytes())]);
        let status = message(&[(2, status.as_bytes())]);
        message(&[(1, &metadata), (2, &spec), (3, &status)])
    }
}

fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, value) in fields {
        write_field(&mut out, *number, value);
    }
    out
}
