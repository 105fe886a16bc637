//! Converts rate rules for commands that evaluate them without a running gateway.

use sluice_config::RuleSet;
use sluice_policy::rules::{Extras, FlowSpec};

use super::lower::{lower_extras, lower_rates};

pub(crate) fn flow_spec(rules: &RuleSet) -> Result<(FlowSpec, Extras), super::RateError> {
    let rates = || rules.rates.iter().map(|rates| &rates.value);
    let spec = lower_rates(rates())?;
    Ok((spec, lower_extras(rates())))
}
