//! `init --replica`: checks that one site can run on every host, and writes the files that name
//! the hosts. Those stay with the operator and the load balancer, so a new replica restarts no other.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use rustls_pki_types::DnsName;
use sluice_config::{EndpointUrl, ListenAddress};
use sluice_core::shell::shell_word;
use sluice_core::text_file;
use sluice_ctl::fleet::REPLICAS_MAX;
use sluice_ctl::kubeconfig::RecordedApiservers;

use super::apiservers::Apiservers;
use super::fallback::Fallback;
use super::render::{self, ADMIN_KUBECONFIG};
use super::site::File;
use super::survey::Survey;
use super::swap::{self, Swap};
use super::{InitArgs, direct, grow, haproxy, host_list};
use crate::cli::check::format_diagnostics;

/// What the generated health checks need to take a replica out.
const SHUTDOWN_DELAY_MIN: Duration = Duration::from_secs(5);

/// A replica's IP address or DNS name, in canonical form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host(String);

/// The same on every replica.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) admin: u16,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicaError {
    #[error(
        "expected the IP address or DNS name of a host; --listen and --admin-listen set the ports of all replicas"
    )]
    InvalidHost,
    #[error("--replica {0} is given twice")]
    Repeated(Host),
    #[error("{0} is given to both --replica and --remove-replica")]
    AddedAndRemoved(Host),
    #[error("--remove-replica {0} is not a replica of this site, which has: [{1}]")]
    NotListed(Host, String),
    #[error(
        "the site would have no replica; add another with --replica, or remove Sluice as in docs/cluster-lifecycle.md"
    )]
    NoneLeft,
    #[error("cannot edit {}; remove the apiserver {} there, and repeat this command", .0.display(), .1)]
    Endpoint(PathBuf, EndpointUrl),
    #[error("a site can have at most {REPLICAS_MAX} replicas")]
    TooMany,
    #[error(
        "{setting} {address} does not work on every replica; give only a port, such as :{port}"
    )]
    Unreachable {
        setting: &'static str,
        address: std::net::SocketAddr,
        port: u16,
    },
    #[error("the apiserver {0} has the port of the replica on its host; choose another port")]
    PortOfApiserver(EndpointUrl),
    #[error(
        "{} is for a single gateway, and cannot be edited safely; remove singleGateway, set `shutdownDelay: 10s` and the admin address \":9443\", and repeat this command with --replica for every host",
        .0.display()
    )]
    SingleGateway(PathBuf),
    #[error("the site is invalid:\n{0}")]
    InvalidSite(String),
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("{} has no valid cluster named sluice-admin; restore the file that init wrote", .0.display())]
    Kubeconfig(PathBuf),
    #[error("{} lacks `backend ready` or `backend alive`; move it away to get a new one", .0.display())]
    Backends(PathBuf),
    #[error(
        "the admin certificate needs the new name; run this where the site has tls/admin-ca.key"
    )]
    NoAdminCa,
}

