//! The permissions that each feature needs. The same list is checked against the cluster and printed
//! as RBAC objects, so the two cannot differ.

use std::collections::BTreeSet;
use std::fmt;

use futures_util::future::join_all;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use sluice_kube::{Attributes, Error};

use super::{Finding, Needs};
use crate::direct_api::Api;
use crate::publish::manifest;

const RBAC: &str = "rbac.authorization.k8s.io";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Stand for `*` in the impersonation rule: every identity that the gateway forwards has these.
const IMPERSONATED: [&str; 2] = [
    "uids",
    "userextras/authentication.kubernetes.io/credential-id",
];

const AUTOMATIC_CACHE: &str = "sluice-cache-automatic";

/// The user whose bindings have no suffix.
const USUAL_USER: &str = "sluice-gateway";

/// Whether the rules of a role depend on the configuration.
fn has_own_rules(role: &Role) -> bool {
    let mut rules = role.rules.iter();
    match role.name {
        "sluice-cache" => true,
        "sluice-gateway" => {
            rules.any(|it| it.resource.starts_with('/') && it.resource != "/readyz")
        }
        "sluice-guard-state" => rules.any(|it| it.name != "sluice-guards"),
        _ => false,
    }
}

/// Objects that can differ between two sites of one cluster are named after what differs, so that
/// applying those of one site never takes a permission from another.
fn with_digest(name: &str, content: &str) -> String {
    let digest = hex::encode(Sha256::digest(content));
    format!("{name}-{digest:.8}")
}

fn for_user(name: &str, user: &str) -> String {
    match user {
        USUAL_USER => name.to_owned(),
        _ => with_digest(name, user),
    }
}

fn metadata(name: &str, namespace: &str) -> Value {
    let labels = json!({"app.kubernetes.io/part-of": "sluice"});
    match namespace {
        "" => json!({"name": name, "labels": labels}),
        _ => json!({"name": name, "namespace": namespace, "labels": labels}),
    }
}

/// The permissions of one feature.
#[derive(PartialEq)]
pub(crate) struct Role {
    name: &'static str,
    purpose: &'static str,
    /// Empty for a ClusterRole.
    namespace: String,
    rules: Vec<Rule>,
    /// False if a narrower grant may be enough.
    is_required: bool,
}

#[derive(PartialEq)]
struct Rule {
    verbs: &'static [&'static str],
    group: String,
    /// A resource, or a path that starts with a slash.
    resource: String,
    /// Empty for all objects.
    name: String,
}

impl Rule {
    fn reviewed_resources(&self) -> Vec<&str> {
        match (self.group.as_str(), self.resource.as_str()) {
            (AUTHENTICATION, "*") => IMPERSONATED.to_vec(),
            (_, resource) => vec![resource],
        }
    }

    fn gets_everything(&self) -> bool {
        self.resource == "*" && self.verbs.contains(&"get")
    }
}

fn rule(verbs: &'static [&'static str], group: &str, resource: &str) -> Rule {
    named(verbs, group, resource, "")
}

fn named(verbs: &'static [&'static str], group: &str, resource: &str, name: &str) -> Rule {
    Rule {
        verbs,
        group: group.to_owned(),
        resource: resource.to_owned(),
        name: name.to_owned(),
    }
}

impl Role {
    fn new(name: &'static str, purpose: &'static str, rules: Vec<Rule>) -> Self {
        Role {
            name,
            purpose,
            namespace: String::new(),
            rules,
            is_required: true,
        }
    }

    fn required_if(mut self, is_required: bool) -> Self {
        self.is_required = is_required;
        self
    }

    fn within(self, namespace: &str) -> Self {
        let namespace = namespace.to_owned();
        Role { namespace, ..self }
    }

    pub(crate) fn gateway(health_path: &str) -> Self {
        let path = health_path.split('?').next().unwrap_or_default();
        let rules = vec![
            rule(&["create"], AUTHENTICATION, "tokenreviews"),
            rule(&["create"], "authorization.k8s.io", "subjectaccessreviews"),
            rule(&["get"], "", path),
        ];
        Role::new("sluice-gateway", "reviews and health checks", rules)
    }

