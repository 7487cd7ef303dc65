//! Lets a program start on an earlier version while its source cannot give a model.
//!
//! A refusal is no outage: keys that the store rejects get no model.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use ossc_base::error_chain;
use ossc_origin::Client;
use ossc_spec::LoadSpec;

/// How long a source may give no answer while a complete copy is there. The program starts within 10 s, and a resolver has had its second
/// try, which comes after 5 s (resolv.conf(5)).
const SILENCE: Duration = Duration::from_secs(7);

/// Returns when the sources of the client have given no answer for this time. The responses of an outage count as none.
pub async fn silence(client: &Client, time: Duration) {
    let (mut answers, mut since) = (client.answers(), Instant::now());
    while since.elapsed() < time {
        sleep(time / 10).await;
        if std::mem::replace(&mut answers, client.answers()) != answers {
            since = Instant::now();
        }
    }
}

/// The result of `list`. If the source is down or provably has no whole model, the result of `find_copy` with a warning.
pub async fn list_or_copy<T>(
    spec: &LoadSpec,
    client: &Client,
    list: impl Future<Output = Result<T>>,
    find_copy: impl Fn() -> Option<T>,
) -> Result<T> {
    let copy_during_silence = async {
        // A directory has its own timeout, and counts no answers.
        if spec.sources.iter().all(|source| source.path().is_none()) {
            silence(client, SILENCE).await;
            if let Some(copy) = find_copy() {
                return copy;
            }
        }
        pending().await
    };
    let (cause, copy) = tokio::select! {
        biased;
        listed = list => match listed {
            Err(error) if has_no_model(&error) => match find_copy() {
                Some(copy) => (error, copy),
                None => return Err(error),
            },
            listed => return listed,
        },
        copy = copy_during_silence => (Error::ListingTimeout { url: spec.urls(), seconds: SILENCE.as_secs() }, copy),
    };
    let is_incomplete = matches!(cause, Error::IncompleteUpdate { .. });
    tracing::warn!(
        event = if is_incomplete { "incomplete_update_skipped" } else { "recorded_model_used" },
        "using the complete model of an earlier load: {}",
        error_chain(&cause)
    );
    Ok(copy)
}

fn has_no_model(error: &Error) -> bool {
    match error {
        Error::Origin(error) => error.is_outage() || matches!(error, ossc_origin::Error::NoObject { .. }),
        error => matches!(error, Error::IncompleteUpdate { .. }),
    }
}
