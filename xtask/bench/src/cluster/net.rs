//! Emulated network of a cluster: network namespaces connected by a router. Each node, the origin and the router have
//! their own namespace, and a token bucket limits each link at both ends. Dropping the handle removes everything.
//! Namespaces of killed runs are removed before a new network is created.
//!
//! With a bridge instead of the router, every node would be a neighbour of every other. The kernel has one neighbour
//! table for all namespaces, with at most 1024 entries (`net.ipv4.neigh.default.gc_thresh3`). 50 nodes would need 2500,
//! and packets to neighbours without an entry are dropped silently. With a router each node has one neighbour, as in
//! the network of a cloud.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use xtask::cmd;

/// Prefix of the names of all namespaces. The process id follows.
const NAME: &str = "ossc-cluster-";
/// Directory in which ip(8) keeps named namespaces.
const NAMESPACES: &str = "/run/netns";

/// Network with all addresses of the cluster.
const ALL: &str = "10.77.0.0/16";
/// Address of the router on each of its links.
const ROUTER: &str = "169.254.1.1";
/// Third byte of the addresses in each half of the nodes.
const HALVES: [u8; 2] = [0, 2];

/// What holds back the running nodes beside a late one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handicap {
    /// Their caps add up to half of the late node's speed.
    Cap,
    /// Their links add up to a fifth of it.
    SlowLink,
    /// The router drops their full packets silently.
    WrongMtu,
}

impl Handicap {
    /// The agent's flag on each of `count` running nodes, if the late one has `speed` Mbit/s.
    pub(crate) fn flag(self, speed: u32, count: u8) -> Option<String> {
        (self == Self::Cap)
            .then(|| format!("--peers-serve-rate={}", u64::from(speed) * 125_000 / 2 / u64::from(count)))
    }
}

/// The namespaces of one run.
#[derive(Debug)]
pub(crate) struct Network {
    /// Names of all namespaces, starting with that of the router.
    names: Vec<String>,
    nodes: u8,
}

impl Network {
    pub(crate) const ORIGIN: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 1);

    /// Creates the network. `link` and `origin` are the speeds of the links in Mbit/s.
    pub(crate) fn create(nodes: u8, link: u32, origin: u32) -> Result<Self> {
        remove_stale()?;
        let mut network = Self { names: Vec::new(), nodes };
        let hub = network.add_namespace("hub")?;
        set_sysctl(&hub, "ip_forward", "1")?;
        // Packets to a missing node are dropped silently, without an ICMP error.
        ip(&["-n", &hub, "route", "add", "blackhole", ALL])?;
        network.add_link("origin", Self::ORIGIN, origin)?;
        for node in 0..nodes {
            network.add_link(&node.to_string(), Self::address(node, nodes), link)?;
        }
        Ok(network)
    }

    /// Address of a node. Each half of the nodes has its own network.
    pub(crate) fn address(node: u8, nodes: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, if node < nodes / 2 { HALVES[0] } else { HALVES[1] }, node + 1)
    }

    /// Changes the speed of a node's link, in Mbit/s.
    pub(crate) fn set_speed(&self, node: u8, speed: u32) -> Result<()> {
        shape(&namespace_name("hub"), &format!("p-{node}"), speed)?;
        shape(&self.node(node), "eth0", speed)
    }

    /// Changes the link of one of `count` running nodes, if the late one has `speed` Mbit/s.
    pub(crate) fn impair(&self, node: u8, handicap: Handicap, speed: u32, count: u8) -> Result<()> {
        match handicap {
            Handicap::Cap => Ok(()),
            Handicap::SlowLink => self.set_speed(node, (speed / 5 / u32::from(count)).max(1)),
            Handicap::WrongMtu => {
                // A veth passes a packet of several segments whatever its MTU is (`is_skb_forwardable`).
                ip(&["-n", &self.node(node), "link", "set", "eth0", "gso_max_segs", "1"])?;
                ip(&["-n", &namespace_name("hub"), "link", "set", &format!("p-{node}"), "mtu", "1400"])
            }
        }
    }

    /// Gives a node a second NIC. Returns its `HTTP_SOURCE_IP`, with names or with addresses, which need a routing rule.
    pub(crate) fn add_nic(&self, node: u8, speed: u32, by_name: bool) -> Result<String> {
        let (inside, address) = (self.node(node), Ipv4Addr::new(10, 77, 3, node + 1));
        connect(&inside, &format!("q-{node}"), 1, address, speed)?;
        set_sysctl(&inside, "conf/all/rp_filter", "2")?;
        if by_name {
            return Ok("eth0,eth1".to_owned());
        }
        ip(&["-n", &inside, "route", "add", ALL, "via", ROUTER, "dev", "eth1", "onlink", "table", "101"])?;
        ip(&["-n", &inside, "rule", "add", "from", &address.to_string(), "table", "101"])?;
        Ok(format!("{},{address}", Self::address(node, self.nodes)))
    }

    /// Disconnects a node silently.
    pub(crate) fn unplug(&self, node: u8) -> Result<()> {
        ip(&["-n", &namespace_name("hub"), "link", "set", &format!("p-{node}"), "down"])
    }

    /// Drops all packets from this node to other nodes from now on.
    pub(crate) fn isolate(&self, node: u8) -> Result<()> {
        HALVES.iter().try_for_each(|half| self.blackhole("add", node, *half))
    }

    /// Starts or ends a network partition between the two halves.
    pub(crate) fn set_partitioned(&self, is_partitioned: bool) -> Result<()> {
        let action = if is_partitioned { "add" } else { "del" };
        (0..self.nodes).try_for_each(|node| {
            let other = if node < self.nodes / 2 { HALVES[1] } else { HALVES[0] };
            self.blackhole(action, node, other)
        })
    }

    fn blackhole(&self, action: &str, node: u8, half: u8) -> Result<()> {
        ip(&["-n", &self.node(node), "route", action, "blackhole", &format!("10.77.{half}.0/24")])
    }

    pub(crate) fn origin(&self) -> String {
        namespace_name("origin")
    }

    pub(crate) fn node(&self, node: u8) -> String {
        namespace_name(&node.to_string())
    }

    fn add_namespace(&mut self, what: &str) -> Result<String> {
        let name = namespace_name(what);
        ip(&["netns", "add", &name])?;
        self.names.push(name.clone());
        ip(&["-n", &name, "link", "set", "lo", "up"])?;
        // A fixed algorithm makes runs on different machines comparable. Others may not be allowed in a namespace.
        set_sysctl(&name, "tcp_congestion_control", "reno")?;
        Ok(name)
    }

    fn add_link(&mut self, what: &str, address: Ipv4Addr, speed: u32) -> Result<()> {
        connect(&self.add_namespace(what)?, &format!("p-{what}"), 0, address, speed)
    }
}

