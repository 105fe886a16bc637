//! Warns about resources that rules name but the cluster does not serve.
//!
//! Runs in the background after each start and reload, and only for clusters whose rules name a
//! resource that is not built in. It never changes which rules are active.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sluice_config::{Part, ResourceName, RuleSet};
use sluice_kube::{Client, Limits, Path, Request};
use sluice_proxy::upstream::Cluster;
use tokio_util::task::AbortOnDropHandle;

/// The delay before the second attempt; it doubles with each further one.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The attempts span about ten minutes, for a cluster that starts after its gateway.
const ATTEMPTS_MAX: u32 = 7;

/// A rule's ID and a resource that it names.
type RuleResource = (String, ResourceName);

/// Starts the checks; dropping the handles stops them.
pub(super) fn spawn_checks(
    rules: &RuleSet,
    cluster: impl Fn(&str) -> Option<Arc<Cluster>>,
) -> Vec<AbortOnDropHandle<()>> {
    let names = rules.clusters.iter().map(|it| it.metadata.name.as_str());
    let checks = names.filter_map(|name| {
        let named = Some(rules.custom_resources(name)).filter(|it| !it.is_empty())?;
        let checking = check(name.to_owned(), cluster(name)?, named);
        Some(AbortOnDropHandle::new(tokio::spawn(checking)))
    });
    checks.collect()
}

async fn check(name: String, cluster: Arc<Cluster>, named: Vec<RuleResource>) {
    for attempt in 0..ATTEMPTS_MAX {
        let read = |path: Path| {
            let client = Client::new(&*cluster, Limits::SMALL);
            async move {
                let response = client.send(Request::get(path)).await;
                match response.map(|it| (it.status, it.body)) {
                    Ok((StatusCode::OK, body)) => Ok(body.to_vec()),
                    Ok((status, _)) if status.is_client_error() && status != 429 => {
                        Err(Failure::Permanent)
                    }
                    _ => Err(Failure::Temporary),
                }
            }
        };
        match warnings(named.clone(), read).await {
            Ok(warnings) => {
                for warning in warnings {
                    tracing::warn!(cluster = name, "{warning}");
                }
                return;
            }
            Err(Failure::Permanent) => break,
            Err(Failure::Temporary) => tokio::time::sleep(RETRY_AFTER * (1 << attempt)).await,
        }
    }
    tracing::info!(
        cluster = name,
        "cannot read API discovery, so the resource names in rules were not verified"
    );
}

#[derive(Debug, PartialEq, Eq)]
enum Failure {
    Temporary,
    Permanent,
}

#[derive(Deserialize)]
struct GroupList {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    name: String,
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    version: String,
}

#[derive(Deserialize)]
struct ResourceList {
    resources: Option<Vec<Resource>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Resource {
    name: String,
    singular_name: Option<String>,
    short_names: Option<Vec<String>>,
}

fn parse<T: DeserializeOwned>(body: Result<Vec<u8>, Failure>) -> Result<T, Failure> {
    serde_json::from_slice(&body?).map_err(|_| Failure::Permanent)
}

fn may_be_in_group(name: &ResourceName, group: &str) -> bool {
    match &name.group {
        Part::Any => true,
        Part::Is(it) => it == group,
    }
}

/// Reads the discovery documents one at a time, until every name has been found.
async fn warnings<F>(
    mut missing: Vec<RuleResource>,
    read: impl Fn(Path) -> F,
) -> Result<Vec<String>, Failure>
where
    F: Future<Output = Result<Vec<u8>, Failure>>,
{
    let list: GroupList = parse(read(Path::fixed("/apis")).await)?;
    let mut documents = vec![(String::new(), Path::fixed("/api/v1"))];
    for Group { name, versions } in list.groups {
        let paths = versions
            .iter()
            .map(|it| Path::fixed("/apis").join(&name).join(&it.version));
        documents.extend(paths.map(|path| (name.clone(), path)));
    }
    let (mut served, mut unreadable) = (Vec::new(), Vec::new());
    for (group, path) in documents {
        if !missing
            .iter()
            .any(|(_, name)| may_be_in_group(name, &group))
        {
            continue;
        }
        // An aggregated API that is down must not silence the warnings about all other groups.
        let Ok(list) = parse::<ResourceList>(read(path.clone()).await) else {
            unreadable.push((group, path));
            continue;
        };
        for resource in list.resources.unwrap_or_default() {
            missing.retain(|(_, name)| !name.matches_discovered(&group, &resource.name));
            served.push((group.clone(), resource));
        }
    }
    let warning = |(rule, name): &RuleResource| {
        let is_alias = |(group, resource): &&(String, Resource)| {
            let mut aliases = resource
                .singular_name
                .iter()
                .chain(resource.short_names.iter().flatten());
            aliases.any(|alias| name.matches_discovered(group, alias))
        };
        let intended = served.iter().find(is_alias);
        let advice = match (
            intended,
            unreadable
                .iter()
                .find(|(group, _)| may_be_in_group(name, group)),
        ) {
            (Some((group, resource)), _) => format!("write `{}.{group}`", resource.name),
            (None, Some((_, path))) => format!("it may be in {path}, which could not be read"),
            (None, None) => "compare it with `kubectl api-resources`".to_owned(),
        };
        format!("rule {rule} names resource `{name}`, which API discovery does not list; {advice}")
    };
    Ok(missing.iter().map(warning).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(path: Path) -> Result<Vec<u8>, Failure> {
        let body = match path.to_string().as_str() {
            "/apis" => {
                r#"{"groups":[{"name":"metrics.k8s.io","versions":[{"version":"v1beta1"}]},
                {"name":"example.com","versions":[{"version":"v2"},{"version":"v1"}]}]}"#
            }
            "/api/v1" => r#"{"resources":[{"name":"pods","singularName":"pod"}]}"#,
            "/apis/example.com/v2" => r#"{"resources":null}"#,
            "/apis/example.com/v1" => {
                r#"{"resources":[{"name":"widgets","singularName":"widget","shortNames":["wd"]},
                {"name":"widgets/status","singularName":""}]}"#
            }
            _ => return Err(Failure::Temporary),
        };
        Ok(body.into())
    }

    #[tokio::test]
    async fn only_resources_missing_from_discovery_are_reported() {
        let names = [
            "widgets",
            "widgets.example.com/status",
            "*.example.com",
            "wd",
            "gadgets",
            "gadgets.example.com",
        ];
        let named = names.map(|name| ("r/a".to_owned(), name.parse().unwrap()));
        let expected = [
            ("wd", "write `widgets.example.com`"),
            (
                "gadgets",
                "it may be in /apis/metrics.k8s.io/v1beta1, which could not be read",
            ),
            (
                "gadgets.example.com",
                "compare it with `kubectl api-resources`",
            ),
        ];
        let expected = expected.map(|(name, advice)| {
            format!("rule r/a names resource `{name}`, which API discovery does not list; {advice}")
        });
        assert_eq!(warnings(named.to_vec(), read).await.unwrap(), expected);

        let down = |_| async { Err(Failure::Temporary) };
        assert_eq!(
            warnings(named.to_vec(), down).await,
            Err(Failure::Temporary)
        );
    }
}
