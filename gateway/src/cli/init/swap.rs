//! The swap: the replicas take the apiservers' place as the backends of the load balancer at
//! `controlPlaneEndpoint`. This decides whether that is safe, and says how to do it.

use std::path::Path;
use std::time::Duration;

use sluice_config::EndpointUrl;
use sluice_core::shell::shell_word;

use super::InitArgs;
use super::apiservers::Apiservers;
use super::fallback::Fallback;
use super::kubeadm::ControlPlaneEndpoint;
use super::render::{ADMIN_KUBECONFIG, CA_SETTING};
use super::replicas::{Host, Ports};
use super::survey::Survey;

/// By default, HAProxy takes a backend out after three failed checks, two seconds apart.
pub(super) const SHUTDOWN_DELAY: Duration = Duration::from_secs(10);

/// In an outage of the apiservers, the backups fail before the gateways and return long after them.
/// So no client reaches a backup while the gateways only wait for their own checks to pass.
const BACKUP_OPTIONS: &str = "backup fall 2 rise 10";

/// Why the cluster's clients could not use the gateways through their load balancer.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("{0} is their own endpoint, so they could forward to themselves")]
    IsEndpoint(String),
    #[error(
        "its clients may not trust their certificate; let init issue it with --ca-cert and --ca-key"
    )]
    Certificate,
    #[error("they accept only tokens, and kubelets have certificates")]
    OnlyTokens,
}

pub(super) struct Swap {
    pub(super) balancer: ControlPlaneEndpoint,
    pub(super) apiservers: Vec<EndpointUrl>,
}

impl Swap {
    /// `None` unless the cluster has a load balancer that the gateways can go behind. Adds a note.
    pub(super) fn plan(args: &InitArgs, survey: &mut Survey) -> Option<Self> {
        match Self::check(args, survey) {
            Ok(swap) => {
                let notes = swap.iter().flat_map(|swap| swap.notes(args));
                survey.notes.extend(notes);
                swap
            }
            Err(obstacle) => {
                survey.notes.push(format!(
                    "do not put the gateways behind the cluster's own load balancer: {obstacle}"
                ));
                None
            }
        }
    }

    fn check(args: &InitArgs, survey: &Survey) -> Result<Option<Self>, Obstacle> {
        if survey.has_only_kubeconfig_server {
            return Err(Obstacle::IsEndpoint(survey.endpoints.join(", ")));
        }
        // `--balancer` asks for the site's own HAProxy, with the PROXY protocol.
        let balancer = survey.control_plane_endpoint.clone();
        let Some(balancer) = balancer.filter(|_| args.balancer.is_empty()) else {
            return Ok(None);
        };
        let apiservers = survey.endpoint_urls();
        if let Some(url) = apiservers.iter().find(|url| balancer.is_at(url)) {
            return Err(Obstacle::IsEndpoint(url.to_string()));
        }
        if args.ca_cert.is_none() || args.server_cert.is_some() {
            return Err(Obstacle::Certificate);
        }
        if !survey.client_settings.contains(&CA_SETTING) {
            return Err(Obstacle::OnlyTokens);
        }
        Ok(Some(Swap {
            balancer,
            apiservers,
        }))
    }

    fn notes(&self, args: &InitArgs) -> Vec<String> {
        let balancer = &self.balancer;
        let mut notes = Vec::new();
        if args.replica.is_empty() {
            notes.push(format!(
                "the cluster's controlPlaneEndpoint is {balancer}; to put gateways behind that load balancer, name the control-plane nodes with --renew --replica"
            ));
        }
        for (option, address) in [
            ("--listen", args.listen()),
            ("--admin-listen", args.admin_listen()),
        ] {
            if balancer.port == Some(address.get().port()) {
                notes.push(format!(
                    "the load balancer at {balancer} has the gateway's port; if they share a host, choose another with {option}"
                ));
            }
        }
        notes
    }

