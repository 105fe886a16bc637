//! `sluice enforce` and `sluice observe`.

mod files;
mod replicas;
mod single;
