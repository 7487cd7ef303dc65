//! The thread of a path, which delays, drops and counts the packets of both devices.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};

use super::bottleneck::{Bottleneck, Verdict};
use super::{Counters, Shape};
use crate::sys::OFFLOAD_HEADER_BYTES;

/// Most packets that are read from a device before those that are due are delivered.
const BATCH: usize = 256;
/// Shortest sleep. A wake-up for each packet would take a whole processor on a fast path.
const MIN_SLEEP: Duration = Duration::from_micros(200);
/// Longest sleep, after which the thread notices its end.
const MAX_SLEEP: Duration = Duration::from_millis(50);

/// Number of TCP in an IP header, and flags of a TCP header (RFC 9293).
const TCP: u8 = 6;
const FIN: u8 = 1;
const SYN: u8 = 2;
const RST: u8 = 4;

/// What the thread shares with the owner of the path.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) is_stopped: AtomicBool,
    counters: Mutex<Counters>,
}

impl Shared {
    pub(super) fn counters(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Packets on their way to a device, with their times of arrival, which ascend.
type InFlight = VecDeque<(Instant, Vec<u8>)>;

/// Forwards packets until it is stopped.
pub(super) fn run(shape: Shape, client: &File, server: &File, shared: &Shared) -> io::Result<()> {
    let (mut to_client, mut to_server) = (InFlight::new(), InFlight::new());
    let (mut bottleneck, delay) = (Bottleneck::new(shape, Instant::now()), shape.rtt / 2);
    let (mut counters, mut open) = (Counters::default(), HashSet::new());
    let mut buffer = vec![0; OFFLOAD_HEADER_BYTES + usize::from(shape.mtu)];
    while !shared.is_stopped.load(Ordering::Relaxed) {
        receive(server, &mut buffer, |packet| {
            if let Some((source, destination, flags)) = tcp_header(packet)
                && flags & (FIN | RST) != 0
            {
                open.remove(&(destination, source));
            }
            counters.packets += 1;
            match bottleneck.enqueue(Instant::now(), packet.len() - OFFLOAD_HEADER_BYTES) {
                Verdict::Sent(at) => to_client.push_back((at + delay, packet.to_vec())),
                Verdict::QueueFull => counters.queue_drops += 1,
                Verdict::Lost => counters.losses += 1,
            }
        })?;
        receive(client, &mut buffer, |packet| {
            match tcp_header(packet) {
                Some((source, destination, flags)) if flags & SYN != 0 => open.insert((source, destination)),
                Some((source, destination, flags)) => {
                    flags & (FIN | RST) != 0 && open.remove(&(source, destination))
                }
                None => false,
            };
            counters.peak_connections = counters.peak_connections.max(open.len());
            to_server.push_back((Instant::now() + delay, packet.to_vec()));
        })?;
        counters.connections = open.len();
        *shared.counters() = counters;
        let sleep = deliver(&mut to_client, client)?.min(deliver(&mut to_server, server)?);
        let mut devices = [client, server].map(|device| PollFd::new(device.as_fd(), PollFlags::POLLIN));
        match ppoll(&mut devices, Some(sleep.clamp(MIN_SLEEP, MAX_SLEEP).into()), None) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Passes on the IPv4 packets that wait in a device. The kernel also sends router solicitations of IPv6.
fn receive(mut device: &File, buffer: &mut [u8], mut on_packet: impl FnMut(&[u8])) -> io::Result<()> {
    for _ in 0..BATCH {
        match device.read(buffer) {
            Ok(length) if buffer[OFFLOAD_HEADER_BYTES] >> 4 == 4 => on_packet(&buffer[..length]),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes the packets that are due. Returns the time until the next one is.
fn deliver(packets: &mut InFlight, mut device: &File) -> io::Result<Duration> {
    let now = Instant::now();
    while let Some((_, packet)) = packets.pop_front_if(|(due, _)| *due <= now) {
        device.write_all(&packet)?;
    }
    Ok(packets.front().map_or(MAX_SLEEP, |(due, _)| due.saturating_duration_since(Instant::now())))
}

/// Source port, destination port and flags of an IPv4 packet, if it is one of TCP (RFC 791, RFC 9293).
fn tcp_header(packet: &[u8]) -> Option<(u16, u16, u8)> {
    let packet = packet.get(OFFLOAD_HEADER_BYTES..)?;
    let header = packet.get(usize::from(packet.first()? & 0xf) * 4..)?.first_chunk::<14>()?;
    let port = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    (*packet.get(9)? == TCP).then(|| (port(0), port(2), header[13]))
}
