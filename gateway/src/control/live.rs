//! Derives from the configuration what [`crate::live`] checks, and starts those checks.

use std::sync::Arc;

use futures_util::future::join_all;
use sluice_cache::FeedStatus;
use sluice_config::{GatewayConfig, RuleSet, Sourced, UpstreamCluster};
use sluice_core::net::Networks;
use sluice_core::runtime::clock;
use sluice_core::shell::shell_word;
use sluice_policy::authn::{Authenticator, ClientCas};
use sluice_proxy::upstream::{Cluster, ClusterSpec, DiscoverySpec, IdentityMode, UpstreamError};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::assemble::Assembler;
use super::cache_memory::fitted_cache;
use super::certificates::{of_cluster, of_listeners};
use super::control_plane::LimitFollower;
use super::digest::Digest;
use super::issuer::ClusterKeys;
use super::lower::{file_or_inline, limit_sources, lower_cluster, lower_guards};
use crate::direct_api::{Api, text};
use crate::live::certificates;
use crate::live::client_cas::ClientCaFiles;
use crate::live::control_plane::{Source, Sources};
use crate::live::rights::{self, Role};
use crate::live::status::{Status, Statuses};
use crate::live::{self, Finding, Needs, PodEntry, Report, identity};
use crate::publish::{Setup, manifest};

