//! Locks the code of this process in memory.
//!
//! Loading a model fills the page cache, so the kernel evicts other pages. These may include the code of the agent.
//! The agent then has to read its code back from the disk, and that read queues behind the writes of the model.
//! Meanwhile, every program that waits for bytes of the model stays blocked.

use std::io;

use nix::errno::Errno;

use super::procfs::file_mappings;

/// Locks each page of the program and its libraries when it is first used.
///
/// The call itself reads no pages (`MLOCK_ONFAULT`, mlock(2)). It locks every file that is mapped, so call it before
/// other files are mapped.
///
/// mlockall(2) is not used, because it would lock the stack too. The process later drops its capabilities. From then
/// on, `RLIMIT_MEMLOCK` would limit the growth of a locked stack.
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
