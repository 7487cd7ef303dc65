//! eBPF programs that trace accesses to watched files, and lock incomplete files.
//!
//! The probes observe how target processes open, map, read and fault these files, and report it to `ossc-agent`
//! through a ring buffer. They never change the data that a reader receives. A probe that cannot find the
//! information it needs returns without a record, and a record that does not fit into the ring buffer is counted as
//! lost. Only the programs in `lock` interfere with readers.
//!
//! `cargo xtask ebpf` compiles the programs. They must pass the verifier of Linux 5.10.
#![no_std]
#![no_main]
#![expect(unsafe_code, reason = "kernel memory is read through raw pointers")]

mod dns;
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
