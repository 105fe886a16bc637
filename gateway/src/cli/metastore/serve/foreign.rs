//! Flags of etcd that have no effect here, or are not supported.
//!
//! A unit file that ran a single etcd has some of them. Those that affect no guarantee are accepted,
//! with one line that explains why they have no effect. The others are rejected, because ignoring them
//! would silently break their guarantee.

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

use super::error::FlagError;
use super::grammar::variable;

const NO_PEERS: &str = "the store has a single member and no peers";
const NO_RAFT: &str = "there is no raft: one process orders all writes";
const NO_BOLT: &str = "there is no bbolt file: the log and its checkpoints need no tuning";
const NO_USERS: &str = "clients authenticate by certificate, not by password or token";
const NO_BROWSERS: &str = "there is no JSON gateway for browsers";
const ALWAYS_CHECKED: &str = "everything read from disk is always verified against its checksum";
const NO_TRACING: &str = "traces are not exported";
const BY_ITSELF: &str = "the store manages this automatically";
const SLOW_REQUESTS: &str = "slow requests are seen in the metrics";
const SLOW_WRITES: &str = "slow writes are seen in the metrics";
const TO_STDERR: &str = "logs go to standard error";

/// Flags without effect, and why.
const IDLE: &[(&str, &str)] = &[
    (
        "snapshot-count",
        "checkpoints are triggered by log size, not by a number of writes",
    ),
    ("wal-dir", "the log is in --data-dir"),
    ("heartbeat-interval", NO_RAFT),
    ("election-timeout", NO_RAFT),
    ("initial-election-tick-advance", NO_RAFT),
    ("pre-vote", NO_RAFT),
    ("raft-read-timeout", NO_PEERS),
    ("raft-write-timeout", NO_PEERS),
    ("max-snapshots", BY_ITSELF),
    ("max-wals", BY_ITSELF),
    ("memory-mlock", "memory is not locked"),
    ("backend-bbolt-freelist-type", NO_BOLT),
    ("backend-batch-interval", NO_BOLT),
    ("backend-batch-limit", NO_BOLT),
    ("bootstrap-defrag-threshold-megabytes", BY_ITSELF),
    ("compaction-batch-limit", BY_ITSELF),
    ("compaction-sleep-interval", BY_ITSELF),
    ("snapshot-catchup-entries", NO_RAFT),
    (
        "grpc-keepalive-min-time",
        "client pings are not rate limited",
    ),
    (
        "socket-reuse-port",
        "ports are not shared between processes",
    ),
    ("socket-reuse-address", "address reuse is always enabled"),
    ("enable-grpc-gateway", NO_BROWSERS),
    ("cors", NO_BROWSERS),
    ("host-whitelist", NO_BROWSERS),
    ("listen-peer-urls", NO_PEERS),
    ("initial-cluster-token", NO_PEERS),
    ("strict-reconfig-check", NO_PEERS),
    ("max-learners", NO_PEERS),
    ("peer-cert-file", NO_PEERS),
    ("peer-key-file", NO_PEERS),
    ("peer-client-cert-auth", NO_PEERS),
    ("peer-client-cert-file", NO_PEERS),
    ("peer-client-key-file", NO_PEERS),
    ("peer-trusted-ca-file", NO_PEERS),
    ("peer-cert-allowed-cn", NO_PEERS),
    ("peer-cert-allowed-hostname", NO_PEERS),
    ("peer-auto-tls", NO_PEERS),
    ("peer-crl-file", NO_PEERS),
    ("peer-skip-client-san-verification", NO_PEERS),
    ("client-cert-file", NO_PEERS),
    ("client-key-file", NO_PEERS),
    (
        "self-signed-cert-validity",
        "the store does not generate certificates",
    ),
    ("v2-deprecation", "there is no v2 API"),
    ("enable-v2", "there is no v2 API"),
    ("auth-token", NO_USERS),
    ("auth-token-ttl", NO_USERS),
    ("bcrypt-cost", NO_USERS),
    ("enable-pprof", "there is no /debug/pprof"),
    ("metrics", "all metrics are always exported"),
    ("logger", TO_STDERR),
    ("log-outputs", TO_STDERR),
    ("enable-log-rotation", TO_STDERR),
    ("log-rotation-config-json", TO_STDERR),
    ("warning-unary-request-duration", SLOW_REQUESTS),
    ("warning-apply-duration", SLOW_WRITES),
    ("enable-distributed-tracing", NO_TRACING),
    ("distributed-tracing-address", NO_TRACING),
    ("distributed-tracing-service-name", NO_TRACING),
    ("distributed-tracing-instance-id", NO_TRACING),
    ("distributed-tracing-sampling-rate", NO_TRACING),
    ("corrupt-check-time", ALWAYS_CHECKED),
    ("compact-hash-check-time", ALWAYS_CHECKED),
    ("experimental-initial-corrupt-check", ALWAYS_CHECKED),
    ("experimental-corrupt-check-time", ALWAYS_CHECKED),
    ("experimental-compact-hash-check-enabled", ALWAYS_CHECKED),
    ("experimental-compact-hash-check-time", ALWAYS_CHECKED),
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        BY_ITSELF,
    ),
    ("experimental-compaction-batch-limit", BY_ITSELF),
    ("experimental-compaction-sleep-interval", BY_ITSELF),
    ("experimental-backend-bbolt-freelist-type", NO_BOLT),
    ("experimental-enable-lease-checkpoint", BY_ITSELF),
    ("experimental-enable-lease-checkpoint-persist", BY_ITSELF),
    ("experimental-memory-mlock", "memory is not locked"),
    ("experimental-txn-mode-write-with-shared-buffer", NO_BOLT),
    (
        "experimental-stop-grpc-service-on-defrag",
        "defragmentation does not interrupt requests",
    ),
    ("experimental-warning-apply-duration", SLOW_WRITES),
    ("experimental-warning-unary-request-duration", SLOW_REQUESTS),
    ("experimental-snapshot-catchup-entries", NO_RAFT),
    ("experimental-max-learners", NO_PEERS),
    ("experimental-peer-skip-client-san-verification", NO_PEERS),
    ("experimental-enable-distributed-tracing", NO_TRACING),
    ("experimental-distributed-tracing-address", NO_TRACING),
    ("downgrade-check-time", "downgrades are not supported"),
    ("feature-gates", "there are no feature gates"),
    (
        "force-new-cluster",
        "the store is always a single-member cluster",
    ),
    (
        "unsafe-no-fsync",
        "every write is synced before it is acknowledged",
    ),
];

