//! The limits that nodes and pods lead to.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_policy::overload::ControlPlaneLimits;
use sluice_policy::overload::MemoryLimit::{self, Configured, Derived, SharedWithEtcd};

use super::host::{CONTROL_PLANE_LABEL, Host};
use super::limits::{Known, ReadError, Source, Sources, derive};
use super::objects::Pod;

const GIB: u64 = 1 << 30;
const FIRST: &str = "10.0.0.1:6443";
const SECOND: &str = "10.0.0.2:6443";

fn node(number: u8) -> Value {
    json!({
        "metadata": {"name": format!("cp-{number}"), "labels": {CONTROL_PLANE_LABEL: ""}},
        "status": {
            "addresses": [{"address": format!("10.0.0.{number}")}, {"address": "cp"}],
            "capacity": {"memory": "17Gi"},
            "allocatable": {"memory": "16777216Ki"},
        },
    })
}

/// `object` with one field set.
fn with(mut object: Value, pointer: &str, value: Value) -> Value {
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    let parent = object.pointer_mut(parent).unwrap().as_object_mut().unwrap();
    parent.insert(key.to_owned(), value);
    object
}

fn mirror(component: &str, number: u8, flags: &[&str]) -> Value {
    let node = format!("cp-{number}");
    json!({
        "metadata": {
            "name": format!("{component}-{node}"),
            "namespace": "kube-system",
            "annotations": {"kubernetes.io/config.mirror": "0"},
            "ownerReferences": [{"kind": "Node", "name": node}],
        },
        "spec": {"nodeName": node, "containers": [{
            "name": component, "command": [component], "args": flags,
            "resources": {"requests": {"memory": "100Mi"}},
        }]},
    })
}

fn apiserver(number: u8, limit: &str) -> Value {
    let pod = mirror("kube-apiserver", number, &[]);
    let pointer = "/spec/containers/0/resources/limits";
    with(pod, pointer, json!({"memory": limit}))
}

fn hosts(nodes: &[Value], pods: &[Value]) -> Vec<Host> {
    let pods: Vec<Pod> = serde_json::from_value(json!(pods)).unwrap();
    let host = |node: &Value| Host::new(&serde_json::from_value(node.clone()).unwrap(), &pods);
    nodes.iter().filter_map(host).collect()
}

fn known(nodes: &[Value], pods: &[Value]) -> Known {
    let mut known = Known::default();
    known.record(Ok(hosts(nodes, pods)));
    known
}

fn sources(memory_limit: Source, etcd_quota: Source) -> Sources {
    Sources {
        memory_limit,
        etcd_quota,
        print_rbac: "print".to_owned(),
    }
}

/// Each endpoint is named by the addresses that it resolves to, with commas between them.
fn limits_with(sources: &Sources, known: &mut Known, endpoints: &[&str]) -> ControlPlaneLimits {
    let urls: Vec<Arc<str>> = endpoints.iter().copied().map(Arc::from).collect();
    for url in &urls {
        let addresses = url.split(',').map(|address| address.parse().unwrap());
        known.addresses.insert(Arc::clone(url), addresses.collect());
    }
    derive(sources, known, &urls)
}

fn limits(known: &mut Known, endpoints: &[&str]) -> ControlPlaneLimits {
    let sources = sources(Source::MirrorPods, Source::MirrorPods);
    limits_with(&sources, known, endpoints)
}

/// The limit of the apiserver on one node with these pods.
fn limit_of(pods: &[Value]) -> Option<MemoryLimit> {
    let limits = limits(&mut known(&[node(1)], pods), &[FIRST]);
    limits.memory.get(FIRST).copied()
}

fn quota_of(pods: &[Value]) -> Option<u64> {
    limits(&mut known(&[node(1), node(2)], pods), &[FIRST]).etcd_quota
}

#[track_caller]
fn assert_note(limits: &ControlPlaneLimits, parts: &[&str]) {
    let has_parts = |note: &String| parts.iter().all(|part| note.contains(part));
    assert!(limits.notes.iter().any(has_parts), "{:?}", limits.notes);
}

