//! The key of one counter: a rule and the values of its key fields, as bytes.
//!
//! Each field is prefixed with its length, so that `("ab", "c")` and `("a", "bc")` differ. Keys of
//! up to [`INLINE`] bytes are built on the stack.

use std::fmt;

/// Enough for a service account's name, a namespace and a resource without allocating.
const INLINE: usize = 184;

/// A rule's ID, assigned by the caller and stable across reloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RuleId(u64);

impl RuleId {
    /// The bytes that the ID takes in a key.
    pub(crate) const LEN: usize = 8;

    /// Wraps a number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        RuleId(number)
    }

    /// Its number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Reads the ID from the start of a key.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let number = bytes.first_chunk().copied().unwrap_or_default();
        RuleId(u64::from_be_bytes(number))
    }
}

/// A rule and the values of its key fields.
#[derive(Clone)]
pub struct Key(Storage);

#[derive(Clone)]
enum Storage {
    Inline { bytes: [u8; INLINE], len: usize },
    Heap(Vec<u8>),
}

impl Key {
    /// Starts a key with no fields.
    #[must_use]
    pub fn new(rule: RuleId) -> Self {
        let mut key = Key(Storage::Inline {
            bytes: [0; INLINE],
            len: 0,
        });
        key.put(&rule.0.to_be_bytes());
        key
    }

    /// Adds a field's value.
    pub fn field(&mut self, value: &[u8]) {
        let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
        self.put(&len.to_be_bytes());
        self.put(value);
    }

    /// The rule it belongs to.
    #[must_use]
    pub fn rule(&self) -> RuleId {
        RuleId::of(self.as_bytes())
    }

    /// The whole key.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { bytes, len } => bytes.get(..*len).unwrap_or_default(),
            Storage::Heap(bytes) => bytes,
        }
    }

    fn put(&mut self, part: &[u8]) {
        match &mut self.0 {
            Storage::Heap(bytes) => bytes.extend_from_slice(part),
            Storage::Inline { bytes, len } => {
                let end = *len + part.len();
                if let Some(target) = bytes.get_mut(*len..end) {
                    target.copy_from_slice(part);
                    *len = end;
                    return;
                }
                let mut heap = Vec::with_capacity(2 * end);
                heap.extend_from_slice(self.as_bytes());
                heap.extend_from_slice(part);
                self.0 = Storage::Heap(heap);
            }
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = self.as_bytes().get(RuleId::LEN..).unwrap_or_default();
        write!(f, "{:?}:{}", self.rule(), fields.escape_ascii())
    }
}
