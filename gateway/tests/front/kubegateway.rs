//! Rules in KubeGateway's format, in the cases that KubeGateway itself gets wrong.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method};
use sluice_core::context::Connection;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_gateway::RoutingSnapshot;
use sluice_gateway::control::{Control, ControlHandle, ControlOptions, Reloaded};
use sluice_policy::authn::{
    Authenticator, AuthenticatorOptions, Impersonation, ReviewFuture, Reviewer,
};
use sluice_policy::rules::{ClientRequest, Entry, LiveState};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::rig::{Authority, until};

const PROCESS: &str = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: { address: 127.0.0.1:0, tls: { certFile: server.crt, keyFile: server.key } }
rulesDir: rules
";

/// A gateway's active configuration, with KubeGateway's objects in its rules folder.
struct InForce {
    dir: tempfile::TempDir,
    object: String,
    published: Arc<ArcSwap<RoutingSnapshot>>,
    handle: ControlHandle,
    _stop: DropGuard,
}

impl InForce {
    /// The cluster `c1.example` with these schemas and policies, both on one line each.
    async fn new(schemas: &str, policies: &str) -> InForce {
        let authority = Authority::new();
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("rules")).unwrap();
        fs::write(at("gateway.yaml"), PROCESS).unwrap();
        fs::write(at("server.crt"), &authority.server.certificate_pem).unwrap();
        fs::write(at("server.key"), &authority.server.key_pem).unwrap();
        let data = |pem: &[u8]| STANDARD.encode(pem);
        let object = format!(
            "apiVersion: proxy.kubegateway.io/v1alpha1\nkind: UpstreamCluster\n\
             metadata: {{ name: c1.example, annotations: {{ NOTES }} }}\nspec:\n  \
             servers: [{{ endpoint: https://127.0.0.1:1 }}]\n  \
             clientConfig: {{ caData: {ca}, certData: {cert}, keyData: {key} }}\n  \
             secureServing: {{ clientCAData: {ca}, certData: {shown}, keyData: {secret} }}\n  \
             flowControl: {{ flowControlSchemas: [SCHEMAS] }}\n  dispatchPolicies: [POLICIES]\n",
            ca = data(authority.ca_pem.as_bytes()),
            cert = data(authority.client_pem.as_bytes()),
            key = data(authority.client_key_pem.as_bytes()),
            shown = data(&authority.server.certificate_pem),
            secret = data(&authority.server.key_pem),
        );
        let text = filled(&object, "", schemas, policies);
        fs::write(at("rules/c1.yaml"), text).unwrap();
        let loaded = sluice_config::load(&at("gateway.yaml"))
            .unwrap_or_else(|faults| panic!("{}", faults.render()));
        let live = LiveState::new(clock::now(), 1);
        let options = ControlOptions {
            poll: Duration::from_secs(3600),
            ..ControlOptions::default()
        };
        let opened =
            tokio::task::spawn_blocking(move || Control::open(loaded, &live, None, options));
        let control = opened.await.unwrap().unwrap();
        let published = control.snapshot();
        let stop = CancellationToken::new();
        InForce {
            dir,
            object,
            published,
            handle: control.spawn(stop.clone()),
            _stop: stop.drop_guard(),
        }
    }

    /// Applies another version, or returns the error. The watch on the folder may have applied it
    /// first.
    async fn apply(&self, notes: &str, schemas: &str, policies: &str) -> Result<(), String> {
        let text = filled(&self.object, notes, schemas, policies);
        write_whole(&self.dir.path().join("rules/c1.yaml"), &text);
        match self.handle.reload().await.unwrap() {
            Reloaded::Applied(_) | Reloaded::Unchanged(_) => Ok(()),
            Reloaded::Refused(why) => Err(why),
        }
    }

    fn generation(&self) -> u64 {
        self.published.load().generation
    }

    /// The rule that matches a request, or the status code with which it is rejected.
    fn decides(&self, request: (Method, &str), user: &UserInfo) -> Result<String, u16> {
        self.decides_at(request, user, clock::now())
    }

    /// No bucket refills between calls with the same `now`.
    fn decides_at(
        &self,
        (method, path): (Method, &str),
        user: &UserInfo,
        now: Instant,
    ) -> Result<String, u16> {
        let snapshot = self.published.load_full();
        let route = snapshot.route(None, Some("c1.example:6443")).unwrap();
        let info = RequestInfo::parse(&method, &path.parse().unwrap(), &HeaderMap::new()).unwrap();
        let entry = route.flows.enter(&ClientRequest::new(&info, user), now);
        let admission = match entry.map_err(|rejected| rejected.refusal.code.as_u16())? {
            Entry::Admitted(admission) => admission,
            Entry::Waiting(waiting) => return Err(waiting.give_up(now).refusal.code.as_u16()),
        };
        let rule = admission.rule().map(ToString::to_string);
        Ok(rule.unwrap_or_else(|| "none".to_owned()))
    }
}

