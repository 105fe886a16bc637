//! Self-clocked fair queuing between the clients of one lane.
//!
//! Each waiting client has a tag: the virtual time at which its next request would finish. The
//! lowest tag goes next, so clients get equal cost, however many requests each sends. Within a
//! client, requests go by the rank of their source, so that the same sources succeed repeatedly.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;

/// Orders the requests of one client: the rank of the source, then the request's id.
pub(super) type Position = (u64, u64);

#[derive(Debug)]
struct Backlog {
    tag: u64,
    /// Set for a client's large requests. The highest rank is shed first.
    rank: Option<u64>,
    /// The cost of each request.
    requests: BTreeMap<Position, u64>,
}

#[derive(Debug, Default)]
pub(super) struct FairQueue {
    backlogs: HashMap<u64, Backlog>,
    by_tag: BTreeSet<(u64, u64)>,
    by_rank: BTreeSet<(u64, u64)>,
    virtual_time: u64,
    len: usize,
}

impl FairQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn len_of(&self, flow: u64) -> usize {
        self.backlogs.get(&flow).map_or(0, |it| it.requests.len())
    }

    pub(super) fn push(&mut self, flow: u64, rank: Option<u64>, position: Position, cost: u64) {
        let backlog = self.backlogs.entry(flow).or_insert_with(|| {
            let tag = self.virtual_time + cost;
            self.by_tag.insert((tag, flow));
            self.by_rank.extend(rank.map(|rank| (rank, flow)));
            Backlog {
                tag,
                rank,
                requests: BTreeMap::new(),
            }
        });
        backlog.requests.insert(position, cost);
        self.len += 1;
    }

    /// Takes the id of the next request, passing over clients whose next one may not start.
    pub(super) fn pop(&mut self, may_start: impl Fn(u64) -> bool) -> Option<u64> {
        let (tag, flow, position) = self.by_tag.iter().find_map(|&(tag, flow)| {
            let position = self.first_of(flow)?;
            may_start(position.1).then_some((tag, flow, position))
        })?;
        // A client that was passed over has not saved up turns.
        self.virtual_time = self.virtual_time.max(tag);
        let started = self.virtual_time;
        self.remove(flow, position);
        let next = self.backlogs.get(&flow);
        if let Some((_, &cost)) = next.and_then(|it| it.requests.first_key_value()) {
            self.retag(flow, |_| started + cost);
        }
        Some(position.1)
    }

    /// The flows that wait with small requests, in the order of their turns.
    pub(super) fn small_flows(&self) -> Vec<u64> {
        let is_small = |flow: &u64| self.backlogs.get(flow).is_some_and(|it| it.rank.is_none());
        self.by_tag.iter().map(|it| it.1).filter(is_small).collect()
    }

    /// The request that a client would get next.
    pub(super) fn first_of(&self, flow: u64) -> Option<Position> {
        let (position, _) = self.backlogs.get(&flow)?.requests.first_key_value()?;
        Some(*position)
    }

    pub(super) fn remove(&mut self, flow: u64, position: Position) {
        let Some(backlog) = self.backlogs.get_mut(&flow) else {
            return;
        };
        self.len -= usize::from(backlog.requests.remove(&position).is_some());
        if backlog.requests.is_empty() {
            self.by_tag.remove(&(backlog.tag, flow));
            if let Some(rank) = backlog.rank {
                self.by_rank.remove(&(rank, flow));
            }
            self.backlogs.remove(&flow);
        }
    }

    /// Charges a waiting client what a finished request really cost, instead of its estimate.
    pub(super) fn settle(&mut self, flow: u64, estimate: u64, actual: u64) {
        let floor = self.virtual_time;
        self.retag(flow, |tag| {
            (tag + actual).saturating_sub(estimate).max(floor)
        });
    }

    /// The id of the request that a client would get last.
    pub(super) fn last_of(&self, flow: u64) -> Option<u64> {
        let (position, _) = self.backlogs.get(&flow)?.requests.last_key_value()?;
        Some(position.1)
    }

    /// A request to shed while more than `clients_max` clients wait with large requests.
    pub(super) fn excess(&self, clients_max: usize) -> Option<u64> {
        let &(_, flow) = self.by_rank.last()?;
        self.last_of(flow)
            .filter(|_| self.by_rank.len() > clients_max)
    }

    fn retag(&mut self, flow: u64, change: impl FnOnce(u64) -> u64) {
        if let Some(backlog) = self.backlogs.get_mut(&flow) {
            self.by_tag.remove(&(backlog.tag, flow));
            backlog.tag = change(backlog.tag);
            self.by_tag.insert((backlog.tag, flow));
        }
    }
}
