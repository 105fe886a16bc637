//! Warns about resources that rules name but the cluster does not serve.
//!
//! Runs in the background after each start and reload, and only for clusters whose rules name a
//! resource that is not built in. It never changes which rules are active.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use sluice_config::{Part, ResourceName, RuleSet};
use sluice_kube::{ApiResource, Client, Error, Limits, Path, Transport, api_versions};
use sluice_proxy::upstream::Cluster;
use tokio_util::task::AbortOnDropHandle;

/// The delay before the second attempt; it doubles with each further one.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The attempts span about ten minutes, for a cluster that starts after its gateway.
const ATTEMPTS_MAX: u32 = 8;

/// A resource that a rule names.
#[derive(Clone)]
struct RuleResource {
    /// The rule's ID.
    rule: String,
    resource: ResourceName,
}

/// Starts the checks; dropping the handles stops them.
pub(super) fn spawn_checks(
    rules: &RuleSet,
    cluster: impl Fn(&str) -> Option<Arc<Cluster>>,
) -> Vec<AbortOnDropHandle<()>> {
    let names = rules.clusters.iter().map(|it| it.metadata.name.as_str());
    let checks = names.filter_map(|name| {
        let named = Some(rules.custom_resources(name)).filter(|it| !it.is_empty())?;
        let named = named
            .into_iter()
            .map(|(rule, resource)| RuleResource { rule, resource });
        let checking = check(name.to_owned(), cluster(name)?, named.collect());
        Some(AbortOnDropHandle::new(tokio::spawn(checking)))
    });
    checks.collect()
}

async fn check(name: String, cluster: Arc<impl Transport>, named: Vec<RuleResource>) {
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            tokio::time::sleep(RETRY_AFTER * (1 << (attempt - 1))).await;
        }
        match warnings(named.clone(), Client::new(&*cluster, Limits::SMALL)).await {
            Ok(warnings) => {
                for warning in warnings {
                    tracing::warn!(cluster = name, "{warning}");
                }
                return;
            }
            Err(error) if is_permanent(&error) => break,
            Err(_) => {}
        }
    }
    tracing::info!(
        cluster = name,
        "cannot read API discovery, so the resource names in rules were not verified"
    );
}

fn is_permanent(error: &Error) -> bool {
    match error.status() {
        Some(status) => status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS,
        None => matches!(error, Error::Malformed(_)),
    }
}

fn may_be_in_group(name: &ResourceName, group: &str) -> bool {
    match &name.group {
        Part::Any => true,
        Part::Is(named) => named == group,
    }
}

/// Reads the discovery documents one at a time, until every name has been found.
async fn warnings(
    mut missing: Vec<RuleResource>,
    client: Client<'_>,
) -> Result<Vec<String>, Error> {
    let apis = api_versions(&client.groups().await?, |_| true);
    let mut served = Vec::new();
    let mut unreadable = Vec::new();
    for [group, version] in apis {
        if !missing
            .iter()
            .any(|named| may_be_in_group(&named.resource, &group))
        {
            continue;
        }
        // An aggregated API that is down must not silence the warnings about all other groups.
        let Ok(resources) = client.resources(&group, &version).await else {
            let path = Path::group_version(&group, &version);
            unreadable.push((group, path));
            continue;
        };
        for resource in resources {
            missing.retain(|named| !named.resource.matches_discovered(&group, &resource.name));
            served.push((group.clone(), resource));
        }
    }
    let warning = |named: &RuleResource| {
        let rule = &named.rule;
        let name = &named.resource;
        let is_alias = |(group, resource): &&(String, ApiResource)| {
            let mut aliases = resource.aliases();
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
    use bytes::Bytes;
    use sluice_core::body::Body;
    use sluice_kube::{ResponseFuture, SendOptions};

    use super::*;

    /// Returns a status and a body for each path.
    struct Server<F>(F);

    impl<F: Fn(&str) -> (u16, &'static str) + Sync> Transport for Server<F> {
        fn request(&self, request: http::Request<Bytes>, _: SendOptions) -> ResponseFuture<'_> {
            let (code, body) = self.0(request.uri().path());
            let body = Body::from(body.as_bytes().to_vec());
            let response = http::Response::builder().status(code).body(body);
            Box::pin(std::future::ready(Ok(response.unwrap())))
        }
    }

    fn discovery(path: &str) -> (u16, &'static str) {
        let body = match path {
            "/apis" => {
                r#"{"groups":[{"name":"metrics.k8s.io","versions":[{"version":"v1beta1"}]},
                {"name":"example.com","versions":[{"version":"v2"},{"version":"v1"}]}]}"#
            }
            "/api/v1" => r#"{"resources":[{"name":"pods","kind":"Pod","namespaced":true}]}"#,
            "/apis/example.com/v2" => r#"{"resources":null}"#,
            "/apis/example.com/v1" => {
                r#"{"resources":[{"name":"widgets","kind":"Widget","namespaced":true,
                "singularName":"widget","shortNames":["wd"]},
                {"name":"widgets/status","kind":"Widget","namespaced":true,"singularName":""}]}"#
            }
            _ => return (503, ""),
        };
        (200, body)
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
        let named = names.map(|name| RuleResource {
            rule: "r/a".to_owned(),
            resource: name.parse().unwrap(),
        });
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
        let client = Client::new(&Server(discovery), Limits::SMALL);
        assert_eq!(warnings(named.to_vec(), client).await.unwrap(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unavailable_cluster_is_tried_for_ten_minutes() {
        let start = tokio::time::Instant::now();
        let seconds = parking_lot::Mutex::new(Vec::new());
        let server = Server(|_: &str| {
            seconds.lock().push(start.elapsed().as_secs());
            (503, "")
        });
        check("prod".to_owned(), Arc::new(server), Vec::new()).await;
        assert_eq!(*seconds.lock(), [0, 5, 15, 35, 75, 155, 315, 635]);
        assert_eq!(start.elapsed().as_secs(), 635);
    }

    #[tokio::test]
    async fn only_a_busy_or_failing_apiserver_is_tried_again() {
        for (code, expected) in [(503, false), (429, false), (403, true), (200, true)] {
            let server = Server(|_: &str| (code, "<html>"));
            let result = warnings(Vec::new(), Client::new(&server, Limits::SMALL)).await;
            assert_eq!(is_permanent(&result.unwrap_err()), expected, "{code}");
        }
    }
}
