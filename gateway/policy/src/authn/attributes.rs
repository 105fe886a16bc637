//! The action in a `SubjectAccessReview`: a verb, and a resource or a path.

use serde_json::json;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

/// An owned [`sluice_kube::Attributes`], usable as a cache key. Unused fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Attributes {
    pub(super) verb: String,
    /// The path of a non-resource request. If it is set, the fields below are ignored.
    pub(super) path: Option<String>,
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
    pub(super) subresource: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) field_selector: String,
    pub(super) label_selector: String,
}

impl Attributes {
    /// The attributes of a request, with `verb` in place of its own.
    pub(super) fn from_request(verb: String, info: &RequestInfo) -> Self {
        Attributes {
            verb,
            path: (!info.is_resource()).then(|| info.path().to_owned()),
            group: info.group().to_owned(),
            version: info.version().to_owned(),
            resource: info.resource().to_owned(),
            subresource: info.subresource().to_owned(),
            namespace: info.namespace().to_owned(),
            name: info.name().to_owned(),
            field_selector: info.field_selector().to_owned(),
            label_selector: info.label_selector().to_owned(),
        }
    }

    pub(super) fn borrowed(&self) -> sluice_kube::Attributes<'_> {
        sluice_kube::Attributes {
            verb: &self.verb,
            path: self.path.as_deref(),
            group: &self.group,
            version: &self.version,
            resource: &self.resource,
            subresource: &self.subresource,
            namespace: &self.namespace,
            name: &self.name,
            field_selector: &self.field_selector,
            label_selector: &self.label_selector,
        }
    }

    /// The total length of all fields.
    pub(super) fn bytes(&self) -> usize {
        let texts = [
            &self.verb,
            &self.group,
            &self.version,
            &self.resource,
            &self.subresource,
            &self.namespace,
            &self.name,
            &self.field_selector,
            &self.label_selector,
        ];
        texts.into_iter().chain(&self.path).map(String::len).sum()
    }

    /// The 403 that kube-apiserver returns for this action, with the same message.
    pub(super) fn forbidden(&self, caller: &str) -> Refusal {
        let refusal = |text| Refusal::forbidden(Stage::Authn, text);
        let cannot = format!("forbidden: User \"{caller}\" cannot {}", self.verb);
        if let Some(path) = &self.path {
            return refusal(format!("{cannot} path \"{path}\""));
        }
        let Attributes {
            group,
            resource,
            name,
            ..
        } = self;
        let resource_with = |separator: char, part: &str| match part {
            "" => resource.clone(),
            _ => format!("{resource}{separator}{part}"),
        };
        let object = match name.as_str() {
            "" => resource_with('.', group),
            _ => format!("{} \"{name}\"", resource_with('.', group)),
        };
        let scope = match self.namespace.as_str() {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace \"{namespace}\""),
        };
        let full_resource = resource_with('/', &self.subresource);
        let mut refusal = refusal(format!(
            "{object} is {cannot} resource \"{full_resource}\" in API group \"{group}\" {scope}"
        ));
        refusal.details = Some(json!({"name": name, "group": group, "kind": resource}));
        refusal
    }
}
