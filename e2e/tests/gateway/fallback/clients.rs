//! The cluster's clients, and what they have seen: kubelets, pods, kube-proxy, and a probe of each
//! route that uses a new connection for every request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use sluice_e2e::client::{Client, ClientError};
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::workload::make;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::{Cluster, LIMIT, until_exists};
use super::network::{Network, Route, Server, Session, ready_endpoints};

/// Two of each for every gateway.
const WORKERS: usize = 6;
const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const POD_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3Dkubernetes";

/// The timing of a kubelet's renewals.
const RENEW_EVERY: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(7);

/// A node is unready after this long without a renewal. Kubernetes 1.32 raised it to 50 s.
const NODE_GRACE: Duration = Duration::from_secs(40);

/// client-go's pause before it repeats a watch whose connection has broken.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

const PROBE_PAUSE: Duration = Duration::from_millis(200);

/// Enough probes in a row to have tried each of a route's servers three times.
const PROBES_SETTLED: usize = 9;

/// The clients' credentials, with the rights that such clients have in a real cluster.
pub(super) struct Accounts {
    kubelets: Vec<Client>,
    kube_proxy: Client,
    pod: Client,
}

impl Accounts {
    pub(super) async fn create(cluster: &Cluster) -> Accounts {
        let admin = cluster.direct();
        let authority = &cluster.pki.authority;
        let client = |user: &str, groups: &[&str]| {
            let leaf = authority.issue(user, groups, &[]);
            Client::new(0, &authority.ca, Some(&leaf))
        };
        let named = |name: &str| json!({"metadata": {"name": name}});
        until_exists(admin, "/api/v1/namespaces/kube-node-lease").await;
        let mut kubelets = Vec::new();
        for n in 0..WORKERS {
            let node = format!("node-{n}");
            make(admin, "/api/v1/nodes", &named(&node)).await;
            make(admin, NODE_LEASES, &named(&node)).await;
            make(admin, POD_LEASES, &named(&format!("pod-{n}"))).await;
            kubelets.push(client(&format!("system:node:{node}"), &["system:nodes"]));
        }
        cluster.kubectl("create serviceaccount app");
        cluster.kubectl("create role app --resource=leases --verb=get,list,watch,update");
        cluster.kubectl("create rolebinding app --role=app --serviceaccount=default:app");
        let token = cluster.kubectl("create token app");
        Accounts {
            kubelets,
            kube_proxy: client("system:kube-proxy", &[]),
            pod: Client::new(0, &authority.ca, None).with_token(token.trim()),
        }
    }
}

/// The running clients. They stop on drop.
pub(super) struct Clients {
    /// The kubelets and the pods.
    lease_holders: Vec<Arc<Session>>,
    probes: Vec<Arc<Session>>,
    kube_proxy: Arc<Session>,
    network: Arc<Network>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// Returns when all of them use the gateways.
    pub(super) async fn start(cluster: &Cluster, accounts: &Accounts) -> Clients {
        cluster.until_gateways_are_in_use().await;
        let certificate = CertificateDer::from_pem_file(&cluster.pki.serving.cert).unwrap();
        let network = Arc::new(Network::new(certificate));
        let session = |name: &str, route, credential: &Client| {
            Arc::new(Session::new(name, route, credential.clone(), &network))
        };
        let mut clients = Clients {
            lease_holders: Vec::new(),
            probes: Vec::new(),
            kube_proxy: session("kube-proxy", Route::Balancer, &accounts.kube_proxy),
            network: Arc::clone(&network),
            tasks: JoinSet::new(),
        };
        clients.start_kube_proxy().await;
        for (n, kubelet) in accounts.kubelets.iter().enumerate() {
            let node = session(&format!("node-{n}"), Route::Balancer, kubelet);
            clients.start_lease_holder(node, NODE_LEASES, "/api/v1/nodes");
            let pod = session(&format!("pod-{n}"), Route::Service, &accounts.pod);
            clients.start_lease_holder(pod, POD_LEASES, POD_LEASES);
        }
        clients.until_renewed_through(Server::Gateway).await;
        let node = session("a new node", Route::Balancer, &accounts.kubelets[0]);
        clients.start_probe(node, format!("{NODE_LEASES}/node-0"));
        let pod = session("a new pod", Route::Service, &accounts.pod);
        clients.start_probe(pod, format!("{POD_LEASES}/pod-0"));
        clients.until_new_connections_reach(Server::Gateway).await;
        clients
    }

