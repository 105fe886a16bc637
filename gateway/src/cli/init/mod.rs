//! `sluice init`: from a kubeconfig to a directory that `sluice run` can start from.
//!
//! It only reads from the cluster. The files are validated, and the gateway's credential is tried,
//! before any of them gets its final name.

mod apiservers;
mod authorizers;
mod balancers;
mod bundles;
mod client_cas;
mod direct;
mod endpoints;
mod error;
mod fallback;
mod front_proxy;
mod gitignore;
mod grow;
mod haproxy;
mod host_list;
mod identity;
mod kubeadm;
mod pki;
mod pods;
mod probes;
mod prometheus;
mod render;
mod renew;
mod renewed_client_cas;
mod renewed_trust;
mod replicas;
mod site;
mod site_rules;
mod sizing;
mod survey;
mod swap;
mod tls_version;
mod unrenewed;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use sluice_config::{EndpointUrl, LOCAL_CLUSTER, ListenAddress, Loaded};
use sluice_core::net::FileOrInline;
use sluice_core::shell::shell_word;

use self::error::InitError;
use self::identity::Mode;
use self::replicas::{Host, Ports};
use self::site::{File, Staged};
use self::survey::Survey;
use self::swap::Swap;
use super::check::{block_on, finish, format_diagnostics};
use super::kubeconfig::KubeconfigTarget;
use crate::control;
use crate::live::token::Lifetime;

const EXISTING: &str = "Existing credentials, instead of issued ones";

#[derive(Clone, Debug, clap::Args)]
pub(super) struct InitArgs {
    /// Kubeconfig of a cluster administrator, or a list of files. Default: kubectl's
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig. Default: the current one
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The cluster's CA certificate, which signs the gateway's certificates
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// The key of that CA; it is not copied
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// The CAs of client certificates, if they are not just --ca-cert, as in k3s and RKE2
    #[arg(long, value_name = "FILE")]
    client_ca_cert: Option<PathBuf>,
    /// The key of a client CA, for its probe; repeatable. With --client-ca-cert, it also signs the gateway's client certificate. It is not copied
    #[arg(long, value_name = "FILE")]
    client_ca_key: Vec<PathBuf>,
    /// Client CAs that the apiservers are not meant to know. They are trusted without a probe
    #[arg(long, value_name = "FILE")]
    gateway_only_ca: Option<PathBuf>,
    /// IP address or DNS name of a host that runs a replica; repeatable. With --renew, adds it
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = Host::parse)]
    replica: Vec<Host>,
    /// With --renew, remove the replica on this host, and its apiserver if that is gone; repeatable. The next push moves its recycle bin
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = Host::parse)]
    #[arg(requires = "renew")]
    remove_replica: Vec<Host>,
    /// IP address of a host that runs HAProxy, not a virtual IP; repeatable. Turns on the PROXY protocol. With --renew, adds it
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = balancers::parse)]
    balancer: Vec<std::net::IpAddr>,
    /// Where the gateway listens for Kubernetes clients. Default: :8443
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<ListenAddress>,
    /// Where the admin API listens. Default: 127.0.0.1:9443, or :9443 with --replica
    #[arg(long, value_name = "IP:PORT")]
    admin_listen: Option<ListenAddress>,
    /// Prometheus' service account, whose tokens may then read the metrics. With --renew, adds it
    #[arg(long, value_name = "NAMESPACE:ACCOUNT", value_parser = prometheus::parse)]
    prometheus: Option<String>,
    /// Directory to write
    #[arg(long, value_name = "DIR", default_value = "site")]
    out: PathBuf,
    /// Replace files that exist
    #[arg(long)]
    force: bool,
    /// Only renew the certificates in --out, with the same keys; add new CAs and the apiservers' new names, and update the files that name the replicas
    #[arg(long, conflicts_with_all = ["force", "identity", "server_cert", "client_cert", "token_file"])]
    renew: bool,
    /// With --renew, remove the CAs that are no longer in --ca-cert or --client-ca-cert
    #[arg(long, requires = "renew")]
    prune_cas: bool,
    /// Forward every request, and only count what the cache, guards and overload policy would do
    #[arg(long, conflicts_with = "renew")]
    observe: bool,
    /// Keep Secrets out of the watch cache, and so out of the gateway's memory
    #[arg(long, conflicts_with = "renew")]
    no_cache_secrets: bool,
    /// Keep the disk of every deleted claim for as long as the recycle bin keeps the claim, even a scratch disk
    #[arg(long, conflicts_with = "renew")]
    retain_volumes: bool,
    /// etcd's --quota-backend-bytes, such as 2GiB. Needed only if etcd's static pods do not show it
    #[arg(long, value_name = "SIZE", conflicts_with = "renew")]
    etcd_quota: Option<sluice_config::ByteSize>,
    /// An apiserver, instead of those that the cluster publishes; repeatable
    #[arg(long, value_name = "URL")]
    apiserver: Vec<EndpointUrl>,
    /// A further host name or IP address under which clients reach the gateway; repeatable
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    san: Vec<String>,
    /// Name of the cluster in rules and metrics. Default: as in the kubeconfig
    #[arg(long)]
    name: Option<String>,
    /// How the apiservers learn who the client is. Default: the cheapest way that works
    #[arg(long, value_name = "MODE")]
    identity: Option<Mode>,
    /// Validity of issued certificates
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..))]
    days: u16,
    /// Certificate to present to clients
    #[arg(long, value_name = "FILE", help_heading = EXISTING, requires = "server_key")]
    server_cert: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", help_heading = EXISTING, requires = "server_cert")]
    server_key: Option<PathBuf>,
    /// Certificate to present to the apiservers
    #[arg(long, value_name = "FILE", help_heading = EXISTING, requires = "client_key")]
    client_cert: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", help_heading = EXISTING, requires = "client_cert")]
    client_key: Option<PathBuf>,
    /// Bearer token to present to the apiservers
    #[arg(long, value_name = "FILE", help_heading = EXISTING, conflicts_with = "client_cert")]
    token_file: Option<PathBuf>,
}

