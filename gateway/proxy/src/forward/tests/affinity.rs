//! Three apiservers, and the requests that must stay with one of them.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::*;
use crate::upstream::{PreferredEndpoint, SubsetMembers, SubsetSpec};

const CREATED: Reply = Reply::Status(201);

struct Apiservers {
    urls: Vec<String>,
    /// What each does with a POST. They serve all other requests.
    creates: Arc<Mutex<[Reply; 3]>>,
}

impl Apiservers {
    async fn start() -> Self {
        let creates = Arc::new(Mutex::new([CREATED; 3]));
        let mut urls = Vec::new();
        for at in 0..3 {
            let creates = Arc::clone(&creates);
            let script = move |method: &Method, _: &str| {
                if method == Method::POST {
                    creates.lock()[at]
                } else {
                    Reply::Status(200)
                }
            };
            urls.push(start_endpoint(move || script.clone()).await);
        }
        Apiservers { urls, creates }
    }

    fn spec(&self) -> ClusterSpec {
        ClusterSpec::new("test", self.urls.clone())
    }

    fn position(&self, url: &str) -> usize {
        self.urls.iter().position(|known| known == url).unwrap()
    }
}

fn create(namespace: usize) -> Request<Body> {
    let path = format!("/api/v1/namespaces/team-{namespace}/pods");
    request(Method::POST, &path)
}

fn bound(cluster: &Cluster, request: &Request<Body>, subset: Option<&str>) -> Option<Arc<str>> {
    let headers = request.headers();
    cluster.bound_endpoint(&info(request), headers, USER, ADDRESS.ip(), subset)
}

fn home(cluster: &Cluster, namespace: usize) -> Arc<str> {
    bound(cluster, &create(namespace), None).unwrap()
}

fn homes(cluster: &Cluster) -> Vec<Arc<str>> {
    Vec::from_iter((0..3000).map(|namespace| home(cluster, namespace)))
}

fn count(homes: &[Arc<str>], url: &str) -> usize {
    homes.iter().filter(|home| ***home == *url).count()
}

