//! Warnings about a trip that probably does not do what the operator meant.
//!
//! Clients come and go, so an unknown name is not an error. It is compared with the client profiles.

use std::collections::BTreeSet;

use sluice_observe::profile::{RowDetail, RowsByClient};
use sluice_policy::breakers::{BreakerFilter, Breakers};

/// Names in one hint: enough to spot a typo.
const NAMES_MAX: usize = 3;
const RESOURCES_MAX: usize = 10;

/// By default, each candidate of a leader election sends at most one request a second.
const LEASE_FLOOD_PER_SECOND: f64 = 5.0;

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
pub(super) fn of_client(
    profiles: &RowsByClient,
    name: &str,
    filter: &BreakerFilter,
) -> Option<Hint> {
    let named = Vec::from_iter(rows_of(profiles, name));
    if named.is_empty() {
        let similar = similar(name, profiles.keys().map(String::as_str));
        let hint = if similar.is_empty() {
            String::new()
        } else {
            format!("; did you mean {}?", quoted(similar).join(" or "))
        };
        let text = format!("no recent client of this replica matches {name:?}{hint}");
        return Some(Hint::UnknownClient(text));
    }
    let rows = named.into_iter().flatten();
    let rows = rows.filter(|row| !row.resource.is_empty());
    let used: BTreeSet<_> = rows.map(|row| plural(&row.resource)).collect();
    let is_unused =
        |name: &&String| !name.starts_with(['-', '!', '*']) && !used.contains(plural(name));
    let unused = filter.resources.iter().find(is_unused)?;
    (!used.is_empty()).then(|| {
        let used = quoted(used.into_iter().take(RESOURCES_MAX)).join(", ");
        Hint::UnusedResource(format!(
            "{name:?} has not used the resource {unused:?} recently; it has used {used}"
        ))
    })
}

/// Whether a client with the name floods Leases with the verbs that a trip spares.
pub(super) fn floods_leases(profiles: &RowsByClient, name: &str) -> bool {
    let is_spared = |row: &&RowDetail| {
        row.resource == "leases" && matches!(&*row.verb, "get" | "create" | "update" | "patch")
    };
    rows_of(profiles, name).any(|rows| {
        let rates = rows.iter().filter(is_spared).map(|row| row.rate_per_second);
        rates.sum::<f64>() >= LEASE_FLOOD_PER_SECOND
    })
}

/// The rows of each client that the name or pattern matches.
fn rows_of<'a>(profiles: &'a RowsByClient, name: &str) -> impl Iterator<Item = &'a [RowDetail]> {
    let all = profiles.iter();
    let named = all.filter(move |(client, _)| Breakers::names_client(name, client));
    named.map(|(_, rows)| rows.as_slice())
}

/// A resource without its group and subresource.
pub(super) fn plural(resource: &str) -> &str {
    resource.split(['.', '/']).next().unwrap_or(resource)
}

/// Clients choose these texts, so control characters are escaped.
fn quoted<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    texts.into_iter().map(|text| format!("{text:?}")).collect()
}

/// The names that contain most of `name`'s letter pairs. That finds both a typo and the short name
/// of a service account.
fn similar<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let pairs = |text: &str| -> BTreeSet<Vec<u8>> {
        let framed = format!(":{}:", text.to_lowercase().replace('*', ""));
        framed.as_bytes().windows(2).map(<[u8]>::to_vec).collect()
    };
    let wanted = pairs(name);
    let missing_pairs = |client: &str| wanted.difference(&pairs(client)).count();
    let mut scored = Vec::from_iter(known.map(|client| (missing_pairs(client), client)));
    scored.sort_unstable_by_key(|&(missing, client)| (missing, client.len(), client));
    let fewest = scored.first().map(|&(missing, _)| missing);
    scored.retain(|&(missing, _)| Some(missing) == fewest && missing * 5 <= wanted.len() * 3);
    let names = scored.into_iter().map(|(_, client)| client);
    names.take(NAMES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_or_resource_that_nobody_used_gets_a_hint() {
        let logs = RowDetail {
            resource: "pods/log".to_owned(),
            ..RowDetail::default()
        };
        let discovery = RowDetail::default();
        let profiles = RowsByClient::from([
            ("jane".to_owned(), vec![discovery, logs]),
            ("system:serviceaccount:ops:agent".to_owned(), Vec::new()),
        ]);
        let hint = |name, resource: &str| {
            let filter = BreakerFilter {
                resources: vec![resource.to_owned()],
                ..BreakerFilter::default()
            };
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
