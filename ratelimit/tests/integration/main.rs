//! The rate limiters and the circuit breaker through their public API.

mod breaker;
mod bucket;
mod global;
mod keyed;
mod queue;
