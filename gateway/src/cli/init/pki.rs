//! Issues the gateway's certificates, or copies existing ones.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use sluice_core::runtime::clock;
use sluice_core::text_file;
use uuid::Uuid;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use super::InitArgs;
use super::bundles::SEEN;
use super::site::File;
use super::survey::Survey;
use crate::live::ca_probe::PROBE_USER;
use crate::live::certificates;

/// The group that may use the admin API.
pub(super) const ADMINS: &str = "sluice-admins";

/// Certificates start this much earlier, for hosts whose clock is behind.
pub(super) const BACKDATE: Duration = Duration::from_secs(300);

const DAY: Duration = Duration::from_secs(86_400);

/// The common names of the gateway's certificates for clients, and for the apiservers.
pub(super) const SERVER: &str = "sluice";
pub(super) const GATEWAY: &str = "sluice-gateway";

pub(super) const BIN_KEY: &str = "tls/bin.key";

/// A CA that can sign.
pub(super) struct Authority {
    pub(super) file: PathBuf,
    pub(super) certificate: CertificateDer<'static>,
    /// All certificates of its file. During a rotation, they include the CA that it replaces.
    pub(super) bundle: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
}

/// The cluster's CAs, as far as they were given.
pub(super) struct Authorities {
    pub(super) server: Option<Authority>,
    /// One for each `--client-ca-key`. Without `--client-ca-cert`, they sign only their probes.
    pub(super) clients: Vec<Authority>,
}

/// A certificate and its key, as PEM.
#[derive(Clone)]
pub(super) struct Pair {
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
}

/// Why a certificate or key cannot be used or issued.
#[derive(Debug, thiserror::Error)]
pub(super) enum PkiError {
    #[error("{0}: {1}")]
    Read(FlagFile, std::io::Error),
    #[error("{0} contains no PEM certificate")]
    NoCertificate(FlagFile),
    #[error("{0} contains no unencrypted PEM private key of a supported type")]
    NoKey(FlagFile),
    #[error("{key} is not the key of {}", certificate.display())]
    WrongKey { key: FlagFile, certificate: PathBuf },
    #[error("{0} is not a CA certificate")]
    NotCa(FlagFile),
    #[error("{0}: {1}")]
    UnusableCa(FlagFile, rcgen::Error),
    #[error("--ca-cert and --ca-key are required")]
    NoCa,
    #[error("--client-ca-key needs its CA's certificate, in --client-ca-cert or --ca-cert")]
    NoClientCa,
    #[error("--san {0:?} is not a host name or an IP address")]
    InvalidSan(String),
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("cannot get random bytes for a key")]
    Random,
}

/// A file, with the flag that names it.
#[derive(Clone, Debug)]
pub(super) struct FlagFile {
    flag: String,
    path: PathBuf,
}

impl FlagFile {
    fn new(flag: &str, path: &Path) -> Self {
        FlagFile {
            flag: flag.to_owned(),
            path: path.to_owned(),
        }
    }

    fn read(&self) -> Result<Vec<u8>, PkiError> {
        text_file::read(&self.path)
            .map(String::into_bytes)
            .map_err(|error| PkiError::Read(self.clone(), error))
    }
}

impl fmt::Display for FlagFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.flag, self.path.display())
    }
}

pub(super) fn parse_key(pem: &[u8]) -> Option<KeyPair> {
    KeyPair::try_from(&PrivateKeyDer::from_pem_slice(pem).ok()?).ok()
}

pub(super) fn is_key_of(key: &KeyPair, certificate: &X509Certificate<'_>) -> bool {
    let public: &[u8] = certificate.public_key().subject_public_key.data.as_ref();
    public == key.public_key_raw()
}

/// By signature, because the CAs of all kubeadm clusters have the same name.
pub(super) fn has_signed(ca: &CertificateDer<'_>, certificate: &X509Certificate<'_>) -> bool {
    parse_x509_certificate(ca)
        .is_ok_and(|(_, ca)| certificate.verify_signature(Some(ca.public_key())).is_ok())
}

