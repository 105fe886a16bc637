//! Runs a transaction against the assigned state.
//!
//! It first chooses all branches, so that nested compares see the earlier state, as in etcd. It
//! then checks everything that could fail, and only then runs the operations in order. A rejected
//! transaction has therefore changed nothing.
//!
//! The usual apiserver transaction, with one compare and one put or delete, takes the same steps
//! without allocating a plan.

use bytes::Bytes;

use crate::change::{Change, ChangeEvent};
use crate::cold::StoredRecord;
use crate::index::History;
use crate::read::{At, Projection, Range, serve};
use crate::state::State;
use crate::txn::reach::{REVISION_BYTES_MAX, Reach};
use crate::txn::{Compare, Delete, Op, OpResult, Put, Relation, Target, Txn, TxnResult};
use crate::{Error, KeyRange, LeaseId, Record, Revision};

/// The result of a transaction.
#[derive(Debug)]
pub(crate) struct TxnEvaluation {
    pub(crate) answer: TxnResult,
    /// Its changes, in write order. They share one revision.
    pub(crate) events: Vec<ChangeEvent>,
    /// The evictable versions that it wrote, in order.
    pub(crate) puts: Vec<StoredRecord>,
    /// The newest revision that the result depends on, which must be durable before it is returned.
    pub(crate) depends_on: Revision,
}

/// Why a transaction did not run. The state is unchanged.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// It is invalid in this state.
    Error(Error),
    /// It needs evicted values: load them, hold them, and retry. Evaluation never reads a file,
    /// because all other writes would wait.
    Cold(Vec<StoredRecord>),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Refusal::Error(error)
    }
}

/// Runs `txn`, which must have passed [`super::check::check`], and advances the revision if it
/// wrote.
///
/// # Errors
/// `LeaseNotFound`, `KeyNotFound`, `TooLarge`, the error of one of its reads, or the evicted values
/// that it needs.
pub(crate) fn evaluate(state: &mut State, txn: &Txn) -> Result<TxnEvaluation, Refusal> {
    let mut run = Run {
        revision: state.revision.next(),
        events: Vec::new(),
        puts: Vec::new(),
        depends_on: Revision::ZERO,
        cold: Vec::new(),
        held: Vec::new(),
        reach: Reach::up_to(REVISION_BYTES_MAX),
        is_nested: false,
        state,
    };
    let answer = match (txn.compares.as_slice(), txn.success.as_slice()) {
        ([compare], [op @ (Op::Put(_) | Op::Delete(_))]) if is_flat(&txn.failure) => {
            let succeeded = run.holds(compare);
            let ops = if succeeded {
                std::slice::from_ref(op)
            } else {
                &txn.failure
            };
            // Check this first, because the choice of branch may depend on an evicted value.
            run.check_cold()?;
            run.check_ops(ops)?;
            run.check_cold()?;
            run.branch(succeeded, ops, &mut [].iter())
        }
        _ => {
            let mut plan = Vec::new();
            run.choose_branches(txn, &mut plan);
            run.check_cold()?;
            run.check_branches(txn, &mut plan.iter())?;
            run.check_cold()?;
            run.whole(txn, &mut plan.iter())
        }
    };
    let Run {
        revision,
        events,
        puts,
        depends_on,
        ..
    } = run;
    let depends_on = if events.is_empty() {
        depends_on
    } else {
        revision
    };
    if !events.is_empty() {
        state.revision = revision;
    }
    let mut answer = answer;
    stamp(&mut answer, state.revision);
    Ok(TxnEvaluation {
        answer,
        events,
        puts,
        depends_on,
    })
}

/// Sets the revision in a result and in all nested ones.
pub(crate) fn stamp(answer: &mut TxnResult, revision: Revision) {
    answer.revision = revision;
    for answer in &mut answer.answers {
        match answer {
            OpResult::Range(range) => range.revision = revision,
            OpResult::Txn(inner) => stamp(inner, revision),
            OpResult::Put(_) | OpResult::Delete(..) => {}
        }
    }
}

fn is_flat(ops: &[Op]) -> bool {
    !ops.iter().any(|op| matches!(op, Op::Txn(_)))
}

type Plan<'p> = std::slice::Iter<'p, bool>;

struct Run<'a> {
    state: &'a mut State,
    /// The revision of its writes, if there are any.
    revision: Revision,
    events: Vec<ChangeEvent>,
    puts: Vec<StoredRecord>,
    depends_on: Revision,
    /// Evicted values that it needs. If there are any, nothing runs.
    cold: Vec<StoredRecord>,
    /// Values that it needs, held so that they cannot be evicted.
    held: Vec<Record>,
    reach: Reach,
    /// Whether it runs nested transactions.
    is_nested: bool,
}

