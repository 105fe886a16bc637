//! Sluice's configuration: types, defaults, parsing and validation.
//!
//! There is one configuration file (`GatewayConfig`) and a directory of rule files
//! (`UpstreamCluster`, `RateRules`, `CachePolicy`, `Guards`, `OverloadPolicy` and `RecycleBin`),
//! all with `apiVersion: sluice.io/v1alpha1`. Rule files can also contain KubeGateway's
//! `UpstreamCluster`. Decoding is strict, and validation reports every error with its line and
//! column. `REFERENCE.md` lists every key.
//!
//! This crate only reads files: it opens no sockets, spawns no tasks and reads no clock. The
//! request path does not use these types, but values compiled from them.
//!
//! # Example
//!
//! ```
//! let dir = tempfile::tempdir()?;
//! let text = "
//! apiVersion: sluice.io/v1alpha1
//! kind: RateRules
//! metadata: { name: team }
//! spec:
//!   cluster: '*'
//!   rules: [{ name: lists, match: { verbs: [list] }, rate: { perSecond: 2 } }]";
//! std::fs::write(dir.path().join("team.yaml"), text)?;
//!
//! let rules = sluice_config::load_rules(dir.path())?;
//! assert_eq!(*rules.rates[0].spec.rules[0].name, "lists");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod address;
mod balance;
mod builtin;
mod cache;
mod clients;
mod cluster;
mod control_plane;
mod decode;
mod diagnostic;
mod discovery;
pub mod for_host;
mod global;
mod guard_webhook;
mod guards;
mod ignored;
mod kubegateway;
mod last_good;
mod load;
mod located;
mod moment;
mod nulls;
mod overload;
mod path;
mod process;
mod profiles;
mod rate;
mod recycle_bin;
mod replica;
mod schema;
mod selector;
mod shared_guard_state;
mod skipped;
mod state;
mod suggest;
mod texts;
mod units;
mod validate;
mod value;

pub use address::{EndpointUrl, HostPattern, ListenAddress, Network, Scheme, SourceNetwork};
pub use balance::{Balance, Subset};
pub use builtin::correction;
pub use cache::{CacheAuthorization, CachePolicy, CachePolicySpec, NodeLeases};
pub use clients::{
    ClaimName, ClientCaProbe, Clients, FrontProxy, Oidc, Reauthorize, RequiredClaim,
    ServiceAccounts, TokenReview,
};
pub use cluster::{
    Breaker, ClusterSpec, Credentials, Ejection, Endpoint, Health, Identity, IdentityMode,
    Metadata, RequestHeaders, Serving, Timeouts, Tunnels, UpstreamCluster, UpstreamTls,
};
pub use control_plane::CONTROL_PLANE;
pub use decode::API_VERSION;
pub use diagnostic::{Diagnostic, Diagnostics};
pub use discovery::{Discovery, Dns, Slice};
pub use global::{ClientTls, GlobalLimits};
pub use guard_webhook::GuardWebhook;
pub use guards::{
    Cel, ChangeWindow, DeletionLimit, ExplicitReplicas, Guard, GuardMatch, GuardType,
    GuardedOperation, Guards, GuardsSpec, Label, NoSettings, TimeOfDay, Weekday, Window,
};
pub use kubegateway::{Imported, import, import_global, yaml_quoted};
pub use last_good::{LastGoodError, load_last_good, load_last_good_rules, pack};
pub use load::{
    Loaded, RuleSet, Sourced, lint_rules, load, load_process, load_rules, load_rules_of, rule_files,
};
pub use located::{Located, Position};
pub use moment::Moment;
pub use overload::{ClientBreakers, EtcdSpace, MemoryProtection, OverloadPolicy, OverloadSpec};
pub use path::FilePath;
pub use process::{
    Admin, AdminTokenReview, Api, Audit, AuditFailure, BreakGlass, Etcd, EtcdAccess, GatewayConfig,
    Http2, Listen, Log, LogFormat, LogLevel, Metastore, MutualTls, ServerTls, Snapshots,
    TlsVersion, Tracing,
};
pub use profiles::{ProfileAnomaly, Profiles};
pub use rate::{
    ByteRate, CostRate, InFlight, KeyField, ListShape, LongRunning, Match, Mode, Queue, Rate,
    RateRule, RateRules, RateRulesSpec, Refuse, SendTo,
};
pub use recycle_bin::{RecycleBin, RecycleBinMatch, RecycleBinMode, RecycleBinSpec};
pub use replica::{ClusterState, Engine, EngineTls, EngineType, Replica};
pub use schema::{schema, schema_kinds, schema_of_any_kind};
pub use selector::{Glob, Part, ResourceName, Term, Terms, VerbName};
pub use shared_guard_state::{GuardLease, SharedGuardState};
pub use skipped::skipped_files;
pub use texts::RuleTexts;
pub use units::{ByteSize, Count, TimeSpan, parse_duration};
pub use validate::{LOCAL_CLUSTER, PatternKind, unmatchable_pattern, unmatchable_term};
pub use value::{EndpointError, ValueError};
