//! Fails a load balancer's check of the client port while the gateway cannot serve.
//!
//! At any other time the check is forwarded, so it passes for whomever an apiserver allows.

use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

use crate::serving::Serving;

/// Runs before authentication, so that the check fails however slow the apiservers are.
pub(super) fn fail_unless_serving(info: &RequestInfo, serving: &Serving) -> Result<(), Refusal> {
    // An apiserver fails only `/readyz` while it stops, but kubeadm's guide checks `/healthz`.
    if matches!(info.path(), "/healthz" | "/readyz")
        && let Some(obstacle) = serving.obstacle()
    {
        let message = format!("{obstacle}; connect to another one");
        return Err(Refusal::unavailable(Stage::Route, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::{HeaderMap, Method};
    use sluice_core::runtime::Drain;

    use super::*;

    const CHECKS: [&str; 3] = ["/healthz", "/readyz", "/readyz?verbose"];

    fn fails(uri: &str, serving: &Serving) -> bool {
        let uri = uri.parse().unwrap();
        let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap();
        fail_unless_serving(&info, serving).is_err()
    }

    #[test]
    fn a_balancers_check_fails_from_the_shutdown_until_a_handover() {
        let drain = Drain::new();
        let serving = Serving::new(drain.clone());
        assert!(!CHECKS.iter().any(|uri| fails(uri, &serving)));
        drain.leave();
        assert!(CHECKS.iter().all(|uri| fails(uri, &serving)));
        for uri in ["/livez", "/readyz/etcd", "/api/v1/namespaces/healthz"] {
            assert!(!fails(uri, &serving), "{uri}");
        }
        drain.hand_over(Duration::from_secs(1));
        assert!(!CHECKS.iter().any(|uri| fails(uri, &serving)));
    }

    #[test]
    fn a_rejected_or_expired_gateway_fails_the_check_and_one_that_is_cut_off_forwards_it() {
        let serving = Serving::default();
        serving.set_cut_off(true);
        for set in [Serving::set_rejected, Serving::set_expired] {
            set(&serving, true);
            assert!(CHECKS.iter().all(|uri| fails(uri, &serving)));
            set(&serving, false);
            assert!(!CHECKS.iter().any(|uri| fails(uri, &serving)));
        }
    }
}
