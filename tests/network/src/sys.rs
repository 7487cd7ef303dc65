//! Unsafe system calls of the emulated networks.
#![expect(unsafe_code, reason = "system calls without a safe wrapper are gathered in this file")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use nix::errno::Errno;

/// Size of the `virtio_net_hdr` in front of each packet (`linux/virtio_net.h`). It tells the receiver to skip the
/// checksum.
pub(crate) const OFFLOAD_HEADER_BYTES: usize = 10;

/// Creates a TUN device in the namespace of the calling thread. Each read and write of the non-blocking file is one IP
/// packet behind its offload header. The kernel removes the device when the file is closed
/// (Documentation/networking/tuntap.rst).
///
/// The device has checksum offload, as a NIC does. Without it, the kernel would copy each packet once more and sum it
/// twice.
pub(crate) fn create_tun(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: `ifreq` consists of integers and a raw pointer, for which zero bytes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *place = libc::c_char::from_ne_bytes([byte]);
    }
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    request.ifr_ifru.ifru_flags = flags.try_into().map_err(io::Error::other)?;
    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM);
    // SAFETY: TUNSETOFFLOAD takes its flags by value.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) })?;
    Ok(file)
}

/// Gives the calling thread the highest priority of ordinary threads (setpriority(2)).
pub(crate) fn raise_thread_priority() -> io::Result<()> {
    // SAFETY: the call takes no pointer.
    Errno::result(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -20) })?;
    Ok(())
}
