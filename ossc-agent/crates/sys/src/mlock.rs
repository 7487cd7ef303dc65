//! Locks the code of this process in memory.
//!
//! A load fills the page cache, so the kernel reclaims other pages, among them the agent's code. The page fault that reads
//! it again then waits behind the writes of the load, and all held readers with it.

use std::io;

use nix::errno::Errno;

use super::procfs::file_mappings;

/// Locks each page of the program and its libraries from its first use on, so the call itself reads nothing
/// (`MLOCK_ONFAULT`, mlock(2)). To be called before other files are mapped. Not mlockall(2): a locked stack cannot grow
/// beyond `RLIMIT_MEMLOCK` once the capabilities are dropped.
///
/// # Errors
/// ENOMEM or EPERM if the process has neither CAP_IPC_LOCK nor a sufficient `RLIMIT_MEMLOCK`.
pub fn lock_code() -> io::Result<()> {
    for memory in file_mappings("self")?.into_iter().map(|mapping| mapping.memory) {
        // SAFETY: the call changes neither the content of memory nor its mapping.
        let result =
            unsafe { libc::syscall(libc::SYS_mlock2, memory.start(), memory.len(), libc::MLOCK_ONFAULT) };
        Errno::result(result)?;
    }
    Ok(())
}
