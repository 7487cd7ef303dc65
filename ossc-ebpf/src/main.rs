//! The eBPF programs with which `ossc-agent` observes and protects the readers of a model.
//!
//! Most programs are *probes*. They observe how selected processes open, map and read the model's files, including by
//! page faults. They report each access to `ossc-agent` as a record in a ring buffer, and never change what a reader
//! receives. If a probe lacks some information, it writes no record. If the ring buffer is full, the record is counted
//! as lost.
//!
//! Only the programs in `lock` interfere with readers. ossc normally makes a reader wait until its bytes are
//! downloaded. If ossc's processes die, the reader would get zeros instead, so these programs make its calls fail,
//! or kill it.
//!
//! `cargo xtask ebpf` compiles the programs. They must pass the verifier of Linux 5.10. LLVM returns a pair, such as
//! an `Option` of an address, in two registers, which the verifier refuses. So a function with such a result is inlined.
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
