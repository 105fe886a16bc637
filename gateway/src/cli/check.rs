//! `sluice check`: reports every error in a configuration before a gateway uses it.
//!
//! It goes as far as a start would, short of opening sockets: files that are named are read and
//! used. The exit code is 0 if a start would accept it, and 1 otherwise. Only `--live`,
//! `--rights` and `--print-rbac` contact the clusters. The manifests are printed without that check.

mod admin_tokens;
mod checklist;
pub(super) mod manifests;
mod replicas;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use sluice_config::{Diagnostics, Loaded, RecycleBinMode, RuleSet};
use sluice_core::runtime::{clock, memory};
use sluice_core::text::plural;
use sluice_ctl::clusters::NoOnlyCluster;
use sluice_proxy::upstream::UpstreamError;

use super::rules::summary;
use crate::bootstrap::{preflight, state_dir};
use crate::control;

pub(super) use manifests::recorded_user;

/// Validate a configuration file, its rules and every file they name.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// The configuration file.
    #[arg(short, long, value_name = "FILE", env = "SLUICE_CONFIG")]
    config: PathBuf,
    /// Also contact each apiserver, and check certificates, permissions, flags and the production checklist.
    #[arg(long)]
    live: bool,
    /// Also ask each cluster whether the gateway has the permissions that it needs, and fail if that is unknown.
    #[arg(long, conflicts_with_all = ["live", "print_rbac", "print_admission"])]
    rights: bool,
    /// Print the RBAC objects that this configuration needs in a cluster, for kubectl apply. Name the cluster if there are several.
    #[arg(long, value_name = "CLUSTER", conflicts_with = "live")]
    print_rbac: Option<Option<String>>,
    /// Print the admission policy that protects labelled namespaces, CRDs, claims and volumes, for kubectl apply. Name the cluster if there are several.
    #[arg(long, value_name = "CLUSTER", conflicts_with_all = ["live", "print_rbac"])]
    print_admission: Option<Option<String>>,
}

/// Why a check failed. It displays as the whole text for standard error.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("{}", format_diagnostics(.0))]
    Invalid(#[from] Diagnostics),
    /// The configuration is valid, but a start would fail on what it names.
    #[error("{}\n\n{}\n", errors.join("\n"), faults_word(errors.len()))]
    Unusable { errors: Vec<String> },
    #[error("{report}\n{}\n", faults_word(*errors))]
    Live { report: String, errors: usize },
    #[error("sluice: {0}\n")]
    Cluster(#[from] control::live::CheckError),
    #[error(
        "sluice: cluster {0} has no active cascadingDelete guard for the label sluice.io/critical=true; add one, or run `kubectl delete validatingadmissionpolicybinding sluice-critical`, after which Kubernetes deletes the labelled objects whose owner or namespace was deleted\n"
    )]
    NoGuard(String),
    #[error("sluice: {0}\n")]
    Upstream(#[from] UpstreamError),
    #[error("sluice: {0}\n")]
    Unnamed(#[from] NoOnlyCluster),
    #[error(
        "sluice: cannot tell the gateway's user: its credential is not here, and {} names none; restore that file, and do not redirect the output to it\n",
        .0.display()
    )]
    UnrecordedUser(PathBuf),
    #[error(
        "sluice: cannot tell the gateway's user in cluster {0}: its credential is not here; commit its client certificate, which is public, or run this where its token is\n"
    )]
    UnknownUser(String),
    #[error("sluice: {0}\n")]
    Runtime(#[from] io::Error),
}

/// Runs the command.
pub(crate) fn run(args: &CheckArgs) -> ExitCode {
    finish(check(args))
}

/// Returns the text for standard output.
fn check(args: &CheckArgs) -> Result<String, CheckError> {
    if let Some(cluster) = &args.print_rbac {
        return manifests::rbac(&args.config, cluster.as_deref());
    }
    if let Some(cluster) = &args.print_admission {
        return manifests::admission(&args.config, cluster.as_deref());
    }
    let mut loaded = sluice_config::load(&args.config)?;
    state_dir::waive_if_unneeded(&mut loaded);
    let Loaded { process, rules } = &loaded;
    let mut unusable = control::unusable(process, rules);
    unusable.extend(preflight::errors(process));
    // As with invalid rules, a last good copy does not make the check pass.
    if process.last_good_file.is_some()
        && let Err(error) = control::audit_policy::configured(process)
    {
        unusable.push(error.to_string());
    }
    if !unusable.is_empty() {
        return Err(CheckError::Unusable { errors: unusable });
    }
    let has_limit = process.memory_limit.is_some() || memory::Source::cgroup().is_some();
    let notes: String = control::expired_leaves(process, rules, args.live, clock::wall())
        .into_iter()
        .chain(control::looping(process, rules))
        .chain((!has_limit).then(|| format!("for this process, {}", preflight::NO_MEMORY_LIMIT)))
        .chain(manifests::outdated(&loaded))
        .chain(unset_volume_retention(rules))
        .map(|note| format!("note: {note}\n"))
        .chain(
            preflight::warnings(process, rules)
                .into_iter()
                .chain(control::memory_warning(process, rules))
                .map(|warning| format!("warning: {warning}\n")),
        )
        .chain(admin_tokens::remark(process))
        .collect();
    let (live, errors) = ask_clusters(args, &loaded)?;
    if errors > 0 {
        let report = notes + &live;
        return Err(CheckError::Live { report, errors });
    }
    Ok(format!(
        "{}: ok\n{}{notes}{live}",
        process.file().display(),
        summary(rules)
    ))
}

