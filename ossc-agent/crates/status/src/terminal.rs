//! The progress bar on standard error, and a log writer that does not disturb it.
//!
//! There is only one bar per process. `cli` passes the writer to tracing, and [`super::ProgressReporter`] draws the
//! bar.

use std::io::{self, IsTerminal, Write, stderr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::{ProgressBar, ProgressStyle};

use ossc_sys::standard_error;

static BAR: OnceLock<ProgressBar> = OnceLock::new();
/// Whether another program writes to the same terminal.
static IS_SHARED: AtomicBool = AtomicBool::new(false);

/// A writer to standard error that hides the progress bar while it writes. The bar exists only if standard error is a
/// terminal.
#[derive(Debug)]
pub struct Terminal;

impl Terminal {
    /// Sets whether another program writes to the same terminal. If so, progress is logged instead of drawn, because a
    /// bar would overwrite that program's lines.
    pub fn set_shared(is_shared: bool) {
        IS_SHARED.store(is_shared, Ordering::Relaxed);
    }

    /// Shows a bar for `total` bytes. Returns `None` if standard error is not a terminal, or is shared with another
    /// program.
    pub(super) fn show(total: u64) -> Option<&'static ProgressBar> {
        if !stderr().is_terminal() || IS_SHARED.load(Ordering::Relaxed) {
            return None;
        }

        let style = ProgressStyle::with_template(
            "{bar:30} {bytes}/{total_bytes} {binary_bytes_per_sec} ETA {eta} {msg}",
        )
        .unwrap_or_else(|_| ProgressStyle::default_bar());
        Some(BAR.get_or_init(|| ProgressBar::new(total).with_style(style)))
    }
}

impl Write for Terminal {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match BAR.get() {
            // `suspend` redraws the bar afterwards.
            Some(bar) if standard_error::is_writable() => bar.suspend(|| stderr().write(bytes)),
            _ => standard_error::write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        stderr().flush()
    }
}
