//! The preloaded library: retries a failed call once its file has arrived.
//!
//! `hooks` exports the functions that programs call. `placeholder` serves calls with a path, and `lazy_file` those with
//! a descriptor. `cold_file` redirects a program from a slow disk to memory, and `memory_path` names such files.
//! `connector` starts or joins the load if no `run` started the program.
//!
//! Apart from `connector`, the library keeps no state and takes no lock in memory, so it works after fork(2) and in
//! signal handlers.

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

#[cfg(shared_library)]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    unsafe extern "C" {
        safe fn abort() -> !;
    }
    abort()
}