const MAKE_CERTIFICATES: &str = "give --cert-file, --key-file and --trusted-ca-file";
const ONE_MEMBER: &str = "there is one member and nothing to discover: leave it out";

/// Flags that are refused, and what to do instead.
const REFUSED: &[(&str, &str)] = &[
    (
        "config-file",
        "give each setting as a flag or as ETCD_... in the environment",
    ),
    ("auto-tls", MAKE_CERTIFICATES),
    (
        "client-cert-allowed-hostname",
        "list the allowed clients in --access-writers and --access-readers",
    ),
    ("discovery", ONE_MEMBER),
    ("discovery-token", ONE_MEMBER),
    ("discovery-endpoints", ONE_MEMBER),
    ("discovery-srv", ONE_MEMBER),
    ("discovery-srv-name", ONE_MEMBER),
    ("discovery-proxy", ONE_MEMBER),
    ("discovery-fallback", ONE_MEMBER),
];

/// The booleans among the flags above, apart from those that begin with `enable-`.
const SWITCHES: &[&str] = &[
    "auto-tls",
    "experimental-compact-hash-check-enabled",
    "experimental-initial-corrupt-check",
    "experimental-memory-mlock",
    "experimental-peer-skip-client-san-verification",
    "experimental-stop-grpc-service-on-defrag",
    "experimental-txn-mode-write-with-shared-buffer",
    "force-new-cluster",
    "initial-election-tick-advance",
    "memory-mlock",
    "peer-auto-tls",
    "peer-client-cert-auth",
    "peer-skip-client-san-verification",
    "pre-vote",
    "socket-reuse-address",
    "socket-reuse-port",
    "strict-reconfig-check",
    "unsafe-no-fsync",
];

/// Every flag that is ignored or refused.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    IDLE.iter().chain(REFUSED).map(|(name, _)| *name)
}

pub(super) fn is_known(name: &str) -> bool {
    names().any(|known| known == name)
}

/// Whether etcd reads this flag as a boolean.
pub(super) fn is_switch(name: &str) -> bool {
    let stable = name.trim_start_matches("experimental-");
    SWITCHES.contains(&name) || (stable.starts_with("enable-") && is_known(name))
}

/// Those of them that were given.
#[derive(Debug, Default)]
pub(super) struct Foreign {
    given: Vec<&'static str>,
}

impl Foreign {
    /// Why each has no effect, a line each.
    ///
    /// # Errors
    /// The first that is refused, with what to do instead.
    pub(super) fn explain(&self) -> Result<Vec<String>, FlagError> {
        let mut lines = Vec::new();
        for name in &self.given {
            let why = |table: &[(&str, &'static str)]| {
                let found = table.iter().find(|(known, _)| known == name);
                found.map(|(_, why)| *why)
            };
            let variable = variable(name);
            if let Some(instead) = why(REFUSED) {
                return Err(FlagError::Unsupported {
                    name,
                    variable,
                    instead,
                });
            }
            if let Some(why) = why(IDLE) {
                lines.push(format!("--{name} ({variable}) has no effect: {why}"));
            }
        }
        Ok(lines)
    }
}

impl Args for Foreign {
    fn augment_args(command: Command) -> Command {
        names().fold(command, |command, name| {
            let arg = Arg::new(name)
                .long(name)
                .num_args(0..=1)
                .default_missing_value("true")
                .action(ArgAction::Set)
                .value_parser(ValueParser::string())
                .hide(true);
            command.arg(arg)
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Foreign {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        // A switch that is set to off is one that was not given.
        let is_on = |name: &&str| {
            let value = matches.get_one::<String>(name);
            value.is_some_and(|value| value != "false" || !is_switch(name))
        };
        Ok(Foreign {
            given: names().filter(is_on).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
