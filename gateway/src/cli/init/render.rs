//! The text of the configuration files. Values from outside are written as JSON, which is YAML.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;
use sluice_config::ListenAddress;

use super::InitArgs;
use super::grow::delay_setting;
use super::identity::{Identity, Mode};
use super::pki::{ADMINS, has_own_ca};
use super::replicas::shutdown_delay;
use super::site::File;
use super::survey::Survey;

/// The keys of `spec.clients` for the client CAs, their probes, and those that need no probe.
pub(super) const CA_SETTING: &str = "clientCAFile: ../tls/client-ca.crt";
pub(super) const PROBE_SETTING: &str =
    "clientCAProbes: [{certFile: ../tls/client-ca-probe.crt, keyFile: ../tls/client-ca-probe.key}]";
pub(super) const GATEWAY_ONLY_SETTING: &str = "gatewayOnlyCAFile: ../tls/gateway-only-ca.crt";

pub(super) const ADMIN_KUBECONFIG: &str = "admin.kubeconfig";

/// Among the rules, so that every way of copying a site takes it along.
pub(super) const AUDIT_POLICY: &str = "rules/audit.policy";

pub(super) fn files(
    args: &InitArgs,
    name: &str,
    survey: &Survey,
    identity: &Identity,
) -> Vec<File> {
    let name = json!(name).to_string();
    let of_cluster = |template: &str| with_modes(template, args).replace("CLUSTER", &name);
    let config = process(args, survey) + tls_version(survey);
    let mut files = vec![
        File::public("sluice.yaml", config),
        File::public("rules/cluster.yaml", cluster(args, &name, survey, identity)),
        File::public("rules/cache.yaml", cache(args, &name, survey)),
        File::public("rules/bin.yaml", of_cluster(BIN) + &volumes(args)),
        File::public("rules/overload.yaml", of_cluster(OVERLOAD) + &etcd(args)),
        File::public("rules/guards.yaml", of_cluster(GUARDS)),
    ];
    if survey.size.is_large() {
        let policy = include_str!("../../../../config/deploy/audit.policy");
        files.push(File::public(AUDIT_POLICY, policy));
    }
    files
}

/// Fills in the places for `mode`, which is written only with `--observe`.
fn with_modes(template: &str, args: &InitArgs) -> String {
    let modes = [
        ("POLICY_MODE\n", "  mode: observe\n"),
        ("BIN_MODE\n", "  mode: off    # saving delays deletions\n"),
        ("GUARD_MODE ", "mode: observe, "),
    ];
    modes
        .iter()
        .fold(template.to_owned(), |text, (place, mode)| {
            text.replace(place, if args.observe { mode } else { "" })
        })
}

fn address(address: ListenAddress) -> String {
    if address.is_port_only() {
        format!("\":{}\"", address.get().port())
    } else {
        format!("\"{}\"", address.get())
    }
}

fn process(args: &InitArgs, survey: &Survey) -> String {
    let policy = if survey.size.is_large() {
        format!(", policyFile: {AUDIT_POLICY}")
    } else {
        String::new()
    };
    let listen = address(args.listen());
    let admin = address(args.admin_listen());
    let (proxy, stop) = if args.replica.is_empty() {
        let single = "# Keeps a restart to about a second. `sluice init --renew --replica` removes it.\nsingleGateway: true";
        ("", single.to_owned())
    } else {
        (
            "  # proxyProtocolFrom: [192.0.2.1]    # the load balancers, with send-proxy-v2 in haproxy.cfg\n",
            delay_setting(shutdown_delay(survey.swap.as_ref())),
        )
    };
    format!(
        "\
# Changes to this file need a restart. Rules and certificates are reloaded when they change.
# Paths are relative to the file that contains them.
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen:
  address: {listen}
  tls: {{certFile: tls/server.crt, keyFile: tls/server.key}}
{proxy}
# Health checks, metrics, the dashboard and commands such as `sluice top`.
admin:
  address: {admin}
  tls: {{certFile: tls/admin-server.crt, keyFile: tls/admin-server.key, clientCAFile: tls/admin-ca.crt}}
  allowedGroups: [{ADMINS}]

rulesDir: rules

# The gateway writes only below this directory. Replicas must not share it.
stateDir: state
lastGoodFile: state/last-good.json    # used if the rules are invalid at a start
audit: {{path: state/audit.log{policy}}}

{stop}
"
    )
}

fn tls_version(survey: &Survey) -> &'static str {
    let setting = "\ntlsMinVersion: VersionTLS13    # as the apiservers have it\n";
    if survey.requires_tls13 { setting } else { "" }
}