    pub(crate) fn impersonation() -> Self {
        let verbs = &["impersonate"];
        let rules = ["users", "groups", "serviceaccounts"].map(|it| rule(verbs, "", it));
        let mut rules = Vec::from(rules);
        rules.push(rule(verbs, AUTHENTICATION, "*"));
        Role::new("sluice-impersonates", "forwarding requests", rules)
    }

    pub(crate) fn request_headers() -> Self {
        let name = "extension-apiserver-authentication";
        let rules = vec![named(&["get"], "", "configmaps", name)];
        let purpose = "removing the identity headers that the apiservers trust";
        Role::new("sluice-request-headers", purpose, rules)
            .within("kube-system")
            .required_if(false)
    }

    pub(crate) fn published_cas() -> Self {
        let names = ["extension-apiserver-authentication", "kube-root-ca.crt"];
        let rules = names.map(|name| named(&["get"], "", "configmaps", name));
        let purpose = "noticing a CA rotation";
        Role::new("sluice-published-cas", purpose, rules.into())
            .within("kube-system")
            .required_if(false)
    }

    pub(crate) fn signing_keys(is_required: bool) -> Self {
        let rules = vec![rule(&["get"], "", "/openid/v1/jwks")];
        let purpose = "verifying service account tokens";
        Role::new("sluice-signing-keys", purpose, rules).required_if(is_required)
    }

