//! `init --renew`: issues a site's certificates again, and follows a rotation of the cluster's CAs.
//!
//! Keys stay, so a running gateway never reads a certificate and a key that do not match.

use std::path::{Path, PathBuf};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{DnType, ExtendedKeyUsagePurpose};
use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::bundles::{self, Bundle};
use super::client_cas::Probes;
use super::error::InitError;
use super::pki::{self, Authority, GATEWAY, PkiError, SERVER};
use super::render::PROBE_SETTING;
use super::replicas::{self, ReplicaError};
use super::site::{File, Staged};
use super::{InitArgs, haproxy, identity, unrenewed};
use crate::live::certificates;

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

pub(super) fn renew(args: &InitArgs) -> Result<String, InitError> {
    let tls = args.out.join("tls");
    let given = pki::Authorities::read(args)?;
    let [servers, clients, seen] = bundles::update(args, &given)?;
    let mut authorities: Vec<_> = given.server.into_iter().chain(given.client).collect();
    authorities.extend(identity::authorities(args));
    authorities.extend(["admin-ca", "server-ca"].iter().filter_map(|stem| {
        let [cert, key] = ["crt", "key"].map(|it| tls.join(format!("{stem}.{it}")));
        Authority::read("--ca", &cert, &key).ok()
    }));
    let mut files = Vec::new();
    let mut report = servers.report() + &clients.report();
    for (stem, usage) in CERTIFICATES {
        let file = tls.join(format!("{stem}.crt"));
        // A gateway may have a token, and its host needs no operator certificate.
        if stem != "server" && !file.exists() {
            continue;
        }
        let trusted = if usage == ServerAuth {
            &servers
        } else {
            &clients
        };
        let renewed = reissue(args, &file, usage, &authorities, trusted)?;
        if stem == "admin-server" && renewed.is_none() && !args.replica.is_empty() {
            return Err(ReplicaError::NoAdminCa.into());
        }
        let file = file.display();
        let days = args.days;
        report += &match renewed {
            Some(_) => format!("Renewed {file} for {days} days.\n"),
            None => format!("note: {file} was not renewed; get a new one from its issuer\n"),
        };
        files.extend(renewed.map(|pem| File::public(&format!("tls/{stem}.crt"), pem)));
    }
    let handled = CERTIFICATES.map(|(stem, _)| tls.join(format!("{stem}.crt")));
    report += &unrenewed::skipped_certificates(&args.out, &handled);
    if !args.replica.is_empty() {
        files.extend(replicas::add(args, &mut report)?);
    }
    if let Some(note) = super::balancers::add(args, &mut files)? {
        report += &format!(
            "note: {note}\nA new balancer works only once the replicas have restarted with this sluice.yaml (`sluice push --replace-config`), and HAProxy has this haproxy.cfg. If it already serves clients, they fail from the first restart until then; move them to another balancer meanwhile.\n"
        );
    }
    let changed_cas: Vec<_> = servers.file().into_iter().chain(clients.file()).collect();
    if files.is_empty() && changed_cas.is_empty() {
        return Err(InitError::NothingRenewed { report });
    }
    let probes = Probes::update(args, &authorities, &clients.new).map_err(PkiError::Issue)?;
    report += &report_probes(args, &probes);
    if tls.join("gateway.token").exists() {
        report += "note: the token in tls/gateway.token is not renewed by this command\n";
    }
    let mut staged = Staged::new(&args.out, true)?;
    // A running gateway may reload after any file, and must not see a CA without its probe.
    let in_order = if args.prune_cas {
        [changed_cas, probes.files, files]
    } else {
        [probes.files, changed_cas, files]
    };
    staged.write(in_order.into_iter().flatten().collect())?;
    // Last, so that a run which was interrupted can be repeated.
    staged.write(Vec::from_iter(seen.file()))?;
    staged.commit()?;
    Ok(report + &next_steps(args))
}

/// Names the new probes, and the setting that they need if the rules lack it.
fn report_probes(args: &InitArgs, probes: &Probes) -> String {
    let mut report = String::new();
    for root in &probes.issued {
        report += &format!(
            "Issued a probe for the client CA {}.\n",
            certificates::describe(root)
        );
    }
    let rules = std::fs::read_to_string(args.out.join("rules/cluster.yaml")).unwrap_or_default();
    if !probes.issued.is_empty() && !rules.contains(PROBE_SETTING) {
        report += &format!("spec.clients in rules/cluster.yaml must have:\n    {PROBE_SETTING}\n");
    }
    report
}

fn next_steps(args: &InitArgs) -> String {
    let linking = linking_site(&args.out).filter(|_| args.replica.is_empty());
    let copy = replicas::push_command(linking.as_ref().unwrap_or(&args.out));
    if args.replica.is_empty() {
        return format!(
            "A gateway that runs from this directory loads the new files by itself. Copy them to each replica that is installed, or on another host:\n  {copy}\n"
        );
    }
    format!(
        "Copy the site to each replica:\n  {copy} --allow-stopped\nThen start the new ones, and reload HAProxy with {}.\n",
        args.out.join(haproxy::FILE).display()
    )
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
    certificates::parse(&std::fs::read(file).unwrap_or_default())
}

/// `None` for a certificate that somebody else has to renew.
fn reissue(
    args: &InitArgs,
    file: &Path,
    usage: ExtendedKeyUsagePurpose,
    authorities: &[Authority],
    trusted: &Bundle,
) -> Result<Option<String>, RenewError> {
    let chain = read_chain(file);
    let old = chain.first().and_then(|it| parse_x509_certificate(it).ok());
    let (_, old) = old.ok_or_else(|| RenewError::NoCertificate(file.to_owned()))?;
    let Some((name, group)) = subject(&old) else {
        return Ok(None);
    };
    let Some(authority) = issuer(&old, authorities, trusted) else {
        return if [SERVER, GATEWAY].contains(&name) {
            Err(RenewError::NoIssuer(file.to_owned()))
        } else {
            Ok(None)
        };
    };
    let key_file = file.with_extension("key");
    let key = pki::parse_key(&std::fs::read(&key_file).unwrap_or_default());
    let key = key.filter(|it| pki::is_key_of(it, &old));
    let key = key.ok_or(RenewError::WrongKey(key_file))?;
    let mut names = pki::names_in(&old);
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
    Ok(Some(authority.sign(
        &params,
        &key,
        old_chain.unwrap_or_default(),
    )?))
}

/// The CA that signed a certificate, or else its successor: another one from the same file.
fn issuer<'a>(
    old: &X509Certificate<'_>,
    authorities: &'a [Authority],
    trusted: &Bundle,
) -> Option<&'a Authority> {
    let has_signed = |ca: &CertificateDer<'_>| pki::has_signed(ca, old);
    // One file can also hold the CAs of servers and clients, which do not replace each other.
    let was_trusted = trusted.old.iter().any(has_signed);
    let mut usable = authorities
        .iter()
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
