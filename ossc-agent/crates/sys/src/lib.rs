//! Safe wrappers for system calls and CPU instructions.
//!
//! This is the only crate of the agent with `unsafe` code. Each `unsafe` block contains one operation and carries a
//! `SAFETY:` comment.
#![expect(unsafe_code, reason = "only this crate does what has no safe wrapper")]

pub mod anonymous_file;
pub mod bind_mount;
pub mod bpf;
mod bus_error;
pub mod command;
pub mod crc64;
pub mod fanotify;
pub mod file;
pub mod file_tree;
pub mod file_views;
pub mod gpus;
pub mod in_use;
pub mod interfaces;
pub mod io_priority;
pub mod kernel_lock;
pub mod lease;
pub mod listeners;
pub mod log_file;
pub mod mapped_file;
mod mapping;
pub mod md5;
pub mod memfd;
pub mod memory;
pub mod mlock;
pub mod mounts;
pub mod nss;
pub mod numa;
pub mod open_watch;
pub mod page_cache;
pub mod pages;
pub mod privileges;
pub mod process;
pub mod process_tree;
pub mod processors;
pub mod procfs;
pub mod selinux;
pub mod sha256;
pub mod signals;
pub mod small_file;
pub mod socket;
pub mod spawn;
pub mod standard_error;
pub mod start_state;
pub mod systemd;
pub mod tmpfs;
pub mod unix_socket;
pub mod user_path;
pub mod wait;

use std::io;

/// A failed request to the operating system that normally cannot fail, such as starting a thread.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what}")]
pub struct Error {
    what: &'static str,
    source: io::Error,
}

impl Error {
    /// Returns a function for `map_err` that wraps an error. `what` completes the sentence "cannot ...".
    pub fn context<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self { what, source: source.into() }
    }
}
