//! Reports the progress of a download on the terminal or in the log.
//!
//! The reporter draws a progress bar if standard error is a terminal, and otherwise logs a line periodically. The agent
//! calls [`ProgressReporter::update`] at regular intervals, and [`ProgressReporter::finish`] at the end.

use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar};

use super::Terminal;
use ossc_base::{Algorithm, ByteSize, per_second};
use ossc_fetch::LoadProgress;
use ossc_sys::standard_error;

/// Interval between two log lines. It is short enough to reveal a stall, and long enough not to flood a journal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum number of bytes that must arrive between two log lines. If fewer bytes arrived, probably only a model's
/// small files were loading. Their transfer rate says nothing about the network, so it is not worth a line.
const LOG_STEP_BYTES: u64 = 1 << 20;
/// How long a load with all its bytes may wait for a checksum before the user is told why it has not ended.
const CHECKSUM_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Shows progress until it is finished.
#[derive(Debug)]
pub struct ProgressReporter {
    bar: Option<&'static ProgressBar>,
    /// When the last line was logged.
    last_line: Instant,
    /// Total bytes that had been received when the last line was logged.
    last_received: u64,
    started_at: Instant,
    /// Bytes that were already downloaded when the load began.
    ready_at_start: u64,
    /// Since when the load has all its bytes, and waits for a checksum.
    awaits_checksum_since: Option<Instant>,
    has_logged_checksum: bool,
}

impl ProgressReporter {
    /// Starts to report a load that begins now. `progress` is its state at this moment.
    #[must_use]
    pub fn start(progress: &LoadProgress) -> Self {
        let bar = Terminal::show(progress.total);
        if let Some(bar) = bar {
            bar.set_position(progress.ready);
            bar.reset_eta();
        }

        let now = Instant::now();
        Self {
            bar,
            last_line: now,
            last_received: progress.received(),
            started_at: now,
            ready_at_start: progress.ready,
            awaits_checksum_since: None,
            has_logged_checksum: false,
        }
    }

    /// Shows the current progress. Cheap enough for several calls per second.
    pub fn update(&mut self, progress: &LoadProgress) {
        // Log lines are dropped if standard error is full. This periodic call also reports how many were lost.
        let dropped = standard_error::take_dropped_lines();
        if dropped > 0 {
            tracing::warn!(
                event = "log_lines_dropped",
                lines = dropped,
                "standard error was not read, so log lines were dropped"
            );
        }

        self.log_awaited_checksum(progress);
        match self.bar {
            Some(bar) => update_bar(bar, progress),
            None => self.log_if_due(progress),
        }
    }

    /// Says once why a load that has all its bytes does not end.
    fn log_awaited_checksum(&mut self, progress: &LoadProgress) {
        let has_all_bytes = progress.ready == progress.total;
        let awaited_checksum = if has_all_bytes { progress.awaited_checksum } else { None };
        let Some(algorithm) = awaited_checksum else {
            self.awaits_checksum_since = None;
            return;
        };

        let since = self.awaits_checksum_since.get_or_insert_with(Instant::now);
        if self.has_logged_checksum || since.elapsed() < CHECKSUM_NOTICE_DELAY {
            return;
        }

        // An MD5 is the checksum of an object in a bucket, which the user can upload in another way. The other
        // algorithms get no hint, because the user of a hub or a registry cannot choose its checksum.
        let hint = if algorithm == Algorithm::Md5 {
            "; hint: upload large files in parts, or with a CRC"
        } else {
            ""
        };
        tracing::info!(
            event = "checksum_awaited",
            "all bytes have arrived; waiting for the {algorithm} of a file, which only one processor can calculate{hint}"
        );
        self.has_logged_checksum = true;
    }

    /// Logs the progress if the load is incomplete, and if enough time has passed and enough bytes have arrived since
    /// the last line.
    fn log_if_due(&mut self, progress: &LoadProgress) {
        let elapsed = self.last_line.elapsed();
        let received = progress.received().saturating_sub(self.last_received);
        let is_complete = progress.files.complete == progress.files.total;
        if elapsed < LOG_INTERVAL || received < LOG_STEP_BYTES || is_complete {
            return;
        }

        let rate = ByteSize(per_second(received, elapsed));
        let left = time_left(progress, self.ready_at_start, self.started_at.elapsed());
        tracing::info!(
            event = "load_progressed",
            ready = %ByteSize(progress.present()),
            total = %ByteSize(progress.total),
            rate = %format_args!("{rate}/s"),
            left = left.map(|left| tracing::field::display(format!("{:#}", HumanDuration(left)))),
            files_complete = progress.files.complete,
            files = progress.files.total,
            waiting = progress.held,
            "loading"
        );

        self.last_line = Instant::now();
        self.last_received = progress.received();
    }

    /// Removes the progress bar.
    pub fn finish(&mut self) {
        if let Some(bar) = self.bar.take()
            && standard_error::is_writable()
        {
            bar.finish_and_clear();
        }
    }
}

/// Redraws the bar, unless writing to standard error would block.
fn update_bar(bar: &ProgressBar, progress: &LoadProgress) {
    if !standard_error::is_writable() {
        return;
    }

    bar.set_position(progress.present());
    bar.set_message(match progress.held {
        0 => String::new(),
        held => format!("{held} readers waiting"),
    });
}

/// Estimates the remaining time from the average rate so far. The load started `elapsed` ago, when `ready_at_start`
/// bytes were already downloaded.
fn time_left(progress: &LoadProgress, ready_at_start: u64, elapsed: Duration) -> Option<Duration> {
    let rate = per_second(progress.present().saturating_sub(ready_at_start), elapsed);
    if rate == 0 {
        return None;
    }

    let missing = progress.total.saturating_sub(progress.present());
    Some(Duration::from_secs(missing.div_ceil(rate)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_counts_only_what_this_load_has_added() {
        let progress = LoadProgress { ready: 550, in_flight: 50, total: 1000, ..LoadProgress::default() };
        assert_eq!(time_left(&progress, 500, Duration::from_secs(10)), Some(Duration::from_secs(40)));
        assert_eq!(time_left(&progress, 0, Duration::from_secs(1)), Some(Duration::from_secs(1)));
        assert_eq!(time_left(&progress, 600, Duration::from_secs(10)), None);
    }
}
