//! Issues the gateway's certificates, or copies existing ones.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{PrivateKeyDer, ServerName};
use sluice_core::runtime::clock;
use x509_parser::parse_x509_certificate;

use super::InitArgs;
use super::site::File;
use super::survey::Survey;
use crate::live::certificates;

/// The group that may use the admin API.
pub(super) const ADMINS: &str = "sluice-admins";

/// Certificates start this much earlier, for hosts whose clock is behind.
const BACKDATE: Duration = Duration::from_secs(300);

const DAY: Duration = Duration::from_secs(86_400);

/// A CA that can sign.
pub(super) struct Authority(Issuer<'static, KeyPair>);

fn read(flag: &str, path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("{flag} {}: {error}", path.display()))
}

impl Authority {
    /// The cluster's CA; `None` if existing credentials make it unnecessary.
    pub(super) fn read(args: &InitArgs) -> Result<Option<Self>, String> {
        let (Some(cert_file), Some(key_file)) = (&args.ca_cert, &args.ca_key) else {
            let has_credential = args.client_cert.is_some() || args.token_file.is_some();
            if args.server_cert.is_some() && has_credential {
                return Ok(None);
            }
            return Err(
                "give the cluster's CA with --ca-cert and --ca-key, or existing credentials with --server-cert and either --client-cert or --token-file".to_owned(),
            );
        };
        let all = certificates::parse(&read("--ca-cert", cert_file)?);
        let key = read("--ca-key", key_file)?;
        let (cert_file, key_file) = (cert_file.display(), key_file.display());
        if all.is_empty() {
            return Err(format!("--ca-cert {cert_file} contains no PEM certificate"));
        }
        let key = PrivateKeyDer::from_pem_slice(&key);
        let key = key.ok().and_then(|it| KeyPair::try_from(&it).ok());
        let key = key.ok_or_else(|| {
            format!(
                "--ca-key {key_file} contains no unencrypted PEM private key of a supported type"
            )
        })?;
        // During a CA rotation the file is a bundle.
        let found = all.iter().find_map(|der| {
            let (_, parsed) = parse_x509_certificate(der).ok()?;
            let public: &[u8] = parsed.public_key().subject_public_key.data.as_ref();
            (public == key.public_key_raw())
                .then(|| (der, parsed.is_ca() || parsed.version().0 == 0))
        });
        match found {
            None => Err(format!("--ca-key {key_file} is not the key of {cert_file}")),
            Some((_, false)) => Err(format!("--ca-cert {cert_file} is not a CA certificate")),
            Some((der, true)) => match Issuer::from_ca_cert_der(der, key) {
                Ok(issuer) => Ok(Some(Authority(issuer))),
                Err(error) => Err(format!("--ca-cert {cert_file}: {error}")),
            },
        }
    }

    fn issue(&self, stem: &str, params: &CertificateParams) -> Result<[File; 2], rcgen::Error> {
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.0)?;
        Ok(pair(stem, certificate.pem(), key.serialize_pem()))
    }
}

