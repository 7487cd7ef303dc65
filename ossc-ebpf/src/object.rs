//! Panic handler and licence of the eBPF object. The object needs both in addition to its programs.

/// The verifier proves that no program panics, but Rust requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

/// The kernel offers some helpers, such as `bpf_send_signal`, only to programs with a GPL-compatible licence.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