/// Connects the NIC of this number in a namespace to a new port of the router.
fn connect(inside: &str, port: &str, number: u8, address: Ipv4Addr, speed: u32) -> Result<()> {
    let (hub, nic, metric) = (namespace_name("hub"), format!("eth{number}"), number.to_string());
    ip(&["-n", &hub, "link", "add", port, "type", "veth", "peer", "name", &nic, "netns", inside])?;
    ip(&["-n", &hub, "addr", "add", &format!("{ROUTER}/32"), "dev", port])?;
    ip(&["-n", &hub, "link", "set", port, "up"])?;
    ip(&["-n", &hub, "route", "add", &format!("{address}/32"), "dev", port])?;
    ip(&["-n", inside, "addr", "add", &format!("{address}/32"), "dev", &nic])?;
    ip(&["-n", inside, "link", "set", &nic, "up"])?;
    ip(&["-n", inside, "route", "add", ALL, "via", ROUTER, "dev", &nic, "onlink", "metric", &metric])?;
    shape(&hub, port, speed)?;
    shape(inside, &nic, speed)
}

/// Limits the speed at which a device sends.
fn shape(namespace: &str, device: &str, speed: u32) -> Result<()> {
    let rate = format!("{speed}mbit");
    // The bucket holds the data of 4 ms, and at least some large segments.
    let burst = (u64::from(speed) * 500).max(128 << 10).to_string();
    let arguments = [
        "-n", namespace, "qdisc", "replace", "dev", device, "root", "tbf", "rate", &rate, "burst", &burst,
        "latency", "50ms",
    ];
    cmd::run_quietly(Command::new("tc").args(arguments))
}

/// Sets the kernel parameter `net.ipv4.NAME` of a namespace.
fn set_sysctl(namespace: &str, name: &str, value: &str) -> Result<()> {
    ip(&["netns", "exec", namespace, "sh", "-c", &format!("echo {value} > /proc/sys/net/ipv4/{name}")])
}

fn namespace_name(what: &str) -> String {
    format!("{NAME}{}-{what}", std::process::id())
}

fn ip(arguments: &[&str]) -> Result<()> {
    cmd::run_quietly(Command::new("ip").args(arguments))
}

/// Removes the namespaces of killed runs.
fn remove_stale() -> Result<()> {
    let Ok(entries) = std::fs::read_dir(NAMESPACES) else { return Ok(()) };
    for entry in entries {
        let name = entry.context("cannot list the network namespaces")?.file_name();
        let Some(name) = name.to_str() else { continue };
        let Some((pid, _)) = name.strip_prefix(NAME).and_then(|rest| rest.split_once('-')) else { continue };
        if !Path::new("/proc").join(pid).exists() {
            ip(&["netns", "delete", name])?;
        }
    }
    Ok(())
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in self.names.iter().rev() {
            if let Err(error) = ip(&["netns", "delete", name]) {
                eprintln!("xtask: cannot remove the network namespace {name}: {error:#}");
            }
        }
    }
}