#[test]
fn each_endpoint_gets_the_limit_of_its_own_pod() {
    let pods = [
        apiserver(1, "4Gi"),
        apiserver(2, "8Gi"),
        mirror("etcd", 1, &[]),
    ];
    let expected = ControlPlaneLimits {
        memory: [
            (FIRST.into(), Derived(4 * GIB)),
            (SECOND.into(), Derived(8 * GIB)),
        ]
        .into(),
        etcd_quota: Some(2 * GIB),
        request_timeout: None,
        notes: Vec::new(),
    };
    let mut known = known(&[node(1), node(2)], &pods);
    assert_eq!(limits(&mut known, &[FIRST, SECOND]), expected);
}

#[test]
fn limit_may_be_the_pods_and_is_at_most_the_nodes_memory() {
    let resources = json!({"limits": {"memory": "3Gi"}});
    let of_pod = with(apiserver(1, "0"), "/spec/resources", resources);
    assert_eq!(limit_of(&[of_pod]), Some(Derived(3 * GIB)));
    assert_eq!(limit_of(&[apiserver(1, "64Gi")]), Some(Derived(16 * GIB)));
}

#[test]
fn apiserver_without_a_limit_gets_its_node_whatever_others_request() {
    let container = json!({"resources": {"requests": {"memory": "15Gi"}}});
    let spec = json!({"nodeName": "cp-1", "containers": [container]});
    let other = json!({"spec": spec, "status": {"phase": "Running"}});
    let mut pods = vec![mirror("kube-apiserver", 1, &[]), other];
    assert_eq!(limit_of(&pods), Some(Derived(16 * GIB)));
    pods.push(mirror("etcd", 1, &[]));
    assert_eq!(limit_of(&pods), Some(SharedWithEtcd(16 * GIB)));

    let unreported = with(node(1), "/status", json!({}));
    let limits = limits(&mut known(&[unreported], &pods), &[FIRST]);
    assert!(limits.memory.is_empty());
    assert_note(&limits, &[FIRST, "node cp-1", "apiserverMemory.limit"]);
}

#[test]
fn longest_request_timeout_counts() {
    let pods = [
        mirror("kube-apiserver", 1, &["--request-timeout=2m30s"]),
        mirror("kube-apiserver", 2, &["--request-timeout", "90s"]),
    ];
    let limits = limits(&mut known(&[node(1), node(2)], &pods), &[FIRST]);
    assert_eq!(limits.request_timeout, Some(Duration::from_secs(150)));
}

#[test]
fn quota_comes_from_the_flag_the_variable_or_the_default() {
    for (flags, quota) in [
        (&["--quota-backend-bytes=8589934592"][..], Some(8 * GIB)),
        (&["-quota-backend-bytes", "1073741824"], Some(GIB)),
        (
            &["--quota-backend-bytes=1", "--quota-backend-bytes=2"],
            Some(2),
        ),
        (&["--quota-backend-bytes=0"], Some(2 * GIB)),
        (&["--quota-backend-bytes-other=1"], Some(2 * GIB)),
        (&["--quota-backend-bytes=-1"], None),
        (&["--quota-backend-bytes=010"], None),
        (&["--quota-backend-bytes=$(QUOTA)"], None),
        (&["--quota-backend-bytes=1", "--config-file", "a"], None),
    ] {
        assert_eq!(quota_of(&[mirror("etcd", 1, flags)]), quota, "{flags:?}");
    }
    let quota_with = |field: &str, value: Value| {
        let pointer = format!("/spec/containers/0/{field}");
        quota_of(&[with(mirror("etcd", 1, &[]), &pointer, value)])
    };
    let variable = |name: &str| json!([{"name": name, "value": "1073741824"}]);
    let quota = variable("ETCD_QUOTA_BACKEND_BYTES");
    assert_eq!(quota_with("env", quota), Some(GIB));
    assert_eq!(quota_with("env", variable("ETCD_CONFIG_FILE")), None);
    assert_eq!(quota_with("command", json!(["/bin/etcd"])), Some(2 * GIB));
    assert_eq!(quota_with("command", json!(["sh", "-c", "etcd"])), None);
}

