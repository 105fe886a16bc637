//! Finds rate rules that need the clients' addresses, which a load balancer hides.

use sluice_config::{GatewayConfig, KeyField, RateRule, RuleSet};

/// A warning, unless the gateway has no balancer or learns the addresses from it.
pub(crate) fn hidden_addresses(config: &GatewayConfig, rules: &RuleSet) -> Option<String> {
    let may_be_hidden = !config.single_gateway
        && config.listen.proxy_protocol_from.is_empty()
        && config.listen.forwarded_for_from.is_empty();
    let names = rules.rates.iter().flat_map(|rates| {
        let affected = rates.spec.rules.iter().filter(|rule| uses_address(rule));
        affected.map(move |rule| format!("{}/{}", *rates.metadata.name, *rule.name))
    });
    let names = Vec::from_iter(names).join(", ");
    (may_be_hidden && !names.is_empty()).then(|| format!(
        "{names}: behind a balancer without the PROXY protocol, sourceAddress and sourceNetworks see one address for all clients; set listen.proxyProtocolFrom, as `sluice init --balancer` does"
    ))
}

fn uses_address(rule: &RateRule) -> bool {
    let mut keys = rule.limit_keys();
    rule.matches.source_networks.is_some() || keys.any(|key| key.contains(&KeyField::SourceAddress))
}
