//! The settings of a rule that [`super::RuleSpec`] has no fields for.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU64;

use sluice_core::net::networks::Networks;
use sluice_core::request::ListShape;

use super::spec::KeyField;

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
}

/// Required values of a list's properties; `None` for either.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ShapeMatch {
    /// See [`ListShape::is_unpaged`].
    pub unpaged: Option<bool>,
    /// See [`ListShape::is_cluster_wide`].
    pub cluster_wide: Option<bool>,
    /// See [`ListShape::has_no_selector`].
    pub no_selector: Option<bool>,
    /// See [`ListShape::is_read_through`].
    pub read_through: Option<bool>,
}

impl ShapeMatch {
    pub(super) fn admits(self, shape: ListShape) -> bool {
        [
            (self.unpaged, shape.is_unpaged),
            (self.cluster_wide, shape.is_cluster_wide),
            (self.no_selector, shape.has_no_selector),
            (self.read_through, shape.is_read_through),
        ]
        .into_iter()
        .all(|(required, actual)| required.is_none_or(|it| it == actual))
    }
}

/// Client addresses.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SourceMatch {
    /// All addresses if it is empty.
    pub included: Networks,
    /// Takes precedence.
    pub excluded: Networks,
}

impl SourceMatch {
    /// An unknown address is in no network.
    pub(super) fn admits(&self, source: Option<IpAddr>) -> bool {
        let is_in = |networks: &Networks| source.is_some_and(|it| networks.contains(it));
        (self.included.is_empty() || is_in(&self.included)) && !is_in(&self.excluded)
    }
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
