//! The warning for a trip that replaces another. Each name has one breaker, so without it a
//! colleague's trip would be gone unnoticed.

use std::time::Duration;

use sluice_core::runtime::clock;

use super::{Manual, State, Target};
use crate::breakers::{BreakerFilter, BreakerTerms, Heartbeats};

/// A breaker as it was just before a trip.
pub(super) struct Replaced {
    terms: BreakerTerms,
    is_ramp: bool,
    /// `None` if it lasts until it is reset.
    remaining_seconds: Option<u64>,
}

impl Manual {
    /// What a trip would replace now.
    pub(super) fn replaced(&self, state: &State, scope: Target, name: &str) -> Option<Replaced> {
        let terms = self.terms_locked(state, scope, name)?;
        let (phase, remaining_seconds) = if let Some(scope) = scope.scope() {
            let mut open = self.breakers.list(clock::now()).into_iter();
            let breaker = open.find(|it| it.scope == scope && it.name == name)?;
            (breaker.phase, breaker.remaining_seconds)
        } else {
            let phase = state.records.get(scope, name)?.phase(clock::wall())?;
            (phase.name, phase.remaining.map(|time| time.as_secs()))
        };
        Some(Replaced {
            terms,
            is_ramp: phase == "ramp",
            remaining_seconds,
        })
    }
}

impl Replaced {
    /// `None` if the new trip only repeats or prolongs this one. The reasons must be equal too,
    /// because colleagues may share a certificate.
    pub(super) fn warning(&self, new: &BreakerTerms, lasting: Option<Duration>) -> Option<String> {
        let old = &self.terms;
        let is_before_end = |time: Duration| {
            self.remaining_seconds
                .is_none_or(|end| time.as_secs() < end)
        };
        let ends_sooner = !self.is_ramp && lasting.is_some_and(is_before_end);
        if old == new && !ends_sooner {
            return None;
        }
        let state = match self.remaining_seconds {
            _ if self.is_ramp => "ramping up".to_owned(),
            // In whole minutes, so that the replicas give the same text.
            Some(seconds) => format!("for up to {} min more", seconds / 60 + 1),
            None => "until reset".to_owned(),
        };
        let filter = old.filter.describe(old.heartbeats == Heartbeats::Stop);
        let details = match filter.as_str() {
            "" => state,
            filter => format!("{state}, {filter}"),
        };
        let by = &old.by;
        let reason = &old.reason;
        let mut text = format!("this replaces the trip by {by} ({details}): {reason:?}");
        if ends_sooner {
            text.push_str("; the breaker now ends sooner");
        }
        if !narrows(&old.filter) && narrows(&new.filter) {
            text.push_str("; requests outside the new filters pass again");
        }
        Some(text)
    }
}

/// Whether a filter lets requests pass that a trip without one would reject.
fn narrows(filter: &BreakerFilter) -> bool {
    let unfiltered = BreakerFilter {
        stop_admins: filter.stop_admins,
        close_watches: filter.close_watches,
        ..BreakerFilter::default()
    };
    *filter != unfiltered
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sluice_ratelimit::{Percent, Ramp};

    use super::*;
    use crate::breakers::Breakers;

    fn terms(by: &str, reason: &str, verbs: &[&str]) -> BreakerTerms {
        let filter = BreakerFilter {
            verbs: verbs.iter().map(ToString::to_string).collect(),
            ..BreakerFilter::default()
        };
        BreakerTerms::new(reason, by, Heartbeats::Spare, filter)
    }

    #[test]
    fn a_trip_names_the_one_that_it_replaces_unless_it_repeats_it() {
        let until_reset = r#"this replaces the trip by ann (until reset): "loop""#;
        let sooner = format!("{until_reset}; the breaker now ends sooner");
        let narrower = format!("{until_reset}; requests outside the new filters pass again");
        let timed = r#"this replaces the trip by ann (for up to 2 min more): "loop""#;
        let same = terms("ann", "loop", &[]);
        for scope in [Target::Client, Target::Cluster, Target::Endpoint] {
            for (first, second, new, expected) in [
                (None, None, &same, None),
                (Some(90), Some(90), &same, None),
                (Some(90), None, &same, None),
                (None, Some(5), &same, Some(&*sooner)),
                (None, Some(5), &terms("bob", "test", &[]), Some(&*sooner)),
                (None, None, &terms("ann", "test", &[]), Some(until_reset)),
                (
                    None,
                    None,
                    &terms("ann", "loop", &["list"]),
                    Some(&*narrower),
                ),
                (Some(90), None, &terms("bob", "loop", &[]), Some(timed)),
            ] {
                let manual = Manual::in_memory(Arc::new(Breakers::new(clock::now())));
                let trip = |seconds: Option<u64>, terms: &BreakerTerms| {
                    let lasting = seconds.map(Duration::from_secs);
                    manual.trip(scope, "a", lasting, terms).unwrap()
                };
                assert_eq!(trip(first, &same), None);
                assert_eq!(trip(second, new).as_deref(), expected, "{scope:?} {new:?}");
            }
        }
    }

    #[test]
    fn the_warning_names_a_ramp_and_its_filter() {
        let manual = Manual::in_memory(Arc::new(Breakers::new(clock::now())));
        let trip = |terms| manual.trip(Target::Client, "a", None, &terms).unwrap();
        trip(terms("ann", "loop", &["delete"]));
        let ramp = Ramp {
            from: Percent::new(10).unwrap(),
            over: Duration::from_secs(3600),
        };
        manual.ramp(Target::Client, "a", ramp, "ann").unwrap();
        let expected = r#"this replaces the trip by ann (ramping up, verb=delete): "loop""#;
        assert_eq!(trip(terms("bob", "test", &[])).unwrap(), expected);
    }
}
