//! A library for `LD_PRELOAD` that lets programs start before their model is downloaded.
//!
//! A call such as open(2) fails on a model file that is still incomplete. The library catches that failure, waits for
//! the file, and repeats the call. Its modules divide the work:
//!
//! - `hooks` exports the replacements for the functions of the C library.
//! - `placeholder` serves calls on the path of an incomplete file.
//! - `lazy_file` serves calls on a descriptor of an incomplete file.
//! - `cold_file` redirects a program from a file on a slow disk to a copy in memory.
//! - `memory_path` finds the path in the model directory for a file in memory.
//! - `view` serves the folder that shows a library of models.
//! - `connector` starts or joins the download if the program was not started by the subcommand `run`.
//!
//! Only `connector` and `view` keep state. The other modules take no lock in memory either, so they work after fork(2)
//! and in signal handlers.

#![no_std]
#![expect(unsafe_code, reason = "it stands in for functions of the C library")]

mod cold_file;
mod connector;
#[path = "../../../base/src/env_vars.rs"]
pub mod env_vars;
mod hooks;
mod lazy_file;
mod memory_path;
mod placeholder;
#[path = "../protocol.rs"]
pub mod protocol;
mod python;
mod sys;
mod view;

// `build.rs` sets `shared_library` when it compiles the `.so` file. That build has no `std` to supply a panic handler.
#[cfg(shared_library)]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    unsafe extern "C" {
        safe fn abort() -> !;
    }
    abort()
}
