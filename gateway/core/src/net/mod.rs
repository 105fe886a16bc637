//! Addresses, sockets, certificates and the headers that proxies add.

pub mod certificate;
pub mod dns_names;
pub mod forwarded;
pub mod http_client;
pub mod material;
pub mod networks;
pub mod socket;
pub mod tls;
pub mod via;
