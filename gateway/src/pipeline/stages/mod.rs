//! The stages that every request passes before it is dispatched.

mod authenticate;
mod limit;
mod parse;
mod reauthenticate;
mod route;

pub(super) use authenticate::Authenticate;
pub(super) use limit::Limit;
pub(super) use parse::Parse;
pub(super) use reauthenticate::Reauthenticate;
pub(super) use route::Route;