    /// Each resource is `plural` or `plural.group`.
    pub(crate) fn cache<'a>(resources: impl Iterator<Item = &'a str>) -> Self {
        let rules = resources.map(|resource| {
            let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
            rule(&["list", "watch"], group, plural)
        });
        Role::new("sluice-cache", "the watch cache", rules.collect())
    }

    /// Only a wildcard covers resources that are installed later. Narrower grants work too.
    pub(crate) fn automatic_cache() -> Self {
        let rules = vec![rule(&["list", "watch"], "*", "*")];
        Role::new(AUTOMATIC_CACHE, "caching any busy resource", rules).required_if(false)
    }

    /// Without it the cache still serves the built-in groups.
    pub(crate) fn api_services() -> Self {
        let rules = vec![
            rule(&["list", "watch"], "apiregistration.k8s.io", "apiservices"),
            rule(
                &["list"],
                "apiextensions.k8s.io",
                "customresourcedefinitions",
            ),
        ];
        Role::new(
            "sluice-cache-apiservices",
            "caching custom resources",
            rules,
        )
        .required_if(false)
    }

    /// Without it the cache authorizes every read with a review.
    pub(crate) fn local_authorization() -> Self {
        let kinds = [
            "roles",
            "rolebindings",
            "clusterroles",
            "clusterrolebindings",
        ];
        let rules = kinds.map(|it| rule(&["list", "watch"], RBAC, it));
        let purpose = "authorizing cached reads locally";
        Role::new("sluice-cache-authorization", purpose, rules.into())
    }

    /// Without it the cache authorizes every read with a review.
    pub(crate) fn flags() -> Self {
        let rules = vec![rule(&["get"], "", "/flagz")];
        Role::new("sluice-flags", "checking the apiservers' flags", rules)
    }

    pub(crate) fn guards(cover_all_resources: bool) -> Self {
        let rules = vec![rule(&["get", "list", "watch"], "*", "*")];
        Role::new("sluice-guards", "guards", rules).required_if(cover_all_resources)
    }

    /// A site that observes gets it too, so that a guard can be enforced without new rights.
    pub(crate) fn kept_claims(is_enforced: bool) -> Self {
        let rules = vec![rule(&["patch"], "", "persistentvolumeclaims")];
        let purpose = "keeping labelled claims whose owner is gone";
        Role::new("sluice-kept-claims", purpose, rules).required_if(is_enforced)
    }

    pub(crate) fn recycle_bin() -> Self {
        let rules = vec![rule(&["get", "list"], "*", "*")];
        Role::new("sluice-recycle-bin", "the recycle bin", rules)
    }

    pub(crate) fn retained_volumes(is_required: bool) -> Self {
        let rules = vec![rule(&["patch"], "", "persistentvolumes")];
        let purpose = "keeping the volumes of deleted claims";
        Role::new("sluice-retain-volumes", purpose, rules).required_if(is_required)
    }

    /// The Lease is created by an update, for which RBAC can limit `create` to one name.
    pub(crate) fn shared_guard_state(namespace: &str, lease: &str) -> Self {
        let verbs = &["get", "create", "update"];
        let rules = vec![named(verbs, "coordination.k8s.io", "leases", lease)];
        Role::new("sluice-guard-state", "sharedGuardState", rules).within(namespace)
    }

    pub(crate) fn overload() -> Self {
        let rules = vec![rule(&["list"], "apiregistration.k8s.io", "apiservices")];
        Role::new("sluice-overload", "recognizing aggregated APIs", rules).required_if(false)
    }

    pub(crate) fn metrics(is_required: bool) -> Self {
        let rules = vec![rule(&["get"], "", "/metrics")];
        let purpose = "reading the size of etcd and the apiservers' memory";
        Role::new("sluice-etcd-size", purpose, rules).required_if(is_required)
    }

    /// The pods of every namespace take a part of a control-plane node's memory.
    pub(crate) fn mirror_pods() -> Self {
        let rules = ["nodes", "pods"].map(|resource| rule(&["list"], "", resource));
        let purpose = "finding etcd's quota and the apiservers' memory limits";
        Role::new("sluice-mirror-pods", purpose, rules.into()).required_if(false)
    }

    pub(crate) fn discovery() -> Self {
        let verbs = &["get", "list", "watch"];
        let slice = named(verbs, "discovery.k8s.io", "endpointslices", "kubernetes");
        Role::new("sluice-discovery", "discovering apiservers", vec![slice]).within("default")
    }

    /// Each permission in words, and as an access review describes it.
    fn reviews(&self) -> Vec<(String, Attributes<'_>)> {
        let mut reviews = Vec::new();
        for rule in &self.rules {
            for resource in rule.reviewed_resources() {
                let each = rule.verbs.iter();
                reviews.extend(each.map(|verb| review(verb, resource, rule, &self.namespace)));
            }
        }
        reviews
    }

    fn objects(&self, user: &str) -> [Value; 2] {
        let kind = match self.namespace.as_str() {
            "" => "ClusterRole",
            _ => "Role",
        };
        let rules = self.rules.iter().map(|rule| match rule.name.as_str() {
            _ if rule.resource.starts_with('/') => {
                json!({"nonResourceURLs": [rule.resource], "verbs": rule.verbs})
            }
            "" => json!({"apiGroups": [rule.group], "resources": [rule.resource], "verbs": rule.verbs}),
            name => json!({"apiGroups": [rule.group], "resources": [rule.resource],
                "resourceNames": [name], "verbs": rule.verbs}),
        });
        let version = format!("{RBAC}/v1");
        let rules = rules.collect::<Value>();
        let name = if has_own_rules(self) {
            with_digest(self.name, &rules.to_string())
        } else {
            self.name.to_owned()
        };
        let role = metadata(&name, &self.namespace);
        let binding = metadata(&for_user(&name, user), &self.namespace);
        [
            json!({"apiVersion": version, "kind": kind, "metadata": role, "rules": rules}),
            json!({"apiVersion": version, "kind": format!("{kind}Binding"), "metadata": binding,
                "roleRef": {"apiGroup": RBAC, "kind": kind, "name": name},
                "subjects": [{"apiGroup": RBAC, "kind": "User", "name": user}]}),
        ]
    }
}

