//! `init --renew`: issues a site's certificates again, and follows a rotation of the cluster's CAs.
//!
//! Keys stay, so a running gateway never reads a certificate and a key that do not match.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{DnType, ExtendedKeyUsagePurpose};
use rustls_pki_types::CertificateDer;
use sluice_config::for_host;
use sluice_core::text::printable;
use sluice_core::text_file;
use sluice_proxy::upstream::ClusterSpec;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::apiservers::Apiservers;
use super::bundles::{self, Bundle};
use super::error::InitError;
use super::front_proxy::{self, Candidate, FrontProxyError};
use super::pki::{self, Authority, GATEWAY, SERVER};
use super::renewed_client_cas::WantedCas;
use super::replicas::{self, ReplicaError};
use super::site::{File, Staged, WriteError};
use super::site_rules::SiteRules;
use super::{InitArgs, gitignore, host_list, identity, unrenewed};
use crate::live::certificates;

const SERVING_CERTIFICATE: &str = "tls/server.crt";

const CERTIFICATES: [(&str, ExtendedKeyUsagePurpose); 4] = [
    ("server", ServerAuth),
    ("gateway", ClientAuth),
    ("admin-server", ServerAuth),
    ("operator", ClientAuth),
];

#[derive(Debug, thiserror::Error)]
pub(super) enum RenewError {
    #[error("{} contains no certificate; --out must be a directory that init wrote", .0.display())]
    NoCertificate(PathBuf),
    #[error("{} does not contain the key of its certificate", .0.display())]
    WrongKey(PathBuf),
    #[error(
        "{} was not signed by any of the given CAs; give the --ca-* and --client-ca-* options of the first init, or during a rotation a file with the old and the new CA",
        .0.display()
    )]
    NoIssuer(PathBuf),
    #[error("--client-ca-cert {} contains none of the site's client CAs; during a rotation, give a file with the old and the new CA", .0.display())]
    UnrelatedClientCas(PathBuf),
    #[error(
        "{option} differs from the site, and --renew does not change that; leave it out, or first edit {setting}"
    )]
    ChangedOption {
        option: &'static str,
        setting: &'static str,
    },
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
}

/// The CAs that may sign the site's certificates.
struct Signers<'a> {
    all: Vec<&'a Authority>,
    /// The client CAs that this run adds. Not every apiserver may accept them yet.
    added: Vec<&'a Authority>,
    /// The request-header CAs beside `--ca-cert`.
    front_proxy: &'a [Authority],
}

/// How the site uses `tls/gateway.crt`.
enum Credential {
    FrontProxy(Box<ClusterSpec>),
    Ordinary,
    /// The rules are invalid.
    Unknown,
}

/// What became of a certificate.
enum Renewal<'a> {
    Issued {
        pem: String,
        by: &'a Authority,
        has_new_issuer: bool,
    },
    /// Its CA's successor is new to the site, and signs from the next run on.
    Deferred,
    /// Somebody else has to renew it.
    Foreign,
}

/// The renewed certificates.
#[derive(Default)]
struct Reissued {
    files: Vec<File>,
    report: String,
    /// It does not hold back the other files, which may be about to expire.
    failure: Option<FrontProxyError>,
}

