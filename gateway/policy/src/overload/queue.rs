//! Self-clocked fair queuing between the clients of one lane.
//!
//! Each waiting flow has a tag: the virtual time at which its next request would finish. The lowest
//! tag goes next, so clients get equal cost, however many requests each sends. The flows are kept
//! in sections that share the virtual time. All flows of a section need the same kind of room, so
//! that a release finds the next request without visiting those that cannot use its seats.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;

use super::class::Class;

/// The flows that need the same kind of room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Section {
    pub(super) class: Class,
    /// The endpoint that their requests are bound to.
    pub(super) endpoint: Option<u64>,
}

/// Orders the requests of one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// For a large object, its resource. Those take turns, so that a resource whose webhook hangs
    /// holds up no other. For any other request, the rank of its source, so that the same sources
    /// succeed repeatedly.
    pub(super) line: u64,
    pub(super) id: u64,
}

/// The next request of a flow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) tag: u64,
    pub(super) flow: u64,
    pub(super) position: Position,
}

#[derive(Debug)]
struct Backlog {
    section: Section,
    tag: u64,
    /// Set for a client's large lists. The highest rank is shed first.
    rank: Option<u64>,
    /// The cost of each request.
    requests: BTreeMap<Position, u64>,
    /// Where the search for the next request begins.
    next_line: u64,
}

impl Backlog {
    fn next(&self) -> Option<(Position, u64)> {
        let start = Position {
            line: self.next_line,
            id: 0,
        };
        let later = self.requests.range(start..).next();
        let (position, cost) = later.or_else(|| self.requests.first_key_value())?;
        Some((*position, *cost))
    }
}

/// A waiting flow in the order of turns. The derived order needs `tag` to come first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaggedFlow {
    tag: u64,
    flow: u64,
}

/// A flow of large lists in the order of shedding. The derived order needs `rank` to come first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RankedFlow {
    rank: u64,
    flow: u64,
}

#[derive(Debug, Default)]
pub(super) struct FairQueue {
    backlogs: HashMap<u64, Backlog>,
    /// No section is empty.
    by_tag: BTreeMap<Section, BTreeSet<TaggedFlow>>,
    by_rank: BTreeSet<RankedFlow>,
    virtual_time: u64,
    len: usize,
}

impl FairQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a request. `rank` is that of its client in a herd.
    pub(super) fn push(
        &mut self,
        flow: u64,
        section: Section,
        rank: u64,
        position: Position,
        cost: u64,
    ) {
        let backlog = self.backlogs.entry(flow).or_insert_with(|| {
            // A flow that begins to wait starts from the present virtual time, so it gets no credit
            // for having been idle.
            let tag = self.virtual_time + cost;
            let rank = (section.class == Class::LargeList).then_some(rank);
            let flows = self.by_tag.entry(section).or_default();
            flows.insert(TaggedFlow { tag, flow });
            self.by_rank
                .extend(rank.map(|rank| RankedFlow { rank, flow }));
            Backlog {
                section,
                tag,
                rank,
                requests: BTreeMap::new(),
                next_line: 0,
            }
        });
        backlog.requests.insert(position, cost);
        self.len += 1;
    }

    /// The sections in which requests wait.
    pub(super) fn sections(&self) -> impl Iterator<Item = Section> {
        self.by_tag.keys().copied()
    }

    /// The next request of each flow in a section, in the order of their turns.
    pub(super) fn turns(&self, section: Section) -> impl Iterator<Item = Turn> {
        let flows = self.by_tag.get(&section).into_iter().flatten();
        flows.filter_map(|&TaggedFlow { tag, flow }| {
            let (position, _) = self.backlogs.get(&flow)?.next()?;
            Some(Turn {
                tag,
                flow,
                position,
            })
        })
    }

    /// Removes a request whose turn has come, and charges its flow for the next one.
    pub(super) fn take(&mut self, turn: Turn) {
        // A client that was passed over has not saved up turns.
        self.virtual_time = self.virtual_time.max(turn.tag);
        let started = self.virtual_time;
        self.remove(turn.flow, turn.position);
        let Some(backlog) = self.backlogs.get_mut(&turn.flow) else {
            return;
        };
        if backlog.section.class == Class::LargeObject {
            // The flow's next turn goes to its next resource, or to its first after the last.
            backlog.next_line = turn.position.line.wrapping_add(1);
        }
        if let Some((_, cost)) = backlog.next() {
            self.retag(turn.flow, |_| started + cost);
        }
    }

    pub(super) fn remove(&mut self, flow: u64, position: Position) {
        let Some(backlog) = self.backlogs.get_mut(&flow) else {
            return;
        };
        self.len -= usize::from(backlog.requests.remove(&position).is_some());
        if !backlog.requests.is_empty() {
            return;
        }
        if let Some(flows) = self.by_tag.get_mut(&backlog.section) {
            let tag = backlog.tag;
            flows.remove(&TaggedFlow { tag, flow });
            if flows.is_empty() {
                self.by_tag.remove(&backlog.section);
            }
        }
        if let Some(rank) = backlog.rank {
            self.by_rank.remove(&RankedFlow { rank, flow });
        }
        self.backlogs.remove(&flow);
    }

    /// Charges a waiting client what a finished request really cost, instead of its estimate.
    pub(super) fn settle(&mut self, flow: u64, estimate: u64, actual: u64) {
        // A refund can bring the flow's turn forward to the present, but cannot become a credit.
        let floor = self.virtual_time;
        self.retag(flow, |tag| {
            (tag + actual).saturating_sub(estimate).max(floor)
        });
    }

    /// The id of the request that a client would get last.
    pub(super) fn last_of(&self, flow: u64) -> Option<u64> {
        let (position, _) = self.backlogs.get(&flow)?.requests.last_key_value()?;
        Some(position.id)
    }

    /// A request to shed while more than `clients_max` clients wait with large lists.
    pub(super) fn excess(&self, clients_max: usize) -> Option<u64> {
        let flow = self.by_rank.last()?.flow;
        self.last_of(flow)
            .filter(|_| self.by_rank.len() > clients_max)
    }

    fn retag(&mut self, flow: u64, change: impl FnOnce(u64) -> u64) {
        if let Some(backlog) = self.backlogs.get_mut(&flow)
            && let Some(flows) = self.by_tag.get_mut(&backlog.section)
        {
            let tag = backlog.tag;
            flows.remove(&TaggedFlow { tag, flow });
            let tag = change(tag);
            backlog.tag = tag;
            flows.insert(TaggedFlow { tag, flow });
        }
    }
}