fn filled(object: &str, notes: &str, schemas: &str, policies: &str) -> String {
    object
        .replace("NOTES", notes)
        .replace("SCHEMAS", schemas)
        .replace("POLICIES", policies)
}

/// Writes a file atomically, so that no reader sees a part of it.
fn write_whole(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

fn user(name: &str, groups: &[&str]) -> UserInfo {
    UserInfo {
        name: name.to_owned(),
        groups: groups.iter().map(|group| (*group).to_owned()).collect(),
        ..UserInfo::default()
    }
}

const PODS: (Method, &str) = (Method::GET, "/api/v1/namespaces/n/pods");
const DEPLOYMENTS: (Method, &str) = (Method::GET, "/apis/apps/v1/deployments");
const SERVICES: (Method, &str) = (Method::GET, "/api/v1/services");
const VERSION: (Method, &str) = (Method::GET, "/version");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inverted_rules_exclude_their_entries() {
    let rules = InForce::new(
        "",
        "{ rules: [{ verbs: ['*'], apiGroups: ['*'], resources: ['-pods', '-deployments'] }] }, \
         { rules: [{ verbs: ['*'], apiGroups: ['*'], resources: ['*'] }] }",
    )
    .await;
    let alice = user("alice", &[]);
    for (request, policy) in [(PODS, 2), (DEPLOYMENTS, 2), (SERVICES, 1)] {
        let expected = format!("c1.example/policy-{policy}-rule-1");
        assert_eq!(rules.decides(request, &alice), Ok(expected));
    }
    let all = "verbs: ['*'], apiGroups: ['*'], resources: ['*']";
    let groups = format!("{{ rules: [{{ {all}, userGroups: ['-system:nodes'] }}] }}");
    let nodes = format!("{groups}, {{ rules: [{{ {all}, users: ['-system:node:*'] }}] }}");
    rules.apply("", "", &nodes).await.unwrap();
    let node = user("system:node:n1", &["system:nodes", "system:authenticated"]);
    let named = user("system:node:n1", &["system:authenticated"]);
    let other = user("alice", &["system:nodes", "system:authenticated"]);
    assert_eq!(
        rules.decides(PODS, &node),
        Err(403),
        "neither policy is about it"
    );
    let first = Ok("c1.example/policy-1-rule-1".to_owned());
    assert_eq!(rules.decides(PODS, &named), first);
    let second = Ok("c1.example/policy-2-rule-1".to_owned());
    assert_eq!(rules.decides(PODS, &other), second);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_matching_policy_applies_and_unmatched_requests_get_403() {
    let rules = InForce::new(
        "{ name: s, tokenBucket: { qps: 1, burst: 1 } }",
        "{ flowControlSchemaName: s, rules: [{ verbs: [list], apiGroups: [''], resources: [secrets] }] }, \
         { rules: [{ verbs: [get, list], apiGroups: ['*'], resources: ['*'] }] }",
    )
    .await;
    let alice = user("alice", &[]);
    let secrets = (Method::GET, "/api/v1/secrets");
    let one = (Method::GET, "/api/v1/namespaces/n/secrets/s");
    let by = |number| Ok(format!("c1.example/policy-{number}-rule-1"));
    let now = clock::now();
    assert_eq!(rules.decides_at(secrets.clone(), &alice, now), by(1));
    assert_eq!(rules.decides_at(secrets, &alice, now), Err(429));
    assert_eq!(rules.decides(one, &alice), by(2));
    assert_eq!(rules.decides((Method::DELETE, PODS.1), &alice), Err(403));
    assert_eq!(rules.decides(VERSION, &alice), Err(403));
}

/// Policies of one schema and rules of one policy have one bucket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_with_the_same_schema_share_one_limit() {
    let rules = InForce::new(
        "{ name: s, tokenBucket: { qps: 2, burst: 2 } }",
        "{ flowControlSchemaName: s, rules: [{ verbs: ['*'], apiGroups: [''], resources: [pods] }, \
         { verbs: ['*'], apiGroups: [apps], resources: [deployments] }] }, \
         { flowControlSchemaName: s, rules: [{ verbs: ['*'], apiGroups: [''], resources: [services] }] }",
    )
    .await;
    let alice = user("alice", &[]);
    let bob = user("bob", &[]);
    let now = clock::now();
    assert!(rules.decides_at(PODS, &alice, now).is_ok());
    assert!(rules.decides_at(DEPLOYMENTS, &bob, now).is_ok());
    assert_eq!(rules.decides_at(SERVICES, &alice, now), Err(429));
    // Changing the size keeps the same bucket.
    let policies = "{ flowControlSchemaName: s, rules: [{ verbs: ['*'], apiGroups: [''], resources: ['*'] }] }";
    let schemas = "{ name: s, tokenBucket: { qps: 3, burst: 3 } }";
    rules.apply("", schemas, policies).await.unwrap();
    let passed = (0..3)
        .filter(|_| rules.decides_at(PODS, &alice, now).is_ok())
        .count();
    assert_eq!(passed, 0, "after a resize");
}

/// The number of reloads in the consistency test: enough for two readers to meet every step of one.
const VERSIONS: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn request_sees_one_consistent_version_during_reloads() {
    let version = |name: &str, before: &str| {
        (
            format!("{{ name: {name}, tokenBucket: {{ qps: 1000000, burst: 1000000 }} }}"),
            format!(
                "{before}{{ flowControlSchemaName: {name}, rules: [{{ verbs: ['*'], \
                 apiGroups: ['*'], resources: ['*'], nonResourceURLs: ['*'] }}] }}"
            ),
        )
    };
    let nobody = "{ rules: [{ verbs: ['*'], nonResourceURLs: ['/x'], users: [nobody] }] }, ";
    let versions = [version("a", ""), version("b", nobody)];
    let decided = ["c1.example/policy-1-rule-1", "c1.example/policy-2-rule-1"];
    let rules = Arc::new(InForce::new(&versions[0].0, &versions[0].1).await);
    let done = Arc::new(AtomicBool::new(false));
    let judged = Arc::new(AtomicUsize::new(0));
    let mut readers = Vec::new();
    for _ in 0..2 {
        let rules = Arc::clone(&rules);
        let done = Arc::clone(&done);
        let judged = Arc::clone(&judged);
        readers.push(tokio::task::spawn_blocking(move || {
            let alice = user("alice", &[]);
            let mut last = 0;
            while !done.load(Ordering::Relaxed) {
                let generation = rules.generation();
                assert!(generation >= last, "{generation} after {last}");
                last = generation;
                let rule = rules.decides(PODS, &alice).unwrap();
                assert!(decided.contains(&rule.as_str()), "{rule}");
                judged.fetch_add(1, Ordering::Relaxed);
                std::thread::yield_now();
            }
        }));
    }
    for number in 1..=VERSIONS {
        let before = judged.load(Ordering::Relaxed);
        until(|| judged.load(Ordering::Relaxed) > before).await;
        let (schemas, policies) = &versions[number % 2];
        rules.apply("", schemas, policies).await.unwrap();
        let rule = rules.decides(PODS, &user("alice", &[]));
        assert_eq!(rule, Ok(decided[number % 2].to_owned()));
        // No part of a version with one error is applied.
        let why = rules.apply("", "", policies).await.unwrap_err();
        assert!(why.contains("is not a defined schema"), "{why}");
    }
    done.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deny_all_requests_stops_however_the_feature_gate_is_removed() {
    let policies =
        "{ rules: [{ verbs: ['*'], apiGroups: ['*'], resources: ['*'], nonResourceURLs: ['*'] }] }";
    let rules = InForce::new("", policies).await;
    let alice = user("alice", &[]);
    let gates = "proxy.kubegateway.io/feature-gates";
    for (on, off) in [
        (
            format!("{gates}: DenyAllRequests=true, a: b"),
            "a: b".to_owned(),
        ),
        (
            format!("{gates}: DenyAllRequests=true"),
            format!("{gates}: Tracing=true"),
        ),
        (format!("{gates}: DenyAllRequests=true"), String::new()),
    ] {
        rules.apply(&on, "", policies).await.unwrap();
        assert_eq!(rules.decides(PODS, &alice), Err(429));
        assert_eq!(rules.decides(VERSION, &alice), Err(429));
        rules.apply(&off, "", policies).await.unwrap();
        assert!(rules.decides(PODS, &alice).is_ok(), "{off:?}");
    }
}

/// Allows every access review.
struct Yes;

impl Reviewer for Yes {
    fn post(&self, _path: &'static str, _review: Bytes) -> ReviewFuture<'_> {
        let yes = Bytes::from_static(br#"{"status":{"allowed":true}}"#);
        Box::pin(async move { Ok(yes) })
    }
}

async fn refused_with(line: (&'static str, &'static str)) -> u16 {
    let authenticator = Authenticator::new(AuthenticatorOptions {
        impersonation: Some(Impersonation::new(Arc::new(Yes))),
        anonymous: true,
        ..AuthenticatorOptions::default()
    });
    let address = "127.0.0.1:1".parse().unwrap();
    let connection = Connection::new(address, address, clock::now());
    let mut headers = HeaderMap::new();
    headers.insert(HeaderName::from_static(line.0), line.1.parse().unwrap());
    let now = Duration::from_secs(1_800_000_000);
    let info = RequestInfo::parse(&PODS.0, &PODS.1.parse().unwrap(), &headers).unwrap();
    let known = authenticator
        .authenticate_from(address.ip(), &connection, (&info, &headers), now)
        .await;
    known.map_or_else(|refusal| refusal.code.as_u16(), |_| 200)
}

#[tokio::test]
async fn impersonated_uid_without_a_user_gets_400() {
    assert_eq!(refused_with(("impersonate-uid", "0")).await, 400);
}

#[tokio::test]
async fn impersonated_group_or_extra_without_a_user_gets_400() {
    assert_eq!(
        refused_with(("impersonate-group", "system:masters")).await,
        400
    );
    assert_eq!(refused_with(("impersonate-extra-scopes", "all")).await, 400);
}
