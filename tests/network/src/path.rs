//! Emulates a network path with delay, a bottleneck and loss, for the kernel's TCP.
//!
//! Client and server each have a TUN device, and a thread forwards the packets between them, so the kernel needs no netem.
//! Packets to the client pass the bottleneck; those to the server are only delayed. With an MTU of 1,500 bytes, the thread
//! carries some hundred Mbit/s on a small machine; a faster path needs larger packets.

mod bottleneck;
mod forwarder;

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;

use crate::namespaces::{Namespaces, SERVER, run};
use crate::sys;
use forwarder::Shared;

/// The client's address.
const CLIENT: &str = "10.77.1.1";
/// Name of the device in both namespaces.
const DEVICE: &str = "path";
/// Packets that wait in a device for the thread. With the default of 500, the kernel would drop bursts uncounted.
const DEVICE_QUEUE: u32 = 30_000;

/// Congestion control of the server's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CongestionControl {
    /// Slows down at each lost packet. The default of Linux.
    Cubic,
    /// Keeps its speed despite lost packets.
    Bbr,
}

impl CongestionControl {
    /// The name in the kernel.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cubic => "cubic",
            Self::Bbr => "bbr",
        }
    }
}

/// Properties of a path.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    /// Round-trip time while the queue is empty. Each direction takes half of it.
    pub rtt: Duration,
    /// Speed of the bottleneck in Mbit/s, with the headers of IP and TCP.
    pub mbit: u32,
    /// Longest wait in the queue of the bottleneck. A packet that would wait longer is dropped (drop-tail).
    pub queue: Duration,
    /// Share of the packets to the client that are lost at random, from 0 to 1.
    pub loss: f64,
    /// Seed of these losses.
    pub seed: u64,
    /// Congestion control of the server.
    pub sender: CongestionControl,
    /// Size of the largest packet in bytes.
    pub mtu: u16,
}

impl Shape {
    /// A path without random loss, with CUBIC and the MTU of Ethernet.
    #[must_use]
    pub const fn new(rtt_ms: u64, mbit: u32, queue_ms: u64) -> Self {
        let (rtt, queue) = (Duration::from_millis(rtt_ms), Duration::from_millis(queue_ms));
        Self { rtt, mbit, queue, loss: 0.0, seed: 1, sender: CongestionControl::Cubic, mtu: 1500 }
    }

    /// The time that the bottleneck needs for so many bytes.
    #[must_use]
    pub fn transmission_time(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * 8000 / u64::from(self.mbit.max(1)))
    }
}

/// What a path has carried since its creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets that the server has sent.
    pub packets: u64,
    /// Those of them that found the queue full.
    pub queue_drops: u64,
    /// Those of them that were lost at random.
    pub losses: u64,
    /// TCP connections that the client has begun to open, and that neither side has closed.
    pub connections: usize,
    /// Most such connections at the same time.
    pub peak_connections: usize,
}

impl Counters {
    /// Share of the server's packets that did not reach the client, for either reason.
    #[must_use]
    pub fn dropped_share(&self) -> f64 {
        (self.queue_drops + self.losses) as f64 / self.packets.max(1) as f64
    }
}

/// A path between the calling thread and a server at [`SERVER`]. Dropping it removes its devices and threads.
#[derive(Debug)]
pub struct EmulatedPath {
    namespaces: Namespaces,
    shared: Arc<Shared>,
    forwarder: Option<JoinHandle<()>>,
}

impl EmulatedPath {
    /// Moves the calling thread into a new network namespace, whose only route is this path.
    pub fn new(shape: Shape) -> anyhow::Result<Self> {
        let namespaces = Namespaces::new()?;
        let client = device(shape.mtu)?;
        run(&format!("ip addr add {CLIENT} peer {SERVER} dev {DEVICE}"))?;
        let server = namespaces.on_server(move || {
            let server = device(shape.mtu)?;
            // A route may name any algorithm, but the default of a namespace only one of tcp_allowed_congestion_control.
            run(&format!("ip route add {CLIENT} dev {DEVICE} congctl {}", shape.sender.name()))?;
            anyhow::Ok(server)
        })??;
        let shared = Arc::new(Shared::default());
        let state = Arc::clone(&shared);
        let forwarder = std::thread::spawn(move || {
            // A late thread adds delay, and then bursts that overflow the queue.
            if let Err(error) = sys::raise_thread_priority() {
                eprintln!("cannot raise the priority of the emulated path, so its delay may vary: {error}");
            }
            if let Err(error) = forwarder::run(shape, &client, &server, &state) {
                eprintln!("the emulated path has stopped: {error}");
            }
        });
        Ok(Self { namespaces, shared, forwarder: Some(forwarder) })
    }

    /// Runs `work` in the server's namespace.
    pub fn on_server<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        self.namespaces.on_server(work)
    }

    /// The counters at this moment.
    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.shared.counters()
    }
}

impl Drop for EmulatedPath {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.forwarder.take() {
            // A panic of the thread was printed already.
            thread.join().ok();
        }
    }
}

/// Creates the device of the calling thread's namespace.
fn device(mtu: u16) -> anyhow::Result<File> {
    let device = sys::create_tun(DEVICE).context("create a TUN device with /dev/net/tun")?;
    run(&format!("ip link set {DEVICE} mtu {mtu} txqueuelen {DEVICE_QUEUE} up"))?;
    Ok(device)
}