impl Authorities {
    pub(super) fn read(args: &InitArgs) -> Result<Self, PkiError> {
        let server = args.ca_cert.as_ref().zip(args.ca_key.as_ref());
        let server = server.map(|(cert, key)| Authority::read("--ca", cert, key));
        let server = server.transpose()?;
        let client = |key: &PathBuf| {
            let cert = args.client_ca_cert.as_ref().or(args.ca_cert.as_ref());
            Authority::read("--client-ca", cert.ok_or(PkiError::NoClientCa)?, key)
        };
        let clients = args.client_ca_key.iter().map(client);
        let clients = clients.collect::<Result<_, _>>()?;
        Ok(Authorities { server, clients })
    }

    /// The client CAs that may sign the gateway's certificate.
    pub(super) fn signing_clients(&self, args: &InitArgs) -> &[Authority] {
        match args.client_ca_cert {
            Some(_) => &self.clients,
            None => &[],
        }
    }
}

impl Authority {
    /// `flag` is the start of the two options that name the files.
    pub(super) fn read(flag: &str, cert_file: &Path, key_file: &Path) -> Result<Self, PkiError> {
        let cert_file = FlagFile::new(&format!("{flag}-cert"), cert_file);
        let key_file = FlagFile::new(&format!("{flag}-key"), key_file);
        let all = certificates::parse(&cert_file.read()?);
        let key = key_file.read()?;
        if all.is_empty() {
            return Err(PkiError::NoCertificate(cert_file));
        }
        let Some(key) = parse_key(&key) else {
            return Err(PkiError::NoKey(key_file));
        };
        // During a CA rotation the file is a bundle.
        let found = all.iter().find_map(|der| {
            let (_, parsed) = parse_x509_certificate(der).ok()?;
            // A version 1 certificate has no extensions, so it cannot declare itself a CA.
            is_key_of(&key, &parsed).then(|| (der, parsed.is_ca() || parsed.version().0 == 0))
        });
        match found {
            None => Err(PkiError::WrongKey {
                key: key_file,
                certificate: cert_file.path,
            }),
            Some((_, false)) => Err(PkiError::NotCa(cert_file)),
            Some((der, true)) => match Issuer::from_ca_cert_der(der, key) {
                Ok(issuer) => Ok(Authority {
                    file: cert_file.path,
                    certificate: der.clone(),
                    bundle: all.clone(),
                    issuer,
                }),
                Err(error) => Err(PkiError::UnusableCa(cert_file, error)),
            },
        }
    }

    /// A new CA, and its files.
    fn generate(stem: &str, days: u16) -> Result<(Self, [File; 2]), rcgen::Error> {
        let mut ca = params(&format!("sluice-{stem}"), days.max(3650), Vec::new())?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca.self_signed(&key)?;
        let pair = Pair {
            certificate: certificate.pem().into(),
            key: key.serialize_pem().into(),
        };
        let authority = Authority {
            file: format!("tls/{stem}.crt").into(),
            certificate: certificate.der().clone(),
            bundle: vec![certificate.der().clone()],
            issuer: Issuer::new(ca, key),
        };
        Ok((authority, pair.files(stem)))
    }

    /// The certificate, followed by the intermediate and cross-signed CAs that lead from it to a
    /// root, for peers that trust only that root. They come from the CA's file and `old_chain`.
    pub(super) fn sign(
        &self,
        params: &CertificateParams,
        key: &KeyPair,
        old_chain: &[CertificateDer<'static>],
    ) -> Result<String, rcgen::Error> {
        let is_issuer = |ca: &CertificateDer<'_>, of: &CertificateDer<'_>| {
            parse_x509_certificate(of).is_ok_and(|(_, parsed)| has_signed(ca, &parsed))
        };
        let candidates = self.bundle.iter().chain(old_chain);
        let candidates: Vec<_> = candidates.filter(|ca| !is_issuer(ca, ca)).collect();
        let mut chain = vec![params.signed_by(key, &self.issuer)?.der().clone()];
        while let Some(&next) = candidates
            .iter()
            .find(|ca| !chain.contains(ca) && chain.iter().any(|link| is_issuer(ca, link)))
        {
            chain.push(next.clone());
        }
        Ok(certificates::to_pem(&chain))
    }

    fn issue(&self, params: &CertificateParams) -> Result<Pair, rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(Pair {
            certificate: self.sign(params, &key, &[])?.into(),
            key: key.serialize_pem().into(),
        })
    }

