//! Addresses and speeds of the network interfaces.

use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};

/// Each IP address, with the name of its interface.
#[must_use]
pub fn addresses() -> Vec<(String, IpAddr)> {
    let address = |entry: InterfaceAddress| {
        let found = entry.address?;
        let v4 = found.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        Some((entry.interface_name, v4.or_else(|| Some(IpAddr::V6(found.as_sockaddr_in6()?.ip())))?))
    };
    getifaddrs().into_iter().flatten().filter_map(address).collect()
}

/// The interface that has an address.
#[must_use]
pub fn interface_of(address: IpAddr) -> Option<String> {
    addresses().into_iter().find(|(_, found)| *found == address).map(|(name, _)| name)
}

/// Mbit/s, if the driver reports a speed; virtio does not (Documentation/ABI/testing/sysfs-class-net).
#[must_use]
pub fn speed(interface: &str) -> Option<u32> {
    let speed = crate::procfs::read_number::<u32>(format!("/sys/class/net/{interface}/speed"));
    speed.filter(|mbits| (1..u32::MAX).contains(mbits))
}