fn cluster(args: &InitArgs, name: &str, survey: &Survey, identity: &Identity) -> String {
    let endpoint = |url: &String| format!("  - url: {}\n", json!(url));
    let endpoints: String = survey.endpoints.iter().map(endpoint).collect();
    let discovery = if survey.are_published {
        "  # Follows apiservers that are added or removed.\n  discovery: {kubernetes: {}}\n"
    } else {
        ""
    };
    let server_name = survey.server_name.as_ref();
    let server_name = server_name.map(|it| format!("    serverName: {}\n", json!(it)));
    let server_name = server_name.unwrap_or_default();
    let credentials = match args.token_file {
        Some(_) => "{tokenFile: ../tls/gateway.token}",
        None => "{clientCertFile: ../tls/gateway.crt, clientKeyFile: ../tls/gateway.key}",
    };
    let mode = identity.mode.as_str();
    let headers = request_headers(identity.mode, survey);
    let tokens = if identity.passes_tokens {
        "    passTokens: true    # clients with a bearer token are forwarded with it\n"
    } else {
        ""
    };
    let warning = match identity.mode {
        Mode::PassThrough => "",
        _ => {
            "  # This credential can act as any user. Protect it like that of a cluster administrator.\n"
        }
    };
    let client_cas = client_cas(survey);
    let serving_ca = serving_ca(args);
    let timeouts = survey.request_timeout.map_or_else(String::new, |flag| {
        let head = flag + crate::live::request_timeout::MARGIN_SECONDS;
        format!("  timeouts: {{head: {head}s}}    # above the apiservers' --request-timeout\n")
    });
    let anonymous = survey.is_anonymous_allowed;
    let constrained = survey.has_constrained_impersonation;
    format!(
        "\
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: {{name: {name}}}
spec:
  default: true    # serves every host name
  endpoints:
{endpoints}{discovery}{timeouts}  tls:
    caFile: ../tls/cluster-ca.crt
{server_name}{warning}  credentials: {credentials}
  identity:
    mode: {mode}
{tokens}{headers}  # Who may connect, as the apiservers have it.
  clients:
{client_cas}{serving_ca}    tokenReview: {{}}    # any token that the cluster accepts
    reauthenticate: false    # as at an apiserver, a stream outlives its credential
    anonymous: {anonymous}    # /healthz and `kubeadm join` need this
    constrainedImpersonation: {constrained}    # the apiservers' feature gate
"
    )
}

/// Empty for a site that accepts only tokens.
fn client_cas(survey: &Survey) -> String {
    let line = |setting: &&str| {
        let comment = match *setting {
            PROBE_SETTING => "    # Notices when the apiservers retire a CA.\n",
            GATEWAY_ONLY_SETTING => "    # These are trusted whatever the apiservers do.\n",
            _ => "",
        };
        format!("{comment}    {setting}\n")
    };
    survey.client_settings.iter().map(line).collect()
}

/// Empty if the certificate was given, since its CA is unknown.
fn serving_ca(args: &InitArgs) -> String {
    let file = if has_own_ca(args) {
        "server-ca"
    } else if args.server_cert.is_some() {
        return String::new();
    } else {
        "cluster-ca"
    };
    format!("    servingCAFile: ../tls/{file}.crt    # clients verify the gateway with this\n")
}

/// Needed to send the headers in `frontProxy` mode, and in every mode to remove unusual ones.
fn request_headers(mode: Mode, survey: &Survey) -> String {
    let flags = &survey.request_headers;
    let mut names = flags.iter().flat_map(|(_, names)| names);
    let is_unusual = names.any(|it| !it.to_ascii_lowercase().starts_with("x-remote-"));
    if mode != Mode::FrontProxy && !is_unusual {
        return String::new();
    }
    let mut text = "    requestHeaders:    # the apiservers' --requestheader-* flags\n".to_owned();
    for (key, names) in flags {
        if !names.is_empty() || ["uid", "extraPrefixes"].contains(key) {
            text += &format!("      {key}: {}\n", json!(names));
        }
    }
    text
}