impl Run<'_> {
    /// Checks that all needed values are in memory.
    ///
    /// # Errors
    /// The evicted values.
    fn check_cold(&mut self) -> Result<(), Refusal> {
        if self.cold.is_empty() {
            return Ok(());
        }
        Err(Refusal::Cold(std::mem::take(&mut self.cold)))
    }

    /// Holds the values that a read will return, or lists them as evicted.
    fn need(&mut self, query: &Range) -> Result<(), Error> {
        if self.state.residence.is_none() || query.projection != Projection::Full {
            return serve::check(self.state, query).map(drop);
        }
        let (answer, cold) = serve::serve_from_memory(self.state, query)?;
        self.held.extend(answer.records);
        self.cold.extend(cold);
        Ok(())
    }

    /// Records, depth first, which branch of each transaction runs.
    fn choose_branches(&mut self, txn: &Txn, plan: &mut Vec<bool>) {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
        plan.push(succeeded);
        for op in pick(txn, succeeded) {
            if let Op::Txn(inner) = op {
                self.is_nested = true;
                self.choose_branches(inner, plan);
            }
        }
    }

    fn check_branches(&mut self, txn: &Txn, plan: &mut Plan<'_>) -> Result<(), Error> {
        let succeeded = plan.next().copied().unwrap_or(false);
        let ops = pick(txn, succeeded);
        self.check_ops(ops)?;
        for op in ops {
            if let Op::Txn(inner) = op {
                self.check_branches(inner, plan)?;
            }
        }
        Ok(())
    }

    fn check_ops(&mut self, ops: &[Op]) -> Result<(), Error> {
        for op in ops {
            self.reach.add(self.state, op)?;
            match op {
                // Earlier deletes can bring later keys into this page, so ignore the limit.
                Op::Range(query) if (ops.len() > 1 || self.is_nested) && query.limit.is_some() => {
                    let limit = None;
                    let query = query.clone();
                    self.need(&Range { limit, ..query })?;
                }
                Op::Range(query) => self.need(query)?,
                Op::Put(put) => {
                    let lease = put.lease.unwrap_or_default();
                    if lease.is_some() && self.state.lease(lease).is_none() {
                        return Err(Error::LeaseNotFound);
                    }
                    let keeps = put.value.is_none() || put.lease.is_none();
                    if keeps && self.state.live(&put.key).is_none() {
                        return Err(Error::KeyNotFound);
                    }
                    if put.value.is_none() || put.want_previous {
                        self.need(&Range::of(KeyRange::Key(put.key.clone())))?;
                    }
                }
                Op::Delete(delete) if delete.want_previous => {
                    self.need(&Range::of(delete.range.clone()))?;
                }
                Op::Delete(_) | Op::Txn(_) => {}
            }
        }
        Ok(())
    }

    fn whole(&mut self, txn: &Txn, plan: &mut Plan<'_>) -> TxnResult {
        let succeeded = plan.next().copied().unwrap_or(false);
        self.branch(succeeded, pick(txn, succeeded), plan)
    }

    fn branch(&mut self, succeeded: bool, ops: &[Op], plan: &mut Plan<'_>) -> TxnResult {
        let answers = ops.iter().map(|op| match op {
            Op::Range(query) => self.range(query),
            Op::Put(put) => OpResult::Put(self.put(put)),
            Op::Delete(delete) => self.delete(delete),
            Op::Txn(inner) => OpResult::Txn(self.whole(inner, plan)),
        });
        TxnResult {
            revision: Revision::ZERO,
            succeeded,
            answers: answers.collect(),
        }
    }

    fn range(&mut self, query: &Range) -> OpResult {
        match &query.range {
            KeyRange::Key(key) => self.depend_on_key(key),
            _ => self.depends_on = self.state.revision,
        }
        // This was validated before anything ran, and its values are held or new, so it cannot
        // fail.
        let found = serve::serve_from_memory(self.state, query);
        OpResult::Range(found.map(|(answer, _none)| answer).unwrap_or_default())
    }

    fn put(&mut self, put: &Put) -> Option<Record> {
        let revision = self.revision;
        let mut written = None;
        let (stored_record, previous) = self.state.put(&put.key, |previous| {
            // `check_ops` holds the previous value, so it is in memory.
            let stored_record = || previous.and_then(StoredRecord::resident);
            let value = match &put.value {
                Some(value) => value,
                None => &stored_record()
                    .map(|stored_record| stored_record.value_bytes())
                    .unwrap_or_default(),
            };
            let stored_record = || previous.map_or(LeaseId::NONE, StoredRecord::lease);
            let lease = put.lease.unwrap_or_else(stored_record);
            let create = previous.map_or(revision, StoredRecord::create_revision);
            let version = previous.map_or(0, StoredRecord::version) + 1;
            let record = Record::new(&put.key, value, create, revision, version, lease);
            written = Some(record.clone());
            record
        });
        if let StoredRecord::Cell(_) = stored_record {
            self.puts.push(stored_record);
        }
        let answer = previous.as_ref().filter(|_| put.want_previous);
        let answer = answer.and_then(StoredRecord::resident);
        if let Some(record) = written {
            let change = Change::Put(record);
            self.events.push(ChangeEvent { change, previous });
        }
        answer
    }

    fn delete(&mut self, delete: &Delete) -> OpResult {
        let keys: Vec<Bytes> = match &delete.range {
            KeyRange::Key(key) => {
                self.depend_on_key(key);
                vec![key.clone()]
            }
            range => {
                self.depends_on = self.state.revision;
                let mut query = Range::of(range.clone());
                query.projection = Projection::KeysOnly;
                query.at = At::Latest;
                let found = serve::serve(self.state, &query).unwrap_or_default();
                let keys = found.records.iter().map(Record::key_bytes);
                keys.collect()
            }
        };
        let mut gone = Vec::new();
        let mut count = 0;
        for key in keys {
            if let Some(event) = delete_key(self.state, &key, self.revision) {
                count += 1;
                let previous = event.previous.as_ref().filter(|_| delete.want_previous);
                gone.extend(previous.and_then(StoredRecord::resident));
                self.events.push(event);
            }
        }
        OpResult::Delete(count, gone)
    }

    fn depend_on_key(&mut self, key: &[u8]) {
        let seen = self.state.index.get(key).map(|h| h.newest().revision());
        self.depends_on = self.depends_on.max(seen.unwrap_or_default());
    }

    fn holds(&mut self, compare: &Compare) -> bool {
        if let KeyRange::Key(key) = &compare.range {
            let history = self.state.index.get(key);
            let seen = history.map(|history| history.newest().revision());
            self.depends_on = self.depends_on.max(seen.unwrap_or_default());
            let stored_record = history.and_then(History::live);
            return compares(compare, stored_record, &mut self.cold, &mut self.held);
        }
        self.depends_on = self.state.revision;
        let start = compare.range.start();
        let end = compare.range.end();
        let walk = self.state.index.range(start, end, self.revision.get());
        let mut live = walk.filter_map(|(_, history)| history.live()).peekable();
        let cold = &mut self.cold;
        let held = &mut self.held;
        if live.peek().is_none() {
            // Over no keys at all, etcd compares once with an absent key.
            return compares(compare, None, cold, held);
        }
        live.all(|stored_record| compares(compare, Some(stored_record), cold, held))
    }
}

