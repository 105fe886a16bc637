//! From valid rules to a routing snapshot: first everything is made that can fail, then the live
//! parts are moved over, then the caller swaps the pointer.
//!
//! Clusters are found by name and keep their endpoints' state; authenticators stay while nothing
//! about them has changed, and with them their verdicts. Bounded by what operators write. Blocking:
//! it reads certificates. Needs a tokio runtime around it, for new clusters' probes.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use sluice_bin::Bin;
use sluice_cache::{Cache, Metastore};
use sluice_config::{Diagnostics, GatewayConfig, LOCAL_CLUSTER, RuleSet};
use sluice_core::net::material::Material;
use sluice_core::net::tls::Pem;
use sluice_guard::ClusterGuards;
use sluice_policy::authn::{Authenticator, ClientCas};
use sluice_policy::overload::{self, Overload};
use sluice_policy::rules::{FlowTable, LiveState, SpecFault};
use sluice_proxy::listener::{ClientCertificates, ServerIdentity, TlsError, TlsSource, TlsSpec};
use sluice_proxy::upstream::{Cluster, DiscoverySpec, UpstreamError};

use super::clients::{self, ClientsFault};
use super::content::Digest;
use super::guards::Stores;
use super::lower::{
    AuthnPlan, ClusterPlan, TlsPlan, lower_admin, lower_api, lower_bin, lower_cache, lower_cluster,
    lower_extras, lower_guard_webhook, lower_listen, lower_overload, lower_rates, lower_replicas,
};
use crate::global_limits::Replicas;
use crate::snapshot::{Route, RoutingSnapshot, Target};

