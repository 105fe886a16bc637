//! The arithmetic of merged responses.
