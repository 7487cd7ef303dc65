//! eBPF programs that trace accesses to watched files. They observe how the target's processes open, map, read and
//! fault these files, and report it to `ossc-agent` through a ring buffer. ossc-agent/crates/bpf/build.rs compiles them for the
//! kernel's BPF machine.
//!
//! The programs only observe: nothing here changes the data that a reader gets. A program that cannot find the
//! information it needs returns without a record. A record that does not fit into the ring buffer is counted as lost.
#![no_std]
#![no_main]
#![expect(unsafe_code, reason = "every look at kernel memory goes through a raw pointer")]

mod filter;
mod folio;
mod holes;
mod kernel;
mod lock;
mod maps;
mod memory;
mod object;
mod open;
mod pages;
mod paths;
mod read;
mod stall;
mod syscall;
mod threads;
mod tree;