    pub(super) fn issue_client(&self, name: &str, days: u16) -> Result<Pair, rcgen::Error> {
        self.issue(&leaf(name, ClientAuth, days, Vec::new())?)
    }

    /// A client certificate that nobody has granted anything. It is valid as long as the CA, so it
    /// needs no renewal.
    pub(super) fn issue_probe(&self, key: &KeyPair) -> Result<String, rcgen::Error> {
        let mut params = leaf(PROBE_USER, ClientAuth, 1, Vec::new())?;
        let parsed = parse_x509_certificate(&self.certificate);
        let (_, ca) = parsed.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        params.not_before = ca.validity().not_before.to_datetime();
        params.not_after = ca.validity().not_after.to_datetime();
        self.sign(&params, key, &[])
    }
}

impl Pair {
    pub(super) fn files(self, stem: &str) -> [File; 2] {
        let is_secret = self.certificate.windows(11).any(|it| it == b"PRIVATE KEY");
        let name = format!("tls/{stem}.crt");
        let certificate = if is_secret {
            File::secret(&name, self.certificate)
        } else {
            File::public(&name, self.certificate)
        };
        [
            certificate,
            File::secret(&format!("tls/{stem}.key"), self.key),
        ]
    }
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
    // rcgen would derive it from the key, which a renewal keeps.
    params.serial_number = Some(SerialNumber::from_slice(Uuid::new_v4().as_bytes()));
    let now = date_time_ymd(1970, 1, 1) + clock::wall();
    params.not_before = now - BACKDATE;
    params.not_after = now + DAY * u32::from(days);
    Ok(params)
}

