//! The scripted apiservers' one pod, in protobuf. It mounts the ConfigMap `a`.

use sluice_core::request::RequestInfo;
use sluice_objects::protobuf::wire::MAGIC;

use super::state::State;

#[derive(Clone, Copy)]
pub(super) struct Pod {
    pub(super) node: &'static str,
    /// The value of the mirror annotation.
    pub(super) mirror: Option<&'static str>,
    pub(super) status_bytes: usize,
}

pub(super) struct PodEvent {
    pub(super) revision: u64,
    pub(super) pod: Pod,
    pub(super) is_deletion: bool,
}

impl PodEvent {
    fn item(&self) -> Vec<u8> {
        let mut metadata = [
            field(1, "web"),
            field(3, "default"),
            field(6, self.revision.to_string()),
        ]
        .concat();
        if let Some(value) = self.pod.mirror {
            let annotation = [field(1, "kubernetes.io/config.mirror"), field(2, value)];
            metadata.extend(field(12, annotation.concat()));
        }
        let config_map = field(19, field(1, field(1, "a")));
        let volume = [field(1, "config"), field(2, config_map)].concat();
        let spec = [field(1, volume), field(10, self.pod.node)].concat();
        let status = field(3, "x".repeat(self.pod.status_bytes));
        [field(1, metadata), field(2, spec), field(3, status)].concat()
    }

    pub(super) fn frame(&self) -> Vec<u8> {
        frame(
            if self.is_deletion { "DELETED" } else { "ADDED" },
            &self.item(),
        )
    }
}

pub(super) fn list(state: &State, info: &RequestInfo, revision: u64) -> Vec<u8> {
    let mut list = field(1, field(2, revision.to_string()));
    if let Some(last) = state
        .pod_events
        .iter()
        .rfind(|event| event.revision <= revision)
        && !last.is_deletion
        && ["", "web"].contains(&info.name())
    {
        list.extend(field(2, last.item()));
    }
    envelope("PodList", &list)
}

pub(super) fn empty_page(revision: u64, next: usize) -> Vec<u8> {
    let metadata = [field(2, revision.to_string()), field(3, next.to_string())];
    envelope("PodList", &field(1, metadata.concat()))
}

pub(super) fn bookmark(revision: u64) -> Vec<u8> {
    frame("BOOKMARK", &field(1, field(6, revision.to_string())))
}

fn frame(event_type: &str, item: &[u8]) -> Vec<u8> {
    let event = [
        field(1, event_type),
        field(2, field(1, envelope("Pod", item))),
    ]
    .concat();
    let length = u32::try_from(event.len()).unwrap();
    [length.to_be_bytes().to_vec(), event].concat()
}

fn envelope(kind: &str, message: &[u8]) -> Vec<u8> {
    let types = [field(1, "v1"), field(2, kind)].concat();
    [MAGIC.to_vec(), field(1, types), field(2, message)].concat()
}

fn field(number: u32, content: impl Into<Vec<u8>>) -> Vec<u8> {
    let content: Vec<u8> = content.into();
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content, &mut encoded);
    encoded
}
