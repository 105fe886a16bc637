//! Addresses, sockets, certificates and the headers that proxies add.

pub mod authorities;
pub mod certificate;
pub mod dns_names;
pub mod forwarded;
pub mod material;
pub mod networks;
pub mod socket;
pub mod via;