impl Host {
    pub(super) fn parse(text: &str) -> Result<Self, ReplicaError> {
        let bare = text.strip_prefix('[').and_then(|ip| ip.strip_suffix(']'));
        let host = match bare.unwrap_or(text).parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => None,
            Ok(ip) => Some(ip.to_canonical().to_string()),
            Err(_) => DnsName::try_from(text)
                .is_ok()
                .then(|| text.trim_end_matches('.').to_ascii_lowercase()),
        };
        host.map(Host).ok_or(ReplicaError::InvalidHost)
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.0.contains(':')
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.0 == "localhost" || self.0.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    pub(super) fn with_port(&self, port: u16) -> String {
        if self.is_ipv6() {
            format!("[{self}]:{port}")
        } else {
            format!("{self}:{port}")
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Checks the hosts and the two listeners, each with the name of its setting.
fn check(
    hosts: &[Host],
    [client, admin]: [(&'static str, ListenAddress); 2],
) -> Result<Ports, ReplicaError> {
    let mut numbered = hosts.iter().enumerate();
    if let Some((_, host)) = numbered.find(|(n, host)| hosts.iter().take(*n).any(|h| h == *host)) {
        return Err(ReplicaError::Repeated(host.clone()));
    }
    let port = |(setting, listen): (_, ListenAddress), usual| {
        let address = listen.get();
        let has_family =
            listen.is_port_only() || address.is_ipv6() || !hosts.iter().any(Host::is_ipv6);
        if address.ip().is_unspecified() && has_family && address.port() != 0 {
            return Ok(address.port());
        }
        Err(ReplicaError::Unreachable {
            setting,
            address,
            port: usual,
        })
    };
    Ok(Ports {
        client: port(client, 8443)?,
        admin: port(admin, 9443)?,
    })
}

/// How long the replicas' load balancer needs to take one out.
pub(super) fn shutdown_delay(swap: Option<&Swap>) -> Duration {
    match swap {
        Some(_) => swap::SHUTDOWN_DELAY,
        None => SHUTDOWN_DELAY_MIN,
    }
}

/// `None` for a single gateway.
pub(super) fn check_options(args: &InitArgs) -> Result<Option<Ports>, ReplicaError> {
    let listeners = [
        ("--listen", args.listen()),
        ("--admin-listen", args.admin_listen()),
    ];
    let checked = (!args.replica.is_empty()).then(|| check(&args.replica, listeners));
    checked.transpose()
}

/// The files of a new site.
pub(super) fn files(
    args: &InitArgs,
    ports: Ports,
    survey: &mut Survey,
) -> Result<Vec<File>, ReplicaError> {
    for url in survey.endpoint_urls() {
        let is_local = Host::parse(url.host()).is_ok_and(|host| host.is_loopback());
        let shares_host = is_local || args.replica.iter().any(|host| host.0 == url.host());
        if shares_host && [ports.client, ports.admin].contains(&url.port()) {
            return Err(ReplicaError::PortOfApiserver(url));
        }
        if is_local {
            survey.notes.push(format!(
                "each replica will look for {url} on its own host; name other addresses with --apiserver"
            ));
        }
    }
    if args.replica.len() == 1 {
        survey.notes.push(
            "a restart of the only replica refuses clients for up to a minute; add another with --renew --replica".to_owned(),
        );
    }
    if args.san.is_empty() && args.server_cert.is_none() && survey.swap.is_none() {
        survey.notes.push(
            "clients need the load balancer's name in the certificate; unless it runs on a replica, add that with --renew --san".to_owned(),
        );
    }
    let fallback = Fallback::of_new_site(args, &direct::apiservers(survey));
    if survey.swap.is_none() {
        survey.notes.push(fallback.note());
    }
    let kubeconfig = host_list::changed(args, &render::admin_kubeconfig(args), ports.admin)?;
    let template = haproxy::template(args, ports, &fallback);
    let balancer = haproxy::add_servers(&template, &args.replica, ports);
    let balancer = balancer.ok_or_else(|| ReplicaError::Backends(args.out.join(haproxy::FILE)))?;
    Ok(vec![
        File::secret(ADMIN_KUBECONFIG, kubeconfig),
        File::public(haproxy::FILE, balancer),
    ])
}

/// The files of an existing site, with the changes of `--replica` and `--remove-replica`, and the
/// steps for its load balancer.
pub(super) fn change(
    args: &InitArgs,
    apiservers: &Apiservers,
    report: &mut String,
) -> Result<(Vec<File>, String), ReplicaError> {
    let read = |file: PathBuf| text_file::read(&file).map_err(|e| ReplicaError::Read(file, e));
    let file = args.out.join("sluice.yaml");
    let config = sluice_config::load_process(&file);
    let config = config.map_err(|errors| ReplicaError::InvalidSite(format_diagnostics(&errors)))?;
    let not_editable = || ReplicaError::SingleGateway(file.clone());
    let mut admin = config.admin.as_ref().ok_or_else(not_editable)?.address;
    let mut files = Vec::new();
    let is_single = config.single_gateway || admin.get().ip().is_loopback();
    let has_own_balancer =
        !args.balancer.is_empty() || !config.listen.proxy_protocol_from.is_empty();
    let mut recorded = RecordedApiservers::read(&args.out);
    recorded
        .urls
        .retain(|url| !apiservers.dropped.contains(url) && !apiservers.added.contains(url));
    recorded.urls.extend(apiservers.added.iter().cloned());
    let fallback = Fallback::of_site(args, &config, &recorded.urls);
    let swap = direct::recorded_swap(recorded).filter(|_| !has_own_balancer);
    if is_single {
        let needed = shutdown_delay(swap.as_ref());
        let new_delay = (config.shutdown_delay.get() < needed).then_some(needed);
        let address = format!(":{}", admin.get().port());
        let text = grow::for_replicas(&read(file.clone())?, &address, new_delay);
        files.push(File::public("sluice.yaml", text.ok_or_else(not_editable)?));
        admin = address.parse().map_err(|_| not_editable())?;
        *report += &format!(
            "Changed {} for replicas: no singleGateway, a shutdownDelay, and the admin API on {address} of every address.\n\
             A gateway that runs already needs that file and a restart.\n\
             Every replica must be able to reach the endpoints in rules/cluster.yaml.\n",
            file.display()
        );
    }
    let listeners = [
        ("sluice.yaml's listen.address", config.listen.address),
        ("sluice.yaml's admin.address", admin),
    ];
    let ports = check(&args.replica, listeners)?;
    let kubeconfig = read(args.out.join(ADMIN_KUBECONFIG))?;
    let kubeconfig = host_list::changed(args, &kubeconfig, ports.admin)?;
    // The operator may have embedded a key.
    files.push(File::secret(ADMIN_KUBECONFIG, kubeconfig));
    let path = args.out.join(haproxy::FILE);
    let old = if path.exists() {
        read(path.clone())?
    } else {
        report.extend(
            swap.is_none()
                .then(|| format!("note: {}\n", fallback.note())),
        );
        haproxy::template(args, ports, &fallback)
    };
    let balancer = balancer_with_hosts(args, &old, ports, apiservers);
    let balancer = balancer.ok_or_else(|| ReplicaError::Backends(path.clone()))?;
    files.push(File::public(haproxy::FILE, balancer));
    let steps = match swap {
        Some(swap) if is_single => swap.steps(&args.out, &args.replica, ports, &fallback),
        Some(swap) => swap.changes(args, ports, apiservers, &fallback),
        None => format!(
            "Then reload HAProxy with {}, or change the backends of your own load balancer.\n",
            path.display()
        ),
    };
    Ok((files, steps))
}

/// `haproxy.cfg` after a renewal that names no host, if it lacks one of the list. Such a renewal
/// must not fail for a file that the operator has rewritten.
pub(super) fn follow(
    args: &InitArgs,
    apiservers: &Apiservers,
    report: &mut String,
) -> Option<File> {
    let path = args.out.join(haproxy::FILE);
    let old = text_file::read(&path).ok()?;
    let config = sluice_config::load_process(&args.out.join("sluice.yaml")).ok()?;
    let ports = Ports {
        client: config.listen.address.get().port(),
        admin: config.admin.as_ref()?.address.get().port(),
    };
    let new = balancer_with_hosts(args, &old, ports, apiservers)?;
    (!new.lines().eq(old.lines())).then(|| {
        let has_own_balancer = !config.listen.proxy_protocol_from.is_empty();
        if has_own_balancer
            || RecordedApiservers::read(&args.out)
                .control_plane_endpoint
                .is_none()
        {
            *report += &format!(
                "Changed {}; reload HAProxy with it after the push.\n",
                path.display()
            );
        }
        File::public(haproxy::FILE, new)
    })
}

/// `None` if a backend is gone.
fn balancer_with_hosts(
    args: &InitArgs,
    config: &str,
    ports: Ports,
    apiservers: &Apiservers,
) -> Option<String> {
    let mut hosts = host_list::after_renewal(args);
    hosts.retain(|host| args.replica.contains(host) || !haproxy::mentions(config, host, ports));
    let config = haproxy::add_servers(config, &hosts, ports)?;
    let config = haproxy::remove_servers(&config, &args.remove_replica, ports);
    Some(haproxy::follow_apiservers(&config, apiservers))
}

pub(super) fn push_command(out: &Path) -> String {
    let kubeconfig = shell_word(&out.join(ADMIN_KUBECONFIG));
    format!("sluice push --kubeconfig {kubeconfig}")
}

/// The step that starts new replicas.
pub(super) fn install_step(out: &Path, has_new_config: bool) -> String {
    let push = push_command(out);
    let config = if has_new_config {
        "--replace-config "
    } else {
        ""
    };
    format!(
        "Install the replicas under systemd. The admin CA's key and your own credential stay here:\n  \
         {push} --install\n\
         To start them in another way, pass {config}--allow-stopped instead, which only copies the site; see docs/deployment.md.\n"
    )
}

/// The last lines of the summary.
pub(super) fn next_steps(args: &InitArgs, ports: Ports, survey: &Survey) -> String {
    let path = |name: &str| shell_word(&args.out.join(name));
    let port = haproxy::port(ports);
    let balancer = path(haproxy::FILE);
    let kubeconfig = path(ADMIN_KUBECONFIG);
    let rest = match &survey.swap {
        Some(swap) => {
            let fallback = Fallback::of_new_site(args, &swap.apiservers);
            swap.steps(&args.out, &args.replica, ports, &fallback)
        }
        None => format!(
            "On the load balancer, where clients connect to port {port}:\n  haproxy -f {balancer}\n\
             Here:\n  sluice status --kubeconfig {kubeconfig}\n"
        ),
    };
    install_step(&args.out, false) + &rest
}
