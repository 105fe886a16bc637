//! The names of earlier releases.

pub use crate::last_good::{
    LastGoodError as KeptError, load_last_good as load_kept,
    load_last_good_rules as load_kept_rules,
};
