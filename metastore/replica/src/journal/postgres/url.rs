//! Reads a connection URL as psql does. tokio-postgres parses it, apart from the parameters that it
//! does not know. No error shows the URL, which may contain a password.

use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use sluice_metastore_client::{TlsFiles, causes};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};

use super::tls::{Tls, Verify};
use crate::journal::Outcome;
use crate::{EngineOptions, ReplicaError};

const PORT: u16 = 5432;
/// For each address of a host name, so that a dead one leaves time for the next.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);

/// One host of the URL.
pub(super) struct Server {
    /// For messages.
    pub(super) name: String,
    pub(super) config: Config,
}

pub(super) struct Target {
    pub(super) servers: Vec<Server>,
    pub(super) tls: Tls,
}

/// The URL's TLS parameters.
#[derive(Default)]
struct TlsParameters {
    mode: Option<String>,
    files: TlsFiles,
}

fn invalid(why: &str) -> ReplicaError {
    ReplicaError::Invalid(format!(
        "the engine endpoint is invalid ({why}): write postgres://USER@HOST:PORT/DATABASE"
    ))
}

pub(super) fn parse(options: &EngineOptions) -> Outcome<Target> {
    let url = &options.endpoints;
    if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
        return Err(invalid("unknown scheme"));
    }
    let (base, query) = split_query(url);
    // Otherwise the rest of the password would be taken for a host, and shown in errors.
    let unescaped = || invalid("write @ in a user name or password as %40");
    if base.matches('@').count() > 1 {
        return Err(unescaped());
    }
    let (rest, parameters) = take_tls_parameters(query);
    let mut shared = format!("{base}?{rest}")
        .parse::<Config>()
        .map_err(|error| {
            if query.contains('@') {
                unescaped()
            } else {
                invalid(&causes(&error))
            }
        })?;
    if let Some(user) = &options.user {
        shared.user(user);
    }
    if let Some(password) = options.password()? {
        shared.password(password);
    }
    let (mode, tls) = tls(parameters, &options.tls)?;
    shared.ssl_mode(mode);
    Ok(Target {
        servers: servers(&shared)?,
        tls,
    })
}

/// A password before the host may contain `?`, and one in the query `@`.
fn split_query(url: &str) -> (&str, &str) {
    let is_query = |text: &str| text.contains('/') && text.contains('?') && text.contains('=');
    let scheme = url.find("://").map_or(0, |at| at + 3);
    let host = url
        .find('@')
        .filter(|at| !is_query(&url[scheme..*at]))
        .unwrap_or(0);
    match url[host..].find('?') {
        Some(at) => (&url[..host + at], &url[host + at + 1..]),
        None => (url, ""),
    }
}

/// Returns the parameters that are left for tokio-postgres, and those of TLS.
fn take_tls_parameters(query: &str) -> (String, TlsParameters) {
    let (mut rest, mut tls) = (Vec::new(), TlsParameters::default());
    for parameter in query.split('&').filter(|it| !it.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
        let path = Some(PathBuf::from(&value)).filter(|_| !value.is_empty());
        match (name, value.as_str()) {
            ("sslmode", _) => tls.mode = Some(value),
            ("ssl", "true") => tls.mode = Some("require".to_owned()),
            ("sslrootcert", _) => tls.files.cacert = path,
            ("sslcert", _) => tls.files.cert = path,
            ("sslkey", _) => tls.files.key = path,
            // A replica always uses the host that accepts writes, because a standby reads stale data.
            ("target_session_attrs", _) => {}
            ("gssencmode", "disable" | "prefer") | ("sslcompression" | "client_encoding", _) => {}
            _ => rest.push(parameter.replace('@', "%40")),
        }
    }
    (rest.join("&"), tls)
}

fn tls(url: TlsParameters, flags: &TlsFiles) -> Outcome<(SslMode, Tls)> {
    let (mode, verify) = match url.mode.as_deref().unwrap_or("prefer") {
        "disable" => (SslMode::Disable, Verify::Nothing),
        "allow" | "prefer" => (SslMode::Prefer, Verify::Nothing),
        "require" => (SslMode::Require, Verify::Nothing),
        "verify-ca" => (SslMode::Require, Verify::Chain),
        "verify-full" => (SslMode::Require, Verify::ChainAndName),
        _ => {
            return Err(invalid(
                "sslmode must be disable, allow, prefer, require, verify-ca or verify-full",
            ));
        }
    };
    let files = TlsFiles {
        cacert: flags.cacert.clone().or(url.files.cacert),
        cert: flags.cert.clone().or(url.files.cert),
        key: flags.key.clone().or(url.files.key),
    };
    let is_system = files.cacert.as_deref().is_some_and(super::tls::is_system);
    let (mode, verify) = match verify {
        // Anybody can get a certificate from a public CA, so there the name must match.
        _ if is_system && mode != SslMode::Disable => (SslMode::Require, Verify::ChainAndName),
        Verify::Nothing if flags.cacert.is_some() => (SslMode::Require, Verify::ChainAndName),
        Verify::Nothing if files.cacert.is_some() && mode != SslMode::Disable => {
            (mode, Verify::Chain)
        }
        _ => (mode, verify),
    };
    Ok((mode, Tls { verify, files }))
}