#[test]
fn smallest_quota_counts_if_all_are_known() {
    let first = mirror("etcd", 1, &["--quota-backend-bytes=8589934592"]);
    let pods = [first.clone(), mirror("etcd", 2, &[])];
    assert_eq!(quota_of(&pods), Some(2 * GIB));
    let pods = [first, mirror("etcd", 2, &["--config-file=a"])];
    let limits = limits(&mut known(&[node(1), node(2)], &pods), &[FIRST]);
    assert_eq!(limits.etcd_quota, None);
    assert_note(&limits, &["from a file", "etcd.quota"]);
}

#[test]
fn etcd_that_the_apiservers_do_not_use_is_ignored() {
    let etcd = mirror("etcd", 1, &["--listen-client-urls=https://a,https://b"]);
    let using = |flag| [mirror("kube-apiserver", 1, &[flag]), etcd.clone()];
    assert_eq!(quota_of(&using("--etcd-servers=https://b")), Some(2 * GIB));
    assert_eq!(quota_of(&using("--etcd-servers=https://c")), None);
}

#[test]
fn mirror_pods_of_an_ordinary_node_count_for_nothing() {
    let worker = with(node(1), "/metadata/labels", json!({}));
    let pods = [apiserver(1, "1Gi"), mirror("etcd", 1, &[])];
    let limits = limits(&mut known(&[worker, node(2)], &pods), &[FIRST]);
    assert!(limits.memory.is_empty() && limits.etcd_quota.is_none());
    assert_note(&limits, &["mirror pod of kube-apiserver"]);
    assert_note(&limits, &["mirror pod of etcd"]);
}

#[test]
fn ordinary_pod_with_a_mirror_annotation_counts_for_nothing() {
    let replica_set = json!([{"kind": "ReplicaSet", "name": "cp-1"}]);
    for (pointer, value) in [
        ("/metadata/namespace", json!("tenant")),
        ("/metadata/name", json!("kube-apiserver-a")),
        ("/metadata/annotations", json!({})),
        ("/metadata/ownerReferences", replica_set),
        ("/spec/serviceAccountName", json!("default")),
    ] {
        let forged = with(apiserver(1, "1Gi"), pointer, value.clone());
        assert_eq!(
            limit_of(&[apiserver(1, "4Gi"), forged]),
            Some(Derived(4 * GIB))
        );
        let forged = with(mirror("etcd", 1, &[]), pointer, value);
        assert_eq!(quota_of(&[forged]), None, "{pointer}");
    }
}

#[test]
fn endpoint_must_lead_to_one_apiserver() {
    let annotations = json!({
        "kubernetes.io/config.mirror": "0",
        "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint": "[fd00::2]:8443",
    });
    let flags = ["--advertise-address=10.1.0.3", "--secure-port=443"];
    let pods = [
        apiserver(1, "4Gi"),
        with(apiserver(2, "8Gi"), "/metadata/annotations", annotations),
        mirror("kube-apiserver", 3, &flags),
        apiserver(4, "4Gi"),
    ];
    let mut known = known(&[1, 2, 3, 4].map(node), &pods);
    for (endpoint, limit) in [
        ("[fd00::1]:6443,10.0.0.1:6443", Some(4 * GIB)),
        ("[fd00::2]:8443", Some(8 * GIB)),
        ("10.0.0.2:8443", Some(8 * GIB)),
        ("10.1.0.3:443", Some(16 * GIB)),
        (SECOND, None),
        ("10.0.0.100:6443", None),
        ("127.0.0.1:6443", None),
        ("10.0.0.1:6443,10.0.0.4:6443", None),
    ] {
        let limits = limits(&mut known, &[endpoint]);
        assert_eq!(
            limits.memory.get(endpoint).copied(),
            limit.map(Derived),
            "{endpoint}"
        );
        let is_noted = limits.notes.iter().any(|note| note.contains(endpoint));
        assert_eq!(is_noted, limit.is_none(), "{endpoint}");
    }
}

