//! Builds the settings for fetching: threads, connections, retries and limits.

use std::num::NonZeroU32;
use std::time::Duration;

use super::numbers::{MAX_TIMEOUT_SECONDS, bounded_count, duration, nonzero_size};
use crate::{Error, Flags, Volume};

/// The upper limit for the number of threads.
///
/// This limit, `MAX_CONNECTIONS` and `MAX_ATTEMPTS` are far above any real use, and only catch typos.
const MAX_THREADS: u32 = 1024;
const MAX_CONNECTIONS: u32 = 1024;
const MAX_ATTEMPTS: u32 = 1000;
/// The number of tries that [`shorten_retry_pauses`] sets: 32, written as 1 + 31 to avoid an `unwrap`.
///
/// With the pauses between them, the tries last about a minute.
const CLIENT_TRIES: NonZeroU32 = NonZeroU32::MIN.saturating_add(31);
/// The longest pause between two tries that [`shorten_retry_pauses`] sets.
const CLIENT_RETRY_PAUSE: Duration = Duration::from_secs(4);
/// The upper limit for the reader timeout: one year.
const MAX_READER_TIMEOUT_SECONDS: u32 = 365 * 86_400;

/// Builds the settings for fetching the model's bytes. `is_volume` says that the load fills a Kubernetes volume.
pub(super) fn fetch(settings: &Flags, is_volume: bool) -> Result<ossc_fetch::FetchConfig, Error> {
    let mut config =
        ossc_fetch::FetchConfig { nics: settings.nics.clone(), ..ossc_fetch::FetchConfig::default() };
    config.has_copy = settings.copy_dir.is_some();
    if is_volume {
        // A pod's mount starts the load, so the readers are there from the beginning.
        config.has_early_readers = true;
        // If the store refuses requests, readers wait a while for an agent with other credentials.
        config.refusal_timeout = Volume::REFUSAL_TIMEOUT;
    }

    if let Some(threads) = settings.prefetch.vcpus {
        config.threads = bounded_count("threads", threads, MAX_THREADS)?;
    }
    if let Some(connections) = settings.prefetch.workers {
        config.connections_per_thread = bounded_count("connections", connections, MAX_CONNECTIONS)?;
        config.max_connections = config.threads.saturating_mul(config.connections_per_thread);
    }

    if let Some(tries) = settings.request_tries {
        config.tries = bounded_count("request tries", tries, MAX_ATTEMPTS)?;
        // Unless a reader timeout is set, the number of tries also limits how long readers wait.
        config.reader_timeout = None;
    }
    if let Some(seconds) = settings.reader_timeout_sec {
        config.reader_timeout = Some(duration("reader timeout", seconds, MAX_READER_TIMEOUT_SECONDS)?);
    }
    if let Some(seconds) = settings.retry_pause_sec {
        config.retry_pause = duration("retry pause", seconds, MAX_TIMEOUT_SECONDS)?;
    }

    let wanted = "write a number of bytes per second above 0, such as 500M";
    config.bandwidth_limit = nonzero_size("bandwidth limit", wanted, settings.bandwidth_limit)?;
    config.origin_max_rate = nonzero_size("origin max rate", wanted, settings.origin_max_rate)?;
    Ok(config)
}

/// Sets shorter retry pauses and more tries, for a program that waits in a hub's client.
///
/// ossc pauses after a failed request. Normally a reader is blocked in read(2) and ossc sees which bytes it needs,
/// which shortens the pause. But a hub's client waits at the lock files in its cache, and asks for no particular bytes.
/// So the pause itself must be short.
///
/// The additional tries let a request outlast an outage, so that the bytes of its unfinished blocks are not lost.
pub(super) fn shorten_retry_pauses(config: &mut ossc_fetch::FetchConfig, settings: &Flags) {
    if settings.request_tries.is_none() {
        config.tries = CLIENT_TRIES;
    }
    if settings.retry_pause_sec.is_none() {
        config.retry_pause = CLIENT_RETRY_PAUSE;
    }
}