// Not clap's defaults, because a renewal must know whether the options were given.
impl InitArgs {
    fn listen(&self) -> ListenAddress {
        self.listen
            .unwrap_or_else(|| ":8443".parse().expect("a valid address"))
    }

    fn admin_listen(&self) -> ListenAddress {
        let default = if self.replica.is_empty() {
            "127.0.0.1:9443"
        } else {
            ":9443"
        };
        self.admin_listen
            .unwrap_or_else(|| default.parse().expect("a valid address"))
    }
}

pub(super) fn run(args: &InitArgs) -> ExitCode {
    let done = block_on(Box::pin(init(args)));
    let done = done.unwrap_or_else(|error| Err(InitError::Runtime(error)));
    finish(done.map_err(|error| format!("sluice: {}\n", error.to_string().trim_end())))
}

async fn init(args: &InitArgs) -> Result<String, InitError> {
    pki::check_names(args)?;
    if args.renew {
        unrenewed::refuse_changed_options(args)?;
        return Box::pin(renew::renew(args)).await;
    }
    let ports = replicas::check_options(args)?;
    let authorities = pki::Authorities::read(args)?;
    if args.ca_cert.is_none() && args.client_cert.is_none() && args.token_file.is_none() {
        return Err(InitError::NoCredential);
    }
    let files = args.kubeconfig.as_deref();
    let context = args.context.as_deref();
    let target = KubeconfigTarget::load(files, context, args.ca_cert.as_deref())?;
    let name = args.name.clone();
    let name = name.unwrap_or_else(|| cluster_name(&target.cluster));
    let mut survey = Survey::take(args, target).await?;
    let identity = identity::choose(args, &mut survey).await?;
    let certificate = identity.certificate.as_ref();
    let mut files = pki::files(args, &authorities, &survey, certificate)?;
    let client_cas = client_cas::files(args, &authorities, identity.mode, &files, &mut survey)?;
    files.extend(client_cas);
    survey.swap = Swap::plan(args, &mut survey);
    files.extend(direct::file(&args.out, &mut survey));
    files.extend(gitignore::file(&args.out));
    survey.notes.extend(gitignore::note(&args.out));
    files.extend(render::files(args, &name, &survey, &identity));
    files.extend(match ports {
        Some(ports) => replicas::files(args, ports, &mut survey)?,
        None => vec![File::public(
            render::ADMIN_KUBECONFIG,
            render::admin_kubeconfig(args),
        )],
    });
    prometheus::add(args, Some(&name), &mut files)?;
    survey.notes.extend(balancers::add(args, &mut files)?);
    let policy = crate::live::admission::manifest(!args.observe);
    files.push(File::public("admission.yaml", policy));
    let mut staged = Staged::new(&args.out, args.force)?;
    staged.write(files)?;
    let rbac = validate(args, staged.dir(), &name, identity.mode).await?;
    staged.write(vec![File::public("rbac.yaml", rbac)])?;
    if let Some(file) = pods::file(staged.dir()).filter(|_| !survey.has_agents) {
        staged.write(vec![file])?;
        survey.notes.push(pods::NOTE.to_owned());
    }
    staged.commit()?;
    Ok(summary(args, &name, &survey, ports))
}

/// Kubeconfigs allow any text as a name, such as an ARN. Its last part is the most specific.
fn cluster_name(written: &str) -> String {
    let last = written.rsplit(['/', ':']).next().unwrap_or_default();
    let words = last.split(|it: char| !it.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|it| !it.is_empty()).collect();
    match words.join("-").to_ascii_lowercase() {
        name if name.is_empty() || name.len() > 63 || name == LOCAL_CLUSTER => "default".to_owned(),
        name => name,
    }
}

