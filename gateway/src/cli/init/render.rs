//! The text of the configuration files. Values from outside are written as JSON, which is YAML.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;
use sluice_config::ListenAddress;

use super::pki::ADMINS;
use super::site::File;
use super::survey::Survey;
use super::{FRONT_PROXY, InitArgs};

pub(super) fn files(args: &InitArgs, name: &str, survey: &Survey) -> Vec<File> {
    let name = json!(name).to_string();
    let of_cluster = |template: &str| template.replace("CLUSTER", &name);
    vec![
        File::public("sluice.yaml", process(args, &name)),
        File::public("rules/cluster.yaml", cluster(args, &name, survey)),
        File::public("rules/cache.yaml", of_cluster(CACHE)),
        File::public("rules/overload.yaml", of_cluster(OVERLOAD)),
        File::public("rules/guards.yaml", of_cluster(GUARDS)),
        File::public("admin.kubeconfig", admin_kubeconfig(args)),
    ]
}

fn address(address: ListenAddress) -> String {
    match address.is_port_only() {
        true => format!("\":{}\"", address.get().port()),
        false => format!("\"{}\"", address.get()),
    }
}

fn process(args: &InitArgs, name: &str) -> String {
    let (listen, admin) = (address(args.listen), address(args.admin_listen));
    let off = if args.publish_service { "" } else { "# " };
    format!(
        "\
# Changes to this file need a restart. Rules and certificates are reloaded when they change.
# Paths are relative to the file that contains them.
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen:
  address: {listen}
  tls: {{certFile: tls/server.crt, keyFile: tls/server.key}}

# Health checks, metrics, the dashboard and commands such as `sluice top`.
admin:
  address: {admin}
  tls: {{certFile: tls/admin-server.crt, keyFile: tls/admin-server.key, clientCAFile: tls/admin-ca.crt}}
  allowedGroups: [{ADMINS}]

rulesDir: rules

# The gateway writes only below this directory. Replicas must not share it.
stateDir: state
lastGoodFile: state/last-good.json    # used if the rules are invalid at a start
audit: {{path: state/audit.log}}

# Sends pods through the gateway. The apiservers need --endpoint-reconciler-type=none.
{off}kubernetesService: {{cluster: {name}}}
{off}shutdownDelay: 5s    # for kube-proxy to notice that a replica has withdrawn
"
    )
}

fn cluster(args: &InitArgs, name: &str, survey: &Survey) -> String {
    let endpoint = |url: &String| format!("  - url: {}\n", json!(url));
    let endpoints: String = survey.endpoints.iter().map(endpoint).collect();
    let discovery = match survey.are_published && !args.publish_service {
        true => {
            "  # Follows apiservers that are added or removed.\n  discovery: {kubernetes: {}}\n"
        }
        false => "",
    };
    let server_name = survey.server_name.as_ref();
    let server_name = server_name.map(|it| format!("    serverName: {}\n", json!(it)));
    let server_name = server_name.unwrap_or_default();
    let credentials = match args.token_file {
        Some(_) => "{tokenFile: ../tls/gateway.token}",
        None => "{clientCertFile: ../tls/gateway.crt, clientKeyFile: ../tls/gateway.key}",
    };
    let (mode, headers) = (&args.identity, request_headers(args, survey));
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
{endpoints}{discovery}  tls:
    caFile: ../tls/cluster-ca.crt
{server_name}  # This credential can act as any user. Protect it like that of a cluster administrator.
  credentials: {credentials}
  identity:
    mode: {mode}
{headers}  # Who may connect, as the apiservers have it.
  clients:
    clientCAFile: ../tls/client-ca.crt
    tokenReview: {{}}    # any token that the cluster accepts
    anonymous: {anonymous}    # /healthz and `kubeadm join` need this
    constrainedImpersonation: {constrained}    # the apiservers' feature gate
"
    )
}

/// Needed to send the headers in `frontProxy` mode, and in every mode to remove unusual ones.
fn request_headers(args: &InitArgs, survey: &Survey) -> String {
    let flags = &survey.request_headers;
    let mut names = flags.iter().flat_map(|(_, names)| names);
    let is_unusual = names.any(|it| !it.to_ascii_lowercase().starts_with("x-remote-"));
    if args.identity != FRONT_PROXY && !is_unusual {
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

fn admin_kubeconfig(args: &InitArgs) -> String {
    let mut address = args.admin_listen.get();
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

const CACHE: &str = "\
# Serves lists and watches of these resources from memory. After adding one, grant the gateway
# access to it: sluice check --config sluice.yaml --print-rbac CLUSTER | kubectl apply -f -
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: {name: default}
spec:
  cluster: CLUSTER
  resources: [pods, configmaps, nodes, endpointslices.discovery.k8s.io]
  memoryLimit: 1Gi    # a resource that does not fit is forwarded
";

const OVERLOAD: &str = "\
# When the apiservers are overloaded, holds back the heaviest clients and lets heartbeats through.
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: default}
spec:
  cluster: CLUSTER
";

const GUARDS: &str = "\
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: default}
spec:
  cluster: CLUSTER
  guards:
  # These protect only objects with the label sluice.io/critical=true.
  - {name: roots, cascadingDelete: {}}
  - {name: replicas, explicitReplicas: {allowIncrease: true, exemptAutoscalers: true}}
  - {name: workloads, scaleBeforeDelete: {}}
  - {name: pods, explicitPodDeletion: {}}
  # Only warns, because autoscalers delete nodes. Remove `mode` once the numbers fit your cluster.
  - name: nodes
    mode: observe
    deletionLimit: {resources: [nodes], max: 5, per: 10m, keepPercent: 80}
";
