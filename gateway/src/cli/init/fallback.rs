//! Decides whether a site's load balancer keeps the apiservers as backups.

use sluice_config::{EndpointUrl, GatewayConfig, RuleSet, for_host};

use super::InitArgs;
use super::replicas::Host;

/// Why clients should not reach the apiservers while the gateways are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoFallback {
    #[error("the site contains the metastore, so the apiservers stop with the gateways")]
    Metastore,
    #[error("the site has several clusters, which a TCP balancer cannot tell apart")]
    SeveralClusters,
    #[error("the gateways decide by themselves who gets in, with {0}")]
    OwnAuthentication(&'static str),
    #[error("clients verify the gateways with a CA that did not sign the apiservers' certificates")]
    OwnServingCa,
    #[error("init knows no address at which the load balancer could reach an apiserver")]
    NoApiserver,
    #[error("the rules are invalid")]
    InvalidRules,
}

/// The addresses of the backups, or why there are none.
pub(super) struct Fallback(Result<Vec<String>, NoFallback>);

impl Fallback {
    pub(super) fn of_new_site(args: &InitArgs, apiservers: &[EndpointUrl]) -> Self {
        if super::pki::has_own_ca(args) {
            return Fallback(Err(NoFallback::OwnServingCa));
        }
        Fallback(backups(args, apiservers))
    }

    pub(super) fn of_site(
        args: &InitArgs,
        config: &GatewayConfig,
        apiservers: &[EndpointUrl],
    ) -> Self {
        let reason = if config.metastore.is_some() {
            Some(NoFallback::Metastore)
        } else if args.out.join("tls/server-ca.crt").exists() {
            Some(NoFallback::OwnServingCa)
        } else {
            let rules = for_host::running_rules(&args.out.join("rules"));
            rules.map_or(Some(NoFallback::InvalidRules), |rules| reason_in(&rules))
        };
        Fallback(reason.map_or_else(|| backups(args, apiservers), Err))
    }

    /// Each is a host with its port.
    pub(super) fn backups(&self) -> &[String] {
        self.0.as_deref().unwrap_or_default()
    }

    /// What the operator loses without backups.
    pub(super) fn warning(&self) -> Option<String> {
        let reason = self.0.as_ref().err()?;
        Some(format!(
            "clients cannot reach the API while all gateways are down; the apiservers are not their backups, because {reason}"
        ))
    }

    /// For a new `haproxy.cfg`.
    pub(super) fn note(&self) -> String {
        self.warning().unwrap_or_else(|| {
            "while no gateway can serve, haproxy.cfg sends clients to the apiservers, whose certificates need the load balancer's name for that".to_owned()
        })
    }
}

fn reason_in(rules: &RuleSet) -> Option<NoFallback> {
    if rules.clusters.len() > 1 {
        return Some(NoFallback::SeveralClusters);
    }
    let clients = &rules.clusters.first()?.spec.clients;
    let settings = [
        ("crlFile", clients.crl_file.is_some()),
        ("gatewayOnlyCAFile", clients.gateway_only_ca_file.is_some()),
        ("oidc", !clients.oidc.is_empty()),
        ("frontProxy", clients.front_proxy.is_some()),
    ];
    let (key, _) = settings.into_iter().find(|(_, is_set)| *is_set)?;
    Some(NoFallback::OwnAuthentication(key))
}

fn backups(args: &InitArgs, apiservers: &[EndpointUrl]) -> Result<Vec<String>, NoFallback> {
    if args.gateway_only_ca.is_some() {
        return Err(NoFallback::OwnAuthentication("--gateway-only-ca"));
    }
    // A loopback address means each replica's own host, and not the load balancer's.
    let is_one_host = args.replica.iter().all(Host::is_loopback);
    let addresses = apiservers.iter().filter_map(|url| {
        let host = Host::parse(url.host()).ok()?;
        (is_one_host || !host.is_loopback()).then(|| host.with_port(url.port()))
    });
    let addresses = Vec::from_iter(addresses);
    if addresses.is_empty() {
        return Err(NoFallback::NoApiserver);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    const CONFIG: &str = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: {address: ':8443', tls: {certFile: a.crt, keyFile: a.key}}
rulesDir: rules
";

    fn cluster(name: &str, clients: &str) -> String {
        format!(
            "---\napiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: {{name: {name}}}\nspec:\n  \
             hosts: [{name}.example]\n  endpoints: [{{url: 'https://10.0.0.1:6443'}}]\n  tls: {{caFile: a.crt}}\n  \
             credentials: {{tokenFile: token}}\n  clients: {{clientCAFile: a.crt, {clients}}}\n"
        )
    }

    fn decide(config: &str, rules: &str, apiserver: &str) -> Result<Vec<String>, NoFallback> {
        let site = tempfile::tempdir().unwrap();
        let file = site.path().join("sluice.yaml");
        std::fs::write(&file, format!("{CONFIG}{config}")).unwrap();
        std::fs::create_dir(site.path().join("rules")).unwrap();
        std::fs::write(site.path().join("rules/cluster.yaml"), rules).unwrap();
        for name in [
            "a.crt",
            "a.key",
            "rules/a.crt",
            "rules/token",
            "rules/b.pem",
        ] {
            std::fs::write(site.path().join(name), "x").unwrap();
        }
        let command = InitArgs::augment_args(clap::Command::new("init"));
        let out = site.path().to_str().unwrap();
        let matches = command.get_matches_from(["init", "--replica=a", "--out", out]);
        let args = InitArgs::from_arg_matches(&matches).unwrap();
        let config = sluice_config::load_process(&file).unwrap();
        Fallback::of_site(&args, &config, &[apiserver.parse().unwrap()]).0
    }

    #[test]
    fn only_a_site_that_the_apiservers_can_stand_in_for_has_backups() {
        let url = "https://[fd00::1]:6443";
        let one = cluster("a", "anonymous: true");
        assert_eq!(decide("", &one, url).unwrap(), ["[fd00::1]:6443"]);
        let store = "metastore: {dataDir: data}\n";
        assert_eq!(decide(store, &one, url), Err(NoFallback::Metastore));
        let local = "https://127.0.0.1:6443";
        assert_eq!(decide("", &one, local), Err(NoFallback::NoApiserver));
        let two = one.clone() + &cluster("b", "anonymous: true");
        assert_eq!(decide("", &two, url), Err(NoFallback::SeveralClusters));
        for key in ["crlFile", "gatewayOnlyCAFile"] {
            let rules = cluster("a", &format!("{key}: b.pem"));
            let expected = Err(NoFallback::OwnAuthentication(key));
            assert_eq!(decide("", &rules, url), expected);
        }
    }
}
