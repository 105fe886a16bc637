//! Sets of IP networks, such as those of trusted proxies.

use std::net::IpAddr;

use ipnet::IpNet;

/// A short list of networks, searched linearly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Box<[IpNet]>);

impl Networks {
    /// Creates the set. An empty set contains no address.
    #[must_use]
    pub fn new(networks: impl IntoIterator<Item = IpNet>) -> Self {
        Networks(networks.into_iter().collect())
    }

    /// Whether any network contains `address`. An IPv4-mapped address, as a listener on `[::]` sees
    /// it, is treated as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_mapped_addresses_match_ipv4_networks() {
        let networks = Networks::new(["10.0.0.0/8", "fd00::/8"].map(|text| text.parse().unwrap()));
        for (address, is_in) in [
            ("10.1.2.3", true),
            ("::ffff:10.1.2.3", true),
            ("11.0.0.1", false),
            ("fd12::1", true),
            ("fe80::1", false),
            ("::ffff:11.0.0.1", false),
        ] {
            assert_eq!(
                networks.contains(address.parse().unwrap()),
                is_in,
                "{address}"
            );
        }
        assert!(!Networks::default().contains("::1".parse().unwrap()));
    }
}