#[tokio::test(start_paused = true)]
async fn neither_load_nor_a_429_nor_a_preference_moves_creates() {
    let apiservers = Apiservers::start().await;
    let cluster = start_cluster(apiservers.spec()).await;
    let home = home(&cluster, 0);
    for reply in [CREATED, Reply::Status(429), Reply::Status(409), CREATED] {
        *apiservers.creates.lock() = [reply; 3];
        let burst = apiservers.urls.iter().cycle().take(200).map(|url| {
            let mut options = options();
            options.preferred = Some(PreferredEndpoint::new(url.as_str().into()));
            send_with(&cluster, options, create(0))
        });
        for outcome in join_all(burst).await {
            assert!(outcome.status.is_some());
            assert_eq!(outcome.endpoint, home, "{reply:?}");
        }
    }
    // The caller's other requests still avoid the endpoint that has throttled it.
    for _ in 0..10 {
        let read = request(Method::GET, "/api/v1/namespaces/team-0/pods");
        assert_eq!(bound(&cluster, &read, None), None);
        assert_ne!(send(&cluster, read).await.endpoint, home);
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_choose_alike_and_a_drain_moves_only_its_own_namespaces() {
    let apiservers = Apiservers::start().await;
    let cluster = start_cluster(apiservers.spec()).await;
    let mut reversed = apiservers.spec();
    reversed.endpoints.reverse();
    let before = homes(&cluster);
    assert_eq!(homes(&*start_cluster(reversed).await), before);
    for url in &apiservers.urls {
        assert!((850..1150).contains(&count(&before, url)));
    }

    let drained = &apiservers.urls[0];
    cluster.limit_endpoints(&BTreeMap::from([(drained.clone(), 0)]));
    for (old, new) in before.iter().zip(homes(&cluster)) {
        assert_eq!(*old != new, **old == **drained);
    }
}

#[tokio::test(start_paused = true)]
async fn weights_and_subsets_apply_to_namespaces() {
    let apiservers = Apiservers::start().await;
    let mut spec = apiservers.spec();
    for (endpoint, weight) in spec.endpoints.iter_mut().zip([4, 1, 1]) {
        endpoint.weight = NonZeroU32::new(weight).unwrap();
    }
    spec.subsets = vec![SubsetSpec {
        name: "last".to_owned(),
        members: SubsetMembers::Listed(vec![apiservers.urls[2].clone()]),
        is_strict: false,
    }];
    let cluster = start_cluster(spec).await;
    assert!((1850..2150).contains(&count(&homes(&cluster), &apiservers.urls[0])));
    for namespace in 0..20 {
        let url = bound(&cluster, &create(namespace), Some("last"));
        assert_eq!(url.as_deref(), Some(&*apiservers.urls[2]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_succeeds_in_every_namespace_if_one_apiserver_fails_all_creates() {
    let apiservers = Apiservers::start().await;
    let broken = Reply::Reset(h2::Reason::INTERNAL_ERROR);
    for failure in [Reply::Status(500), Reply::Status(504), Reply::Hang, broken] {
        let cluster = start_cluster(apiservers.spec()).await;
        let before = homes(&cluster);
        apiservers.creates.lock()[0] = failure;
        let create_everywhere = || join_all((0..60).map(|at| send(&cluster, create(at))));
        let first = create_everywhere().await;
        assert!(first.iter().any(|outcome| outcome.status != Some(201)));
        for (first, retry) in first.iter().zip(create_everywhere().await) {
            assert_eq!(retry.status, Some(201), "{failure:?}");
            assert_eq!(first.endpoint == retry.endpoint, first.status == Some(201));
        }

        apiservers.creates.lock()[0] = CREATED;
        // Broken streams also eject the endpoint, and these reads give it a trial.
        for _ in 0..61 {
            send(&cluster, request(Method::GET, "/api/v1/pods")).await;
            sleep(Duration::from_secs(1)).await;
        }
        for (outcome, home) in create_everywhere().await.iter().zip(&before) {
            assert_eq!(outcome.endpoint, *home, "{failure:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn apiservers_that_have_all_failed_a_resource_take_turns_even_across_zones() {
    let apiservers = Apiservers::start().await;
    let mut spec = apiservers.spec();
    spec.zone = Some("near".to_owned());
    spec.endpoints[0].zone = spec.zone.clone();
    let cluster = start_cluster(spec).await;
    *apiservers.creates.lock() = [Reply::Status(500); 3];
    let secret = request(Method::POST, "/api/v1/namespaces/team-0/secrets");
    let mut order = Vec::new();
    for _ in 0..6 {
        let outcome = send(&cluster, create(0)).await;
        // The failure may be that of a webhook for pods, so other resources stay.
        assert_eq!(*bound(&cluster, &secret, None).unwrap(), apiservers.urls[0]);
        order.push(apiservers.position(&outcome.endpoint));
        sleep(Duration::from_millis(10)).await;
    }
    let expected = [[0, 1, 2, 0, 1, 2], [0, 2, 1, 0, 2, 1]].map(Vec::from);
    assert!(expected.contains(&order), "{order:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_apiserver_loses_its_namespaces_but_not_for_slow_creates() {
    for (slow, moves) in [("/leases/", true), ("/readyz", true), ("/pods", false)] {
        let mut urls = Vec::new();
        for at in 0..3 {
            let script = move |_: &Method, uri: &str| match at {
                0 if uri.contains(slow) => Reply::Late(Duration::from_millis(400)),
                _ => Reply::Status(200),
            };
            urls.push(start_endpoint(move || script).await);
        }
        let cluster = start_cluster(ClusterSpec::new("test", urls.clone())).await;
        let before = homes(&cluster);
        let lease = "/apis/coordination.k8s.io/v1/namespaces/n/leases/a";
        for namespace in 0..60 {
            join_all((0..3).map(|_| send(&cluster, request(Method::PUT, lease)))).await;
            send(&cluster, create(namespace)).await;
            sleep(Duration::from_secs(1)).await;
        }
        for (old, new) in before.iter().zip(homes(&cluster)) {
            assert_eq!(*old != new, moves && **old == *urls[0], "{slow}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_create_is_repeated_at_its_apiserver_and_then_elsewhere() {
    let apiservers = Apiservers::start().await;
    let cluster = start_cluster(apiservers.spec()).await;
    let at = apiservers.position(&home(&cluster, 0));
    apiservers.creates.lock()[at] = Reply::Reset(h2::Reason::REFUSED_STREAM);
    assert_eq!(send(&cluster, create(0)).await.status, Some(201));
    assert_eq!(cluster.endpoints()[at].served, 2);
}

#[tokio::test(start_paused = true)]
async fn the_schema_requests_of_a_client_reach_one_apiserver() {
    let apiservers = Apiservers::start().await;
    let cluster = start_cluster(apiservers.spec()).await;
    let home = bound(&cluster, &request(Method::GET, "/openapi/v3"), None).unwrap();
    let paths = ["/openapi/v3", "/openapi/v3/apis/apps/v1?hash=A"].repeat(100);
    let fetch = |path| send(&cluster, request(Method::GET, path));
    for outcome in join_all(paths.into_iter().map(fetch)).await {
        assert_eq!(outcome.status, Some(200));
        assert_eq!(outcome.endpoint, home);
    }
}
