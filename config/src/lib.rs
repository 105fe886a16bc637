//! What operators write: types, parsing, validation with line and column, defaults.
//!
//! One process file (`kind: GatewayConfig`) and a folder of rule files (`kind: UpstreamCluster`,
//! `kind: RateRules`, `kind: CachePolicy`, `kind: Guards`, `kind: OverloadPolicy`, `kind: RecycleBin`), all `apiVersion: sluice.io/v1alpha1`. Decoding is strict and validation
//! lists every fault it finds, each with its place. `REFERENCE.md` beside the manifest lists every
//! key. Beside its own the rules folder may hold KubeGateway's `UpstreamCluster`s. Inert: it reads the files it is told to, opens no socket, spawns nothing and reads no
//! clock. Nothing of a request's path may name these types; they are lowered first.

mod address;
mod balance;
mod builtin;
mod cache;
mod clients;
mod cluster;
mod decode;
mod diagnostic;
mod discovery;
mod global;
mod guard_webhook;
mod guards;
mod ignored;
mod kept;
mod kubegateway;
mod kubernetes_service;
mod load;
mod located;
mod moment;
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
mod suggest;
mod texts;
mod units;
mod validate;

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
pub use decode::API_VERSION;
pub use diagnostic::{Diagnostic, Diagnostics};
pub use discovery::{Discovery, Dns, Slice};
pub use global::{ClientTls, GlobalLimits};
pub use guard_webhook::GuardWebhook;
pub use guards::{
    Cel, ChangeWindow, DeletionLimit, ExplicitReplicas, Guard, GuardMatch, GuardedOperation,
    Guards, GuardsSpec, Label, NoSettings, TimeOfDay, Weekday, Window,
};
pub use kept::{KeptError, load_kept, load_kept_rules, pack};
pub use kubegateway::{Imported, import, import_global};
pub use kubernetes_service::KubernetesService;
pub use load::{
    Loaded, RuleSet, Sourced, lint_rules, load, load_process, load_rules, load_rules_of, rule_files,
};
pub use located::{Located, Position};
pub use moment::Moment;
pub use overload::{ClientBreakers, OverloadPolicy, OverloadSpec};
pub use path::FilePath;
pub use process::{
    Admin, AdminTokenReview, Api, Audit, AuditFailure, BreakGlass, Etcd, EtcdAccess, GatewayConfig,
    Http2, Listen, Log, LogFormat, LogLevel, Metastore, MutualTls, ServerTls, Snapshots, Tracing,
};
pub use profiles::{ProfileAnomaly, Profiles};
pub use rate::{
    ByteRate, CostRate, InFlight, KeyField, ListShape, LongRunning, Match, Mode, Queue, Rate,
    RateRule, RateRules, RateRulesSpec, Refuse, SendTo,
};
pub use recycle_bin::{RecycleBin, RecycleBinMatch, RecycleBinSpec};
pub use replica::{ClusterState, Engine, EngineTls, EngineType, Replica};
pub use schema::{schema, schema_kinds, schema_of_any_kind};
pub use selector::{Glob, Part, ResourceName, Term, Terms, VerbName};
pub use shared_guard_state::SharedGuardState;
pub use texts::RuleTexts;
pub use units::{ByteSize, Count, TimeSpan};
pub use validate::LOCAL_CLUSTER;
