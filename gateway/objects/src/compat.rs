//! The names of earlier releases.

/// The former name of [`crate::json_path`].
pub mod seek {
    pub use crate::json_path::{path, put, text, value};
}
