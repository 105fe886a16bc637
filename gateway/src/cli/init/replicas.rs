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
use sluice_ctl::kubeconfig::{RecordedApiservers, add_replicas};

use super::fallback::Fallback;
use super::render::{self, ADMIN_KUBECONFIG};
use super::site::File;
use super::survey::Survey;
use super::swap::{self, Swap};
use super::{InitArgs, direct, grow, haproxy};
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
    with_hosts(
        args,
        ports,
        &render::admin_kubeconfig(args),
        None,
        &fallback,
    )
}

/// The files of an existing site, with the new replicas. If they are its first, and can go behind
/// the cluster's load balancer, this also returns the steps for that.
pub(super) fn add(
    args: &InitArgs,
    report: &mut String,
) -> Result<(Vec<File>, Option<String>), ReplicaError> {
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
    let recorded = RecordedApiservers::read(&args.out);
    let fallback = Fallback::of_site(args, &config, &recorded.urls);
    let swap = direct::recorded_swap(recorded).filter(|_| is_single && !has_own_balancer);
    if is_single {
        let needed = shutdown_delay(swap.as_ref());
        let new_delay = (config.shutdown_delay.get() < needed).then_some(needed);
        let address = format!(":{}", admin.get().port());
        let text = grow::for_replicas(&read(file.clone())?, &address, new_delay);
        files.push(File::public("sluice.yaml", text.ok_or_else(not_editable)?));
        admin = address.parse().map_err(|_| not_editable())?;
        *report += &format!(
            "Changed {} for replicas: no singleGateway, a shutdownDelay, and the admin API on {address} of every address.\n\
             A gateway that runs already needs that file (`sluice push --replace-config`) and a restart.\n\
             Every replica must be able to reach the endpoints in rules/cluster.yaml.\n",
            file.display()
        );
    }
    let listeners = [
        ("sluice.yaml's listen.address", config.listen.address),
        ("sluice.yaml's admin.address", admin),
    ];
    let ports = check(&args.replica, listeners)?;
    let balancer = Some(args.out.join(haproxy::FILE)).filter(|file| file.exists());
    let kubeconfig = read(args.out.join(ADMIN_KUBECONFIG))?;
    let balancer = balancer.map(read).transpose()?;
    if balancer.is_none() && swap.is_none() {
        *report += &format!("note: {}\n", fallback.note());
    }
    files.extend(with_hosts(args, ports, &kubeconfig, balancer, &fallback)?);
    let steps = swap.map(|swap| swap.steps(&args.out, &args.replica, ports, &fallback));
    Ok((files, steps))
}

fn with_hosts(
    args: &InitArgs,
    ports: Ports,
    kubeconfig: &str,
    balancer: Option<String>,
    fallback: &Fallback,
) -> Result<Vec<File>, ReplicaError> {
    let url = |host: &Host| format!("https://{}", host.with_port(ports.admin));
    let added: Vec<_> = args.replica.iter().map(url).collect();
    let (kubeconfig, all) = add_replicas(kubeconfig, &added)
        .ok_or_else(|| ReplicaError::Kubeconfig(args.out.join(ADMIN_KUBECONFIG)))?;
    if all.len() > REPLICAS_MAX {
        return Err(ReplicaError::TooMany);
    }
    let host = |url: &String| Host::parse(url.parse::<EndpointUrl>().ok()?.host()).ok();
    let all: Vec<_> = all.iter().filter_map(host).collect();
    let balancer = match balancer {
        Some(edited) => haproxy::add_servers(&edited, &args.replica, ports),
        None => haproxy::add_servers(&haproxy::template(args, ports, fallback), &all, ports),
    };
    let balancer = balancer.ok_or_else(|| ReplicaError::Backends(args.out.join(haproxy::FILE)))?;
    Ok(vec![
        // The operator may have embedded a key.
        File::secret(ADMIN_KUBECONFIG, kubeconfig),
        File::public(haproxy::FILE, balancer),
    ])
}

pub(super) fn push_command(out: &Path) -> String {
    let kubeconfig = shell_word(&out.join(ADMIN_KUBECONFIG));
    format!("sluice push --kubeconfig {kubeconfig}")
}

/// The last lines of the summary.
pub(super) fn next_steps(args: &InitArgs, ports: Ports, survey: &Survey) -> String {
    let path = |name: &str| shell_word(&args.out.join(name));
    let copy = push_command(&args.out);
    let port = haproxy::port(ports);
    let balancer = path(haproxy::FILE);
    let kubeconfig = path(ADMIN_KUBECONFIG);
    let rest = match &survey.swap {
        Some(swap) => {
            let fallback = Fallback::of_new_site(args, &swap.apiservers);
            swap.steps(&args.out, &args.replica, ports, &fallback)
        }
        None => format!(
            "On each replica:\n  sluice run --config site/sluice.yaml\n\
             On the load balancer, where clients connect to port {port}:\n  haproxy -f {balancer}\n\
             Here:\n  sluice status --kubeconfig {kubeconfig}\n"
        ),
    };
    format!(
        "Copy the site to each replica. The admin CA's key and your own credential stay here:\n  \
         {copy} --allow-stopped\n{rest}"
    )
}