pub(super) async fn renew(args: &InitArgs) -> Result<String, InitError> {
    let given = pki::Authorities::read(args)?;
    let loaded = for_host::running_rules(&args.out.join("rules")).ok();
    let rules = SiteRules::new(&args.out, loaded.as_ref());
    let [servers, clients, seen] = bundles::update(args, &given, !rules.is_pass_through)?;
    let wanted = WantedCas::new(args, clients, rules)?;
    let cluster = loaded
        .as_ref()
        .and_then(|rules| sluice_ctl::clusters::only_in(rules).ok());
    let hosts = host_list::after_renewal(args);
    let apiservers = Box::pin(Apiservers::follow(args, loaded.as_ref(), &servers, &hosts)).await?;
    let credential = loaded.map_or(Credential::Unknown, |rules| {
        let spec = front_proxy::cluster(&args.out, &rules, &servers).map(Box::new);
        spec.map_or(Credential::Ordinary, Credential::FrontProxy)
    });
    let front_proxy = identity::authorities(args);
    let own = own_authorities(args);
    let signers = Signers::new(args, &given, [&front_proxy[..], &own[..]], &wanted.clients);
    let trusted = [&servers, &wanted.clients];
    let mut with_names = args.clone();
    with_names.san.extend(hosts.iter().map(ToString::to_string));
    with_names.san.extend(apiservers.names.iter().cloned());
    let Reissued {
        mut files,
        report: mut renewed,
        failure,
    } = reissue_all(&with_names, &signers, trusted, &credential).await?;
    let balancer_steps = follow_hosts(args, &apiservers, &mut files, &mut renewed)?;
    super::prometheus::add(args, cluster.as_deref(), &mut files)?;
    // `--balancer` writes the file even if nothing changes, and has its own note on the push.
    let has_new_config = files.iter().any(|file| file.name == "sluice.yaml");
    if let Some(note) = super::balancers::add(args, &mut files)? {
        renewed += &format!(
            "note: {note}\nA new balancer works only once the replicas have restarted with this sluice.yaml (`sluice push --install`, or --replace-config and a restart), and HAProxy has this haproxy.cfg. If it already serves clients, they fail from the first restart until then; move them to another balancer meanwhile.\n"
        );
    }
    let with_keys = Vec::from_iter(given.clients.iter().chain(signers.all));
    let cas = wanted.probe(args, &with_keys, &files)?;
    let mut report = servers.report() + &cas.report + &renewed;
    let changed_cas = [&cas.declared, &servers, &cas.clients].map(Bundle::file);
    let changed_cas = Vec::from_iter(changed_cas.into_iter().flatten());
    if !files.is_empty() || !cas.probes.issued.is_empty() || !changed_cas.is_empty() {
        if args.out.join("tls/gateway.token").exists() {
            report += "note: the token in tls/gateway.token is not renewed by this command\n";
        }
        report.extend(gitignore::note(&args.out).map(|note| format!("note: {note}\n")));
        let changed = [&changed_cas[..], &files[..]].concat();
        files.extend(super::pods::renewed(args, &changed, &mut report));
        write(args, [cas.probes.files, changed_cas, files], &seen)?;
        report += &next_steps(args, has_new_config, balancer_steps);
    } else if failure.is_none() {
        return Err(InitError::NothingRenewed { report });
    }
    match failure {
        Some(cause) => Err(InitError::GatewayNotRenewed {
            file: args.out.join("tls/gateway.crt"),
            cause,
            report,
        }),
        None => Ok(report),
    }
}

/// Adds the files that name hosts. If replicas come or go, it returns the steps for the load balancer.
fn follow_hosts(
    args: &InitArgs,
    apiservers: &Apiservers,
    files: &mut Vec<File>,
    report: &mut String,
) -> Result<Option<String>, ReplicaError> {
    if files.iter().any(|file| file.name == SERVING_CERTIFICATE) {
        let old = names_in_file(&args.out.join(SERVING_CERTIFICATE));
        let new = apiservers.names.iter().filter(|name| !old.contains(name));
        for name in BTreeSet::from_iter(new) {
            *report += &format!(
                "Added {}, which is a name of an apiserver.\n",
                printable(name)
            );
        }
    }
    *report += &apiservers.report;
    files.extend(apiservers.files.iter().cloned());
    if args.replica.is_empty() && args.remove_replica.is_empty() {
        files.extend(replicas::follow(args, apiservers, report));
        return Ok(None);
    }
    let (changed, steps) = replicas::change(args, apiservers, report)?;
    files.extend(changed);
    Ok(Some(steps))
}

fn write(
    args: &InitArgs,
    [probes, cas, others]: [Vec<File>; 3],
    seen: &Bundle,
) -> Result<(), WriteError> {
    let mut staged = Staged::new(&args.out, true)?;
    // A running gateway may reload after any file, and would refuse a CA without its probe.
    let in_order = if args.prune_cas {
        [cas, probes, others]
    } else {
        [probes, cas, others]
    };
    staged.write(in_order.into_iter().flatten().collect())?;
    staged.write(Vec::from_iter(gitignore::file(&args.out)))?;
    // Last, so that a run which was interrupted can be repeated.
    staged.write(Vec::from_iter(seen.file()))?;
    staged.commit()
}

/// The CAs that `init` has created for the site.
fn own_authorities(args: &InitArgs) -> Vec<Authority> {
    let found = ["admin-ca", "server-ca"].iter().filter_map(|stem| {
        let [cert, key] = ["crt", "key"].map(|end| args.out.join(format!("tls/{stem}.{end}")));
        Authority::read("--ca", &cert, &key).ok()
    });
    found.collect()
}

