//! Warnings about a trip that probably does not do what the operator meant.
//!
//! Clients come and go, so an unknown name is no error. It is compared with the client profiles.

use std::collections::BTreeSet;

use serde_json::Value;
use sluice_policy::breakers::{BreakerFilter, Breakers};

/// Names in one hint: enough to see the typing error.
const NAMES_MAX: usize = 3;
const RESOURCES_MAX: usize = 10;

/// A warning, with its text.
pub(super) enum Hint {
    UnknownClient(String),
    UnusedResource(String),
}

impl Hint {
    pub(super) fn text(&self) -> &str {
        let (Hint::UnknownClient(text) | Hint::UnusedResource(text)) = self;
        text
    }
}

/// A warning if no recent client has the name, or none of those has used the filter's resources.
pub(super) fn of_client(profiles: &Value, name: &str, filter: &BreakerFilter) -> Option<Hint> {
    let clients = || items(profiles).filter_map(|it| Some((it.get("client")?.as_str()?, it)));
    let named = clients().filter(|(client, _)| Breakers::names_client(name, client));
    let named: Vec<_> = named.map(|(_, profile)| profile).collect();
    if named.is_empty() {
        let similar = similar(name, clients().map(|(client, _)| client));
        let hint = match similar.is_empty() {
            true => String::new(),
            false => format!("; did you mean {}?", quoted(similar).join(" or ")),
        };
        let text = format!("no recent client of this replica matches {name:?}{hint}");
        return Some(Hint::UnknownClient(text));
    }
    let rows = named.iter().filter_map(|it| it.get("rows")).flat_map(items);
    let used = rows.filter_map(|it| it.get("resource")?.as_str());
    let used: BTreeSet<_> = used.map(plural).collect();
    let is_unused = |it: &&String| !it.starts_with(['-', '!', '*']) && !used.contains(plural(it));
    let unused = filter.resources.iter().find(is_unused)?;
    (!used.is_empty()).then(|| {
        let used = quoted(used.into_iter().take(RESOURCES_MAX)).join(", ");
        Hint::UnusedResource(format!(
            "{name:?} has not used the resource {unused:?} recently; it has used {used}"
        ))
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A resource without its group and subresource.
pub(super) fn plural(resource: &str) -> &str {
    resource.split(['.', '/']).next().unwrap_or(resource)
}

/// Clients choose these texts, so control characters are escaped.
fn quoted<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    texts.into_iter().map(|it| format!("{it:?}")).collect()
}

/// The names that contain most of `name`'s letter pairs. That finds both a typing error and the
/// short name of a service account.
fn similar<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let pairs = |text: &str| -> BTreeSet<Vec<u8>> {
        let framed = format!(":{}:", text.to_lowercase().replace('*', ""));
        framed.as_bytes().windows(2).map(<[u8]>::to_vec).collect()
    };
    let wanted = pairs(name);
    let scored = known.map(|it| (wanted.difference(&pairs(it)).count(), it.len(), it));
    let mut near: Vec<_> = scored.filter(|it| it.0 * 5 <= wanted.len() * 3).collect();
    near.sort_unstable();
    let best = near.first().map(|it| it.0);
    let near = near.into_iter().filter(|it| Some(it.0) == best);
    near.map(|it| it.2).take(NAMES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_or_resource_that_nobody_used_gets_a_hint() {
        let profiles = json!([
            {"client": "jane", "rows": [{"resource": "pods/log"}]},
            {"client": "system:serviceaccount:ops:agent", "rows": []},
        ]);
        let hint = |name, resource: &str| {
            let mut filter = BreakerFilter::default();
            filter.resources = vec![resource.to_owned()];
            of_client(&profiles, name, &filter).map_or(String::new(), |it| it.text().to_owned())
        };
        assert_eq!(hint("jane", "pods"), "");
        assert_eq!(hint("system:serviceaccount:ops:*", "pods"), "");
        assert!(hint("jnae", "pods").ends_with("did you mean \"jane\"?"));
        assert!(hint("agent", "pods").ends_with(":ops:agent\"?"));
        assert!(hint("bob", "pods").ends_with("matches \"bob\""));
        assert!(hint("jane", "po").ends_with("it has used \"pods\""));
    }
}
