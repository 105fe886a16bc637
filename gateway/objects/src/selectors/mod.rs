//! Label and field selectors: parsed once per request, then matched against objects.

mod field;
mod label;

pub use field::FieldSelector;
pub use label::LabelSelector;
