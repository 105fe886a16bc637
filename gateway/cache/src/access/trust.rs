//! Which local decisions may have an effect, given what reviews have shown so far.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use super::AccessRequest;

/// Three authorizers for each resource of a large cluster.
const CLASSES_MAX: usize = 4096;

/// The decisions of one authorizer on one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Class(pub(super) u64);

/// Why local decisions are suspended.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Fallback {
    #[error(
        "an authorizer other than Node and RBAC denied {0}; remove authorization.local from the CachePolicy"
    )]
    Denied(String),
    #[error(
        "the apiservers do not allow {0}, although Node or RBAC should; check that all of them use both"
    )]
    Differs(String),
}

/// A read that the gateway would allow, and that a review did not.
struct Suspect {
    class: Class,
    request: Arc<AccessRequest>,
}

#[derive(Default)]
pub(super) struct Trust {
    /// The classes in which a review has agreed, and none has disagreed since.
    confirmed: HashSet<Class>,
    /// For each other class that is in use, a read to review.
    candidates: HashMap<Class, Arc<AccessRequest>>,
    /// A decision that a review contradicted, while it is being examined.
    suspect: Option<Suspect>,
    fallback: Option<Fallback>,
    sample: Option<Arc<AccessRequest>>,
    /// The decisions since the last sample was taken.
    decisions: u64,
    random: foldhash::quality::RandomState,
    samples: u64,
}

impl Trust {
    pub(super) fn is_confirmed(&self, class: Class) -> bool {
        self.confirmed.contains(&class)
    }

    pub(super) fn fallback(&self) -> Option<&Fallback> {
        self.fallback.as_ref()
    }

    /// Every decision between two samples is equally likely to be the next one.
    pub(super) fn note_decision(&mut self, request: &Arc<AccessRequest>) {
        self.decisions += 1;
        // This is reservoir sampling: the nth decision replaces the sample with a chance of 1 in n.
        let draw = self.random.hash_one((self.samples, self.decisions));
        if draw.is_multiple_of(self.decisions) {
            self.sample = Some(Arc::clone(request));
        }
    }

    pub(super) fn take_sample(&mut self) -> Option<Arc<AccessRequest>> {
        self.decisions = 0;
        self.samples += 1;
        self.sample.take()
    }

    fn may_confirm(&self, class: Class) -> bool {
        let is_suspect = self.suspect.as_ref().is_some_and(|it| it.class == class);
        self.fallback.is_none() && !is_suspect && self.confirmed.len() < CLASSES_MAX
    }

    /// Offers a read whose review could confirm its class. Returns whether it was taken.
    pub(super) fn propose(&mut self, class: Class, request: &Arc<AccessRequest>) -> bool {
        let is_taken = self.may_confirm(class) && self.candidates.len() < CLASSES_MAX;
        if is_taken {
            self.candidates.insert(class, Arc::clone(request));
        }
        is_taken
    }

    pub(super) fn take_candidates(&mut self) -> Vec<Arc<AccessRequest>> {
        self.candidates.drain().map(|(_, it)| it).collect()
    }

    pub(super) fn confirm(&mut self, class: Class) {
        self.candidates.remove(&class);
        if self.may_confirm(class) {
            self.confirmed.insert(class);
        }
    }

    /// The class needs reviews from now on. One contradiction is examined at a time.
    pub(super) fn contradict(&mut self, class: Class, request: &Arc<AccessRequest>) {
        self.confirmed.remove(&class);
        self.suspect.get_or_insert_with(|| Suspect {
            class,
            request: Arc::clone(request),
        });
    }

    pub(super) fn suspect(&self) -> Option<Arc<AccessRequest>> {
        self.suspect.as_ref().map(|it| Arc::clone(&it.request))
    }

    /// Ends the examination, and a fallback that it caused.
    pub(super) fn dismiss(&mut self) {
        self.suspect = None;
        self.fallback
            .take_if(|it| matches!(it, Fallback::Differs(_)));
    }

    /// Returns whether this changes anything. A denial is final.
    pub(super) fn fall_back(&mut self, why: Fallback) -> bool {
        let is_final = matches!(self.fallback, Some(Fallback::Denied(_)));
        if !is_final {
            self.confirmed.clear();
            self.fallback = Some(why);
        }
        !is_final
    }
}