/// Returns the report of `--live` or `--rights`, and the number of its errors.
fn ask_clusters(args: &CheckArgs, loaded: &Loaded) -> Result<(String, usize), CheckError> {
    let Loaded { process, rules } = loaded;
    if args.live {
        let feeds = block_on(replicas::feeds(&checklist::admin_kubeconfig(process)))?;
        let report = block_on(control::live::check(process, rules, &feeds))?;
        let checklist = block_on(checklist::section(loaded, &report))?;
        Ok((format!("{report}{checklist}"), report.errors()))
    } else if args.rights {
        let report = block_on(control::live::check_rights(process, rules))??;
        Ok((report.to_string(), report.errors()))
    } else {
        Ok((String::new(), 0))
    }
}

/// A note for each active recycle bin that leaves `retainVolumes` unset.
pub(super) fn unset_volume_retention(rules: &RuleSet) -> impl Iterator<Item = String> {
    let bins = rules.bins.iter();
    let unset = bins
        .filter(|bin| bin.spec.mode != RecycleBinMode::Off && bin.spec.retain_volumes.is_none());
    unset.map(|bin| {
        format!(
            "the RecycleBin {} does not set retainVolumes, so a restore brings back no disk that was erased with its claim; set it to true to keep such disks, or to false to end this note",
            bin.metadata.name.as_str()
        )
    })
}

/// Runs the part of a command that contacts clusters.
pub(super) fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = super::runtime()?;
    let done = runtime.block_on(work);
    // A name lookup that has timed out may still be running.
    runtime.shutdown_background();
    Ok(done)
}

/// All errors with their excerpts, and how many there are.
pub(super) fn format_diagnostics(faults: &Diagnostics) -> String {
    format!("{}\n\n{}\n", faults.render(), faults_word(faults.len()))
}

fn faults_word(count: usize) -> String {
    plural(count as u64, "error")
}