fn pair(stem: &str, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> [File; 2] {
    [
        File::public(&format!("tls/{stem}.crt"), certificate),
        File::secret(&format!("tls/{stem}.key"), key),
    ]
}

fn params(
    common_name: &str,
    days: u16,
    names: Vec<String>,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    let subject = &mut params.distinguished_name;
    subject.push(DnType::CommonName, common_name);
    let now = date_time_ymd(1970, 1, 1) + clock::wall();
    params.not_before = now - BACKDATE;
    params.not_after = now + DAY * u32::from(days);
    Ok(params)
}

fn leaf(
    common_name: &str,
    usage: ExtendedKeyUsagePurpose,
    days: u16,
    names: Vec<String>,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(common_name, days, names)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![usage];
    // Python 3.13 rejects a certificate without it.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The names under which a listener may be reached.
fn names(args: &InitArgs, survey: &Survey, listen: IpAddr) -> Vec<String> {
    let own = Some(listen).filter(|it| !it.is_unspecified());
    let own = own.or(survey.local_address).map(|it| it.to_string());
    let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let given = survey.names.iter().chain(&args.san).cloned();
    let all: BTreeSet<String> = given.chain(own).chain(local).collect();
    all.into_iter().collect()
}

/// The admin API has its own CA, so that nobody who can get a cluster certificate signed can use it.
fn admin_files(args: &InitArgs, survey: &Survey) -> Result<Vec<File>, rcgen::Error> {
    let mut ca = params("sluice-admin-ca", args.days.max(3650), Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let own = pair("admin-ca", ca.self_signed(&key)?.pem(), key.serialize_pem());
    let (mut files, authority) = (Vec::from(own), Authority(Issuer::new(ca, key)));
    let names = names(args, survey, args.admin_listen.get().ip());
    let server = leaf("sluice-admin", ServerAuth, args.days, names)?;
    files.extend(authority.issue("admin-server", &server)?);
    let mut operator = leaf("operator", ClientAuth, args.days, Vec::new())?;
    let subject = &mut operator.distinguished_name;
    subject.push(DnType::OrganizationName, ADMINS);
    files.extend(authority.issue("operator", &operator)?);
    Ok(files)
}

fn existing(
    (stem, flag): (&str, &str),
    certificate: Option<&PathBuf>,
    key: Option<&PathBuf>,
) -> Result<Option<[File; 2]>, String> {
    let Some((certificate, key)) = certificate.zip(key) else {
        return Ok(None);
    };
    let certificate = read(&format!("{flag}-cert"), certificate)?;
    let key = read(&format!("{flag}-key"), key)?;
    let is_secret = certificate.windows(11).any(|it| it == b"PRIVATE KEY");
    let [public, key] = pair(stem, certificate.clone(), key);
    Ok(Some(match is_secret {
        true => [File::secret(&format!("tls/{stem}.crt"), certificate), key],
        false => [public, key],
    }))
}

/// Everything below `tls/`.
pub(super) fn files(
    args: &InitArgs,
    authority: Option<&Authority>,
    survey: &Survey,
) -> Result<Vec<File>, String> {
    let is_valid = |it: &&String| ServerName::try_from(it.trim_start_matches("*.")).is_ok();
    if let Some(name) = args.san.iter().find(|it| !is_valid(it)) {
        return Err(format!(
            "--san {name:?} is not a host name or an IP address"
        ));
    }
    let failed = |error: rcgen::Error| format!("cannot issue a certificate: {error}");
    let issue = |stem: &str, common_name: &str, usage, names| {
        let authority = authority.ok_or("--ca-cert and --ca-key are required")?;
        let params = leaf(common_name, usage, args.days, names).map_err(failed)?;
        authority.issue(stem, &params).map_err(failed)
    };
    let mut files = vec![File::public("tls/cluster-ca.crt", survey.ca.clone())];
    let client_ca = survey.client_ca.as_ref().unwrap_or(&survey.ca);
    files.push(File::public("tls/client-ca.crt", client_ca.clone()));
    let (cert, key) = (args.server_cert.as_ref(), args.server_key.as_ref());
    files.extend(match existing(("server", "--server"), cert, key)? {
        Some(pair) => pair,
        None => {
            let names = names(args, survey, args.listen.get().ip());
            issue("server", "sluice", ServerAuth, names)?
        }
    });
    let (cert, key) = (args.client_cert.as_ref(), args.client_key.as_ref());
    if let Some(token) = &args.token_file {
        let token = read("--token-file", token)?;
        files.push(File::secret("tls/gateway.token", token));
    } else if let Some(pair) = existing(("gateway", "--client"), cert, key)? {
        files.extend(pair);
    } else {
        files.extend(issue("gateway", "sluice-gateway", ClientAuth, Vec::new())?);
    }
    files.extend(admin_files(args, survey).map_err(failed)?);
    Ok(files)
}
