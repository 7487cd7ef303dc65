//! `cargo xtask`: the tasks of developers and continuous integration.
//!
//! [`cli`] lists the commands. The benchmarks are a separate crate in xtask/bench, which uses the public modules.

pub mod agent_log;
pub mod benchmarks;
pub mod build;
pub mod cli;
pub mod cmd;
pub mod server;
pub mod setup;
pub mod stores;
pub mod toolchain;
pub mod xet;

mod arch;
mod demo;
mod deny;
mod dist;
mod ebpf;
mod fuzz;
mod kubernetes;
mod lint;
mod manual;
mod picture;
mod releases;
mod soak;
mod steps;
mod sudo;
mod test;
mod tidy;
mod vm;
