//! Chooses between serving, waiting and forwarding. It has no I/O, lock or clock: `attempt` collects
//! the inputs and carries the plan out.

use super::wait::Wait;
use crate::status::Miss;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedState {
    Current,
    /// It is connected, but an apiserver has newer objects.
    Behind,
    Reconnecting,
    /// It is reconnecting, and `staleFor` lets it serve.
    Stale,
    Loading,
    /// Its first list keeps failing.
    Failing,
    TooLarge,
    Unavailable,
}

/// What shows that the contents are new enough for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    NotNeeded,
    Metastore,
    Probe,
}

/// Where the events are that a resumed watch has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resume {
    /// The cache has them, or knows by itself that the client must list again.
    Cached,
    /// A backfill gets them, or the apiservers' 410.
    Backfill,
    OnlyUpstream,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PlanInput {
    pub(super) feed: FeedState,
    pub(super) wait: Wait,
    /// False once it has waited.
    pub(super) may_wait_for_feed: bool,
    pub(super) is_narrow: bool,
    pub(super) has_valid_selector: bool,
    pub(super) proof: Proof,
    pub(super) resume: Option<Resume>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    Forward(Miss),
    /// Then plan again.
    WaitForFeed,
    /// Only if one probe shows that nothing at all has been written, or with [`Wait::Brief`] if the
    /// proof is quick.
    ServeIfQuick,
    /// If the caller is authorized, and what it waits for arrives in time.
    Serve(Serving),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Serving {
    Now,
    Stale,
    AfterProof,
    AfterBackfill,
}

pub(super) fn choose(input: PlanInput) -> Plan {
    use FeedState::{
        Behind, Current, Failing, Loading, Reconnecting, Stale, TooLarge, Unavailable,
    };
    let may_wait = input.may_wait_for_feed;
    match (input.wait, input.feed) {
        (Wait::Never, _) if input.is_narrow => Plan::Forward(Miss::Narrow),
        (Wait::Never | Wait::Brief, Current | Behind) => Plan::ServeIfQuick,
        (Wait::Never | Wait::Brief, _) => Plan::Forward(Miss::Lagging),
        (_, Reconnecting | Stale) if may_wait => Plan::WaitForFeed,
        (Wait::InBurst, Loading) if may_wait && input.resume.is_some() => Plan::WaitForFeed,
        (_, Behind | Reconnecting) => Plan::Forward(Miss::Lagging),
        (_, Loading | Failing) => Plan::Forward(Miss::Cold),
        (_, TooLarge) => Plan::Forward(Miss::TooLarge),
        (_, Unavailable) => Plan::Forward(Miss::Unavailable),
        (_, Current | Stale) => choose_with_contents(input),
    }
}

fn choose_with_contents(input: PlanInput) -> Plan {
    let is_stale = input.feed == FeedState::Stale;
    let is_in_burst = input.wait == Wait::InBurst;
    match (input.proof, input.resume) {
        _ if !input.has_valid_selector => Plan::Forward(Miss::Parameters),
        (Proof::Metastore | Proof::Probe, _) if is_stale => Plan::Forward(Miss::Lagging),
        // A probe would cost an apiserver more than the read does.
        (Proof::Probe, _) if input.is_narrow && !is_in_burst => Plan::Forward(Miss::Narrow),
        (Proof::Metastore | Proof::Probe, _) => Plan::Serve(Serving::AfterProof),
        (_, Some(Resume::Backfill)) if is_in_burst && !is_stale => {
            Plan::Serve(Serving::AfterBackfill)
        }
        (_, Some(Resume::Backfill | Resume::OnlyUpstream)) => Plan::Forward(Miss::History),
        _ if is_stale => Plan::Serve(Serving::Stale),
        _ => Plan::Serve(Serving::Now),
    }
}

#[cfg(test)]
mod tests {
    use super::FeedState::*;
    use super::Plan::{Forward, Serve, ServeIfQuick, WaitForFeed};
    use super::Serving::{AfterBackfill, AfterProof, Now};
    use super::Wait::{Allowed, Brief, InBurst, Never};
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn each_read_has_a_plan_in_each_state_of_its_feed() {
        let any = PlanInput {
            feed: Current, wait: Allowed, may_wait_for_feed: true, is_narrow: false,
            has_valid_selector: true, proof: Proof::NotNeeded, resume: None,
        };
        let invalid = PlanInput { has_valid_selector: false, ..any };
        let latest = PlanInput { proof: Proof::Probe, ..any };
        let named = PlanInput { is_narrow: true, ..latest };
        let stored = PlanInput { proof: Proof::Metastore, ..named };
        let [recent, older, oldest] = [Resume::Cached, Resume::Backfill, Resume::OnlyUpstream]
            .map(|resume| PlanInput { resume: Some(resume), ..any });
        // The last two columns: whether it waits for the feed, and its plan if that stays as it is.
        for (read, wait, feed, waits, expected) in [
            (any,     Allowed, Current,      false, Serve(Now)),
            (any,     Allowed, Behind,       false, Forward(Miss::Lagging)),
            (any,     Allowed, Reconnecting, true,  Forward(Miss::Lagging)),
            (any,     Allowed, Stale,        true,  Serve(Serving::Stale)),
            (any,     Allowed, Loading,      false, Forward(Miss::Cold)),
            (any,     Allowed, TooLarge,     false, Forward(Miss::TooLarge)),
            (any,     Allowed, Unavailable,  false, Forward(Miss::Unavailable)),
            (invalid, Allowed, Current,      false, Forward(Miss::Parameters)),
            (latest,  Never,   Current,      false, ServeIfQuick),
            (latest,  Never,   Reconnecting, false, Forward(Miss::Lagging)),
            (latest,  Brief,   Current,      false, ServeIfQuick),
            (latest,  Brief,   Reconnecting, false, Forward(Miss::Lagging)),
            (latest,  Allowed, Current,      false, Serve(AfterProof)),
            (latest,  Allowed, Stale,        true,  Forward(Miss::Lagging)),
            (latest,  InBurst, Loading,      false, Forward(Miss::Cold)),
            (named,   Never,   Current,      false, Forward(Miss::Narrow)),
            (named,   Allowed, Current,      false, Forward(Miss::Narrow)),
            (named,   InBurst, Current,      false, Serve(AfterProof)),
            (stored,  Allowed, Current,      false, Serve(AfterProof)),
            (stored,  Allowed, Stale,        true,  Forward(Miss::Lagging)),
            (recent,  Allowed, Current,      false, Serve(Now)),
            (recent,  Allowed, Stale,        true,  Serve(Serving::Stale)),
            (older,   Allowed, Current,      false, Forward(Miss::History)),
            (older,   Allowed, Loading,      false, Forward(Miss::Cold)),
            (older,   InBurst, Current,      false, Serve(AfterBackfill)),
            (older,   InBurst, Loading,      true,  Forward(Miss::Cold)),
            (older,   InBurst, Failing,      false, Forward(Miss::Cold)),
            (older,   InBurst, Stale,        true,  Forward(Miss::History)),
            (oldest,  InBurst, Current,      false, Forward(Miss::History)),
        ] {
            let input = PlanInput { feed, wait, ..read };
            assert_eq!(choose(input), if waits { WaitForFeed } else { expected }, "{input:?}");
            assert_eq!(choose(PlanInput { may_wait_for_feed: false, ..input }), expected, "{input:?}");
        }
    }
}