pub(super) fn leaf(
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

/// The names of `--san`, `--replica` and `--balancer`.
pub(super) fn given_names(args: &InitArgs) -> impl Iterator<Item = String> {
    let replicas = args.replica.iter().map(ToString::to_string);
    let balancers = args.balancer.iter().map(ToString::to_string);
    args.san.iter().cloned().chain(replicas).chain(balancers)
}

/// The names under which a listener may be reached.
fn names(args: &InitArgs, survey: &Survey, listen: IpAddr) -> Vec<String> {
    let own = Some(listen).filter(|it| !it.is_unspecified());
    let own = own.or(survey.local_address).map(|it| it.to_string());
    let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let given = survey.names.iter().cloned().chain(given_names(args));
    let all: BTreeSet<String> = given.chain(own).chain(local).collect();
    all.into_iter().collect()
}

/// The admin API has its own CA, so that nobody who can get a cluster certificate signed can use it.
fn admin_files(args: &InitArgs, survey: &Survey) -> Result<Vec<File>, rcgen::Error> {
    let (authority, own) = Authority::generate("admin-ca", args.days)?;
    let mut files = Vec::from(own);
    let names = names(args, survey, args.admin_listen().get().ip());
    let server = leaf("sluice-admin", ServerAuth, args.days, names)?;
    files.extend(authority.issue(&server)?.files("admin-server"));
    let mut operator = leaf("operator", ClientAuth, args.days, Vec::new())?;
    let subject = &mut operator.distinguished_name;
    subject.push(DnType::OrganizationName, ADMINS);
    files.extend(authority.issue(&operator)?.files("operator"));
    Ok(files)
}

/// Whether the serving certificate comes from a new CA, because there is no other source.
pub(super) fn has_own_ca(args: &InitArgs) -> bool {
    args.ca_cert.is_none() && args.server_cert.is_none()
}

fn server_files(
    args: &InitArgs,
    survey: &Survey,
    authority: Option<&Authority>,
) -> Result<Vec<File>, rcgen::Error> {
    let mut files = Vec::new();
    let generated;
    let authority = match authority {
        Some(authority) => authority,
        None => {
            let (authority, own) = Authority::generate("server-ca", args.days)?;
            files.extend(own);
            generated = authority;
            &generated
        }
    };
    let names = names(args, survey, args.listen().get().ip());
    let server = leaf(SERVER, ServerAuth, args.days, names)?;
    files.extend(authority.issue(&server)?.files("server"));
    Ok(files)
}

fn existing(
    flag: &str,
    certificate: Option<&PathBuf>,
    key: Option<&PathBuf>,
) -> Result<Option<Pair>, PkiError> {
    let Some((certificate, key)) = certificate.zip(key) else {
        return Ok(None);
    };
    Ok(Some(Pair {
        certificate: FlagFile::new(&format!("{flag}-cert"), certificate).read()?,
        key: FlagFile::new(&format!("{flag}-key"), key).read()?,
    }))
}

/// A key that exists stays even with `--force`, because saved Secrets would be lost with it.
fn bin_key(args: &InitArgs) -> Result<File, PkiError> {
    let path = args.out.join(BIN_KEY);
    if path.exists() {
        return Ok(File::secret(BIN_KEY, FlagFile::new("--out", &path).read()?));
    }
    let mut key = [0; 32];
    let random = rustls::crypto::aws_lc_rs::default_provider().secure_random;
    let filled = random.fill(&mut key);
    filled.map_err(|_| PkiError::Random)?;
    Ok(File::secret(BIN_KEY, STANDARD.encode(key) + "\n"))
}

pub(super) fn check_names(args: &InitArgs) -> Result<(), PkiError> {
    let is_valid = |it: &&String| ServerName::try_from(it.trim_start_matches("*.")).is_ok();
    match args.san.iter().find(|it| !is_valid(it)) {
        Some(name) => Err(PkiError::InvalidSan(name.clone())),
        None => Ok(()),
    }
}

/// Everything below `tls/`, except the client CAs and their probe.
pub(super) fn files(
    args: &InitArgs,
    authorities: &Authorities,
    survey: &Survey,
    front_proxy: Option<&Pair>,
) -> Result<Vec<File>, PkiError> {
    let mut files = vec![File::public("tls/cluster-ca.crt", survey.ca.clone())];
    if let Some(authority) = &authorities.server {
        files.push(File::public(SEEN, certificates::to_pem(&authority.bundle)));
    }
    let cert = args.client_cert.as_ref();
    let key = args.client_key.as_ref();
    if let Some(token) = &args.token_file {
        let token = FlagFile::new("--token-file", token).read()?;
        files.push(File::secret("tls/gateway.token", token));
    } else if let Some(pair) = existing("--client", cert, key)?.or(front_proxy.cloned()) {
        files.extend(pair.files("gateway"));
    } else {
        let client = authorities.signing_clients(args).first();
        let authority = client
            .or(authorities.server.as_ref())
            .ok_or(PkiError::NoCa)?;
        let pair = authority.issue_client(GATEWAY, args.days)?;
        files.extend(pair.files("gateway"));
    }
    let cert = args.server_cert.as_ref();
    let key = args.server_key.as_ref();
    match existing("--server", cert, key)? {
        Some(pair) => files.extend(pair.files("server")),
        None => files.extend(server_files(args, survey, authorities.server.as_ref())?),
    }
    files.extend(admin_files(args, survey)?);
    files.push(bin_key(args)?);
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_for_the_same_key_have_different_serial_numbers() {
        let (authority, _) = Authority::generate("ca", 1).unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let serial = || {
            let params = leaf(GATEWAY, ClientAuth, 1, Vec::new()).unwrap();
            let chain = certificates::parse(authority.sign(&params, &key, &[]).unwrap().as_bytes());
            let (_, certificate) = parse_x509_certificate(chain.first().unwrap()).unwrap();
            certificate.raw_serial().to_vec()
        };
        let [first, second] = [serial(), serial()];
        assert_ne!(first, second);
        // RFC 5280 allows at most 20 bytes, and Go no negative number.
        assert!(first.len() <= 20 && first.first() < Some(&0x80));
    }
}