/// One configuration for each host, so that each attempt has its own timeout and error.
fn servers(shared: &Config) -> Outcome<Vec<Server>> {
    let (hosts, addresses, ports) = (
        shared.get_hosts(),
        shared.get_hostaddrs(),
        shared.get_ports(),
    );
    let count = hosts.len().max(addresses.len());
    if count == 0 {
        return Err(invalid("no host"));
    }
    let fits = |length| length == 0 || length == count;
    if !fits(hosts.len()) || !fits(addresses.len()) || !(ports.len() == 1 || fits(ports.len())) {
        return Err(invalid("the numbers of hosts, addresses and ports differ"));
    }
    let server = |index: usize| {
        let mut config = without_hosts(shared);
        let port = ports.get(index).or(ports.first()).copied().unwrap_or(PORT);
        let address = addresses.get(index);
        let host = match hosts.get(index) {
            Some(Host::Tcp(host)) => host.clone(),
            Some(Host::Unix(path)) => {
                config.ssl_mode(SslMode::Disable);
                path.display().to_string()
            }
            None => address.map(ToString::to_string).unwrap_or_default(),
        };
        if let Some(address) = address {
            config.hostaddr(*address);
        }
        config.host(&host).port(port);
        let name = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        Server { name, config }
    };
    Ok((0..count).map(server).collect())
}

fn without_hosts(shared: &Config) -> Config {
    let mut config = Config::new();
    config
        .application_name("sluice")
        .target_session_attrs(TargetSessionAttrs::ReadWrite)
        .ssl_mode(shared.get_ssl_mode())
        .ssl_negotiation(shared.get_ssl_negotiation())
        .channel_binding(shared.get_channel_binding())
        .connect_timeout(*shared.get_connect_timeout().unwrap_or(&TCP_TIMEOUT))
        .keepalives(shared.get_keepalives())
        .keepalives_idle(shared.get_keepalives_idle());
    shared.get_user().map(|it| config.user(it));
    shared.get_password().map(|it| config.password(it));
    shared.get_dbname().map(|it| config.dbname(it));
    shared.get_options().map(|it| config.options(it));
    shared
        .get_tcp_user_timeout()
        .map(|it| config.tcp_user_timeout(*it));
    shared
        .get_keepalives_interval()
        .map(|it| config.keepalives_interval(it));
    shared
        .get_keepalives_retries()
        .map(|it| config.keepalives_retries(it));
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EngineKind;

    fn options(url: &str) -> EngineOptions {
        EngineOptions::new(EngineKind::Postgres, url)
    }

    #[test]
    fn sslmode_means_what_it_does_in_psql_and_never_weakens_the_ca_flag() {
        use SslMode::{Disable, Prefer, Require};
        use Verify::{Chain, ChainAndName, Nothing};
        for (query, has_flag, expected) in [
            ("", false, (Prefer, Nothing)),
            ("sslmode=disable&sslrootcert=ca", false, (Disable, Nothing)),
            ("sslmode=require", false, (Require, Nothing)),
            ("sslmode=require&sslrootcert=ca", false, (Require, Chain)),
            ("sslmode=verify-full", false, (Require, ChainAndName)),
            ("sslrootcert=system", false, (Require, ChainAndName)),
            ("", true, (Require, ChainAndName)),
            ("sslmode=require", true, (Require, ChainAndName)),
            ("sslmode=verify-ca", true, (Require, Chain)),
        ] {
            let mut options = options(&format!("postgres://u@a/db?{query}"));
            options.tls.cacert = has_flag.then(|| "ca".into());
            let Target { servers, tls } = parse(&options).unwrap();
            assert_eq!(
                (servers[0].config.get_ssl_mode(), tls.verify),
                expected,
                "{query}"
            );
        }
    }

    #[test]
    fn each_host_gets_the_shared_settings() {
        let url = "postgresql://u:p?w%40@a,[::1]:2/db?target_session_attrs=primary&options=-cx%3D1&sslkey=a%20b";
        let Target { servers, tls } = parse(&options(url)).unwrap();
        assert_eq!([&servers[0].name, &servers[1].name], ["a:5432", "[::1]:2"]);
        let config = &servers[1].config;
        assert_eq!(config.get_password(), Some(&b"p?w@"[..]));
        assert_eq!(
            (config.get_dbname(), config.get_options()),
            (Some("db"), Some("-cx=1"))
        );
        assert_eq!(tls.files.key, Some("a b".into()));
        let servers = parse(&options("postgres://a/db?password=x@y"))
            .unwrap()
            .servers;
        assert_eq!(servers[0].name, "a:5432");
        assert_eq!(servers[0].config.get_password(), Some(&b"x@y"[..]));
    }

    #[test]
    fn no_part_of_a_password_is_shown() {
        for url in [
            "postgres://u:x@hunter2@a/db",
            "postgres://u:x@y?hunter2=z@a/db",
            "postgres://u:hunter2@a/db?sslmode=maybe",
            "postgres://u:hunter2@a/db?unknown=1",
            "host=a password=hunter2",
        ] {
            let error = parse(&options(url)).err().unwrap().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