/// Why a cluster's requirements or RBAC objects cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("there is no UpstreamCluster named `{name}`; the configuration has: {known}")]
    UnknownCluster { name: String, known: String },
    #[error("the apiservers do not accept the gateway's credential")]
    CredentialRejected,
    #[error("cannot find the gateway's user: {0}")]
    UserLookup(#[from] UserLookupError),
    #[error(transparent)]
    Manifest(#[from] serde_saphyr::ser::Error),
}

/// Why an apiserver did not return the gateway's user name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserLookupError {
    #[error(transparent)]
    Cluster(#[from] UpstreamError),
    #[error("there is no endpoint")]
    NoEndpoint,
    #[error(transparent)]
    Request(#[from] sluice_kube::Error),
    #[error("a token needs Kubernetes 1.28 or newer")]
    Unsupported,
}

/// The checks of a running gateway. Dropping it stops them.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) monitors: Vec<Monitor>,
    probers: Vec<CaProber>,
    limit_followers: Vec<LimitFollower>,
    pub(super) pod_setup: watch::Sender<Setup>,
    pub(super) statuses: Arc<Statuses>,
}

/// The periodic checks of one cluster, with what they were started for.
pub(super) struct Monitor {
    needs: Arc<Needs>,
    /// Of the certificates and the token, with which the gateway's user can change.
    files: Digest,
    authenticator: Arc<Authenticator>,
    status: Arc<Status>,
    pub(super) task: AbortOnDropHandle<()>,
}

/// The probes of one cluster's client CAs. They have a task of their own, so that a slow check
/// cannot delay a revocation, and a reload does not close their connections.
struct CaProber {
    /// Replaced whenever the cluster, its CAs or their probes change.
    cas: Arc<ClientCas>,
    files: ClientCaFiles,
    status: Arc<Status>,
    task: AbortOnDropHandle<()>,
}

impl CaProber {
    fn reuse_or_start(
        previous: &mut Vec<CaProber>,
        cluster: &Arc<Cluster>,
        cas: &Arc<ClientCas>,
        files: ClientCaFiles,
    ) -> Self {
        let is_current = |prober: &CaProber| {
            Arc::ptr_eq(&prober.cas, cas) && prober.files == files && !prober.task.is_finished()
        };
        if let Some(index) = previous.iter().position(is_current) {
            return previous.swap_remove(index);
        }
        let cas = Arc::clone(cas);
        let status = Arc::<Status>::default();
        let probing = live::client_cas::monitor(
            Arc::clone(cluster),
            Arc::clone(&cas),
            files.clone(),
            Arc::clone(&status),
        );
        let task = AbortOnDropHandle::new(tokio::spawn(probing));
        CaProber {
            cas,
            files,
            status,
            task,
        }
    }
}

impl Checks {
    /// Restarts the checks of the clusters that new rules or files affect. Blocking.
    pub(super) fn restart(
        &mut self,
        config: &Sourced<GatewayConfig>,
        rules: &RuleSet,
        assembler: &Assembler,
    ) {
        // Startup has already logged these, so they are not repeated.
        let logged = super::expired(config, clock::wall());
        for finding in certificates::check_all(&of_listeners(config), clock::wall()) {
            if !logged.iter().any(|it| it.starts_with(&finding.subject)) {
                finding.log();
            }
        }
        // Tasks that are still current move back into `self`. Dropping the others stops them.
        let mut probers = std::mem::take(&mut self.probers);
        let mut previous = std::mem::take(&mut self.monitors);
        let monitors = rules.clusters.iter().filter_map(|configured| {
            let mut needs = needs(config, rules, configured);
            // Monitors do not check the cache, whose limit changes with other clusters' policies.
            needs.cache = sluice_cache::Settings::default();
            let cluster = assembler.cluster(&needs.spec.name)?;
            let authenticator = assembler.active_authenticator(&needs.spec.name)?;
            let mut status = None;
            let ca_files = assembler.client_ca_files(&needs.spec.name);
            if let Some((cas, files)) = authenticator.client_cas().zip(ca_files) {
                let prober = CaProber::reuse_or_start(&mut probers, &cluster, cas, files);
                status = Some(Arc::clone(&prober.status));
                self.probers.push(prober);
            }
            let files = Digest::of(
                needs
                    .certificates
                    .iter()
                    .filter_map(|cert| cert.file.file()),
            );
            let is_current = |monitor: &Monitor| {
                *monitor.needs == needs
                    && monitor.files == files
                    && Arc::ptr_eq(&monitor.authenticator, &authenticator)
                    && status
                        .iter()
                        .all(|status| Arc::ptr_eq(status, &monitor.status))
                    && !monitor.task.is_finished()
            };
            if let Some(index) = previous.iter().position(is_current) {
                return Some(previous.swap_remove(index));
            }
            let needs = Arc::new(needs);
            let status = status.unwrap_or_default();
            let monitoring = live::monitor(
                Arc::clone(&cluster),
                Arc::clone(&authenticator),
                Box::new(ClusterKeys(cluster)),
                Arc::clone(&needs),
                self.pod_setup.clone(),
                Arc::clone(&status),
            );
            let task = AbortOnDropHandle::new(tokio::spawn(monitoring));
            Some(Monitor {
                needs,
                files,
                authenticator,
                status,
                task,
            })
        });
        self.monitors = monitors.collect();
        let status =
            |monitor: &Monitor| (monitor.needs.spec.name.clone(), Arc::clone(&monitor.status));
        *self.statuses.lock() = self.monitors.iter().map(status).collect();
        self.follow_limits(rules, assembler);
    }

    fn follow_limits(&mut self, rules: &RuleSet, assembler: &Assembler) {
        let mut previous = std::mem::take(&mut self.limit_followers);
        let followers = self.monitors.iter().filter_map(|Monitor { needs, .. }| {
            let name = &needs.spec.name;
            let cluster = assembler.cluster(name)?;
            let overload = assembler.active_overload(name)?;
            let [memory_limit, etcd_quota] = limit_sources(rules, name);
            let sources = Sources {
                memory_limit,
                etcd_quota,
                print_rbac: needs.print_rbac.clone(),
            };
            let follower = LimitFollower::reuse_or_start(&mut previous, cluster, overload, sources);
            Some(follower)
        });
        self.limit_followers = followers.collect();
    }
}

/// Checks every cluster once. The configuration must have passed [`super::unusable`]. `feeds` are
/// those of the running replicas, as far as they are known.
pub(crate) async fn check(
    config: &Sourced<GatewayConfig>,
    rules: &RuleSet,
    feeds: &[FeedStatus],
) -> Report {
    let of_files = certificates::check_all(&of_listeners(config), clock::wall());
    let mut report = Report::of(of_files);
    report.findings.extend(distrust(config, rules));
    let checks = rules.clusters.iter().map(|configured| async move {
        let needs = needs(config, rules, configured);
        Box::pin(live::check(&needs, feeds)).await.ok()
    });
    for part in join_all(checks).await.into_iter().flatten() {
        report.merge(part);
    }
    report
}

/// Checks only the gateway's permissions, in every cluster.
pub(crate) async fn check_rights(
    config: &Sourced<GatewayConfig>,
    rules: &RuleSet,
) -> Result<Report, UpstreamError> {
    let mut report = Report::default();
    for configured in &rules.clusters {
        let needs = needs(config, rules, configured);
        report.merge(Box::pin(live::check_rights(&needs)).await?);
    }
    Ok(report)
}

/// A finding for each cluster whose clients would reject the gateway's certificate.
pub(crate) fn distrust(config: &GatewayConfig, rules: &RuleSet) -> Vec<Finding> {
    let findings = rules.clusters.iter().filter_map(|cluster| {
        let spec = &cluster.spec;
        let serving = spec.serving.as_ref().map(|it| &it.cert_file);
        certificates::check_trust(
            cluster.metadata.name.as_str(),
            &file_or_inline(serving.unwrap_or(&config.listen.tls.cert_file)),
            spec.clients
                .serving_ca_file
                .as_ref()
                .map(file_or_inline)
                .as_ref(),
            spec.tls
                .as_ref()
                .map(|it| file_or_inline(&it.ca_file))
                .as_ref(),
            clock::wall(),
        )
    });
    findings.collect()
}

/// What the configuration requires of the cluster with this name.
pub(crate) fn needs_of(
    config: &Sourced<GatewayConfig>,
    rules: &RuleSet,
    name: &str,
) -> Result<Needs, CheckError> {
    let mut clusters = rules.clusters.iter();
    let Some(cluster) = clusters.find(|it| it.metadata.name.as_str() == name) else {
        let names = rules.clusters.iter().map(|it| it.metadata.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        return Err(CheckError::UnknownCluster {
            name: name.to_owned(),
            known: names,
        });
    };
    Ok(needs(config, rules, cluster))
}

/// How the gateway reaches a cluster. No file is read.
pub(crate) fn upstream_of(cluster: &UpstreamCluster) -> ClusterSpec {
    lower_cluster(cluster, None).upstream
}

/// The RBAC objects for one cluster. It is contacted only to learn the user of a token.
pub(crate) async fn rbac(
    config: &Sourced<GatewayConfig>,
    rules: &RuleSet,
    name: &str,
) -> Result<String, CheckError> {
    let needs = needs_of(config, rules, name)?;
    let user = match identity::expected_user(&needs.spec) {
        Some(user) => user,
        None => ask_for_user(&needs.spec)
            .await?
            .ok_or(CheckError::CredentialRejected)?,
    };
    Ok(rights::manifest(&needs.roles, &user)?)
}

/// Asks an apiserver for the gateway's user name. `None` if it does not accept the credential.
pub(crate) async fn ask_for_user(spec: &ClusterSpec) -> Result<Option<String>, CheckError> {
    let lookup = async {
        let cluster = Cluster::spawn(spec.clone())?;
        live::until_probed(&cluster).await;
        let endpoints = cluster.endpoints_by_preference();
        let endpoint = endpoints.first().ok_or(UserLookupError::NoEndpoint)?;
        let api = Api::connect(&cluster, endpoint).await?;
        Ok::<_, UserLookupError>(identity::who_am_i(&api, spec).await?)
    };
    let Some(info) = lookup.await? else {
        return Ok(None);
    };
    let user = match text(&info, "/username") {
        "" => identity::expected_user(spec).ok_or(UserLookupError::Unsupported)?,
        user => user.to_owned(),
    };
    let is_front_proxy = spec.identity == IdentityMode::FrontProxy;
    Ok(Some(user).filter(|it| !is_front_proxy || it == identity::FRONT_PROXY_USER))
}

fn needs(config: &Sourced<GatewayConfig>, rules: &RuleSet, cluster: &UpstreamCluster) -> Needs {
    let plan = lower_cluster(cluster, None);
    let clients = &cluster.spec.clients;
    let balancers = config.listen.proxy_protocol_from.iter();
    let file = shell_word(config.file());
    let admission = super::guards::admission_policy(rules, &plan.name, &file);
    let mut caches = rules.caches.iter();
    Needs {
        roles: roles(config, rules, cluster),
        admission,
        client_cas: super::client_cas::files(&plan.authn),
        sends_token_reviews: plan.authn.tokens.is_some()
            && !cluster.spec.passes_tokens()
            && plan.upstream.identity != IdentityMode::PassThrough,
        impersonates_clients: plan.upstream.identity == IdentityMode::Impersonate
            && (cluster.spec.clients.client_ca_file.is_some()
                || cluster.spec.clients.front_proxy.is_some()
                || !cluster.spec.passes_tokens()),
        authorizes_locally: caches
            .any(|it| it.spec.cluster.as_str() == plan.name && it.spec.authorization.local),
        cache: fitted_cache(config, rules, &plan.name),
        state_dir: config.state_dir.as_ref().map(|dir| dir.as_path().into()),
        certificates: of_cluster(cluster),
        pods: plan.is_default.then(|| PodEntry {
            certificate: file_or_inline(&config.listen.tls.cert_file),
            accepts_tokens: clients.token_review.is_some() || clients.service_accounts.is_some(),
            balancers: Networks::new(balancers.map(|network| network.get())),
            manifest: config.file().with_file_name(manifest::FILE),
        }),
        print_rbac: format!("sluice check --config {file} --print-rbac {}", plan.name),
        spec: plan.upstream,
    }
}

/// The RBAC roles that the gateway needs in a cluster. No file is read.
pub(crate) fn roles(
    config: &GatewayConfig,
    rules: &RuleSet,
    cluster: &UpstreamCluster,
) -> Vec<Role> {
    let plan = lower_cluster(cluster, None);
    let mut roles = roles_of_rules(rules, cluster, &plan.upstream);
    if let Some(shared) = config.shared_guard_state.lease()
        && !lower_guards(rules, &plan.name).is_empty()
    {
        roles.push(Role::shared_guard_state(&shared.namespace, &shared.name));
    }
    let admission = super::guards::admission_policy(rules, &plan.name, "");
    roles.extend(admission.map(|policy| Role::kept_claims(policy.denies)));
    roles
}

/// The RBAC roles that the cluster's enabled features need.
fn roles_of_rules(rules: &RuleSet, cluster: &UpstreamCluster, spec: &ClusterSpec) -> Vec<Role> {
    let name = spec.name.as_str();
    let mut roles = vec![Role::gateway(&spec.health.path)];
    match spec.identity {
        IdentityMode::Impersonate => roles.push(Role::impersonation()),
        IdentityMode::FrontProxy => roles.push(Role::request_headers()),
        IdentityMode::PassThrough => {}
    }
    if cluster.spec.clients.client_ca_file.is_some() {
        roles.push(Role::published_cas());
    }
    let accounts = cluster.spec.clients.service_accounts.as_ref();
    let needs_keys = accounts.is_some_and(|accounts| accounts.key_files.is_empty());
    if needs_keys || cluster.spec.clients.token_review.is_some() {
        roles.push(Role::signing_keys(needs_keys));
    }
    if let Some(DiscoverySpec::Kubernetes { .. }) = spec.discovery {
        roles.push(Role::discovery());
    }
    roles.push(Role::overload());
    roles.extend(limit_roles(rules, name));
    let mut caches = rules.caches.iter();
    if let Some(cache) = caches.find(|it| it.spec.cluster.as_str() == name) {
        let resources = cache.spec.resources.iter();
        if !cache.spec.resources.is_empty() {
            roles.push(Role::cache(resources.map(|it| it.as_str())));
        }
        roles.extend(cache.spec.automatic.then(Role::automatic_cache));
        roles.push(Role::api_services());
        if cache.spec.authorization.local {
            roles.extend([Role::local_authorization(), Role::flags()]);
        }
    }
    let bin_of = |name: &str| rules.bins.iter().find(|it| *it.spec.cluster == name);
    if let Some(bin) = bin_of(name).or_else(|| bin_of("*")) {
        roles.push(Role::recycle_bin());
        if bin.spec.retain_volumes == Some(true) {
            let is_on = bin.spec.mode != sluice_config::RecycleBinMode::Off;
            roles.push(Role::retained_volumes(is_on));
        }
    }
    let objects = rules.guards.iter();
    let objects = objects.filter(|it| ["*", name].contains(&it.spec.cluster.as_str()));
    let guards: Vec<_> = objects.flat_map(|it| it.spec.guards.iter()).collect();
    if !guards.is_empty() {
        let mut guards = guards.iter();
        let needs_all_resources = guards.any(|guard| {
            guard.cascading_delete.is_some()
                || (guard.deletion_limit.is_none() && guard.matches.resources.is_none())
        });
        roles.push(Role::guards(needs_all_resources));
    }
    roles
}

/// The roles that protect the apiservers' memory and etcd's space. Only a key makes one required.
fn limit_roles(rules: &RuleSet, cluster: &str) -> impl Iterator<Item = Role> {
    let mut policies = rules.overloads.iter();
    let policy = policies.find(|policy| policy.spec.cluster.as_str() == cluster);
    let sources = limit_sources(rules, cluster);
    let has_key = policy.is_some_and(|policy| policy.spec.etcd.is_some())
        || matches!(sources, [Source::Key(_), _]);
    let reads_mirror_pods = sources.contains(&Source::MirrorPods);
    let metrics = (has_key || reads_mirror_pods).then(|| Role::metrics(has_key));
    let mirror_pods = reads_mirror_pods.then(Role::mirror_pods);
    metrics.into_iter().chain(mirror_pods)
}
