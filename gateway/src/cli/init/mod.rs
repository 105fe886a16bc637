//! `sluice init`: from a kubeconfig to a directory that `sluice run` can start from.
//!
//! It only reads from the cluster. The files are validated, and the gateway's credential is tried,
//! before any of them gets its final name.

mod pki;
mod render;
mod site;
mod survey;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use sluice_config::{EndpointUrl, LOCAL_CLUSTER, ListenAddress, Loaded};

use self::site::{File, Staged};
use self::survey::Survey;
use super::admin_client::AdminClientError;
use super::check::{block_on, complaints, finish};
use super::kubeconfig::{Context, Files};
use crate::control;

const EXISTING: &str = "Existing credentials, instead of issued ones";

#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    /// Kubeconfig of a cluster administrator
    #[arg(long, value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Context in the kubeconfig. Default: the current one
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The cluster's CA certificate, which signs the gateway's certificates
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// The key of that CA; it is not copied
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Where the gateway listens for Kubernetes clients
    #[arg(long, value_name = "IP:PORT", default_value = ":8443")]
    listen: ListenAddress,
    /// Where the admin API listens
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9443")]
    admin_listen: ListenAddress,
    /// Directory to write
    #[arg(long, value_name = "DIR", default_value = "site")]
    out: PathBuf,
    /// Replace files that exist
    #[arg(long)]
    force: bool,
    /// Publish the gateways as the endpoints of the kubernetes Service, so that pods use them
    #[arg(long)]
    publish_service: bool,
    /// An apiserver, instead of those that the cluster publishes; repeatable
    #[arg(long, value_name = "URL")]
    apiserver: Vec<EndpointUrl>,
    /// A further host name or IP address under which clients reach the gateway; repeatable
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    san: Vec<String>,
    /// Name of the cluster in rules and metrics. Default: as in the kubeconfig
    #[arg(long)]
    name: Option<String>,
    /// How the apiservers learn who the client is; frontProxy needs --client-cert
    #[arg(long, value_name = "MODE", default_value = "impersonate")]
    #[arg(value_parser = ["impersonate", FRONT_PROXY], requires_if(FRONT_PROXY, "client_cert"))]
    identity: String,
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

const FRONT_PROXY: &str = "frontProxy";

pub(super) fn run(args: &InitArgs) -> ExitCode {
    let done = block_on(Box::pin(init(args)));
    finish(done.and_then(|it| it.map_err(|error| format!("sluice: {}\n", error.trim_end()))))
}

async fn init(args: &InitArgs) -> Result<String, String> {
    let context = read_context(args)?;
    let name = args.name.clone();
    let name = name.unwrap_or_else(|| cluster_name(&context.cluster));
    let authority = pki::Authority::read(args)?;
    let survey = Survey::take(args, context).await;
    let survey = survey.map_err(|error| error.to_string())?;
    let mut files = pki::files(args, authority.as_ref(), &survey)?;
    files.extend(render::files(args, &name, &survey));
    let mut staged = Staged::new(&args.out, args.force)?;
    staged.write(files)?;
    let rbac = validate(args, staged.dir(), &name).await?;
    staged.write(vec![File::public("rbac.yaml", rbac)])?;
    staged.commit()?;
    Ok(summary(args, &name, &survey))
}

fn read_context(args: &InitArgs) -> Result<Context, String> {
    // Without the advice about connection options, which this command does not have.
    let describe = |error| match error {
        AdminClientError::File { flag, path, fault } => format!("{flag} {path}: {fault}"),
        other => other.to_string(),
    };
    let files = Files::read(std::slice::from_ref(&args.kubeconfig)).map_err(describe)?;
    let name = args.context.as_deref().unwrap_or(files.current_context());
    if name.is_empty() {
        let file = args.kubeconfig.display();
        return Err(format!(
            "{file} has no current-context; choose one with --context"
        ));
    }
    let mut context = files.context(name).map_err(describe)?;
    match context.unsupported_login.take() {
        Some(error) => Err(describe(error)),
        None => Ok(context),
    }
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
async fn validate(args: &InitArgs, dir: &Path, name: &str) -> Result<String, String> {
    let invalid = |errors: String| {
        let (staged, out) = (dir.display().to_string(), args.out.display().to_string());
        let errors = errors.replace(&staged, &out);
        format!(
            "nothing was written, because these options give an invalid configuration:\n{errors}"
        )
    };
    let loaded = sluice_config::load(&dir.join("sluice.yaml"));
    let Loaded { process, rules } = loaded.map_err(|it| invalid(complaints(&it)))?;
    let unusable = control::unusable(&process, &rules);
    if !unusable.is_empty() {
        return Err(invalid(unusable.join("\n")));
    }
    let needs = control::live::needs_of(&process, &rules, name)?;
    let Some(user) = control::live::ask_for_user(&needs.spec).await? else {
        let cause = if args.identity == FRONT_PROXY {
            "--client-cert must be signed by their --requestheader-client-ca-file, for one of their --requestheader-allowed-names"
        } else if args.token_file.is_some() {
            "--token-file must contain a valid token"
        } else if args.client_cert.is_some() {
            "--client-cert must be valid for clientAuth, and signed by their --client-ca-file"
        } else {
            "--ca-cert must be in their --client-ca-file"
        };
        return Err(format!(
            "nothing was written, because the apiservers do not accept the gateway's credential: {cause}"
        ));
    };
    crate::live::rights::manifest(&needs.roles, &user)
}

fn summary(args: &InitArgs, name: &str, survey: &Survey) -> String {
    let path = |file: &str| control::live::shell_word(&args.out.join(file));
    let (rbac, config) = (path("rbac.yaml"), path("sluice.yaml"));
    let (out, endpoints) = (args.out.display(), survey.endpoints.join(", "));
    let mut notes = survey.notes.clone();
    if args.publish_service {
        notes.push(
            "pods will use the gateway once it runs; restart the apiservers with --endpoint-reconciler-type=none after that".to_owned(),
        );
    }
    let plain = |it: &String| format!("note: {}\n", it.replace(char::is_control, " "));
    let notes: String = notes.iter().map(plain).collect();
    format!(
        "Wrote {out} for cluster {name} at {endpoints}. The cluster was not changed.\n\
         {notes}\n\
         Next:\n  \
         kubectl apply -f {rbac}\n  \
         sluice check --config {config} --live\n  \
         sluice run --config {config}\n"
    )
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
