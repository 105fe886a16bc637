//! Finds the rules that apply to a request, in order.
//!
//! A limit that does not continue ends the search for limits, and for the bans of its own object.
//! The bans of other objects apply as if that limit did not exist. The rules before such a ban can
//! therefore still lift it, although they no longer limit or exempt the request.

use sluice_core::request::Verb;

use super::index::Candidates;
use super::{FlowTable, Rule};
use crate::matching::{Subject, Verbs};
use crate::rules::spec::Mode;

/// Yields each rule that applies, with the verbs under which it does.
pub(super) struct Walk<'a> {
    table: &'a FlowTable,
    rules: &'a [Rule],
    candidates: Candidates<'a>,
    /// The position after the last rule that matched.
    next: usize,
    subject: &'a Subject<'a>,
    is_unverified: bool,
    /// The object of the last rule that matched.
    object: usize,
    /// The verbs for which later limits, exemptions and routes still apply.
    for_limits: Verbs,
    /// The verbs for which the later bans of `object` still apply.
    for_own_bans: Verbs,
    /// The verbs for which the bans of later objects still apply.
    for_other_bans: Verbs,
}

impl<'a> Walk<'a> {
    pub(super) fn new(table: &'a FlowTable, subject: &'a Subject<'a>, is_unverified: bool) -> Self {
        Walk {
            table,
            rules: table.rules_for(subject.info),
            candidates: table.index.candidates(subject),
            next: 0,
            subject,
            is_unverified,
            object: 0,
            for_limits: subject.verbs,
            for_own_bans: subject.verbs,
            for_other_bans: subject.verbs,
        }
    }

    /// Whether it is certain that no further rule applies.
    pub(super) fn is_over(&self) -> bool {
        self.next >= self.rules.len()
    }

    /// Whether each verb has met an enforced rule that does not continue.
    pub(super) fn is_decided(&self) -> bool {
        self.for_limits == Verbs::NONE || self.for_limits.is_only_implied_get(self.subject.info)
    }

    fn end(&mut self) {
        self.rules = &[];
    }

    /// Those of the `open` verbs under which a rule applies that has `matched`.
    fn applying(&self, open: Verbs, matched: Verbs) -> Verbs {
        if open.is_only_implied_get(self.subject.info) && matched.contains(Verb::Create) {
            return Verbs::NONE;
        }
        matched.and(open)
    }

    /// Returns the verbs under which a matching rule applies, and closes those that it decides.
    fn apply(&mut self, rule: &Rule, matched: Verbs) -> Verbs {
        if rule.object != self.object {
            self.object = rule.object;
            self.for_own_bans = self.for_other_bans;
        }
        if rule.refuse.is_some() {
            let verbs = self.applying(self.for_own_bans, matched);
            if rule.mode == Mode::Enforce && verbs != Verbs::NONE {
                self.end();
            }
            return verbs;
        }
        let verbs = self.applying(self.for_limits, matched);
        if rule.mode != Mode::Enforce || rule.continues {
            return verbs;
        }
        self.for_limits = self.for_limits.without(verbs);
        let lifted = self.applying(self.for_own_bans, matched);
        self.for_own_bans = self.for_own_bans.without(lifted);
        if rule.lifts_other_bans {
            let lifted = self.applying(self.for_other_bans, matched);
            self.for_other_bans = self.for_other_bans.without(lifted);
        }
        let is_last_limit = verbs != Verbs::NONE && self.for_limits == Verbs::NONE;
        if is_last_limit && !self.has_matching_ban() {
            self.end();
        }
        verbs
    }

    /// Whether a ban that is still to come matches. Few requests meet one, and the others need not
    /// be compared with the thousands of limits that may follow.
    fn has_matching_ban(&self) -> bool {
        let open = self.for_own_bans.or(self.for_other_bans);
        if open == Verbs::NONE {
            return false;
        }
        let rules = self.rules;
        let is_lifted = |ban: &Rule| ban.object == self.object && self.for_own_bans == Verbs::NONE;
        let is_passed = |&at: &usize| at < self.next || rules.get(at).is_some_and(is_lifted);
        let mut bans = self.table.bans.candidates(self.subject);
        bans.pass(is_passed);
        bans.filter_map(|at| rules.get(at))
            .any(|ban| ban.matcher.matches(self.subject, open).is_some())
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = (&'a Rule, Verbs);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let subject = self.subject;
            let for_bans = self.for_own_bans.or(self.for_other_bans);
            let open = self.for_limits.or(for_bans);
            let at = self.candidates.next()?;
            // Once the walk has ended, there are no rules.
            let rule = self.rules.get(at)?;
            let Some(matched) = rule.matcher.matches(subject, open) else {
                continue;
            };
            self.next = at + 1;
            // The request may act as another user than the one that is known, so it gets no
            // exemption by user or group.
            if self.is_unverified && rule.is_exempt() && rule.matcher.selects_callers() {
                continue;
            }
            let verbs = self.apply(rule, matched);
            if verbs != Verbs::NONE {
                return Some((rule, verbs));
            }
        }
    }
}
