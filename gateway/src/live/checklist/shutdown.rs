//! Whether each apiserver lets the gateway move its requests away before it stops.

use std::time::Duration;

use crate::direct_api::{Api, text};
use crate::live::control_plane::apiserver_flags;
use crate::live::sessions::Connected;
use crate::live::{Finding, Needs, subject};

const DELAY: &str = "shutdown-delay-duration";
const GRACE: &str = "shutdown-watch-termination-grace-period";

const HOW: &str = "with kubeadm, edit /etc/kubernetes/manifests/kube-apiserver.yaml on one host at a time, 75 s apart, and apiServer.extraArgs in the ConfigMap kubeadm-config";

pub(super) async fn check(all: &[Connected<'_>], api: &Api, needs: &Needs) -> Vec<Finding> {
    let health = &needs.spec.health;
    let time_to_notice = health.interval.saturating_mul(health.fall.get());
    let advised = [
        format!("--{DELAY}={}s", time_to_notice.as_secs().saturating_add(1)),
        format!("--{GRACE}=5s"),
    ];
    let Some(apiservers) = read_flags(all, api).await else {
        let problem = "cannot tell whether the apiservers shut down cleanly, because neither /flagz nor mirror pods show their flags";
        let fix = format!("if you run them, set {}", advised.join(" "));
        return vec![Finding::warning(&subject(needs), problem, fix)];
    };
    let findings = apiservers.iter().filter_map(|(name, [delay, grace])| {
        let is_enough = [duration(delay) > time_to_notice, !duration(grace).is_zero()];
        let lacking = advised.iter().zip(is_enough);
        let lacking = lacking.filter_map(|(flag, is_enough)| (!is_enough).then_some(flag.as_str()));
        let lacking = Vec::from_iter(lacking).join(" ");
        let problem = "it does not shut down cleanly, so each restart fails requests";
        let fix = format!("start it with {lacking}; {HOW}");
        (!lacking.is_empty()).then(|| Finding::warning(name, problem, fix))
    });
    findings.collect()
}

/// Each apiserver's name, delay and grace period. `None` if they are unknown.
async fn read_flags(all: &[Connected<'_>], api: &Api) -> Option<Vec<(String, [String; 2])>> {
    let mut found = Vec::new();
    for (endpoint, connection) in all {
        let flagz = sluice_cache::read_flagz(connection.client()).await;
        let Some(flagz) = flagz.ok().filter(|flagz| !flagz.is_null()) else {
            let of_pods = apiserver_flags(api.client(), [DELAY, GRACE]).await.ok()?;
            return (of_pods.len() >= all.len()).then_some(of_pods);
        };
        let values = [DELAY, GRACE].map(|flag| text(&flagz, &format!("/flags/{flag}")).to_owned());
        found.push(((*endpoint).to_owned(), values));
    }
    Some(found)
}

/// Zero for a flag that is not set, as in the apiserver.
fn duration(flag: &str) -> Duration {
    let parsed = flag.parse::<jiff::SignedDuration>().ok();
    let parsed = parsed.and_then(|parsed| parsed.try_into().ok());
    parsed.unwrap_or_default()
}
