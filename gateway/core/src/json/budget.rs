//! Bounds the memory of a decoded [`Value`], which the size of the input does not.
//!
//! Four bytes of protobuf, seven of JSON or a YAML alias can make an object that takes 640 bytes.
//! Readers therefore build every string, list and object through a [`Budget`].

use std::cell::Cell;

use serde_json::{Map, Value};

/// The largest request body that a kube-apiserver accepts.
const BODY_BYTES: usize = 3 << 20;

/// For an input of up to [`BODY_BYTES`]. The densest real objects need 25 to 35 times their JSON: a
/// CRD without descriptions, or a NetworkPolicy that consists of address blocks.
const BODY_BUDGET: usize = 112 << 20;

/// For each byte beyond that. Only lists are larger, and those of pods need about this ratio.
const LIST_RATIO: usize = 12;

/// A map is a B-tree. Its first entry allocates a node for eleven, the twelfth splits that into
/// three, and from then on nodes are at least half full.
const NODE_ENTRIES: usize = 11;
const NODE_BYTES: usize = 640;
const SPLIT_BYTES: usize = 1408;
const ENTRY_BYTES: usize = 128;

/// The memory that one decoded value may still take.
#[derive(Debug)]
pub struct Budget {
    limit: usize,
    used: Cell<usize>,
}

/// A value needs more memory than its [`Budget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has too many fields and items to decode in {} KiB of memory", limit >> 10)]
pub struct OverBudget {
    limit: usize,
}

impl Budget {
    /// A budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let used = Cell::new(0);
        Budget { limit, used }
    }

    /// Enough for any real object or list whose encoding has this length.
    #[must_use]
    pub fn for_input(bytes: usize) -> Self {
        let beyond = bytes.saturating_sub(BODY_BYTES).saturating_mul(LIST_RATIO);
        Budget::new(BODY_BUDGET.saturating_add(beyond))
    }

    /// Whether a charge has failed.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.used.get() > self.limit
    }

    pub(super) fn used(&self) -> usize {
        self.used.get()
    }

    fn charge(&self, bytes: usize) -> Result<(), OverBudget> {
        self.used.set(self.used.get().saturating_add(bytes));
        if self.is_exceeded() {
            Err(OverBudget { limit: self.limit })
        } else {
            Ok(())
        }
    }

    /// Charges a string, with the allocator's rounding.
    ///
    /// # Errors
    /// The budget is used up.
    pub fn text(&self, text: &str) -> Result<(), OverBudget> {
        self.charge((text.len() + text.len() / 8).next_multiple_of(16))
    }

    /// Appends a value whose own contents have been charged.
    ///
    /// # Errors
    /// The budget is used up.
    pub fn push(&self, list: &mut Vec<Value>, value: Value) -> Result<(), OverBudget> {
        if list.len() == list.capacity() {
            let more = list.len().max(1);
            self.charge(more * size_of::<Value>())?;
            list.reserve_exact(more);
        }
        list.push(value);
        Ok(())
    }

    /// Sets a field to a value whose own contents have been charged.
    ///
    /// # Errors
    /// The budget is used up.
    pub fn insert(
        &self,
        object: &mut Map<String, Value>,
        key: String,
        value: Value,
    ) -> Result<(), OverBudget> {
        self.text(&key)?;
        self.charge(match object.len() {
            0 => NODE_BYTES,
            1..NODE_ENTRIES => 0,
            NODE_ENTRIES => SPLIT_BYTES,
            _ => ENTRY_BYTES,
        })?;
        object.insert(key, value);
        Ok(())
    }
}