/// Loads the staged files as a start would, tries the credential, and returns the RBAC objects.
async fn validate(
    args: &InitArgs,
    dir: &Path,
    name: &str,
    mode: Mode,
) -> Result<String, InitError> {
    let invalid = |errors: String| {
        let staged = dir.display().to_string();
        let out = args.out.display().to_string();
        let errors = errors.replace(&staged, &out);
        InitError::InvalidConfiguration { errors }
    };
    let loaded = sluice_config::load(&dir.join("sluice.yaml"));
    let Loaded { process, rules } = loaded.map_err(|it| invalid(format_diagnostics(&it)))?;
    let unusable = control::unusable(&process, &rules);
    if !unusable.is_empty() {
        return Err(invalid(unusable.join("\n")));
    }
    let needs = control::live::needs_of(&process, &rules, name)?;
    let Some(user) = control::live::ask_for_user(&needs.spec).await? else {
        let cause = if mode == Mode::FrontProxy {
            "--client-cert must be signed by their --requestheader-client-ca-file, for one of their --requestheader-allowed-names"
        } else if args.token_file.is_some() {
            "--token-file must contain a valid token"
        } else if args.client_cert.is_some() {
            "--client-cert must be valid for clientAuth, and signed by their --client-ca-file"
        } else if args.client_ca_cert.is_some() {
            "--client-ca-cert must be in their --client-ca-file"
        } else {
            "--ca-cert must be in their --client-ca-file; if clients have a separate CA, add --client-ca-cert and --client-ca-key"
        };
        return Err(InitError::CredentialRejected { cause });
    };
    let distrust = control::live::distrust(&process, &rules);
    if distrust.iter().any(|it| it.is_error) {
        return Err(InitError::UntrustedCa);
    }
    Ok(crate::live::rights::manifest(&needs.roles, &user)?)
}

fn summary(args: &InitArgs, name: &str, survey: &Survey, ports: Option<Ports>) -> String {
    let path = |file: &str| shell_word(&args.out.join(file));
    let manifest = |file: &str| kubectl_filename(&args.out.join(file));
    let config = path("sluice.yaml");
    let out = args.out.display();
    let endpoints = survey.endpoints.join(", ");
    let mut notes = survey.notes.clone();
    notes.push(survey.size.note());
    if survey.size.is_large() {
        notes.push(format!(
            "in a cluster of this size, the audit log leaves out the heartbeats and reads of nodes and kube-proxy, except reads of Secrets; see {}",
            path(render::AUDIT_POLICY)
        ));
    }
    let mut objects = manifest("rbac.yaml");
    let policy = path("admission.yaml");
    if survey.has_admission_policies {
        objects += &format!(" -f {}", manifest("admission.yaml"));
    } else {
        notes.push(format!("apply {policy} once you have Kubernetes 1.30"));
    }
    if args.observe {
        notes.push(
            "every feature only observes, and the recycle bin is off; `sluice enforce FEATURE` turns one on".to_owned(),
        );
    }
    if !args.no_cache_secrets && survey.no_cache.is_none() {
        notes.push(
            "the watch cache holds every Secret in the gateway's memory; leave them out with --no-cache-secrets".to_owned(),
        );
    }
    notes.push(format!(
        "the recycle bin encrypts deleted Secrets with {}; keep a copy of that key",
        path(pki::BIN_KEY)
    ));
    let token = args.token_file.clone().map(FileOrInline::from);
    if let Some(until) = token.and_then(|it| Lifetime::of(&it)?.end()) {
        notes.push(format!(
            "the gateway's token expires at {until}, and nothing renews {}; replace that file in time, or the gateway is locked out",
            path("tls/gateway.token")
        ));
    }
    if pki::has_own_ca(args) {
        let ca = path("tls/server-ca.crt");
        notes.push(format!("clients must verify the gateway with {ca}"));
    }
    let plain = |it: &String| format!("note: {}\n", it.replace(char::is_control, " "));
    let notes: String = notes.iter().map(plain).collect();
    let run = match ports {
        Some(ports) => replicas::next_steps(args, ports, survey),
        None => format!("  sluice run --config {config}\n"),
    };
    format!(
        "Wrote {out} for cluster {name} at {endpoints}. The cluster was not changed.\n\
         {notes}\n\
         Next:\n  \
         kubectl apply -f {objects}\n  \
         sluice check --config {config} --live\n\
         {run}"
    )
}

/// Quotes a path for the shell, and for kubectl, which reads the value of `-f` as a line of CSV.
fn kubectl_filename(path: &Path) -> String {
    let mut text = path.display().to_string();
    if text.contains([',', '"', '\n']) {
        text = format!("\"{}\"", text.replace('"', "\"\""));
    }
    shell_word(text.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_kubeconfig_name_becomes_a_valid_one() {
        for (written, expected) in [
            ("kubernetes", "kubernetes"),
            ("arn:aws:eks:eu-west-1:1:cluster/Prod_EU", "prod-eu"),
            ("local", "default"),
            ("--\n", "default"),
        ] {
            assert_eq!(cluster_name(written), expected);
        }
    }
}
