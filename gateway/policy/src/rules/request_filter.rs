//! The `match` of a rule, for callers that select requests without limiting them.

use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;

use crate::matching::{MatchSpec, Matcher, SpecError, Subject};

/// Selects the requests that a rule with the same `match` would.
#[derive(Debug)]
pub struct RequestFilter(Matcher);

impl RequestFilter {
    /// Compiles `matches`.
    ///
    /// # Errors
    /// The first entry that is invalid.
    pub fn compile(matches: MatchSpec) -> Result<Self, SpecError> {
        Matcher::compile("filter", &matches).map(RequestFilter)
    }

    /// Whether it selects the request.
    #[must_use]
    pub fn matches(&self, info: &RequestInfo, user: &UserInfo, user_agent: Option<&str>) -> bool {
        let subject = Subject::new(info, user, user_agent);
        self.0.matches(&subject, subject.verbs).is_some()
    }
}
