//! What an authorizer is asked about: a verb, and a resource or a path.
//!
//! The fields are those of a `SubjectAccessReview`. It knows neither who asks nor the answer.

use http::StatusCode;
use serde_json::json;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

/// See the module; what does not apply is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Attributes {
    pub(super) verb: String,
    /// Of what is no resource; nothing below counts then.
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
    /// What a request is about, under this verb.
    pub(super) fn of(verb: String, info: &RequestInfo) -> Self {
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

    /// The same attributes, for a review.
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

    /// Of all its texts.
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

    /// 403 in kube-apiserver's words.
    pub(super) fn forbidden(&self, caller: &str) -> Refusal {
        let refusal = |text| Refusal::new(Stage::Authn, StatusCode::FORBIDDEN, "Forbidden", text);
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
        let with = |between: char, part: &str| match part {
            "" => resource.clone(),
            _ => format!("{resource}{between}{part}"),
        };
        let object = match name.as_str() {
            "" => with('.', group),
            _ => format!("{} \"{name}\"", with('.', group)),
        };
        let scope = match self.namespace.as_str() {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace \"{namespace}\""),
        };
        let whole = with('/', &self.subresource);
        let mut refusal = refusal(format!(
            "{object} is {cannot} resource \"{whole}\" in API group \"{group}\" {scope}"
        ));
        refusal.details = Some(json!({"name": name, "group": group, "kind": resource}));
        refusal
    }
}