    /// What to do once the site is on the replicas' hosts.
    pub(super) fn steps(
        &self,
        site: &Path,
        replicas: &[Host],
        ports: Ports,
        fallback: &Fallback,
    ) -> String {
        let kubeconfig = shell_word(&site.join(ADMIN_KUBECONFIG));
        let balancer = &self.balancer;
        let old = self.apiservers.iter().filter_map(|url| {
            let host = Host::parse(url.host()).ok()?;
            Some(server_line('-', &host, url.port()))
        });
        let new = replicas
            .iter()
            .map(|host| server_line('+', host, ports.client));
        let mut lines: String = old.chain(new).collect();
        for address in fallback.backups() {
            lines += &format!("  + server NAME-direct {address} ... {BACKUP_OPTIONS}\n");
        }
        lines += &match fallback.warning() {
            Some(warning) => format!("note: {warning}\n"),
            None => "  + option allbackups\nWhile no gateway can serve, clients then reach the apiservers.\n".to_owned(),
        };
        format!(
            "Do not use the chart, which needs the cluster to start.\n\
             When the replicas serve, change the backends of the load balancer at {balancer}, and reload it.\n\
             Keep its check of /healthz or /readyz, and send no PROXY header. In HAProxy, keep each line's name and options:\n\
             {lines}\
             Then `sluice status --kubeconfig {kubeconfig}` shows that it reaches a replica.\n\
             Another load balancer needs the same addresses. To go back, restore the old ones, reload it, and only then stop the gateways.\n"
        )
    }

    /// What to do about the hosts that a renewal adds and removes, once the site is pushed.
    pub(super) fn changes(
        &self,
        args: &InitArgs,
        ports: Ports,
        apiservers: &Apiservers,
        fallback: &Fallback,
    ) -> String {
        let mut lines = String::new();
        for (sign, hosts) in [('-', &args.remove_replica), ('+', &args.replica)] {
            lines.extend(
                hosts
                    .iter()
                    .map(|host| server_line(sign, host, ports.client)),
            );
        }
        for (sign, urls) in [('-', &apiservers.dropped), ('+', &apiservers.added)] {
            for url in urls.iter().filter(|_| !fallback.backups().is_empty()) {
                let address = url.to_string().replace("https://", "");
                lines += &format!("  {sign} server NAME-direct {address} ... {BACKUP_OPTIONS}\n");
            }
        }
        let balancer = &self.balancer;
        format!(
            "Then change the backends of the load balancer at {balancer}, and reload it:\n{lines}"
        )
    }
}

fn server_line(sign: char, host: &Host, port: u16) -> String {
    format!("  {sign} server NAME {} ...\n", host.with_port(port))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    const CA: &str = "--ca-cert ca.crt --ca-key ca.key";

    fn args(options: &str) -> InitArgs {
        let command = InitArgs::augment_args(clap::Command::new("init"));
        let words = std::iter::once("init").chain(options.split(' '));
        InitArgs::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
    }

    fn survey(balancer: &str) -> Survey {
        Survey {
            endpoints: vec!["https://10.0.0.1:6443".to_owned()],
            control_plane_endpoint: ControlPlaneEndpoint::parse(balancer),
            client_settings: vec![CA_SETTING],
            ..Survey::default()
        }
    }

    #[test]
    fn a_swap_that_would_cut_clients_off_is_advised_against() {
        let obstacle = |options: &str, survey: &Survey| Swap::check(&args(options), survey).err();
        let is_endpoint = Some(Obstacle::IsEndpoint("https://10.0.0.1:6443".to_owned()));
        assert_eq!(obstacle(CA, &survey("10.0.0.1")), is_endpoint);
        assert_eq!(obstacle(CA, &survey("10.0.0.1:7443")), None);
        let mut found = survey("lb");
        assert_eq!(
            obstacle("--token-file token", &found),
            Some(Obstacle::Certificate)
        );
        found.client_settings.clear();
        assert_eq!(obstacle(CA, &found), Some(Obstacle::OnlyTokens));
        found.has_only_kubeconfig_server = true;
        assert_eq!(obstacle(CA, &found), is_endpoint);
    }

    #[test]
    fn a_site_with_its_own_balancer_is_not_swapped() {
        let args = args(&format!("{CA} --replica a --balancer 10.0.0.9"));
        assert!(Swap::plan(&args, &mut survey("lb")).is_none());
    }

    #[test]
    fn a_balancer_on_the_gateways_port_gets_a_note() {
        let mut found = survey("lb:8443");
        assert!(Swap::plan(&args(&format!("{CA} --replica a")), &mut found).is_some());
        assert!(found.notes.concat().contains("another with --listen"));
    }
}
