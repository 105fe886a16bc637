//! APIServices, which say who serves each version of an API group.

use serde::Deserialize;
use serde::de::IgnoredAny;
use sluice_objects::raw::{self, Malformed};

use crate::Resource;

/// The part of an APIService that the gateway uses.
#[derive(Debug, Deserialize)]
pub struct ApiService {
    /// Empty for the core group.
    #[serde(default)]
    pub group: String,
    /// `v1`.
    pub version: String,
    service: Option<IgnoredAny>,
}

impl ApiService {
    /// Their resource. An object's name is `VERSION.GROUP`.
    pub const RESOURCE: Resource<'static> =
        Resource::new("apiregistration.k8s.io", "v1", "apiservices");

    /// Reads the JSON of a whole object.
    ///
    /// # Errors
    /// It is not an APIService.
    pub fn decode(json: &[u8]) -> Result<Self, Malformed> {
        #[derive(Deserialize)]
        struct Object {
            spec: ApiService,
        }
        Ok(raw::typed::<Object>(json)?.spec)
    }

    /// Whether an extension server serves the API, and not the apiserver itself.
    #[must_use]
    pub fn is_aggregated(&self) -> bool {
        self.service.is_some()
    }
}