pub(super) fn admin_kubeconfig(args: &InitArgs) -> String {
    let mut address = args.admin_listen().get();
    if address.ip().is_unspecified() {
        address = SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()));
    }
    format!(
        "\
# For the admin API, as in `sluice top --kubeconfig admin.kubeconfig`.
apiVersion: v1
kind: Config
current-context: sluice-admin
contexts:
- name: sluice-admin
  context: {{cluster: sluice-admin, user: sluice-operator}}
clusters:
- name: sluice-admin
  cluster: {{server: \"https://{address}\", certificate-authority: tls/admin-ca.crt}}
users:
- name: sluice-operator
  user: {{client-certificate: tls/operator.crt, client-key: tls/operator.key}}
"
    )
}

fn cache(args: &InitArgs, name: &str, survey: &Survey) -> String {
    let listed = "  - secrets    # held unencrypted in the gateway's memory\n";
    let (secrets, exclude) = if args.no_cache_secrets {
        ("", "  exclude: [secrets]\n")
    } else {
        (listed, "")
    };
    let cidrs = if survey.has_service_cidrs {
        "  - servicecidrs.networking.k8s.io\n"
    } else {
        ""
    };
    let certificates = if survey.has_pod_certificates {
        "  - podcertificaterequests.certificates.k8s.io\n"
    } else {
        ""
    };
    let mode = match survey.no_cache {
        Some(reason) => format!("  mode: off    # {reason}\n"),
        None => with_modes("POLICY_MODE\n", args),
    };
    let limit = survey.size.cache_limit();
    let is_local = survey.has_only_node_and_rbac;
    format!(
        "\
# Serves lists and watches from memory. After a change, grant the gateway the rights that it
# needs: sluice check --config sluice.yaml --print-rbac {name} | kubectl apply -f -
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: {{name: default}}
spec:
  cluster: {name}
{mode}  automatic: true    # any resource, while that saves the apiservers more than it costs
{exclude}  resources:    # from their first read: what kubelets and kube-proxy watch, and namespaces
  - pods
  - nodes
  - namespaces
  - configmaps
{secrets}  - services
  - endpointslices.discovery.k8s.io
  - csidrivers.storage.k8s.io
  - runtimeclasses.node.k8s.io
{cidrs}{certificates}  memoryLimit: {limit}    # raise it as the cluster grows: a resource that does not fit is forwarded
  batchEvents: 250ms    # the longest delay of frequent events that go to 100 or more nodes
  # True only if every apiserver has --authorization-mode=Node,RBAC. It saves an access review for
  # each read, and is suspended while an apiserver's /flagz shows another authorizer.
  authorization: {{local: {is_local}}}
"
    )
}

const BIN: &str = "\
# Saves objects before they are deleted. See `sluice bin list` and `sluice bin restore`.
apiVersion: sluice.io/v1alpha1
kind: RecycleBin
metadata: {name: default}
spec:
  cluster: CLUSTER
BIN_MODE
  secretsKeyFile: ../tls/bin.key    # encrypts every saved object
";

fn volumes(args: &InitArgs) -> String {
    let off = if args.retain_volumes { "" } else { "# " };
    format!(
        "  # Only with this key does a restore bring back the disk of a deleted claim. Each disk is then\n  \
         # kept for keepFor. It needs one more right, which `sluice check --print-rbac` prints.\n  \
         {off}retainVolumes: true\n"
    )
}

const OVERLOAD: &str = "\
# When the apiservers are overloaded, holds back the heaviest clients and lets heartbeats through.
# A cluster has this policy even without this file; `mode: off` turns it off.
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: default}
spec:
  cluster: CLUSTER
POLICY_MODE
";

fn etcd(args: &InitArgs) -> String {
    let setting = match args.etcd_quota.map(sluice_config::ByteSize::bytes) {
        Some(bytes) if bytes % (1 << 20) == 0 => format!("etcd: {{quota: {}MiB}}", bytes >> 20),
        Some(bytes) => format!("etcd: {{quota: {bytes}B}}"),
        None => "# etcd: {quota: 2GiB}".to_owned(),
    };
    format!(
        "  # Clients that would fill etcd are held back. Those that could fill an apiserver's memory are\n  \
         # only named, unless you enforce that too. The limits come from the control plane's static\n  \
         # pods. Without those, set them here; `sluice status` says if you must.\n  \
         {setting}\n  \
         # apiserverMemory: {{limit: 8Gi}}\n"
    )
}

const GUARDS: &str = "\
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: default}
spec:
  cluster: CLUSTER
  guards:
  # These protect only objects with the label sluice.io/critical=true.
  - {name: roots, GUARD_MODE cascadingDelete: {}}
  - {name: replicas, GUARD_MODE explicitReplicas: {allowIncrease: true, exemptAutoscalers: true}}
  - {name: workloads, GUARD_MODE scaleBeforeDelete: {}}
  - {name: pods, GUARD_MODE explicitPodDeletion: {}}
  # Only warns, because autoscalers delete nodes. Remove `mode` once the numbers fit your cluster.
  - name: nodes
    mode: observe
    deletionLimit: {resources: [nodes], max: 5, per: 10m, keepPercent: 80}
";