    /// It learns of the Service's endpoints only through the balancer.
    async fn start_kube_proxy(&mut self) {
        let network = Arc::clone(&self.network);
        let on_change = move |slice: &Value| *network.endpoints.lock() = ready_endpoints(slice);
        let session = Arc::clone(&self.kube_proxy);
        self.tasks
            .spawn(watch(session, SLICES.to_owned(), on_change));
        eventually("kube-proxy to sync", LIMIT, || async {
            let has_synced = !self.network.endpoints.lock().is_empty();
            has_synced.then_some(()).ok_or("no endpoint".to_owned())
        })
        .await;
    }

    /// Its watch keeps the connection in use, so that no idle timeout replaces it.
    fn start_lease_holder(&mut self, session: Arc<Session>, leases: &str, watched: &str) {
        let name = &session.name;
        let own_object = format!("{watched}?fieldSelector=metadata.name%3D{name}");
        let lease = format!("{leases}/{name}");
        self.tasks
            .spawn(watch(Arc::clone(&session), own_object, |_| ()));
        self.tasks.spawn(hold_lease(Arc::clone(&session), lease));
        self.lease_holders.push(session);
    }

    fn start_probe(&mut self, session: Arc<Session>, path: String) {
        self.probes.push(Arc::clone(&session));
        self.tasks.spawn(async move {
            loop {
                session.record(&session.send("GET", &path, Bytes::new()).await);
                session.disconnect().await;
                sleep(PROBE_PAUSE).await;
            }
        });
    }

    /// Waits for a run of further probes on each route that all get their response from `server`.
    pub(super) async fn until_new_connections_reach(&self, server: Server) {
        let began = Instant::now();
        for probe in &self.probes {
            let what = format!("the {:?} to lead to a {server:?}", probe.route);
            eventually(&what, LIMIT, || async {
                let outcomes = probe.outcomes.lock();
                let newest_first = outcomes.iter().rev();
                let run = newest_first
                    .take_while(|outcome| outcome.ended > began && outcome.result == Ok(server));
                let is_settled = run.count() >= PROBES_SETTLED;
                let endpoints = self.network.endpoints.lock();
                let state = format!("{:?}; kube-proxy has {endpoints:?}", outcomes.last());
                is_settled.then_some(()).ok_or(state)
            })
            .await;
        }
    }

    /// Waits until the latest renewal of every kubelet and pod has gone through `server`.
    pub(super) async fn until_renewed_through(&self, server: Server) {
        self.until_renewed(server, None).await;
    }

    /// The same, but earlier renewals do not count.
    pub(super) async fn until_renewed_again_through(&self, server: Server) {
        self.until_renewed(server, Some(Instant::now())).await;
    }

    async fn until_renewed(&self, server: Server, after: Option<Instant>) {
        for holder in &self.lease_holders {
            let what = format!("{} to renew its Lease through a {server:?}", holder.name);
            eventually(&what, LIMIT, || async {
                match holder.outcomes.lock().last() {
                    Some(last) if last.result == Ok(server) && Some(last.ended) > after => Ok(()),
                    last => Err(format!("{last:?}")),
                }
            })
            .await;
        }
    }

    /// The time from `since` to the end of each route's last failed probe.
    pub(super) fn failed_for(&self, since: Instant) -> Vec<(Route, Duration)> {
        let of_probe = |probe: &Arc<Session>| {
            let outcomes = probe.outcomes.lock();
            let last = outcomes.iter().rfind(|outcome| outcome.result.is_err());
            let ended = last.map_or(since, |last| last.ended);
            (probe.route, ended.saturating_duration_since(since))
        };
        self.probes.iter().map(of_probe).collect()
    }