impl<'a> Signers<'a> {
    fn new(
        args: &InitArgs,
        given: &'a pki::Authorities,
        [front_proxy, own]: [&'a [Authority]; 2],
        clients: &Bundle,
    ) -> Self {
        let signing_clients = given.signing_clients(args);
        let is_added = |ca: &&Authority| {
            let is_new =
                clients.new.contains(&ca.certificate) && !clients.old.contains(&ca.certificate);
            is_new && !args.prune_cas
        };
        let of_cluster = given.server.iter().chain(signing_clients);
        Signers {
            all: Vec::from_iter(of_cluster.chain(front_proxy).chain(own)),
            added: Vec::from_iter(signing_clients.iter().filter(is_added)),
            front_proxy,
        }
    }
}

async fn reissue_all(
    args: &InitArgs,
    signers: &Signers<'_>,
    [servers, clients]: [&Bundle; 2],
    credential: &Credential,
) -> Result<Reissued, InitError> {
    let tls = args.out.join("tls");
    let mut done = Reissued::default();
    for (stem, usage) in CERTIFICATES {
        let file = tls.join(format!("{stem}.crt"));
        // A gateway may have a token, and its host needs no operator certificate.
        if stem != "server" && !file.exists() {
            continue;
        }
        let trusted = if usage == ServerAuth {
            servers
        } else {
            clients
        };
        let may_be_front_proxy = stem == "gateway" && !matches!(credential, Credential::Ordinary);
        // Kubernetes' rotation replaces the front-proxy CA, so its file may not have the old one.
        let fallback = signers.front_proxy.first().filter(|_| may_be_front_proxy);
        let renewal = reissue(args, &file, usage, signers, trusted, fallback)?;
        if may_be_front_proxy {
            let verified = verify(credential, &renewal, signers, &mut done.report).await;
            done.failure = verified.err();
            if done.failure.is_some() {
                continue;
            }
        }
        let file = file.display();
        done.report += &match renewal {
            Renewal::Issued { pem, .. } => {
                done.files
                    .push(File::public(&format!("tls/{stem}.crt"), pem));
                format!("Renewed {file} for {} days.\n", args.days)
            }
            _ if stem == "admin-server" && !args.replica.is_empty() => {
                return Err(ReplicaError::NoAdminCa.into());
            }
            Renewal::Deferred => format!(
                "note: {file} was not renewed; the new client CA signs it in the next renewal\n"
            ),
            Renewal::Foreign => {
                format!("note: {file} was not renewed; get a new one from its issuer\n")
            }
        };
    }
    let handled = CERTIFICATES.map(|(stem, _)| tls.join(format!("{stem}.crt")));
    done.report += &unrenewed::skipped_certificates(&args.out, &handled);
    Ok(done)
}

/// Whether the gateway's certificate may be what `renewal` makes it.
async fn verify(
    credential: &Credential,
    renewal: &Renewal<'_>,
    signers: &Signers<'_>,
    report: &mut String,
) -> Result<(), FrontProxyError> {
    let (candidate, new_issuer) = match renewal {
        Renewal::Issued {
            pem,
            by,
            has_new_issuer: true,
        } => (Candidate::NewIssuer(pem), Some(&by.certificate)),
        Renewal::Issued { pem, .. } => (Candidate::SameIssuer(pem), None),
        Renewal::Deferred | Renewal::Foreign => (Candidate::Current, None),
    };
    let is_new_issuer = |ca: &Authority| Some(&ca.certificate) == new_issuer;
    match credential {
        Credential::FrontProxy(spec) => front_proxy::verify(spec, candidate, report).await,
        Credential::Unknown if signers.front_proxy.iter().any(is_new_issuer) => {
            Err(FrontProxyError::InvalidRules)
        }
        Credential::Unknown | Credential::Ordinary => Ok(()),
    }
}

fn next_steps(args: &InitArgs, has_new_config: bool, balancer_steps: Option<String>) -> String {
    let linking = linking_site(&args.out).filter(|_| balancer_steps.is_none());
    let mut copy = replicas::push_command(linking.as_ref().unwrap_or(&args.out));
    if has_new_config {
        copy += " --replace-config\nPass --install instead to also restart those under systemd.";
    }
    let Some(balancer_steps) = balancer_steps else {
        return format!(
            "A gateway that runs from this directory loads the new files by itself. Copy them to each replica that is installed, or on another host:\n  {copy}\n"
        );
    };
    let mut steps = if args.replica.is_empty() {
        format!("Copy the site to each replica:\n  {copy}\n")
    } else {
        replicas::install_step(&args.out, has_new_config)
    };
    for host in &args.remove_replica {
        steps += &format!(
            "The push stops the gateway on {host}, and copies its recycle bin to another replica. Keep that host until then.\n"
        );
    }
    steps + &balancer_steps
}

/// The site beside `out` that serves it as a further cluster, through a link in its `tls/`.
fn linking_site(out: &Path) -> Option<PathBuf> {
    let entries = |dir: &Path| {
        let listed = std::fs::read_dir(dir).into_iter().flatten().flatten();
        listed.map(|entry| entry.path())
    };
    let tls = out.join("tls").canonicalize().ok()?;
    let is_link = |path: PathBuf| path.canonicalize().is_ok_and(|target| target == tls);
    let siblings = entries(out.canonicalize().ok()?.parent()?);
    // `site` comes before a backup such as `site.old`.
    siblings
        .filter(|site| entries(&site.join("tls")).any(is_link))
        .min()
}

/// Empty if the file is missing.
pub(super) fn read_chain(file: &Path) -> Vec<CertificateDer<'static>> {
    certificates::parse(text_file::read(file).unwrap_or_default().as_bytes())
}

