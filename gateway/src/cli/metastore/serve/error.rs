//! Why the flags of `sluice metastore serve` cannot be used.

use std::net::{AddrParseError, SocketAddr};

/// A flag that is not supported, or that does not fit the others.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FlagError {
    #[error("--{name} ({variable}) is not supported: {instead}")]
    Unsupported {
        name: &'static str,
        variable: String,
        instead: &'static str,
    },
    #[error("--name is empty: clients ignore a member without a name")]
    EmptyName,
    #[error("--initial-cluster {cluster}: {member} is not NAME=URL")]
    InvalidMember { cluster: String, member: String },
    #[error(
        "--initial-cluster names {} members ({}): this store supports only one member; list \
         only its own name, and use --engine for replicas",
        names.len(),
        names.join(", ")
    )]
    SeveralMembers { names: Vec<String> },
    #[error("--listen-client-urls names no URL")]
    NoClientUrl,
    #[error("--auto-compaction-mode {0}: write periodic or revision")]
    CompactionMode(String),
    #[error("--auto-compaction-retention {0}: {1}")]
    Retention(String, RetentionError),
    #[error(
        "certificates are given and no URL is https://: write https:// in \
         --listen-client-urls, or leave them out"
    )]
    CertificatesWithoutHttps,
    #[error("https://{0} needs --cert-file, --key-file and --trusted-ca-file")]
    HttpsWithoutCertificates(SocketAddr),
    #[error("{flag} needs --trusted-ca-file")]
    NeedsTrustedCa { flag: &'static str },
    #[error("--tls-min-version is above --tls-max-version")]
    TlsVersions,
    #[error(
        "--break-glass-reason has no effect without --access-writers or \
         --access-readers: every certificate may write already"
    )]
    BreakGlassWithoutAccess,
    #[error("--break-glass-reason is empty: give a reason for the audit log")]
    EmptyBreakGlassReason,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RetentionError {
    #[error("too long")]
    TooLong,
    #[error(transparent)]
    Duration(#[from] InvalidDuration),
    #[error("with mode revision write a whole number")]
    NotRevisions,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a duration: write 100ms, 5s, 10m or 1h30m")]
pub(in crate::cli::metastore) struct InvalidDuration(pub(super) String);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UrlError {
    #[error("{url}: write https://ADDRESS:PORT or http://ADDRESS:PORT")]
    Scheme { url: String },
    #[error("{url}: {address} is not an IP address with a port: {error}")]
    Address {
        url: String,
        address: String,
        error: AddrParseError,
    },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TimestampError {
    #[error("{0} is not a timestamp such as 2026-11-30T12:00:00Z: {1}")]
    Invalid(String, jiff::Error),
    #[error("{0} is before 1970")]
    BeforeEpoch(String),
}
