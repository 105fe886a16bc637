//! The recycle bin.

mod operator;
mod restoring;
mod saving;