/// Why valid files could not be put into force; nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub enum AssembleError {
    /// The rule files have become faulty since they were loaded.
    #[error(transparent)]
    Faulty(#[from] Diagnostics),
    /// A cluster's own parts.
    #[error("cluster {name}: {source}")]
    Cluster {
        /// Which cluster.
        name: String,
        /// What does not fit.
        source: UpstreamError,
    },
    /// What clients are known by.
    #[error("clients of cluster {name}: {source}")]
    Clients {
        /// Which cluster.
        name: String,
        /// What does not fit.
        source: ClientsFault,
    },
    /// A limit.
    #[error(transparent)]
    Rule(#[from] SpecFault),
    /// A rate beyond what a bucket can hold.
    #[error("{0}; lower it")]
    Rate(String),
    /// A cluster's certificate towards clients.
    #[error("certificate for clients of cluster {name}: {source}")]
    Serving {
        /// Which cluster.
        name: String,
        /// What does not fit.
        source: TlsError,
    },
    /// A listener's certificate.
    #[error("listener: {0}")]
    Tls(#[from] TlsError),
    /// A file of a listener's certificate.
    #[error("{}: cannot be read: {source}", path.display())]
    File {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The way to where replicas count together.
    #[error("globalLimits: {0}")]
    Replicas(#[from] sluice_migrate::etcd::AccessError),
    /// The process file has an `api` and nobody serves it.
    #[error(
        "the configuration file has an `api` section, but the embedded API server was not started"
    )]
    NoApi,
}

/// Handles to live parts, by name.
pub(super) struct Assembler {
    live: Arc<LiveState>,
    local: Option<Target>,
    clusters: HashMap<String, Arc<Cluster>>,
    authenticators: HashMap<String, Known>,
    caches: BTreeMap<String, Arc<Cache>>,
    overloads: BTreeMap<String, Arc<Overload>>,
    bins: BTreeMap<String, Arc<Bin>>,
    guard_stores: Stores,
    /// Set once the store is open, which can be after the first snapshot.
    pub(super) metastore: Arc<OnceLock<Arc<dyn Metastore>>>,
}

/// An authenticator and what it was made of.
#[derive(Clone)]
struct Known {
    plan: AuthnPlan,
    /// Who answers its questions; none for the API of our own.
    endpoints: Vec<String>,
    /// What its files hold.
    files: Digest,
    files_of_issuers: Digest,
    authenticator: Arc<Authenticator>,
}

/// A cluster that is ready to be moved over.
struct Prepared {
    plan: ClusterPlan,
    cluster: Arc<Cluster>,
    is_new: bool,
    known: Known,
    flows: Arc<FlowTable>,
}

impl Assembler {
    pub(super) fn new(live: Arc<LiveState>, local: Option<Target>) -> Self {
        Assembler {
            live,
            local,
            clusters: HashMap::new(),
            authenticators: HashMap::new(),
            caches: BTreeMap::new(),
            overloads: BTreeMap::new(),
            bins: BTreeMap::new(),
            guard_stores: Stores::default(),
            metastore: Arc::default(),
        }
    }

    /// Makes the snapshot of a generation, and moves clusters and listener over to it.
    pub(super) fn assemble(
        &mut self,
        generation: u64,
        process: &GatewayConfig,
        rules: &RuleSet,
        tls: &TlsSource,
    ) -> Result<RoutingSnapshot, AssembleError> {
        let flows = lower_rates(rules.rates.iter().map(|rates| &rates.value))
            .map_err(|fault| AssembleError::Rate(fault.to_string()))?;
        let extras = lower_extras(rules.rates.iter().map(|rates| &rates.value));
        let (mut overloads, mut bins) = (Vec::new(), Vec::new());
        let (mut prepared, mut tables) = (Vec::new(), HashMap::new());
        for cluster in &rules.clusters {
            let plan = lower_cluster(cluster, zone(process));
            let flows = FlowTable::compile_with(&flows, &extras, &plan.name, &self.live)?;
            overloads.extend(lower_overload(rules, &plan.name)?.map(|it| (plan.name.clone(), it)));
            bins.extend(lower_bin(rules, &plan.name)?.map(|it| (plan.name.clone(), it)));
            if let Some(guards) = self.guard_stores.prepare(process, rules, &plan.name)? {
                tables.insert(plan.name.clone(), guards);
            }
            prepared.push(self.prepare(plan, Arc::new(flows))?);
        }
        let api = self.prepare_api(process, &flows, &extras)?;
        let tls_spec = listen_spec(process, rules)?;

        // From here on live parts change. Each step was tried above, so that only a file that
        // changed in between can still fail one.
        tls.replace(&tls_spec)?;
        for ready in prepared.iter().filter(|ready| !ready.is_new) {
            let applied = ready
                .cluster
                .apply_with_ping(ready.plan.upstream.clone(), ready.plan.ping);
            applied.map_err(|source| in_cluster(&ready.plan, source))?;
        }
        for ready in &prepared {
            ready.cluster.pass_tokens(ready.plan.passes_tokens);
        }
        self.caches = prepared
            .iter()
            .map(|ready| (ready.plan.name.clone(), self.cache(ready, rules)))
            .collect();
        self.overloads = overloads
            .into_iter()
            .map(|(name, settings)| (name.clone(), self.overload(&name, settings)))
            .collect();
        self.clusters.clear();
        self.authenticators.clear();
        let mut routes = Vec::new();
        for ready in prepared {
            let name = ready.plan.name;
            let route = Route {
                name: name.as_str().into(),
                target: Target::Upstream(Arc::clone(&ready.cluster)),
                authenticator: Arc::clone(&ready.known.authenticator),
                flows: ready.flows,
            };
            routes.push((route, ready.plan.hosts, ready.plan.is_default));
            self.clusters.insert(name.clone(), ready.cluster);
            self.authenticators.insert(name, ready.known);
        }
        if let Some((route, hosts, is_default, known)) = api {
            self.authenticators.insert(LOCAL_CLUSTER.to_owned(), known);
            routes.push((route, hosts, is_default));
        }
        self.bins = (bins.into_iter())
            .filter_map(|(name, settings)| {
                Some((name.clone(), self.bin(process, &name, settings)?))
            })
            .collect();
        let guards = tables.into_iter().filter_map(|(name, (table, store))| {
            let (cluster, cache) = (self.cluster(&name)?, Arc::clone(self.caches.get(&name)?));
            Some((name, ClusterGuards::new(table, store, cluster, cache)))
        });
        let snapshot = RoutingSnapshot::new(generation, routes).with_caches(self.caches.clone());
        let snapshot = snapshot.with_certificates(super::certificates::list(process, rules));
        let snapshot = snapshot.with_overloads(self.overloads.clone());
        let snapshot = snapshot.with_bins(self.bins.clone());
        Ok(snapshot.with_guards(guards.collect()))
    }

    /// A cluster's recycle bin with its new settings. It keeps its batches.
    fn bin(
        &self,
        process: &GatewayConfig,
        cluster: &str,
        mut settings: sluice_bin::Settings,
    ) -> Option<Arc<Bin>> {
        let previous = self.bins.get(cluster).map(Arc::as_ref);
        let store = match previous {
            Some(previous) => Arc::clone(previous.store()),
            // Validation has made sure of `stateDir`.
            None => sluice_bin::Store::new(process.state_dir.as_ref()?.as_path(), cluster),
        };
        let cluster = self.cluster(cluster)?;
        settings.inventory = Arc::clone(cluster.inventory());
        Some(Bin::new(settings, store, cluster, previous))
    }

    /// A cluster's overload protection with its new settings. It keeps its limits and queues.
    fn overload(&self, cluster: &str, settings: overload::Settings) -> Arc<Overload> {
        if let Some(existing) = self.overloads.get(cluster) {
            existing.apply(settings);
            return Arc::clone(existing);
        }
        let (costs, now) = (
            Arc::clone(self.live.costs()),
            sluice_core::runtime::clock::now(),
        );
        Arc::new(Overload::new(cluster, settings, costs, now))
    }

    /// A cluster's cache with its new settings. It keeps its contents while the cluster is the same.
    fn cache(&self, ready: &Prepared, rules: &RuleSet) -> Arc<Cache> {
        let name = &ready.plan.name;
        let before = self.authenticators.get(name);
        let is_same =
            before.is_some_and(|it| is_same_cluster(&it.endpoints, &ready.known.endpoints));
        let cache = self.caches.get(name).filter(|_| is_same).cloned();
        let cache = cache
            .unwrap_or_else(|| Cache::new(Arc::clone(&ready.cluster), Arc::clone(&self.metastore)));
        cache.apply(lower_cache(rules, name));
        cache
    }

    /// The clusters in force, by name.
    pub(super) fn clusters(&self) -> Vec<Arc<Cluster>> {
        self.clusters.values().map(Arc::clone).collect()
    }

    pub(super) fn cluster(&self, name: &str) -> Option<Arc<Cluster>> {
        self.clusters.get(name).map(Arc::clone)
    }

    pub(super) fn client_cas(&self, name: &str) -> Option<Arc<ClientCas>> {
        let known = self.authenticators.get(name)?;
        known.authenticator.client_cas().cloned()
    }

    fn prepare(&self, plan: ClusterPlan, flows: Arc<FlowTable>) -> Result<Prepared, AssembleError> {
        let existing = self.clusters.get(&plan.name).map(Arc::clone);
        let is_new = existing.is_none();
        let cluster = match existing {
            Some(cluster) => Cluster::check(plan.upstream.clone()).map(|()| cluster),
            None => Cluster::spawn_with_ping(plan.upstream.clone(), plan.ping),
        };
        let cluster = cluster.map_err(|source| in_cluster(&plan, source))?;
        let endpoints = plan.upstream.endpoints.iter();
        let named = match &plan.upstream.discovery {
            Some(DiscoverySpec::Dns { url, .. }) => Some(url.clone()),
            Some(DiscoverySpec::Kubernetes { .. }) | None => None,
        };
        let endpoints = endpoints.map(|endpoint| endpoint.url.clone());
        let endpoints = endpoints.chain(named).collect();
        let known = self.authenticator(&plan.name, &plan.authn, Some(&cluster), endpoints)?;
        Ok(Prepared {
            plan,
            cluster,
            is_new,
            known,
            flows,
        })
    }

    #[expect(clippy::type_complexity, reason = "the parts of one route, used once")]
    fn prepare_api(
        &self,
        process: &GatewayConfig,
        flows: &sluice_policy::rules::FlowSpec,
        extras: &sluice_policy::rules::Extras,
    ) -> Result<Option<(Route, Vec<String>, bool, Known)>, AssembleError> {
        let Some(plan) = lower_api(process) else {
            return Ok(None);
        };
        let target = self.local.clone().ok_or(AssembleError::NoApi)?;
        let known = self.authenticator(LOCAL_CLUSTER, &plan.authn, None, Vec::new())?;
        let route = Route {
            name: LOCAL_CLUSTER.into(),
            target,
            authenticator: Arc::clone(&known.authenticator),
            flows: Arc::new(FlowTable::compile_with(
                flows,
                extras,
                LOCAL_CLUSTER,
                &self.live,
            )?),
        };
        Ok(Some((route, plan.hosts, plan.is_default, known)))
    }

    /// The authenticator of a cluster; the one in force when nothing about it has changed.
    fn authenticator(
        &self,
        name: &str,
        plan: &AuthnPlan,
        cluster: Option<&Arc<Cluster>>,
        endpoints: Vec<String>,
    ) -> Result<Known, AssembleError> {
        let files = Digest::of(plan.files());
        let existing = self
            .authenticators
            .get(name)
            .filter(|known| is_same_cluster(&known.endpoints, &endpoints));
        let files_of_issuers = Digest::of(plan.files_of_issuers());
        if let Some(known) = existing
            && known.files == files
            && known.plan == *plan
        {
            return Ok(Known {
                endpoints,
                ..known.clone()
            });
        }
        let made = clients::authenticator(plan, cluster);
        let mut authenticator = made.map_err(|source| of_clients(name, source))?;
        // A new revocation list must not make strangers of all who come by token.
        if let Some(known) = existing
            && known.files_of_issuers == files_of_issuers
            && (&known.plan.issuers, &known.plan.tokens) == (&plan.issuers, &plan.tokens)
            && known.plan.tokens_recent_for == plan.tokens_recent_for
        {
            authenticator.keep_tokens_of(&known.authenticator);
        }
        let previous = existing.and_then(|it| it.authenticator.client_cas());
        if let Some((cas, previous)) = authenticator.client_cas().zip(previous) {
            cas.continue_from(previous);
        }
        Ok(Known {
            plan: plan.clone(),
            endpoints,
            files,
            files_of_issuers,
            authenticator: Arc::new(authenticator),
        })
    }
}

/// Whether a name stands for the cluster that it stood for. Without an endpoint in common it may be
/// another one, whose users the verdicts of the old one do not speak of.
fn is_same_cluster(old: &[String], new: &[String]) -> bool {
    old == new || old.iter().any(|url| new.contains(url))
}

/// What in well-written files cannot be used: every complaint that a start or a reload would make,
/// and more than one. Blocking; touches nothing that lives.
#[must_use]
pub fn unusable(process: &GatewayConfig, rules: &RuleSet) -> Vec<String> {
    let mut found: Vec<AssembleError> = Vec::new();
    let live = LiveState::new(sluice_core::runtime::clock::now(), 0);
    let flows = lower_rates(rules.rates.iter().map(|rates| &rates.value));
    let flows = match flows {
        Ok(flows) => flows,
        Err(fault) => {
            found.push(AssembleError::Rate(fault.to_string()));
            sluice_policy::rules::FlowSpec::default()
        }
    };
    found.extend(
        FlowTable::compile(&flows, LOCAL_CLUSTER, &live)
            .err()
            .map(AssembleError::from),
    );
    let mut known_by = Vec::new();
    for cluster in &rules.clusters {
        let plan = lower_cluster(cluster, zone(process));
        let checked = Cluster::check(plan.upstream.clone());
        found.extend(checked.err().map(|source| in_cluster(&plan, source)));
        found.extend(serving(&plan).err());
        found.extend(Stores::default().prepare(process, rules, &plan.name).err());
        found.extend(lower_bin(rules, &plan.name).err().map(AssembleError::from));
        known_by.push((plan.name, plan.authn));
    }
    known_by.extend(lower_api(process).map(|api| (LOCAL_CLUSTER.to_owned(), api.authn)));
    for (name, plan) in known_by {
        let made = clients::authenticator(&plan, None);
        found.extend(made.err().map(|source| of_clients(&name, source)));
    }
    // The listener also uses the clusters' files, whose errors would be reported twice.
    let no_rules = RuleSet::default();
    let listener = listen_spec(process, if found.is_empty() { rules } else { &no_rules });
    let listener = listener.and_then(|spec| {
        TlsSource::new(&spec)?;
        Ok(())
    });
    found.extend(listener.err());
    for plan in lower_admin(process)
        .into_iter()
        .chain(lower_guard_webhook(process))
    {
        found.extend(admin_spec(&plan).err());
    }
    if let Some(spec) = lower_replicas(process) {
        found.extend(Replicas::new(spec, &live).err().map(AssembleError::from));
    }
    found.iter().map(ToString::to_string).collect()
}

/// Where the process stands.
fn zone(process: &GatewayConfig) -> Option<&str> {
    process.zone.as_ref().map(|zone| zone.as_str())
}

fn in_cluster(plan: &ClusterPlan, source: UpstreamError) -> AssembleError {
    AssembleError::Cluster {
        name: plan.name.clone(),
        source,
    }
}

fn of_clients(name: &str, source: ClientsFault) -> AssembleError {
    AssembleError::Clients {
        name: name.to_owned(),
        source,
    }
}

/// What the Kubernetes listener shows, and the authorities that it asks clients for: the union over
/// all clusters. Which of them a certificate is good for is judged later.
pub(super) fn listen_spec(
    process: &GatewayConfig,
    rules: &RuleSet,
) -> Result<TlsSpec, AssembleError> {
    let plan = lower_listen(process);
    let mut authorities: Vec<Material> = plan.client_ca_file.iter().cloned().collect();
    let of_clusters = rules.clusters.iter().map(|c| lower_cluster(c, None).authn);
    for authn in of_clusters.chain(lower_api(process).map(|api| api.authn)) {
        for authority in authn.authorities() {
            if !authorities.contains(authority) {
                authorities.push(authority.clone());
            }
        }
    }
    let mut spec = tls_spec(&plan, &authorities)?;
    for cluster in &rules.clusters {
        spec.identities
            .extend(serving(&lower_cluster(cluster, None))?);
    }
    // By the authenticator of the cluster that a request is for.
    spec.client_certificates = ClientCertificates::JudgedLater;
    Ok(spec)
}

/// A cluster's own certificate towards clients, tried out.
fn serving(plan: &ClusterPlan) -> Result<Option<ServerIdentity>, AssembleError> {
    let Some((cert_file, key_file)) = &plan.serving else {
        return Ok(None);
    };
    let identity = ServerIdentity {
        certificate_pem: read(cert_file)?,
        key_pem: read(key_file)?,
        names: plan.hosts.clone(),
    };
    match try_identity(&identity, cert_file, key_file) {
        Ok(()) => Ok(Some(identity)),
        Err(source) => Err(AssembleError::Serving {
            name: plan.name.clone(),
            source,
        }),
    }
}

/// What the admin listener shows and asks for, tried out: it may be put into force at the very end.
pub(super) fn admin_spec(plan: &TlsPlan) -> Result<TlsSpec, AssembleError> {
    let authorities: Vec<Material> = plan.client_ca_file.iter().cloned().collect();
    let spec = tls_spec(plan, &authorities)?;
    TlsSource::new(&spec)?;
    Ok(spec)
}

/// Reads a listener's files.
fn tls_spec(plan: &TlsPlan, authorities: &[Material]) -> Result<TlsSpec, AssembleError> {
    let identity = ServerIdentity {
        certificate_pem: read(&plan.cert_file)?,
        key_pem: read(&plan.key_file)?,
        names: Vec::new(),
    };
    try_identity(&identity, &plan.cert_file, &plan.key_file)?;
    let client_cas_pem: Vec<_> = authorities.iter().map(read).collect::<Result<_, _>>()?;
    for (file, text) in authorities.iter().map(Material::place).zip(&client_cas_pem) {
        Pem { file, text }
            .roots()
            .map_err(|error| TlsError::Unusable {
                what: "client CA",
                reason: error.to_string(),
            })?;
    }
    Ok(TlsSpec {
        identities: vec![identity],
        client_cas_pem,
        client_certificates: ClientCertificates::OfAuthorities,
    })
}

/// Checks a certificate and its key alone, so that an error can name their files.
fn try_identity(
    identity: &ServerIdentity,
    cert: &Material,
    key: &Material,
) -> Result<(), TlsError> {
    let alone = TlsSpec {
        identities: vec![identity.clone()],
        ..TlsSpec::default()
    };
    TlsSource::new(&alone).map(drop).map_err(|mut error| {
        if let TlsError::Unreadable { reason, .. } | TlsError::Unusable { reason, .. } = &mut error
        {
            let (cert, key) = (cert.place().display(), key.place().display());
            *reason = format!("{reason} (certFile {cert}, keyFile {key})");
        }
        error
    })
}

fn read(from: &Material) -> Result<Vec<u8>, AssembleError> {
    from.read().map_err(|source| AssembleError::File {
        path: from.place().to_owned(),
        source,
    })
}
