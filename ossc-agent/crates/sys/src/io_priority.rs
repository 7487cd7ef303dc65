//! I/O priority of a thread (ioprio_set(2)).
//!
//! The disk scheduler `mq-deadline`, which is the default for disks with one queue, respects the priority since Linux
//! 5.14. The scheduler BFQ respects it in every version. NVMe drives usually have no scheduler and do not need one.

use std::io;

use nix::errno::Errno;

/// `IOPRIO_WHO_PROCESS` in include/uapi/linux/ioprio.h: the call applies to one thread.
const WHO_PROCESS: libc::c_int = 1;
/// `IOPRIO_CLASS_SHIFT`: the position of the class within a priority value.
const CLASS_SHIFT: u32 = 13;

/// Scheduling class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IoPriority {
    /// The default of most programs (`IOPRIO_CLASS_NONE`).
    #[default]
    Normal,
    /// The disk serves all other requests first. No request waits longer than 10 s (`prio_aging_expire` of
    /// mq-deadline).
    Idle,
}

impl IoPriority {
    /// Sets the priority for later requests of the calling thread.
    ///
    /// # Errors
    /// If a security policy forbids the call.
    pub fn apply(self) -> io::Result<()> {
        let class: libc::c_int = match self {
            Self::Normal => 0,
            Self::Idle => 3,
        };

        // SAFETY: the call takes only numbers. 0 is the calling thread.
        let outcome = unsafe { libc::syscall(libc::SYS_ioprio_set, WHO_PROCESS, 0, class << CLASS_SHIFT) };
        Errno::result(outcome)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_is_that_of_the_thread() {
        // SAFETY: the call takes only numbers.
        let class = || unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_PROCESS, 0) } >> CLASS_SHIFT;
        IoPriority::Idle.apply().unwrap();
        assert_eq!(class(), 3);
        std::thread::spawn(|| IoPriority::Normal.apply().unwrap()).join().unwrap();
        assert_eq!(class(), 3);
        IoPriority::Normal.apply().unwrap();
        assert_ne!(class(), 3);
    }
}
