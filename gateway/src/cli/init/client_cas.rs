//! Chooses the client CAs that the gateway trusts, and issues a probe for them.
//!
//! The cluster's ConfigMap keeps every CA that an apiserver ever had, so being listed there proves
//! nothing, unless there is only one.

use rustls_pki_types::CertificateDer;
use sluice_core::net::file_or_inline::FileOrInline;
use sluice_core::runtime::clock;
use sluice_policy::authn::ClientAuthority;

use super::InitArgs;
use super::pki::{Authorities, Authority};
use super::site::File;
use super::survey::Survey;
use crate::live::certificates::{describe, parse, to_pem};

/// The stem of the probe's files.
pub(super) const PROBE: &str = "client-ca-probe";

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
pub(super) fn issuers_among(roots: &[Root], chain: &[CertificateDer<'static>]) -> Vec<Root> {
    let bundle = FileOrInline::inline("client CAs".into(), to_pem(roots).as_bytes().into());
    let authority = ClientAuthority::load(&bundle);
    authority.map_or(Vec::new(), |it| it.issuers_of(chain, clock::wall()))
}

/// The published CAs that the operator named, or under which the apiservers have just accepted
/// the administrator's certificate.
fn current(
    args: &InitArgs,
    survey: &Survey,
    published: &[Root],
) -> Result<Vec<Root>, ClientCaError> {
    let mut known = read(args.ca_cert.as_ref())?;
    if let Some(chain) = survey.proven_chain() {
        known.extend(issuers_among(published, &chain));
    }
    let among = |known: &[Root]| -> Vec<Root> {
        let all = published.iter().filter(|it| known.contains(it));
        all.cloned().collect()
    };
    // Kubeconfigs often keep an old CA after a rotation, so theirs comes last.
    let choices = [among(&known), among(&parse(&survey.ca))];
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
        (None, 0) => parse(&survey.ca),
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

/// The one of the given CAs whose probe would test a trusted CA.
pub(super) fn probe_issuer<'a>(
    authorities: impl IntoIterator<Item = &'a Authority>,
    trusted: &[Root],
) -> Option<&'a Authority> {
    let mut all = authorities.into_iter();
    all.find(|it| trusted.contains(&it.certificate))
}

/// `tls/client-ca.crt`, and the probe if a CA's key was given.
pub(super) fn files(
    args: &InitArgs,
    authorities: &Authorities,
    survey: &mut Survey,
) -> Result<Vec<File>, ClientCaError> {
    let trusted = choose(args, survey)?;
    let mut files = vec![File::public("tls/client-ca.crt", to_pem(&trusted))];
    let given = authorities.client.iter().chain(&authorities.server);
    let issuer = probe_issuer(given, &trusted);
    if let Some(issuer) = issuer {
        files.extend(issuer.issue_probe()?.files(PROBE));
    }
    survey.has_ca_probe = issuer.is_some();
    let is_probed = |root: &&Root| issuer.is_some_and(|it| it.certificate == **root);
    for root in trusted.iter().filter(|it| !is_probed(it)) {
        survey.notes.push(format!(
            "without the key of the client CA {}, the gateway cannot notice its retirement; see clientCAProbes in the manual",
            describe(root)
        ));
    }
    Ok(files)
}
