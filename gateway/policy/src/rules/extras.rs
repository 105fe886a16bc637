//! The settings of a rule that [`super::RuleSpec`] has no fields for.

use std::collections::HashMap;
use std::num::NonZeroU64;

use super::spec::KeyField;
use crate::matching::{ShapeMatch, SourceMatch};

/// The further settings of all rules, by rule id.
pub type Extras = HashMap<String, RuleExtras>;

/// Further settings of one rule.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RuleExtras {
    /// Matches only lists of this shape.
    pub list_shape: Option<ShapeMatch>,
    /// Matches only clients at these addresses.
    pub sources: Option<SourceMatch>,
    /// Added to the rule's rejections.
    pub message: Option<String>,
    /// Further key fields of `rate`.
    pub rate_key: ClientKey,
    /// Further key fields of `in_flight`.
    pub in_flight_key: ClientKey,
    /// Further key fields of `long_running`.
    pub long_running_key: ClientKey,
    /// A limit in cost units per second.
    pub cost: Option<VolumeSpec>,
    /// A limit in response bytes per second.
    pub bytes: Option<VolumeSpec>,
    /// A limit in stored bytes per second.
    pub stored_bytes: Option<VolumeSpec>,
    /// Whether later rules apply as well.
    pub continues: bool,
}

/// Key fields that tell the processes of one account apart.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ClientKey {
    /// The client's IP address.
    pub source_address: bool,
    /// The `User-Agent` header.
    pub user_agent: bool,
}

impl ClientKey {
    pub(super) fn names(self) -> impl Iterator<Item = &'static str> {
        let source = self.source_address.then_some("source address");
        source
            .into_iter()
            .chain(self.user_agent.then_some("user agent"))
    }
}

/// A limit on an amount per second that is known only after the response.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct VolumeSpec {
    /// The sustained amount.
    pub per_second: NonZeroU64,
    /// The amount that may be owed before requests are rejected.
    pub burst: u64,
    /// One bucket for each combination of these and `client_key`.
    pub key: Vec<KeyField>,
    /// Further key fields.
    pub client_key: ClientKey,
}

impl VolumeSpec {
    /// See the fields.
    #[must_use]
    pub fn new(
        per_second: NonZeroU64,
        burst: u64,
        key: Vec<KeyField>,
        client_key: ClientKey,
    ) -> Self {
        VolumeSpec {
            per_second,
            burst,
            key,
            client_key,
        }
    }
}