    /// The controller manager judges a node by the gaps between its renewals.
    pub(super) fn assert_no_node_was_unready(&self) {
        let mut longest = Duration::ZERO;
        for holder in &self.lease_holders {
            let outcomes = holder.outcomes.lock();
            let renewals = outcomes.iter().filter(|outcome| outcome.result.is_ok());
            let mut times: Vec<Instant> = renewals.map(|outcome| outcome.ended).collect();
            times.push(Instant::now());
            let gaps = times
                .array_windows()
                .map(|[earlier, later]| *later - *earlier);
            let gap = gaps.max().unwrap();
            assert!(
                gap < NODE_GRACE,
                "{} did not renew its Lease for {gap:.1?}: {outcomes:#?}",
                holder.name
            );
            longest = longest.max(gap);
        }
        println!("the longest gap between two renewals was {longest:.1?}");
    }

    pub(super) fn assert_nobody_reached_an_apiserver(&self) {
        let others = self.probes.iter().chain([&self.kube_proxy]);
        let all = self.lease_holders.iter().chain(others);
        let bypassing = all.filter(|session| session.servers.lock().contains(&Server::Apiserver));
        let names: Vec<&str> = bypassing.map(|session| session.name.as_str()).collect();
        assert!(names.is_empty(), "these went past the gateways: {names:?}");
    }

    pub(super) fn assert_no_request_failed(&self) {
        for session in self.lease_holders.iter().chain(&self.probes) {
            let outcomes = session.outcomes.lock();
            let failed = outcomes.iter().filter(|outcome| outcome.result.is_err());
            let failed: Vec<_> = failed.collect();
            assert!(failed.is_empty(), "{} failed: {failed:#?}", session.name);
        }
    }
}

async fn hold_lease(session: Arc<Session>, path: String) {
    let mut latest = None;
    let mut backoff = BACKOFF_MIN;
    loop {
        let renewed = renew(&session, &path, latest).await;
        session.record(&renewed);
        latest = renewed.ok().map(|(_, lease)| lease);
        if latest.is_some() {
            backoff = BACKOFF_MIN;
            sleep(RENEW_EVERY).await;
        } else {
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}

async fn renew(
    session: &Session,
    path: &str,
    latest: Option<Value>,
) -> Result<(Server, Value), ClientError> {
    let mut lease = match latest {
        Some(lease) => lease,
        None => session.send("GET", path, Bytes::new()).await?.1,
    };
    let now = format!("{:.6}", jiff::Timestamp::now());
    lease["spec"] = json!({"holderIdentity": session.name, "renewTime": now});
    session.send("PUT", path, lease.to_string().into()).await
}

/// Follows a collection as an informer does: each watch resumes where the last one ended.
async fn watch(session: Arc<Session>, collection: String, on_change: impl Fn(&Value)) {
    let mut version = "0".to_owned();
    loop {
        let path =
            format!("{collection}&watch=1&allowWatchBookmarks=true&resourceVersion={version}");
        if let Ok((_, response)) = session.open("GET", &path, Bytes::new()).await {
            let mut lines = Lines::of(response);
            while let Some(event) = next_event(&mut lines).await {
                let object = &event["object"];
                if object["code"] == 410 {
                    version.clear();
                }
                if let Some(seen) = object["metadata"]["resourceVersion"].as_str() {
                    seen.clone_into(&mut version);
                }
                if event["type"] == "ADDED" || event["type"] == "MODIFIED" {
                    on_change(object);
                }
            }
        }
        sleep(WATCH_PAUSE).await;
    }
}

async fn next_event(lines: &mut Lines) -> Option<Value> {
    loop {
        // `Lines` gives up on a silent stream, but an informer keeps waiting.
        if let Ok(line) = tokio::time::timeout(RENEW_EVERY, lines.next()).await {
            return serde_json::from_str(&line.ok()??).ok();
        }
    }
}