fn review<'a>(
    verb: &'a str,
    resource: &'a str,
    rule: &'a Rule,
    namespace: &'a str,
) -> (String, Attributes<'a>) {
    if resource.starts_with('/') {
        let action = Attributes {
            verb,
            path: Some(resource),
            ..Attributes::default()
        };
        return (format!("{verb} {resource}"), action);
    }
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let mut words = format!("{verb} {resource}");
    let parts = [
        (".", &*rule.group),
        ("/", subresource),
        (" ", &*rule.name),
        (" in ", namespace),
    ];
    for (separator, part) in parts {
        if !part.is_empty() {
            words = format!("{words}{separator}{part}");
        }
    }
    let action = Attributes {
        verb,
        group: &rule.group,
        resource,
        subresource,
        name: &rule.name,
        namespace,
        ..Attributes::default()
    };
    (words, action)
}

/// One permission. In the admin API it is written as `VERB,GROUP,RESOURCE,NAME,NAMESPACE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Right {
    verb: String,
    group: String,
    /// As in a [`Rule`].
    resource: String,
    name: String,
    namespace: String,
}

impl Right {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let fields = Vec::from_iter(text.split(',').map(str::to_owned));
        let [verb, group, resource, name, namespace] = fields.try_into().ok()?;
        Some(Right {
            verb,
            group,
            resource,
            name,
            namespace,
        })
    }

    fn rule(&self) -> Rule {
        named(&[], &self.group, &self.resource, &self.name)
    }

    /// As the findings of a check name it.
    pub(crate) fn words(&self) -> String {
        let rule = self.rule();
        review(&self.verb, &self.resource, &rule, &self.namespace).0
    }

    pub(crate) async fn is_granted(&self, api: &Api) -> Result<bool, Error> {
        let rule = self.rule();
        let (_, action) = review(&self.verb, &self.resource, &rule, &self.namespace);
        api.client().allows_self(&action).await
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Right {
            verb,
            group,
            resource,
            name,
            namespace,
        } = self;
        write!(f, "{verb},{group},{resource},{name},{namespace}")
    }
}

/// The permissions whose absence is an error in any cluster.
pub(crate) fn required(roles: &[Role]) -> BTreeSet<Right> {
    let mut rights = BTreeSet::new();
    for role in roles.iter().filter(|role| role.is_required) {
        for rule in &role.rules {
            for resource in rule.reviewed_resources() {
                rights.extend(rule.verbs.iter().map(|verb| Right {
                    verb: (*verb).to_owned(),
                    group: rule.group.clone(),
                    resource: resource.to_owned(),
                    name: rule.name.clone(),
                    namespace: role.namespace.clone(),
                }));
            }
        }
    }
    rights
}

async fn missing(api: &Api, role: &Role) -> Result<Vec<String>, Error> {
    let (words, actions): (Vec<_>, Vec<_>) = role.reviews().into_iter().unzip();
    let results = join_all(actions.iter().map(|it| api.client().allows_self(it))).await;
    let mut missing = Vec::new();
    for (words, is_allowed) in words.into_iter().zip(results) {
        if !is_allowed? {
            missing.push(words);
        }
    }
    Ok(missing)
}

/// The roles and bindings that would give the user of `api` the required permissions that it lacks.
/// It leaves optional roles alone, which an operator may have narrowed on purpose.
pub(crate) async fn grants(api: &Api, roles: &[Role], user: &str) -> Result<Vec<Value>, Error> {
    let mut objects = Vec::new();
    for role in roles.iter().filter(|role| role.is_required) {
        if !missing(api, role).await?.is_empty() {
            objects.extend(role.objects(user));
        }
    }
    Ok(objects)
}

/// A finding for each role that the user lacks. The error is a warning that this is unknown.
pub(super) async fn check(
    api: &Api,
    user: &str,
    needs: &Needs,
    subject: &str,
) -> Result<Vec<Finding>, Finding> {
    let mut findings = Vec::new();
    for role in &needs.roles {
        let missing = match missing(api, role).await {
            Ok(missing) if missing.is_empty() => continue,
            Ok(missing) => missing.join(", "),
            Err(error) => {
                let problem = format!("cannot verify the permissions of {user}: {error}");
                let fix = "allow it to create selfsubjectaccessreviews";
                return Err(Finding::warning(subject, problem, fix));
            }
        };
        let purpose = role.purpose;
        findings.push(Finding {
            is_error: role.is_required,
            subject: subject.to_owned(),
            problem: format!("{user} lacks permissions for {purpose}: {missing}"),
            fix: format!("{} | kubectl apply -f -", needs.print_rbac),
        });
    }
    Ok(findings)
}

