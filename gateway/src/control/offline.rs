//! Rate rules for commands that run them without a gateway.

use sluice_config::RuleSet;
use sluice_policy::rules::{Extras, FlowSpec};

use super::lower::{lower_extras, lower_rates};

pub(crate) fn flow_spec(rules: &RuleSet) -> Result<(FlowSpec, Extras), String> {
    let rates = || rules.rates.iter().map(|rates| &rates.value);
    let spec = lower_rates(rates()).map_err(|it| it.to_string())?;
    Ok((spec, lower_extras(rates())))
}