/// The names in the first certificate of a file. Empty if it has none.
pub(super) fn names_in_file(file: &Path) -> Vec<String> {
    let chain = read_chain(file);
    let leaf = chain
        .first()
        .and_then(|der| parse_x509_certificate(der).ok());
    leaf.map_or_else(Vec::new, |(_, leaf)| certificates::names_in(&leaf))
}

/// `fallback` signs if neither the certificate's CA nor its successor is among the `signers`.
fn reissue<'a>(
    args: &InitArgs,
    file: &Path,
    usage: ExtendedKeyUsagePurpose,
    signers: &Signers<'a>,
    trusted: &Bundle,
    fallback: Option<&'a Authority>,
) -> Result<Renewal<'a>, RenewError> {
    let chain = read_chain(file);
    let old = chain.first().and_then(|it| parse_x509_certificate(it).ok());
    let (_, old) = old.ok_or_else(|| RenewError::NoCertificate(file.to_owned()))?;
    let Some((name, group)) = subject(&old) else {
        return Ok(Renewal::Foreign);
    };
    let Some(authority) = issuer(&old, &signers.all, trusted).or(fallback) else {
        return if [SERVER, GATEWAY].contains(&name) {
            Err(RenewError::NoIssuer(file.to_owned()))
        } else {
            Ok(Renewal::Foreign)
        };
    };
    let is_added = signers.added.iter().any(|ca| std::ptr::eq(*ca, authority));
    let has_new_issuer = !pki::has_signed(&authority.certificate, &old);
    if is_added && has_new_issuer {
        return Ok(Renewal::Deferred);
    }
    let key_file = file.with_extension("key");
    let key = pki::parse_key(text_file::read(&key_file).unwrap_or_default().as_bytes());
    let key = key.filter(|it| pki::is_key_of(it, &old));
    let key = key.ok_or(RenewError::WrongKey(key_file))?;
    let mut names = certificates::names_in(&old);
    if usage == ServerAuth {
        names.extend(pki::given_names(args));
        names.sort();
        names.dedup();
    }
    let mut params = pki::leaf(name, usage, args.days, names)?;
    if let Some(group) = group {
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationName, group);
    }
    let old_chain = chain.get(1..).filter(|_| !args.prune_cas);
    Ok(Renewal::Issued {
        pem: authority.sign(&params, &key, old_chain.unwrap_or_default())?,
        by: authority,
        has_new_issuer,
    })
}

/// The CA that signed a certificate, or else its successor: another one from the same file.
fn issuer<'a>(
    old: &X509Certificate<'_>,
    authorities: &[&'a Authority],
    trusted: &Bundle,
) -> Option<&'a Authority> {
    let has_signed = |ca: &CertificateDer<'_>| pki::has_signed(ca, old);
    // One file can also hold the CAs of servers and clients, which do not replace each other.
    let was_trusted = trusted.old.iter().any(has_signed);
    let mut usable = authorities
        .iter()
        .copied()
        .filter(|ca| !was_trusted || trusted.new.contains(&ca.certificate));
    let same = usable.clone().find(|ca| has_signed(&ca.certificate));
    same.or_else(|| usable.find(|ca| ca.bundle.iter().any(has_signed)))
}

/// The common name and organization; `None` if there is more, which a renewal would lose.
fn subject<'a>(certificate: &'a X509Certificate<'_>) -> Option<(&'a str, Option<&'a str>)> {
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let group = subject.iter_organization().next();
    let group = group.and_then(|it| it.as_str().ok());
    let known = 1 + usize::from(group.is_some());
    (subject.iter_attributes().count() == known).then_some((name, group))
}
