//! `init --balancer`: turns on the PROXY protocol in HAProxy and the replicas, and names the
//! balancers for `sluice status`. It edits the files last, so a new and a renewed site share one path.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde_json::{Value, json};
use sluice_config::Network;
use sluice_core::text_file;
use sluice_ctl::kubeconfig::Balancers;

use super::render::ADMIN_KUBECONFIG;
use super::site::File;
use super::{InitArgs, haproxy, pki};
use crate::live::certificates;

const CONFIG: &str = "sluice.yaml";
const KEY: &str = "proxyProtocolFrom";

#[derive(Debug, thiserror::Error)]
pub(super) enum BalancerError {
    #[error(
        "expected the IP address from which HAProxy connects to the replicas; give DNS names and virtual IPs to --san"
    )]
    InvalidAddress,
    #[error("--balancer needs the site's haproxy.cfg; add --replica for every host")]
    NoReplicas,
    #[error("{} needs {}; add that, and repeat this command", .0.display(), .1)]
    Lacks(PathBuf, &'static str),
}

pub(super) fn parse(text: &str) -> Result<IpAddr, BalancerError> {
    let host = super::Host::parse(text).ok();
    let address = host.and_then(|host| host.to_string().parse().ok());
    address.ok_or(BalancerError::InvalidAddress)
}

/// Edits `files`, or else the site's existing ones. Returns a note to print.
pub(super) fn add(args: &InitArgs, files: &mut Vec<File>) -> Result<Option<String>, BalancerError> {
    let read = |name: &str| match files.iter().find(|file| file.name == name) {
        Some(file) => String::from_utf8(file.bytes.clone()).ok(),
        None if args.renew => text_file::read(args.out.join(name)).ok(),
        None => None,
    };
    if args.balancer.is_empty() {
        return Ok(None);
    }
    let lacks = |name: &str, what| BalancerError::Lacks(args.out.join(name), what);
    let balancer = read(haproxy::FILE).ok_or(BalancerError::NoReplicas)?;
    let port = haproxy::bound_port(&balancer)
        .ok_or_else(|| lacks(haproxy::FILE, "`bind :PORT` in `frontend kubernetes`"))?;
    let balancer = haproxy::with_proxy_protocol(&balancer)
        .ok_or_else(|| lacks(haproxy::FILE, "`default-server send-proxy-v2`"))?;
    let config = read(CONFIG)
        .and_then(|text| with_addresses(&text, &args.balancer))
        .ok_or_else(|| lacks(CONFIG, "each balancer in listen.proxyProtocolFrom"))?;
    let mut named = verification(read).ok_or_else(|| lacks("tls/server.crt", "a host name"))?;
    named.addresses = Vec::from_iter(args.balancer.iter().map(|ip| SocketAddr::new(*ip, port)));
    let kubeconfig = read(ADMIN_KUBECONFIG)
        .and_then(|text| named.add_to(&text))
        .ok_or_else(|| lacks(ADMIN_KUBECONFIG, "a valid cluster named sluice-admin"))?;
    files.retain(|file| ![CONFIG, haproxy::FILE, ADMIN_KUBECONFIG].contains(&&*file.name));
    files.push(File::public(CONFIG, config));
    files.push(File::public(haproxy::FILE, balancer));
    files.push(File::secret(ADMIN_KUBECONFIG, kubeconfig));
    let note = "the replicas require a PROXY header from a balancer's address, so nothing else on that host can use their client port directly";
    Ok(Some(note.to_owned()))
}

/// How `status` verifies the serving certificate. One from an unknown CA is trusted as it is.
fn verification(read: impl Fn(&str) -> Option<String>) -> Option<Balancers> {
    let parse = |name: &str| certificates::parse(read(name).unwrap_or_default().as_bytes());
    let chain = parse("tls/server.crt");
    let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let (_, top) = x509_parser::parse_x509_certificate(chain.last()?).ok()?;
    let is_issuer = |ca| pki::has_signed(&ca, &leaf) || pki::has_signed(&ca, &top);
    let mut files = ["tls/server-ca.crt", "tls/cluster-ca.crt"].into_iter();
    let issuer = files.find(|name| parse(name).into_iter().any(is_issuer));
    Some(Balancers {
        certificate_authority: issuer.unwrap_or("tls/server.crt").into(),
        tls_server_name: certificates::names_in(&leaf)
            .first()?
            .replace('*', "sluice"),
        ..Balancers::default()
    })
}

/// Changes one line, so that comments stay. `None` unless the result means exactly what it should.
fn with_addresses(config: &str, balancers: &[IpAddr]) -> Option<String> {
    let mut expected: Value = serde_saphyr::from_str(config).ok()?;
    let listen = expected.get_mut("listen")?.as_object_mut()?;
    let listed = listen.entry(KEY).or_insert(json!([])).as_array_mut()?;
    for address in balancers {
        let mut networks = listed
            .iter()
            .filter_map(|old| old.as_str()?.parse::<Network>().ok());
        if !networks.any(|network| network.get().contains(address)) {
            listed.push(json!(address));
        }
    }
    let setting = format!("  {KEY}: {}    # the load balancers\n", json!(listed));
    let mut lines = Vec::from_iter(config.split_inclusive('\n'));
    lines.retain(|line| !line.trim_start_matches([' ', '#']).starts_with(KEY));
    let header = lines.iter().position(|line| line.starts_with("listen:"));
    lines.insert(header.map_or(0, |index| index + 1), &setting);
    let mut candidates = [config.to_owned(), lines.concat()].into_iter();
    candidates.find(|text| serde_saphyr::from_str(text).is_ok_and(|read: Value| read == expected))
}
