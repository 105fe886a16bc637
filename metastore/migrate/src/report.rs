//! Progress reports. The command line decides how to show them.

/// Receives a migration's progress. Calls are frequent and must be cheap.
pub trait Report: Send + Sync {
    /// One sentence that an operator should read.
    fn say(&self, text: &str);
    /// A phase begins; `total` is in `unit`s and may be an estimate.
    fn begin(&self, phase: &str, unit: &'static str, total: Option<u64>);
    /// The units and bytes completed in this phase.
    fn at(&self, done: u64, bytes: u64);
    /// The phase is over.
    fn end(&self);
}
