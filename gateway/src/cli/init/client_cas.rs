//! Chooses the client CAs that the gateway trusts, and issues a probe for each.
//!
//! The cluster's ConfigMap keeps every CA that an apiserver ever had, so being listed there proves
//! nothing, unless there is only one.

use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use sluice_core::net::certificate::parse_shallow;
use sluice_core::net::file_or_inline::FileOrInline;
use sluice_core::runtime::clock;
use sluice_policy::authn::ClientAuthority;

use super::InitArgs;
use super::pki::{Authorities, Authority, Pair, is_key_of, parse_key};
use super::site::File;
use super::survey::Survey;
use crate::live::ca_probe::chains;
use crate::live::certificates::{describe, is_parent, parse, to_pem};

/// The stem of the probe's files.
const PROBE: &str = "client-ca-probe";

type Root = CertificateDer<'static>;

#[derive(Debug, thiserror::Error)]
pub(super) enum ClientCaError {
    #[error("{0}: {1}")]
    Read(String, std::io::Error),
    #[error("--client-ca-cert {0} contains no PEM certificate")]
    Empty(String),
    #[error(
        "the cluster has had several client CAs, and nothing shows which are current; name the apiservers' --client-ca-file with --client-ca-cert"
    )]
    Ambiguous,
    #[error(
        "neither the cluster nor the kubeconfig names a client CA; name the apiservers' --client-ca-file with --client-ca-cert"
    )]
    Unpublished,
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
}

fn read(file: Option<&std::path::PathBuf>) -> Result<Vec<Root>, ClientCaError> {
    let Some(file) = file else {
        return Ok(Vec::new());
    };
    let text = std::fs::read(file);
    let text = text.map_err(|error| ClientCaError::Read(file.display().to_string(), error))?;
    Ok(parse(&text))
}

/// The roots under which a client's chain is valid now.
fn issuers_among(roots: &[Root], chain: &[CertificateDer<'static>]) -> Vec<Root> {
    let bundle = FileOrInline::inline("client CAs".into(), to_pem(roots).as_bytes().into());
    let authority = ClientAuthority::load(&bundle);
    authority.map_or(Vec::new(), |it| it.issuers_of(chain, clock::wall()))
}

/// The CAs that are nearest to a client's certificate. Its acceptance proves none above them.
fn nearest_issuers(roots: &[Root], chain: &[Root]) -> Option<Vec<Root>> {
    (1..=chain.len())
        .filter_map(|length| Some(issuers_among(roots, chain.get(..length)?)))
        .find(|issuers| !issuers.is_empty())
}

/// Leaves out the CAs that a file may hold only to complete a chain.
fn lowest(cas: &[Root]) -> Vec<Root> {
    Vec::from_iter(cas.iter().filter(|ca| !is_parent(ca, cas)).cloned())
}

/// The published CAs that the operator named, or under which the apiservers have just accepted
/// the administrator's certificate.
fn current(
    args: &InitArgs,
    survey: &Survey,
    published: &[Root],
) -> Result<Vec<Root>, ClientCaError> {
    let among = |known: &[Root]| -> Vec<Root> {
        let all = published.iter().filter(|it| known.contains(it));
        all.cloned().collect()
    };
    let mut known = lowest(&among(&read(args.ca_cert.as_ref())?));
    if let Some(chain) = survey.proven_chain() {
        known.extend(nearest_issuers(published, &chain).unwrap_or_default());
    }
    // Kubeconfigs often keep an old CA after a rotation, so theirs comes last.
    let choices = [among(&known), lowest(&among(&parse(&survey.ca)))];
    let first = choices.into_iter().find(|it| !it.is_empty());
    first.ok_or(ClientCaError::Ambiguous)
}

fn choose(args: &InitArgs, survey: &mut Survey) -> Result<Vec<Root>, ClientCaError> {
    let published = parse(survey.client_ca.as_deref().unwrap_or_default());
    let trusted = match (&args.client_ca_cert, published.len()) {
        (Some(file), _) => Some(read(Some(file))?)
            .filter(|it| !it.is_empty())
            .ok_or_else(|| ClientCaError::Empty(file.display().to_string()))?,
        (None, 0) if survey.is_ca_public => return Err(ClientCaError::Unpublished),
        (None, 0) => lowest(&parse(&survey.ca)),
        (None, 1) => published.clone(),
        (None, _) => current(args, survey, &published)?,
    };
    for root in published.iter().filter(|it| !trusted.contains(it)) {
        survey.notes.push(format!(
            "the client CA {} is left out, because the cluster also publishes retired ones; if the apiservers still accept it, name their --client-ca-file with --client-ca-cert",
            describe(root)
        ));
    }
    Ok(trusted)
}

/// The probes of a site.
pub(super) struct Probes {
    /// Empty if there is no probe.
    pub(super) files: Vec<File>,
    /// The CAs that have one.
    covered: Vec<Root>,
    /// Those among them whose probe is new.
    pub(super) issued: Vec<Root>,
}

impl Probes {
    /// Keeps the valid probes in `--out`, since the key of an old CA may be gone, and issues one for
    /// each other trusted CA among `authorities`.
    pub(super) fn update<'a>(
        args: &InitArgs,
        authorities: impl IntoIterator<Item = &'a Authority>,
        trusted: &[Root],
    ) -> Result<Self, rcgen::Error> {
        let [old, key] = ["crt", "key"].map(|suffix| {
            std::fs::read(args.out.join(format!("tls/{PROBE}.{suffix}"))).unwrap_or_default()
        });
        let (key, key_pem) = match parse_key(&key) {
            Some(parsed) => (parsed, key),
            None => {
                let new = KeyPair::generate()?;
                let pem = new.serialize_pem();
                (new, pem.into())
            }
        };
        let mut pem = String::new();
        let mut covered = Vec::new();
        let mut issued = Vec::new();
        for chain in chains(&old) {
            let leaf = chain.first().and_then(|leaf| parse_shallow(leaf));
            if leaf.is_some_and(|leaf| is_key_of(&key, &leaf))
                && let Some(issuers) = nearest_issuers(trusted, &chain)
            {
                pem += &to_pem(&chain);
                covered.extend(issuers);
            }
        }
        for authority in authorities {
            let root = &authority.certificate;
            if trusted.contains(root) && !covered.contains(root) {
                pem += &authority.issue_probe(&key)?;
                covered.push(root.clone());
                issued.push(root.clone());
            }
        }
        let pair = Pair {
            certificate: pem.into(),
            key: key_pem,
        };
        let files = if covered.is_empty() {
            Vec::new()
        } else {
            pair.files(PROBE).into()
        };
        Ok(Probes {
            files,
            covered,
            issued,
        })
    }
}

/// `tls/client-ca.crt`, and the probes.
pub(super) fn files(
    args: &InitArgs,
    authorities: &Authorities,
    survey: &mut Survey,
) -> Result<Vec<File>, ClientCaError> {
    let trusted = choose(args, survey)?;
    let mut files = vec![File::public("tls/client-ca.crt", to_pem(&trusted))];
    let given = authorities.client.iter().chain(&authorities.server);
    let probes = Probes::update(args, given, &trusted)?;
    survey.has_ca_probe = !probes.files.is_empty();
    files.extend(probes.files);
    for root in trusted.iter().filter(|root| !probes.covered.contains(root)) {
        survey.notes.push(format!(
            "without the key of the client CA {}, the gateway cannot notice its retirement; see clientCAProbes in the manual",
            describe(root)
        ));
    }
    Ok(files)
}
