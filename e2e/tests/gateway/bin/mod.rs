//! The recycle bin.

mod operator;
mod restoring;
