//! Simulates a machine with several NICs and an OSS server behind them. The links are veth pairs between two network
//! namespaces. Each has its own rate, and the machine has the source address routing of a cloud machine with several
//! NICs.
//!
//! The server has one address, which is reachable over every link.

use nix::unistd::gettid;

use crate::namespaces::{Namespaces, SERVER, run};

/// The links and the server's thread. Dropping them leaves nothing behind.
#[derive(Debug)]
pub struct Links {
    namespaces: Namespaces,
    count: usize,
}

impl Links {
    /// Moves the calling thread into a new namespace with one link for each rate, in Mbit/s.
    pub fn new(rates: &[u32]) -> anyhow::Result<Self> {
        let links = Self { namespaces: Namespaces::new()?, count: rates.len() };
        let server = format!("/proc/{}/task/{}/ns/net", std::process::id(), links.on_server(gettid)?);
        for (link, rate) in rates.iter().enumerate() {
            let (nic, own) = (nic(link), address(link));
            run(&format!("ip link add name {nic} type veth peer name s{link} netns {server}"))?;
            run(&format!("ip addr add {own}/24 dev {nic}"))?;
            run(&format!("ip link set {nic} up"))?;
            let rate = *rate;
            links.on_server(move || {
                run(&format!("ip addr add 10.77.{}.2/24 dev s{link}", link + 1))?;
                run(&format!("ip link set s{link} up"))?;
                set_rate(link, rate)
            })??;
            // Packets from the address of this NIC leave through this NIC, independently of the other routes.
            let (gateway, table) = (format!("10.77.{}.2", link + 1), 101 + link);
            run(&format!("ip route add default via {gateway} dev {nic} table {table}"))?;
            run(&format!("ip rule add from {own} table {table}"))?;
            // For sockets bound to the NIC itself, which have no address yet when the kernel selects their route.
            run(&format!("ip route add {SERVER}/32 via {gateway} dev {nic} metric {table}"))?;
        }
        Ok(links)
    }

    /// Runs `work` in the server's namespace.
    pub fn on_server<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        self.namespaces.on_server(work)
    }

    /// The addresses of all NICs, as a value for `HTTP_SOURCE_IP`.
    #[must_use]
    pub fn addresses(&self) -> String {
        (0..self.count).map(address).collect::<Vec<_>>().join(",")
    }

    /// The names of all NICs, as a value for `--nic`.
    #[must_use]
    pub fn names(&self) -> String {
        (0..self.count).map(nic).collect::<Vec<_>>().join(",")
    }

    /// Changes the rate of a link, in Mbit/s.
    pub fn set_rate(&self, link: usize, rate: u32) -> anyhow::Result<()> {
        self.on_server(move || set_rate(link, rate))?
    }

    /// Removes the routing rule of a NIC, so that packets from its address leave by the first NIC.
    pub fn forget_rule(&self, link: usize) -> anyhow::Result<()> {
        run(&format!("ip rule del from {}", address(link)))
    }

    /// From now on, the link silently drops everything that the server sends.
    pub fn kill(&self, link: usize) -> anyhow::Result<()> {
        self.on_server(move || run(&format!("ip route add blackhole {}/32", address(link))))?
    }

    /// Undoes [`Self::kill`].
    pub fn revive(&self, link: usize) -> anyhow::Result<()> {
        self.on_server(move || run(&format!("ip route del blackhole {}/32", address(link))))?
    }
}

/// The address of a client's NIC.
#[must_use]
pub fn address(link: usize) -> String {
    format!("10.77.{}.1", link + 1)
}

/// The name of a client's NIC.
#[must_use]
pub fn nic(link: usize) -> String {
    format!("nic{link}")
}

fn set_rate(link: usize, rate: u32) -> anyhow::Result<()> {
    // The burst has at least the bytes of one timer tick at all rates of the tests (tc-tbf(8)).
    run(&format!("tc qdisc replace dev s{link} root tbf rate {rate}mbit burst 256kb latency 50ms"))
}