#[test]
fn apiservers_that_share_an_address_have_no_limit() {
    let successor = with(node(1), "/metadata/name", json!("cp-2"));
    let pods = [apiserver(1, "4Gi"), apiserver(2, "8Gi")];
    let limits = limits(&mut known(&[node(1), successor], &pods), &[FIRST]);
    assert!(limits.memory.is_empty());
    assert_note(&limits, &[FIRST, "one apiserver alone"]);
}

#[test]
fn only_endpoint_of_a_single_node_needs_no_matching_address() {
    let mut known = known(&[node(1)], &[apiserver(1, "4Gi")]);
    let balancer = "10.0.0.100:443";
    assert_eq!(limits(&mut known, &[balancer]).memory.len(), 1);
    assert!(limits(&mut known, &[balancer, SECOND]).memory.is_empty());
}

#[test]
fn keys_override_the_mirror_pods() {
    let pods = [mirror("kube-apiserver", 1, &[]), mirror("etcd", 1, &[])];
    let mut known = known(&[node(1)], &pods);
    let quota = sources(Source::MirrorPods, Source::Key(6 * GIB));
    let limits = limits_with(&quota, &mut known, &[FIRST]);
    assert_eq!(limits.memory.get(FIRST), Some(&SharedWithEtcd(16 * GIB)));

    let expected = ControlPlaneLimits {
        memory: [
            (FIRST.into(), Configured(GIB)),
            (SECOND.into(), Configured(GIB)),
        ]
        .into(),
        ..ControlPlaneLimits::default()
    };
    let limit = sources(Source::Key(GIB), Source::Unneeded);
    assert_eq!(limits_with(&limit, &mut known, &[FIRST, SECOND]), expected);
    let off = sources(Source::Unneeded, Source::Unneeded);
    let limits = limits_with(&off, &mut known, &[FIRST]);
    assert_eq!(limits, ControlPlaneLimits::default());
}

#[test]
fn failed_reads_keep_the_limits_until_one_succeeds() {
    let etcd = mirror("etcd", 1, &[]);
    let mut known = known(&[node(1)], &[apiserver(1, "4Gi"), etcd.clone()]);
    let before = limits(&mut known, &[FIRST]);
    let timeout = || ReadError::from(sluice_kube::Error::Timeout(Duration::from_secs(10)));
    known.record(Err(timeout()));
    assert_eq!(limits(&mut known, &[FIRST]), before);
    known.record(Err(timeout()));
    let stale = limits(&mut known, &[FIRST]);
    assert_eq!(stale.memory, before.memory);
    assert_eq!(stale.etcd_quota, before.etcd_quota);
    assert_note(&stale, &["out of date", "no response"]);

    known.record(Ok(hosts(&[node(1)], &[apiserver(1, "6Gi"), etcd])));
    let changed = limits(&mut known, &[FIRST]);
    assert_eq!(changed.memory.get(FIRST), Some(&Derived(6 * GIB)));
    assert!(changed.notes.is_empty());
}

#[test]
fn second_denial_leaves_only_a_note() {
    let pods = [apiserver(1, "4Gi"), mirror("etcd", 1, &[])];
    let mut known = known(&[node(1)], &pods);
    known.record(Err(ReadError::Forbidden("get /metrics")));
    assert_eq!(limits(&mut known, &[FIRST]).memory.len(), 1);
    known.record(Err(ReadError::Forbidden("get /metrics")));
    let limits = limits(&mut known, &[FIRST]);
    assert!(limits.memory.is_empty() && limits.etcd_quota.is_none());
    assert_note(&limits, &["may not get /metrics", "print | kubectl apply"]);
}