/// Prints the outcome and turns it into an exit code.
pub(super) fn finish(outcome: Result<String, impl Display>) -> ExitCode {
    match outcome {
        Ok(text) => super::succeed(&text),
        Err(error) => {
            let _ = write!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: { name: a }
spec:
  default: true
  endpoints: [{ url: \"https://10.0.0.1:6443\" }]
  tls: { caFile: ../ca.crt }
  credentials: { tokenFile: ../token }
  clients: { anonymous: true }
";

    #[test]
    fn it_rejects_what_a_start_would_fail_on() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(at("ca.crt"), made.cert.pem()).unwrap();
        fs::write(at("ca.key"), made.signing_key.serialize_pem()).unwrap();
        fs::write(at("token"), "secret").unwrap();
        fs::create_dir(at("rules")).unwrap();
        fs::write(at("rules/a.yaml"), RULES).unwrap();
        let valid = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: { address: ':0', tls: { certFile: ca.crt, keyFile: ca.key, clientCAFile: ./ca.crt } }
rulesDir: rules
metastore:
  dataDir: new/data
  etcd: { address: ':0', tls: { keyFile: ./ca.key, certFile: ca.crt, clientCAFile: ca.crt } }
audit: { path: new/audit.log }
upgradeSocket: new/socket
tracing: { endpoint: 'https://127.0.0.1:1/v1/traces', caFile: ca.crt, samplesPerMillion: 1 }
";
        let check = |text: &str| {
            fs::write(at("gateway.yaml"), text).unwrap();
            check(&CheckArgs {
                config: at("gateway.yaml"),
                live: false,
                rights: false,
                print_rbac: None,
                print_admission: None,
            })
        };
        let has_note = |text: &str| check(text).unwrap().contains("no memory limit");
        assert_eq!(has_note(valid), memory::Source::cgroup().is_none());
        assert!(!has_note(&format!("{valid}memoryLimit: 4Gi\n")));
        let warns = |limit: &str| {
            let report = check(&format!("{valid}memoryLimit: {limit}\n")).unwrap();
            report.contains("warning: the memory limit")
        };
        assert!(warns("1023Mi") && !warns("1Gi"));
        assert!(!at("new").exists(), "a check writes nothing");
        for (old, new, key) in [
            ("./ca.crt", "token", "listener: "),
            ("./ca.key", "token", "metastore.etcd.tls: "),
            ("new/data", "token/data", "metastore.dataDir: "),
            ("new/data", "rules", "metastore.dataDir: "),
            ("new/audit.log", "new/data/audit.log", "metastore.dataDir: "),
            ("new/audit.log", "rules", "audit.path: "),
            ("new/socket", "s".repeat(120).as_str(), "upgradeSocket: "),
            ("caFile: ca.crt", "caFile: token", "tracing: "),
            ("127.0.0.1:1", "127.0.0.1 1", "tracing: "),
        ] {
            let output = check(&valid.replace(old, new)).unwrap_err().to_string();
            assert!(output.starts_with(key), "{new}: {output}");
        }
    }

    #[test]
    fn it_notes_each_expired_leaf_certificate_and_passes() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        fs::write(at("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        fs::write(at("old.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(at("tls.key"), key.serialize_pem()).unwrap();
        fs::create_dir(at("rules")).unwrap();
        let credential = "clientCertFile: ../old.crt, clientKeyFile: ../tls.key";
        let rules = RULES.replace("tokenFile: ../token", credential);
        fs::write(at("rules/a.yaml"), rules).unwrap();
        let process = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: { address: '127.0.0.1:6443', tls: { certFile: ca.crt, keyFile: tls.key } }
guardWebhook:
  address: '127.0.0.1:8443'
  tls: { certFile: old.crt, keyFile: tls.key, clientCAFile: old.crt }
rulesDir: rules
";
        fs::write(at("gateway.yaml"), process).unwrap();
        let output = check(&CheckArgs {
            config: at("gateway.yaml"),
            live: false,
            rights: false,
            print_rbac: None,
            print_admission: None,
        })
        .unwrap();
        let noted: Vec<_> = output
            .lines()
            .filter(|line| line.contains("old.crt has expired at Jan  1"))
            .filter_map(|line| Some(line.split_once(": the certificate in ")?.0))
            .collect();
        let expected = [
            "note: guardWebhook.tls.certFile",
            "note: cluster a: spec.credentials.clientCertFile",
        ];
        assert_eq!(noted, expected, "{output}");
    }

    #[test]
    fn it_says_ok_or_every_fault() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let args = CheckArgs {
            config: at("gateway.yaml"),
            live: false,
            rights: false,
            print_rbac: None,
            print_admission: None,
        };
        assert!(
            check(&args)
                .unwrap_err()
                .to_string()
                .contains("gateway.yaml: cannot be read")
        );

        let process = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: { address: 127.0.0.1:0, tls: { certFile: server.crt, keyFile: server.key } }
rulesDir: rules
";
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(at("gateway.yaml"), process).unwrap();
        fs::write(at("server.crt"), made.cert.pem()).unwrap();
        fs::write(at("server.key"), "nonsense").unwrap();
        fs::write(at("ca.crt"), "nonsense").unwrap();
        fs::write(at("token"), "secret").unwrap();
        fs::create_dir(at("rules")).unwrap();
        fs::write(at("rules/a.yaml"), RULES.replace("default:", "defalt:")).unwrap();
        let said = check(&args).unwrap_err().to_string();
        assert!(said.contains("5 |   defalt: true\n"), "{said}");
        assert!(said.contains("did you mean `default`?") && said.ends_with("\n1 error\n"));

        // Well written, but two files hold the wrong thing.
        fs::write(at("rules/a.yaml"), RULES).unwrap();
        let said = check(&args).unwrap_err().to_string();
        assert!(
            said.contains("cluster a: ") && said.contains("listener: "),
            "{said}"
        );
        assert!(said.ends_with("\n2 errors\n"), "{said}");
        assert!(
            said.contains("ca.crt") && said.contains("server.key"),
            "{said}"
        );

        fs::write(at("server.key"), made.signing_key.serialize_pem()).unwrap();
        fs::write(at("ca.crt"), made.cert.pem()).unwrap();
        let said = check(&args).unwrap();
        assert!(
            said.contains("gateway.yaml: ok\n1 cluster, 0 rules"),
            "{said}"
        );

        fs::write(
            at("gateway.yaml"),
            process.replace("127.0.0.1:0", "10.0.0.1:6443"),
        )
        .unwrap();
        let said = check(&args).unwrap();
        assert!(said.contains("is this gateway itself"), "{said}");
    }
}
