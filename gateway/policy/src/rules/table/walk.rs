//! Finds the rules that apply to a request, in order.

use sluice_core::request::Verb;

use super::{FlowTable, Rule};
use crate::matching::{Subject, Verbs};
use crate::rules::spec::Mode;

/// Yields each rule that applies, with the verbs under which it does.
pub(super) struct Walk<'a> {
    rules: std::slice::Iter<'a, Rule>,
    subject: &'a Subject<'a>,
    is_unverified: bool,
    /// The verbs for which later rules still apply.
    undecided: Verbs,
}

impl<'a> Walk<'a> {
    pub(super) fn new(table: &'a FlowTable, subject: &'a Subject<'a>, is_unverified: bool) -> Self {
        Walk {
            rules: table.rules.iter(),
            subject,
            is_unverified,
            undecided: subject.verbs,
        }
    }

    /// Whether it is certain that no further rule applies.
    pub(super) fn is_over(&self) -> bool {
        self.undecided == Verbs::NONE || self.rules.as_slice().is_empty()
    }

    /// Whether each verb has met an enforced rule that does not continue.
    pub(super) fn is_decided(&self) -> bool {
        self.undecided == Verbs::NONE || self.undecided.is_only_implied_get(self.subject.info)
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = (&'a Rule, Verbs);

    fn next(&mut self) -> Option<Self::Item> {
        while self.undecided != Verbs::NONE {
            let rule = self.rules.next()?;
            let Some(matched) = rule.matcher.matches(self.subject, self.undecided) else {
                continue;
            };
            if self.undecided.is_only_implied_get(self.subject.info)
                && matched.contains(Verb::Create)
            {
                continue;
            }
            // The request may act as another user than the one that is known, so it gets no
            // exemption by user or group.
            if self.is_unverified && rule.is_exempt() && rule.matcher.selects_callers() {
                continue;
            }
            let verbs = matched.and(self.undecided);
            if rule.mode == Mode::Enforce && rule.refuse.is_some() {
                self.undecided = Verbs::NONE;
            } else if rule.mode == Mode::Enforce && !rule.continues {
                self.undecided = self.undecided.without(verbs);
            }
            return Some((rule, verbs));
        }
        None
    }
}
