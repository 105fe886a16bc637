//! `init --renew`: issues a site's certificates again, each from the CA that signed it.
//!
//! Keys stay, so a running gateway never reads a certificate and a key that do not match.

use std::path::{Path, PathBuf};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{DnType, ExtendedKeyUsagePurpose};
use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::client_cas::{PROBE, issuers_among, probe_issuer};
use super::error::InitError;
use super::pki::{self, Authority, GATEWAY, PkiError, SERVER};
use super::render::PROBE_SETTING;
use super::site::{File, Staged};
use super::{InitArgs, identity};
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
        "{} was not signed by any of the given CAs; give the --ca-* and --client-ca-* options of the first init",
        .0.display()
    )]
    NoIssuer(PathBuf),
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
}

pub(super) fn renew(args: &InitArgs) -> Result<String, InitError> {
    let tls = args.out.join("tls");
    let given = pki::Authorities::read(args)?;
    let mut authorities: Vec<_> = given.server.into_iter().chain(given.client).collect();
    authorities.extend(identity::authorities(args));
    authorities.extend(["admin-ca", "server-ca"].iter().filter_map(|stem| {
        let [cert, key] = ["crt", "key"].map(|it| tls.join(format!("{stem}.{it}")));
        Authority::read("--ca", &cert, &key).ok()
    }));
    let (mut files, mut report) = (Vec::new(), String::new());
    for (stem, usage) in CERTIFICATES {
        let file = tls.join(format!("{stem}.crt"));
        // A gateway may have a token, and its host needs no operator certificate.
        if stem != "server" && !file.exists() {
            continue;
        }
        let renewed = reissue(args, &file, usage, &authorities)?;
        let (file, days) = (file.display(), args.days);
        report += &match renewed {
            Some(_) => format!("Renewed {file} for {days} days.\n"),
            None => format!("note: {file} was not renewed; get a new one from its issuer\n"),
        };
        files.extend(renewed.map(|pem| File::public(&format!("tls/{stem}.crt"), pem)));
    }
    if files.is_empty() {
        return Err(InitError::NothingRenewed { report });
    }
    let trusted = read_chain(&tls.join("client-ca.crt"));
    if let Some(issuer) = probe_issuer(&authorities, &trusted)
        && issuers_among(&trusted, &read_chain(&tls.join(format!("{PROBE}.crt")))).is_empty()
    {
        let probe = issuer.issue_probe().map_err(PkiError::Issue)?;
        files.extend(probe.files(PROBE));
        report += &format!(
            "Issued a probe for the client CA. spec.clients in rules/cluster.yaml must have:\n    {PROBE_SETTING}\n"
        );
    }
    if tls.join("gateway.token").exists() {
        report += "note: the token in tls/gateway.token is not renewed by this command\n";
    }
    let mut staged = Staged::new(&args.out, true)?;
    staged.write(files)?;
    staged.commit()?;
    Ok(report + "A running gateway loads the new files by itself. Copy them to each replica.\n")
}

/// Empty if the file is missing.
fn read_chain(file: &Path) -> Vec<CertificateDer<'static>> {
    certificates::parse(&std::fs::read(file).unwrap_or_default())
}

/// `None` for a certificate that somebody else has to renew.
fn reissue(
    args: &InitArgs,
    file: &Path,
    usage: ExtendedKeyUsagePurpose,
    authorities: &[Authority],
) -> Result<Option<String>, RenewError> {
    let chain = read_chain(file);
    let old = chain.first().and_then(|it| parse_x509_certificate(it).ok());
    let (_, old) = old.ok_or_else(|| RenewError::NoCertificate(file.to_owned()))?;
    let Some((name, group)) = subject(&old) else {
        return Ok(None);
    };
    let Some(authority) = authorities.iter().find(|it| it.has_signed(&old)) else {
        return match [SERVER, GATEWAY].contains(&name) {
            true => Err(RenewError::NoIssuer(file.to_owned())),
            false => Ok(None),
        };
    };
    let key_file = file.with_extension("key");
    let key = pki::parse_key(&std::fs::read(&key_file).unwrap_or_default());
    let key = key.filter(|it| pki::is_key_of(it, &old));
    let key = key.ok_or(RenewError::WrongKey(key_file))?;
    let mut names = pki::names_in(&old);
    if usage == ServerAuth {
        names.extend(args.san.iter().cloned());
        names.sort();
        names.dedup();
    }
    let mut params = pki::leaf(name, usage, args.days, names)?;
    if let Some(group) = group {
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationName, group);
    }
    Ok(Some(authority.sign(&params, &key)?))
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
