//! Selects requests by user, verb, resource and more. Rules and breakers share it, and it depends on
//! neither.

mod matcher;
mod spec;
mod verbs;

pub(crate) use sluice_core::terms;

pub(crate) use matcher::{Matcher, Subject};
pub use spec::{MatchSpec, ShapeMatch, SourceMatch, SpecError};
pub(crate) use verbs::{Verbs, is_streaming_list, verb_names};
