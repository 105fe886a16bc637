//! The query of the requests that guards derive from a client's.
//!
//! Go drops a whole query that has more than 10,000 parameters, and with it `dryRun` and the
//! selectors. So nothing is ever added to the client's text: it is parsed, and encoded anew.

use std::collections::BTreeMap;
use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use sluice_core::status::{Refusal, Stage};

/// Kubernetes defines about twenty parameters for writes.
const KEYS_MAX: usize = 64;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The first value of each parameter, which is the one that an apiserver uses. Unknown parameters
/// stay, because a newer apiserver may narrow a deletion by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Query(BTreeMap<Vec<u8>, Vec<u8>>);

impl Query {
    /// `raw` must have passed `RequestInfo::parse`, which rejects what Go reads differently.
    pub(super) fn parse(raw: &str) -> Result<Self, Refusal> {
        let decode = |it: &str| percent_decode_str(&it.replace('+', " ")).collect::<Vec<u8>>();
        let mut query = Query::default();
        for pair in raw.split('&').filter(|it| !it.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            query.0.entry(decode(key)).or_insert_with(|| decode(value));
            if query.0.len() > KEYS_MAX {
                let message = format!(
                    "the query has more than {KEYS_MAX} different parameters; remove those that Kubernetes does not define"
                );
                return Err(Refusal::bad_request(Stage::Request, message));
            }
        }
        Ok(query)
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        std::str::from_utf8(self.0.get(key.as_bytes())?).ok()
    }

    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.0.insert(key.into(), value.into());
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.0.remove(key.as_bytes());
    }

    /// A query with only these parameters.
    pub(super) fn only(&self, keys: &[&str]) -> Self {
        let mut query = self.clone();
        query
            .0
            .retain(|key, _| keys.iter().any(|it| it.as_bytes() == key));
        query
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.get("dryRun") == Some("All")
    }
}

/// With its question mark, unless it is empty.
impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = '?';
        for (key, value) in &self.0 {
            let key = percent_encode(key, ESCAPED);
            let value = percent_encode(value, ESCAPED);
            write!(f, "{separator}{key}={value}")?;
            separator = '&';
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_and_repeats_do_not_reach_a_derived_request() {
        for padding in ["&", "&x", "&labelSelector=other"] {
            let raw = format!("x&labelSelector=a+in+(b%26c){}", padding.repeat(9998));
            let mut query = Query::parse(&raw).unwrap();
            query.set("dryRun", "All");
            assert_eq!(
                query.to_string(),
                "?dryRun=All&labelSelector=a%20in%20%28b%26c%29&x="
            );
        }
        assert_eq!(Query::parse("").unwrap().to_string(), "");
    }

    #[test]
    fn a_value_that_a_guard_sets_replaces_the_clients_in_any_spelling() {
        let mut query = Query::parse("dry%52un=None&dryRun=All").unwrap();
        assert!(!query.is_dry_run());
        query.set("dryRun", "All");
        assert_eq!(query.to_string(), "?dryRun=All");
    }

    #[test]
    fn too_many_different_parameters_are_refused() {
        let raw = |count| (0..count).map(|it| format!("k{it}&")).collect::<String>();
        assert!(Query::parse(&raw(KEYS_MAX)).is_ok());
        assert_eq!(Query::parse(&raw(KEYS_MAX + 1)).unwrap_err().code, 400);
    }
}
