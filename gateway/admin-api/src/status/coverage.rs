//! Who goes through Sluice. Clients fall back to the apiservers by themselves, so nothing else in
//! the status would show that they have.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sluice_core::text::plural;

use super::{Cause, Line};

/// The response of `GET /admin/v1/coverage`, for the default cluster.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Coverage {
    /// Whether any feature does more than observe.
    pub enforces: bool,
    /// Whether `pods.yaml` is applied.
    pub service_applied: bool,
    /// The gateways that the `kubernetes` Service lists.
    pub service_gateways: u64,
    /// The workers that have just sent requests; null without profiles, or with several clusters.
    pub workers_seen: Option<u64>,
    /// The nodes outside the control plane; null if none was seen, or they cannot be listed.
    pub workers: Option<u64>,
}

/// What a request through a load balancer has found.
pub struct Balancer {
    pub address: String,
    pub kind: BalancerKind,
    pub responder: Responder,
    /// The absent file without which its certificate was not verified.
    pub missing_authority: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BalancerKind {
    /// A host of `init --balancer`.
    Site,
    /// The cluster's `controlPlaneEndpoint`, which the replicas are meant to be behind.
    Cluster,
    /// The same for a site with a single gateway or its own balancers, which is never a problem.
    Unrelated,
}

/// From the best to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Responder {
    Gateway,
    Apiserver,
    /// With the reason.
    Nobody(String),
}

impl Balancer {
    pub(super) fn line(&self, enforces: bool) -> Line {
        let address = &self.address;
        let (name, fix) = match self.kind {
            BalancerKind::Site => (
                address.clone(),
                "run HAProxy there with the site's haproxy.cfg; it must connect from an address in the replicas' listen.proxyProtocolFrom",
            ),
            BalancerKind::Cluster | BalancerKind::Unrelated => (
                format!("controlPlaneEndpoint {address}"),
                "check that its backends are the replicas' client port, and that they pass its health check; see docs/existing-load-balancer.md",
            ),
        };
        let (mut text, is_wrong) = match &self.responder {
            Responder::Gateway => (format!("{name} reaches a replica"), false),
            Responder::Apiserver => (
                format!("{name} reaches an apiserver, so its clients bypass Sluice"),
                enforces,
            ),
            Responder::Nobody(why) => (format!("a request through {name} fails: {why}"), true),
        };
        if let Some(file) = &self.missing_authority
            && !matches!(self.responder, Responder::Nobody(_))
        {
            text += &format!("; its certificate is unverified without {file}");
        }
        if is_wrong && self.kind != BalancerKind::Unrelated {
            let is_bypass =
                self.kind == BalancerKind::Cluster && self.responder == Responder::Apiserver;
            Line::problem(text, fix).with_cause(is_bypass.then_some(Cause::Bypass))
        } else {
            Line::new(false, text)
        }
    }
}

pub(super) fn lines(coverage: &Coverage, balancers: &[Balancer]) -> Vec<Line> {
    let reaching = balancers
        .iter()
        .filter(|balancer| balancer.responder == Responder::Gateway);
    let balancer = match (reaching.count(), balancers.len()) {
        (_, 0) => "unknown".to_owned(),
        (0, _) => "no".to_owned(),
        (some, all) if some < all => format!("{some} of {all}"),
        _ => "yes".to_owned(),
    };
    let service = match coverage.service_gateways {
        0 => "no".to_owned(),
        count => plural(count, "gateway"),
    };
    let workers = match (coverage.workers_seen, coverage.workers) {
        (None, _) => "unknown".to_owned(),
        (Some(0), _) => "none".to_owned(),
        (Some(seen), None) => seen.to_string(),
        // A node that has just moved is counted by two replicas.
        (Some(seen), Some(all)) => format!("{} of {all}", seen.min(all)),
    };
    let summary = format!("balancer: {balancer}; Service: {service}; workers: {workers}");
    let mut lines = vec![Line::new(false, summary)];
    if coverage.service_applied && coverage.service_gateways == 0 {
        lines.push(Line::problem(
            "pods.yaml is applied, but the kubernetes Service lists no gateway, so pods bypass Sluice",
            "run `sluice check --live`, which tries the webhooks from each apiserver",
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn balancer(kind: BalancerKind, responder: Responder) -> Balancer {
        Balancer {
            address: "lb:6443".to_owned(),
            kind,
            responder,
            missing_authority: None,
        }
    }

    #[test]
    fn a_bypass_needs_attention_only_while_features_are_enforced() {
        let nobody = || Responder::Nobody("refused".to_owned());
        for (kind, responder, enforces, expected) in [
            (BalancerKind::Cluster, Responder::Gateway, true, false),
            (BalancerKind::Cluster, Responder::Apiserver, false, false),
            (BalancerKind::Cluster, Responder::Apiserver, true, true),
            (BalancerKind::Site, Responder::Apiserver, true, true),
            (BalancerKind::Cluster, nobody(), false, true),
            (BalancerKind::Unrelated, Responder::Apiserver, true, false),
            (BalancerKind::Unrelated, nobody(), true, false),
        ] {
            let line = balancer(kind, responder).line(enforces);
            assert_eq!(line.needs_attention, expected, "{}", line.text);
        }
    }

    #[test]
    fn one_line_says_who_goes_through_sluice() {
        let mut coverage = Coverage {
            service_applied: true,
            service_gateways: 3,
            workers_seen: Some(48),
            workers: Some(50),
            ..Coverage::default()
        };
        let balancers = [balancer(BalancerKind::Cluster, Responder::Gateway)];
        let healthy = lines(&coverage, &balancers);
        let expected = "balancer: yes; Service: 3 gateways; workers: 48 of 50";
        assert_eq!((&*healthy[0].text, healthy.len()), (expected, 1));

        coverage.service_gateways = 0;
        coverage.workers_seen = Some(0);
        let balancers = [balancer(BalancerKind::Cluster, Responder::Apiserver)];
        let bypassed = lines(&coverage, &balancers);
        assert_eq!(bypassed[0].text, "balancer: no; Service: no; workers: none");
        assert!(bypassed[1].needs_attention);
    }
}
