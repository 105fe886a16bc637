//! How a scalar value is parsed from text, and why that can fail.

use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};

/// What is wrong with a value. [`ValueError::help`] says what to write instead.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("`{0}` is not an IP address with a port, such as 0.0.0.0:6443")]
    ListenAddress(String),
    #[error("`{0}` is not a network")]
    Network(String),
    #[error("`{text}` is an address within a network")]
    HostBits { text: String, network: IpNet },
    #[error("`{0}` matches every address")]
    ZeroPrefix(String),
    #[error("host `{0}` must be a name without scheme")]
    HostWithScheme(String),
    #[error("host `{0}` must be a name without port")]
    HostWithPort(String),
    #[error("`{0}` is not a DNS name, an IP address or `*.` and a DNS name")]
    Host(String),
    #[error("endpoint `{0}` {1}")]
    Endpoint(String, EndpointError),
    #[error("`{0}` is not a label")]
    Label(String),
    #[error("`{0}` is not a day of the week")]
    Weekday(String),
    #[error("`{0}` is not a time of day")]
    TimeOfDay(String),
    #[error("`{0}` is not a timestamp")]
    Timestamp(String),
    #[error("`{0}` excludes nothing")]
    EmptyExclusion(String),
    #[error("`{text}` is not a verb")]
    Verb {
        text: String,
        nearest: Option<&'static str>,
    },
    #[error("`{text}` is not a resource")]
    Resource {
        text: String,
        correction: Option<String>,
    },
    #[error("`{0}` does not name a single subresource")]
    AnySubresource(String),
    #[error("`{0}` is not a duration")]
    Duration(String),
    #[error("`{0}` is longer than ten years")]
    DurationTooLong(String),
    #[error("`{0}` is not a size")]
    Size(String),
    #[error("`{0}` has no unit")]
    SizeWithoutUnit(String),
    #[error("`{0}` is not a valid rate")]
    Rate(String),
    #[error("`{0}` is not a count")]
    Count(String),
}

/// What is wrong with the URL of an endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndpointError {
    #[error("must begin with https://")]
    Scheme,
    #[error("must be scheme, host and port only")]
    ExtraParts,
    #[error("has no valid host")]
    Host,
    #[error("has no valid port")]
    Port,
    #[error("would send credentials unencrypted")]
    Unencrypted,
}

impl ValueError {
    /// What to write instead. Empty if the message already says it.
    pub(crate) fn help(&self) -> String {
        match self {
            Self::ListenAddress(_)
            | Self::HostWithScheme(_)
            | Self::HostWithPort(_)
            | Self::Host(_) => String::new(),
            Self::Network(_) => "write one such as 10.0.0.0/8, or an address".into(),
            Self::HostBits { network, .. } => format!("write {network}, or the address alone"),
            Self::ZeroPrefix(_) => "list only the networks of your own proxies".into(),
            Self::Endpoint(..) => "write https://host:port".into(),
            Self::Label(_) => "write key=value".into(),
            Self::Weekday(_) => "list each day, as in [Mon, Tue]".into(),
            Self::TimeOfDay(_) => "write 00:00 to 24:00".into(),
            Self::Timestamp(_) => "write it in UTC, such as 2026-01-31T12:00:00Z".into(),
            Self::EmptyExclusion(_) => "name what to exclude".into(),
            Self::Verb { nearest, .. } => match nearest {
                Some(verb) => format!("did you mean `{verb}`?"),
                None => "the verbs are those of RBAC".into(),
            },
            Self::Resource { correction, .. } => match correction {
                Some(correct) => format!("write `{correct}`"),
                None => "write resource[.group][/subresource]".into(),
            },
            Self::AnySubresource(_) => "list each, or use `*`".into(),
            Self::Duration(_) => "write a number and ms, s, m or h, such as 200ms".into(),
            Self::DurationTooLong(_) => "write 87600h at most".into(),
            Self::Size(_) => "write a number and a unit, such as 512Mi or 2Gi".into(),
            Self::SizeWithoutUnit(text) => format!("write {text}Mi, or {text}B if you mean bytes"),
            Self::Rate(_) => "write a number above zero, such as 10 or 0.2".into(),
            Self::Count(_) => "write a whole number, one or more".into(),
        }
    }
}

/// Separates the message from the help, where only one text can be passed.
const HELP_SEPARATOR: &str = "; ";

impl From<ValueError> for String {
    fn from(error: ValueError) -> String {
        match error.help() {
            help if help.is_empty() => error.to_string(),
            help => format!("{error}{HELP_SEPARATOR}{help}"),
        }
    }
}

/// Recovers the message and the help of an error that has passed through serde, whose custom errors
/// are only text. All other callers have the [`ValueError`] itself.
pub(crate) fn message_and_help(text: &str) -> (String, Option<String>) {
    match text.split_once(HELP_SEPARATOR) {
        Some((message, help)) => (message.to_owned(), Some(help.to_owned())),
        None => (text.to_owned(), None),
    }
}

/// [`FromStr`] with a typed error.
pub(crate) trait Parse: Sized {
    fn parse(text: &str) -> Result<Self, ValueError>;
}

/// The error type of these implementations is released API, so it stays `String`.
macro_rules! impl_from_str {
    ($($name:ident),*) => {$(
        impl FromStr for crate::$name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                Self::parse(text).map_err(String::from)
            }
        }
    )*};
}

impl_from_str!(
    ListenAddress,
    Network,
    SourceNetwork,
    HostPattern,
    EndpointUrl
);
impl_from_str!(Label, Weekday, TimeOfDay, Moment);
impl_from_str!(Glob, VerbName, ResourceName);
impl_from_str!(TimeSpan, ByteSize, Count);

/// Each type is decoded from text, and described like this in errors.
macro_rules! impl_deserialize {
    ($($type:ty => $what:literal,)*) => {$(
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                crate::units::from_text(deserializer, $what)
            }
        }
    )*};
}

impl_deserialize! {
    crate::ListenAddress => "an address such as 127.0.0.1:6443",
    crate::Network => "a network such as 10.0.0.0/8",
    crate::HostPattern => "a host such as prod.example.com",
    crate::EndpointUrl => "an endpoint such as https://10.0.0.1:6443",
    crate::units::PerSecond => "a rate such as 10 or 0.2",
    crate::TimeSpan => "a duration such as 200ms",
    crate::Count => "a count such as 1",
    crate::ByteSize => "a size such as 100MiB",
    crate::Moment => "a timestamp such as 2026-01-31T12:00:00Z",
    crate::Label => "a label such as tier=database",
    crate::Weekday => "a day such as Mon",
    crate::TimeOfDay => "a time such as 09:00",
}
