//! Namespaces, CRDs and claims are protected by what they hold.

use sluice_core::status::{Refusal, Stage};

use super::*;

const DEFINITIONS: Resource<'static> = Resource {
    group: "apiextensions.k8s.io",
    version: "v1",
    plural: "customresourcedefinitions",
};

/// A guard with one list of its match, and a namespace `shop` with a protected claim `data`.
fn rig(narrow: fn(&mut ScopeSpec) -> &mut Vec<String>, entry: &str) -> Rig {
    let mut guard = spec(RuleSpec::CascadingDelete);
    narrow(&mut guard.scope).push(entry.to_owned());
    let mut rig = Rig::new(&[guard]);
    let resource =
        |name| json!({"name": name, "kind": "", "namespaced": true, "verbs": ["list", "delete"]});
    let resources = json!({"resources": [resource("persistentvolumeclaims"), resource("pods")]});
    rig.cluster.live.insert("/api/v1".to_owned(), resources);
    let data = [critical(object("shop", "data"))];
    rig.cluster
        .list("/api/v1/namespaces/shop/persistentvolumeclaims", &data);
    rig.cluster.list("/apis/example.com/v1/pools", &data);
    rig
}

#[test]
fn a_match_selects_the_contents_and_not_their_container() {
    let spec = json!({"group": "example.com", "names": {"plural": "pools"}, "versions": [{"name": "v1", "served": true}]});
    let definition = with(object("", "pools.example.com"), "spec", spec);
    for (rig, keeps_namespace, keeps_definition) in [
        (
            rig(|it| &mut it.resources, "persistentvolumeclaims"),
            true,
            false,
        ),
        (
            rig(|it| &mut it.resources, "pools.example.com"),
            false,
            true,
        ),
        (rig(|it| &mut it.resources, "-namespaces"), true, true),
        (rig(|it| &mut it.resources, "secrets"), false, false),
        (rig(|it| &mut it.namespaces, "shop"), true, true),
        (rig(|it| &mut it.namespaces, "other"), false, false),
        (rig(|it| &mut it.names, "data"), true, true),
        (rig(|it| &mut it.names, "other"), false, false),
        (rig(|it| &mut it.users, "-admin"), false, false),
    ] {
        let is_kept = |resource, object| rig.delete(resource, object).denial.is_some();
        let shop = object("", "shop");
        assert_eq!(
            (
                is_kept(NAMESPACES, &shop),
                is_kept(DEFINITIONS, &definition)
            ),
            (keeps_namespace, keeps_definition),
            "{:?}",
            rig.guards.guards.first().unwrap().scope
        );
    }
}

#[test]
fn a_denial_names_the_override_first_and_the_label_only_if_the_object_has_it() {
    let rig = rig(|it| &mut it.namespaces, "shop");
    let commands = |namespace: &Value| {
        let message = rig.delete(NAMESPACES, namespace).denial.unwrap().message;
        assert!(!message.contains("admission policy"), "{message}");
        let steps = message.split(", run: ").skip(1);
        Vec::from_iter(steps.map(|step| step.split(". To ").next().unwrap().to_owned()))
    };
    let allow = |action: &str| {
        let cluster = &rig.guards.cluster;
        format!("sluice guard override {cluster} {action} namespaces shop --reason REASON")
    };
    let shop = object("", "shop");
    assert_eq!(commands(&shop), [allow("delete")]);
    let unlabel = allow("update") + " && kubectl label namespaces shop sluice.io/critical-";
    assert_eq!(commands(&critical(shop)), [allow("delete"), unlabel]);
}

#[test]
fn a_running_pod_keeps_its_namespace_and_a_finished_one_does_not() {
    let mut rig = rig(|it| &mut it.names, "-data");
    for (phase, is_kept) in [("Running", true), ("Succeeded", false)] {
        let pod = with(
            critical(object("shop", "job")),
            "status/phase",
            json!(phase),
        );
        rig.cluster.list("/api/v1/namespaces/shop/pods", &[pod]);
        assert_eq!(
            rig.delete(NAMESPACES, &object("", "shop")).denial.is_some(),
            is_kept
        );
    }
}

#[test]
fn a_protected_volume_keeps_its_claim_and_the_claims_namespace() {
    let mut rig = rig(|it| &mut it.resources, "persistentvolumes");
    let volume = with(
        object("", "disk"),
        "spec/claimRef",
        json!({"namespace": "shop", "uid": "uid-plain"}),
    );
    let volume = with(volume, "status/phase", json!("Bound"));
    let claim = |name| with(object("shop", name), "spec/volumeName", json!("disk"));
    for (volume, is_kept) in [(volume.clone(), false), (critical(volume), true)] {
        rig.cluster
            .list("/api/v1/persistentvolumes", std::slice::from_ref(&volume));
        rig.cluster
            .live
            .insert("/api/v1/persistentvolumes/disk".to_owned(), volume);
        assert_eq!(
            rig.delete(CLAIMS, &claim("plain")).denial.is_some(),
            is_kept
        );
        assert_eq!(
            rig.delete(NAMESPACES, &object("", "shop")).denial.is_some(),
            is_kept
        );
        allowed(rig.delete(CLAIMS, &claim("unbound")));
        allowed(rig.delete(NAMESPACES, &object("", "other")));
    }
    let registration = rig.guards.registration("https://sluice", "").to_string();
    assert!(registration.contains("persistentvolumeclaims"));
}

#[test]
fn a_read_that_is_shed_is_no_denial_and_uses_no_override() {
    struct Overloaded;

    fn shed<T>() -> Result<T, ReadError> {
        let code = http::StatusCode::TOO_MANY_REQUESTS;
        let refusal = Refusal::new(Stage::Limit, code, "TooManyRequests", "shed");
        Err(ReadError::Shed(Box::new(refusal)))
    }

    impl Reader for Overloaded {
        async fn get(&self, _: sluice_kube::Path) -> Result<Option<Value>, ReadError> {
            shed()
        }

        async fn page(&self, _: &List, _: &str) -> Result<Page, ReadError> {
            shed()
        }

        fn snapshot(&self, _: Resource<'_>) -> Option<Box<dyn Snapshot>> {
            None
        }
    }

    let rig = Rig::new(&[spec(RuleSpec::CascadingDelete)]);
    rig.grant("namespaces", "shop");
    let shop = object("", "shop");
    let op = operation(Action::Delete, NAMESPACES, &shop, &rig.user);
    let deletion = Deletion::new(&op, std::slice::from_ref(&shop));
    let outcome = rig.guards.examine_deletion(deletion, &Overloaded, rig.now);
    assert_eq!(outcome.now_or_never().unwrap().err().unwrap().code, 429);
    assert!(rig.guards.has_override(&op, rig.now));
    assert_eq!(rig.guards.status().remove(0).denied, 0);
}
