//! Decides which addresses a client may connect to when a tenant chose its settings.
//!
//! *Invariants:* an address passes only if it is globally reachable or in an allowed network. An IPv6 address that
//! stands for an IPv4 address is judged as that address.
//!
//! *Not here:* resolving names and connecting (`connector`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

/// Omits the address, which would tell a tenant what internal names resolve to.
const REFUSAL: &str = "the server's address is not public; an operator can add it to alertmanager_allowed_networks";

#[derive(Debug, Clone, PartialEq)]
pub struct AddressGuard {
    allowed: Arc<[IpNet]>,
}

impl AddressGuard {
    pub fn new(allowed: &[IpNet]) -> Self {
        Self { allowed: allowed.into() }
    }

    /// Whether a connection failed because of a guard, so that retrying is of no use.
    pub fn has_refused(error: &str) -> bool {
        error.ends_with(REFUSAL)
    }

    /// Keeps the addresses that pass. Fails if none does.
    pub(super) fn filter(&self, addresses: &mut Vec<SocketAddr>) -> Result<(), String> {
        addresses.retain(|address| self.allows(address.ip()));
        if addresses.is_empty() { Err(REFUSAL.into()) } else { Ok(()) }
    }

    fn allows(&self, address: IpAddr) -> bool {
        let address = match address {
            // NAT64, through which an IPv6-only cluster reaches IPv4 servers.
            IpAddr::V6(v6) if matches!(v6.segments(), [0x64, 0xff9b, 0, 0, 0, 0, ..]) => {
                Ipv4Addr::from_bits(v6.to_bits() as u32).into()
            }
            other => other.to_canonical(),
        };
        let is_global = match address {
            IpAddr::V4(v4) => is_global_v4(v4),
            IpAddr::V6(v6) => is_global_v6(v6),
        };
        is_global || self.allowed.iter().any(|network| network.contains(&address))
    }
}

/// After IANA's registry of special-purpose addresses. The standard library's `is_global` is not stable.
fn is_global_v4(address: Ipv4Addr) -> bool {
    match address.octets() {
        // This network; multicast, reserved and broadcast.
        [0 | 224.., ..] => false,
        // Carrier-grade NAT and benchmarks. Clusters use both for pods.
        [100, 64..=127, ..] | [198, 18 | 19, ..] => false,
        // Protocol assignments and 6to4 relays.
        [192, 0, 0, _] | [192, 88, 99, _] => false,
        // Azure's host agent has a public address that leads to the machine's own host.
        [168, 63, 129, 16] => false,
        _ => !(address.is_private() || address.is_loopback() || address.is_link_local() || address.is_documentation()),
    }
}

fn is_global_v6(address: Ipv6Addr) -> bool {
    match address.segments() {
        // Protocol assignments with Teredo, 6to4, and documentation.
        [0x2001, ..=0x1ff | 0xdb8, ..] | [0x2002, ..] | [0x3fff, ..=0xfff, ..] => false,
        [first, ..] => matches!(first, 0x2000..=0x3fff),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(allowed: &[&str], passing: &str, refused: &str) {
        let guard = AddressGuard::new(&allowed.iter().map(|network| network.parse().unwrap()).collect::<Vec<_>>());
        for (addresses, expected) in [(passing, true), (refused, false)] {
            for address in addresses.split_whitespace() {
                assert_eq!(guard.allows(address.parse().unwrap()), expected, "{address}");
            }
        }
    }

    #[test]
    fn only_global_addresses_pass() {
        let passing = "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 172.15.255.255 172.32.0.0 192.0.1.0
            198.17.255.255 198.20.0.0 223.255.255.255 2001:200:: 2a00::1 ::ffff:11.0.0.0 64:ff9b::11.0.0.0";
        let refused = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 127.9.9.9 168.63.129.16
            169.254.169.254 172.16.0.0 172.31.255.255 192.0.0.192 192.0.2.1 192.88.99.1 192.168.0.1 198.18.0.0
            198.19.255.255 198.51.100.1 203.0.113.1 224.0.0.1 240.0.0.1 255.255.255.255 :: ::1 ::127.0.0.1
            ::ffff:127.0.0.1 ::ffff:0:10.0.0.1 64:ff9b::10.0.0.1 64:ff9b:1::1 100::1 2001::1 2001:db8::1 2002:a00:1::
            3fff::1 5f00::1 fc00::1 fd00:ec2::254 fe80::1 fec0::1 ff02::1";
        check(&[], passing, refused);
    }

    #[test]
    fn an_allowed_network_opens_only_its_own_addresses() {
        check(&["10.1.0.0/16"], "10.1.2.3 ::ffff:10.1.2.3 11.0.0.0", "10.2.0.0 127.0.0.1");
        check(&["::/0"], "fd00::1", "::ffff:127.0.0.1 64:ff9b::10.0.0.1");
    }

    #[test]
    fn a_name_with_mixed_addresses_keeps_the_global_ones() {
        let [private, global] = ["10.0.0.1:80", "11.0.0.0:80"].map(|address| address.parse().unwrap());
        let mut addresses = vec![private, global];
        AddressGuard::new(&[]).filter(&mut addresses).unwrap();
        assert_eq!(addresses, [global]);
    }
}
