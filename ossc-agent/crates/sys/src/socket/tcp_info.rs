//! Samples round-trip times and arrived segments of a TCP socket (`TCP_INFO`, tcp(7)).

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use nix::errno::Errno;

use ossc_base::TcpSample;

/// The counters of one socket at its last sample.
#[derive(Debug, Default)]
pub struct TcpSampler {
    segments: u32,
    out_of_order: u32,
    in_order_bytes: u64,
}

impl TcpSampler {
    /// What has arrived since the last call. Kernels before 5.4 lack `tcpi_rcv_ooopack`, and report all bytes as in order.
    pub fn sample(&mut self, socket: &impl AsFd) -> io::Result<TcpSample> {
        let info = tcp_info(socket)?;
        let bytes_since = |last: &mut u32, count: u32| {
            u64::from(count.wrapping_sub(std::mem::replace(last, count))) * u64::from(info.tcpi_rcv_mss)
        };
        // `minmax_reset(&tp->rtt_min, .., ~0U)` in net/ipv4/tcp.c: no round trip was measured.
        let min_rtt = if info.tcpi_min_rtt == u32::MAX { 0 } else { info.tcpi_min_rtt };
        let at_most = bytes_since(&mut self.segments, info.tcpi_data_segs_in);
        let out_of_order_bytes = bytes_since(&mut self.out_of_order, info.tcpi_rcv_ooopack);
        let in_order = info.tcpi_bytes_received;
        let in_order = in_order.saturating_sub(std::mem::replace(&mut self.in_order_bytes, in_order));
        Ok(TcpSample {
            min_rtt: Duration::from_micros(min_rtt.into()),
            queueing_delay: Duration::from_micros(info.tcpi_rcv_rtt.saturating_sub(min_rtt).into()),
            // Segments may be shorter than the maximum, and the bytes in order jump when a lost segment arrives.
            bytes: if out_of_order_bytes == 0 { at_most.min(in_order) } else { at_most },
            out_of_order_bytes,
        })
    }
}

fn tcp_info(socket: &impl AsFd) -> io::Result<libc::tcp_info> {
    // SAFETY: the structure consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).map_err(io::Error::other)?;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `length` bytes, which `info` has.
    let outcome = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    Errno::result(outcome)?;
    Ok(info)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn each_segment_is_counted_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut receiver = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut sender, mut sampler) = (listener.accept().unwrap().0, TcpSampler::default());
        assert_eq!(sampler.sample(&receiver).unwrap().bytes, 0);
        sender.write_all(&[1; 1400]).unwrap();
        receiver.read_exact(&mut [0; 1400]).unwrap();
        let sample = sampler.sample(&receiver).unwrap();
        assert_eq!((sample.bytes, sample.out_of_order_bytes), (1400, 0));
        assert!(!sample.min_rtt.is_zero());
        assert_eq!(sampler.sample(&receiver).unwrap().bytes, 0);
    }
}
