//! The store's crash points, in addition to those of the data directory.

/// A step of the store. `death` has their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A batch is durable, but not visible.
    Durable,
    /// A batch is visible, but no response has been sent.
    Shown,
    /// A batch's responses have been sent.
    Answered,
    /// A lease has expired, but that is not in the log yet.
    Expiring,
    /// A compaction has been requested.
    Compacting,
    /// A new compact revision is durable, but not visible.
    CompactionDurable,
    /// The sweep has freed some versions.
    Sweeping,
    /// A checkpoint has its state, but has written nothing.
    Checkpointing,
    /// A checkpoint is durable, but the log has not been trimmed.
    Checkpointed,
}
