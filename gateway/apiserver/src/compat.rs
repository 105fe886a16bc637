//! The names of earlier releases.

pub use crate::object::JsonPrefix as Opening;
pub use crate::reviews::RESPONSE_STATUS as ANSWERED;