pub(super) async fn may_review_tokens(api: &Api) -> Result<bool, Error> {
    let rule = rule(&["create"], AUTHENTICATION, "tokenreviews");
    let (_, action) = review("create", &rule.resource, &rule, "");
    api.client().allows_self(&action).await
}

/// The roles and bindings of `pods.yaml`. The right to write comes last, because the gateway takes it
/// as the sign that the file is applied.
pub(crate) fn pod_rights(user: &str) -> Vec<Value> {
    let group = "admissionregistration.k8s.io";
    let checks = vec![
        named(
            &["get"],
            group,
            "mutatingwebhookconfigurations",
            manifest::NAME,
        ),
        rule(&["list"], "networking.k8s.io", "networkpolicies"),
        rule(&["list"], "", "nodes"),
    ];
    let writes = vec![
        named(&["get"], "", "services", "kubernetes"),
        named(&["get"], "", "endpoints", "kubernetes"),
        named(
            &["get", "update"],
            "discovery.k8s.io",
            "endpointslices",
            "kubernetes",
        ),
    ];
    let role = |rules| Role::new(manifest::NAME, "moving the pods", rules);
    let roles = [role(checks), role(writes).within("default")];
    Vec::from_iter(roles.iter().flat_map(|role| role.objects(user)))
}

/// API Priority and Fairness sees the impersonated user, so this matches only the gateway's own calls.
fn flow_schema(name: &str, level: &str, precedence: u32, user: &str, verbs: &[&str]) -> Value {
    json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": "FlowSchema",
        "metadata": metadata(&for_user(name, user), ""),
        "spec": {
            "priorityLevelConfiguration": {"name": level},
            "matchingPrecedence": precedence,
            "distinguisherMethod": {"type": "ByUser"},
            "rules": [{
                "subjects": [{"kind": "User", "user": {"name": user}}],
                "resourceRules": [{"verbs": verbs, "apiGroups": ["*"], "resources": ["*"],
                    "namespaces": ["*"], "clusterScope": true}],
                "nonResourceRules": [{"verbs": verbs, "nonResourceURLs": ["*"]}],
            }],
        },
    })
}

/// The roles, their bindings and the gateway's FlowSchemas, as commented YAML.
pub(crate) fn manifest(roles: &[Role], user: &str) -> Result<String, serde_saphyr::ser::Error> {
    let mut objects = Vec::new();
    // `check --live` reads the flags even where the running gateway does not.
    let flags = Role::flags();
    let others = roles.iter().filter(|role| role.name != flags.name);
    for role in others.chain([&flags]) {
        let [object, binding] = role.objects(user);
        let mut comment = format!("# For {}.\n", role.purpose);
        if role.rules.iter().any(Rule::gets_everything) {
            comment += "# RBAC cannot exclude subresources, so this also allows nodes/proxy and pods/exec.\n";
        }
        if role.name == AUTOMATIC_CACHE {
            comment += "# RBAC has no exceptions, so this covers Secrets even if the policy excludes them.\n";
        }
        objects.push((comment, object));
        objects.push((String::new(), binding));
    }
    let feeds = &["list", "watch"];
    objects.push((
        "# The gateway's lists are large, so they queue apart from its reviews.\n".to_owned(),
        flow_schema("sluice-gateway-feeds", "workload-high", 450, user, feeds),
    ));
    objects.push((
        "# Clients wait for the gateway's reviews, so these must not queue behind clients.\n"
            .to_owned(),
        flow_schema("sluice-gateway", "system", 451, user, &["*"]),
    ));
    let mut text = String::new();
    for (comment, object) in objects {
        let yaml = serde_saphyr::to_string(&object)?;
        text += &format!("---\n{comment}{yaml}");
    }
    Ok(text)
}