pub(crate) fn delete_key(state: &mut State, key: &[u8], revision: Revision) -> Option<ChangeEvent> {
    state.live(key)?;
    // Copy the key, which may be a slice that would keep a large buffer alive.
    let key = Bytes::copy_from_slice(key);
    let previous = state.delete(&key, revision);
    let change = Change::Delete { key, revision };
    Some(ChangeEvent { change, previous })
}

fn pick(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded {
        &txn.success
    } else {
        &txn.failure
    }
}

/// Evaluates a compare for one version. An evicted value is added to `cold` and counts as a match;
/// the transaction then does not run.
fn compares(
    compare: &Compare,
    stored_record: Option<&StoredRecord>,
    cold: &mut Vec<StoredRecord>,
    held: &mut Vec<Record>,
) -> bool {
    let ordering = match &compare.target {
        Target::Version(given) => stored_record.map_or(0, StoredRecord::version).cmp(given),
        Target::Create(given) => {
            revision_of(stored_record, StoredRecord::create_revision).cmp(given)
        }
        Target::Mod(given) => revision_of(stored_record, StoredRecord::mod_revision).cmp(given),
        Target::Lease(given) => stored_record
            .map_or(LeaseId::NONE, StoredRecord::lease)
            .cmp(given),
        Target::Value(given) => {
            let Some(stored_record) = stored_record else {
                return false;
            };
            let Some(record) = stored_record.resident() else {
                cold.push(stored_record.clone());
                return true;
            };
            let ordering = record.value().cmp(given.as_ref());
            if let StoredRecord::Cell(_) = stored_record {
                held.push(record);
            }
            ordering
        }
    };
    match compare.relation {
        Relation::Equal => ordering.is_eq(),
        Relation::NotEqual => ordering.is_ne(),
        Relation::Greater => ordering.is_gt(),
        Relation::Less => ordering.is_lt(),
    }
}

fn revision_of(
    stored_record: Option<&StoredRecord>,
    field: impl Fn(&StoredRecord) -> Revision,
) -> Revision {
    stored_record.map_or(Revision::ZERO, field)
}
