//! API discovery: the groups of a cluster, and the resources of a group version.

use serde::{Deserialize, Deserializer};
use sluice_objects::raw;

use crate::{Client, Error, Path, Request};

/// An entry of `/apis`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ApiGroup {
    /// `apps`.
    pub name: String,
    /// The versions that are served.
    #[serde(default, deserialize_with = "nullable")]
    pub versions: Vec<GroupVersion>,
    /// The version that clients should use.
    pub preferred_version: Option<GroupVersion>,
}

/// A version of an [`ApiGroup`].
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct GroupVersion {
    /// `v1`.
    pub version: String,
}

/// A resource or subresource of a group version.
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct ApiResource {
    /// `pods`, or `pods/log`.
    pub name: String,
    /// `Pod`.
    pub kind: String,
    /// Whether its objects are in namespaces.
    pub namespaced: bool,
    /// What it supports.
    #[serde(default, deserialize_with = "nullable")]
    pub verbs: Vec<String>,
}

/// Go writes an empty list as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(list: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(list)?.unwrap_or_default())
}

impl Client<'_> {
    /// All API groups but the core group.
    ///
    /// # Errors
    /// Any [`Error`]; every status but a success is one.
    pub async fn groups(self) -> Result<Vec<ApiGroup>, Error> {
        #[derive(Deserialize)]
        struct Document {
            #[serde(deserialize_with = "nullable")]
            groups: Vec<ApiGroup>,
        }
        let response = self.send(Request::get(Path::fixed("/apis"))).await?;
        Ok(raw::typed::<Document>(&response.success()?.body)?.groups)
    }

    /// The resources of one version of a group. The core group is empty.
    ///
    /// # Errors
    /// As [`Client::groups`]. A status of 404 means that the version is not served.
    pub async fn resources(self, group: &str, version: &str) -> Result<Vec<ApiResource>, Error> {
        #[derive(Deserialize)]
        struct Document {
            #[serde(deserialize_with = "nullable")]
            resources: Vec<ApiResource>,
        }
        let request = Request::get(Path::group_version(group, version));
        let response = self.send(request).await?;
        Ok(raw::typed::<Document>(&response.success()?.body)?.resources)
    }
}
