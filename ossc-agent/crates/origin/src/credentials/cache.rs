//! Caches the access keys of a client, and renews them before they expire.
//!
//! Requests to a store are signed with access keys. The keys come from a [credential source](super::source), and may be
//! temporary. All connections of a client share one cache, from any thread.
//!
//! Shortly before the keys expire, one caller renews them, while the other callers continue with the old keys. A failed
//! renewal is not an error as long as the old keys are valid. If the store rejects the keys, the cache renews them at
//! once. Several callers may report the same rejected keys, but the source is queried only once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant, SystemTime};

use super::Credentials;
use super::source::CredentialSource;
use super::token_client::TokenClient;
use crate::clock::ServerClock;
use crate::error::CredentialsError;
use ossc_base::ignore_poison;
use ossc_http::dial::Dialer;

/// Keys are renewed at the latest when only this much of their lifetime remains. Alibaba Cloud's credentials-go uses
/// the same 180 s.
const MIN_REMAINING_LIFETIME: Duration = Duration::from_secs(180);
/// Keys are renewed after this percentage of their lifetime has passed.
const RENEW_AT_PERCENT: u32 = 80;
/// Shortest time between two scheduled renewals. Without it, a source that keeps returning nearly expired keys would be
/// queried for every request.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// The keys to sign with, or `None` if requests are anonymous.
pub(crate) type ActiveCredentials = Option<Arc<Credentials>>;

/// A credential source and the keys that it returned last.
#[derive(Debug)]
pub(crate) struct CredentialCache {
    pub(crate) source: CredentialSource,
    /// The store's time, against which expiry times are compared.
    clock: ServerClock,
    cached: RwLock<Option<CachedCredentials>>,
    /// The outcome of the last query of the source. A caller holds this lock while it queries the source, so only one
    /// query runs at a time.
    last_attempt: tokio::sync::Mutex<LastAttempt>,
    is_suspended: AtomicBool,
}

/// The keys that requests currently use, with their expiry.
#[derive(Debug, Clone)]
struct CachedCredentials {
    credentials: ActiveCredentials,
    expires: Option<SystemTime>,
    /// When to renew the keys. `None` if they never expire.
    renew_at: Option<SystemTime>,
}

/// The outcome of the last query of the source.
///
/// A caller that was waiting for the lock during that query uses this outcome, instead of querying the source again.
#[derive(Debug, Default)]
struct LastAttempt {
    /// When the query ended. `None` before the first query.
    ended: Option<Instant>,
    failure: Option<CredentialsError>,
}

impl CredentialCache {
    pub(crate) fn new(source: CredentialSource, clock: ServerClock) -> Self {
        Self {
            source,
            clock,
            cached: RwLock::new(None),
            last_attempt: tokio::sync::Mutex::default(),
            is_suspended: AtomicBool::new(false),
        }
    }

    /// Suspends or resumes the credentials. While they are suspended, requests are anonymous.
    ///
    /// This lets a client read a public model although Hugging Face rejects the user's stored token.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::Relaxed);
    }

    /// Whether requests are anonymous because of [`Self::set_suspended`].
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Relaxed)
    }

    /// Returns the keys to sign with. Queries the source if no keys are cached, or if the cached keys expire soon.
    pub(crate) async fn get(&self, dialer: &Dialer) -> Result<ActiveCredentials, CredentialsError> {
        if self.is_suspended() {
            return Ok(None);
        }

        let started_at = Instant::now();
        // Returns the cached keys, unless they have expired. New keys may seem expired on arrival if the clocks
        // disagree. So keys always count as usable until `renew_at`.
        let usable = || {
            self.cached().filter(|cached| {
                let is_expired = self.is_past(cached.renew_at) && self.is_past(cached.expires);
                !is_expired
            })
        };
        if let Some(cached) = usable() {
            // Renew the keys if the renewal is due. If the lock is taken, another caller is already renewing the keys,
            // and this caller continues with the old keys.
            if self.is_past(cached.renew_at)
                && let Ok(mut last_attempt) = self.last_attempt.try_lock()
            {
                return self.renew(&mut last_attempt, dialer).await;
            }
            return Ok(cached.credentials);
        }

        // There are no usable keys. Wait for the lock, and then check whether another caller has fetched keys in the
        // meantime.
        let mut last_attempt = self.last_attempt.lock().await;
        if let Some(cached) = usable() {
            return Ok(cached.credentials);
        }
        // If a query failed while this caller waited for the lock, share its error instead of querying again.
        if let Some(failure) = &last_attempt.failure
            && last_attempt.ended.is_some_and(|ended| ended >= started_at)
        {
            return Err(failure.clone());
        }
        self.renew(&mut last_attempt, dialer).await
    }

    /// Renews keys that the store rejected as expired or unknown. Returns whether the cache now holds different keys,
    /// with which the request can be retried.
    pub(crate) async fn renew_rejected(&self, rejected: &Arc<Credentials>, dialer: &Dialer) -> bool {
        let started_at = Instant::now();
        let mut last_attempt = self.last_attempt.lock().await;
        let is_replaced =
            || self.cached().and_then(|cached| cached.credentials).is_some_and(|key| key != *rejected);
        if is_replaced() {
            return true;
        }
        // A query ended while this caller waited for the lock, and produced no other keys. Do not repeat that query.
        if last_attempt.ended.is_some_and(|ended| ended >= started_at) {
            return false;
        }

        tracing::info!(
            event = "credentials_rejected",
            source = self.source.name(),
            "the store rejected the credentials; requesting new ones from their source"
        );
        self.renew(&mut last_attempt, dialer).await.is_ok() && is_replaced()
    }

    /// Queries the source and caches the keys. If that fails, the old keys stay in use while they are valid.
    async fn renew(
        &self,
        last_attempt: &mut LastAttempt,
        dialer: &Dialer,
    ) -> Result<ActiveCredentials, CredentialsError> {
        let result = self.source.fetch(TokenClient::new(dialer, &self.clock)).await;
        last_attempt.ended = Some(Instant::now());
        last_attempt.failure = result.as_ref().err().cloned();

        let now = self.clock.now();
        let old = self.cached();
        // Log which source is used, but only once: at the first successful query.
        if let (Ok(found), None) = (&result, &old) {
            let source = if found.is_some() { &self.source } else { &CredentialSource::Anonymous };
            tracing::info!(event = "credentials_found", source = source.name(), "using credentials");
        }

        let next = match (result, old) {
            (Ok(credentials), _) => CachedCredentials::new(credentials, now),
            (Err(error), Some(old)) if !self.is_past(old.expires) => {
                tracing::warn!(
                    event = "credentials_renewal_failed",
                    %error,
                    "cannot renew the credentials; using the old ones while they are valid, and retrying"
                );
                CachedCredentials { renew_at: Some(now + MIN_RENEWAL_INTERVAL), ..old }
            }
            (Err(error), _) => return Err(error),
        };

        *ignore_poison(self.cached.write()) = Some(next.clone());
        Ok(next.credentials)
    }

    /// Whether `time` has been reached on the store's clock. `None` means never.
    fn is_past(&self, time: Option<SystemTime>) -> bool {
        time.is_some_and(|time| time <= self.clock.now())
    }

    fn cached(&self) -> Option<CachedCredentials> {
        ignore_poison(self.cached.read()).clone()
    }
}

impl CachedCredentials {
    /// Wraps keys that were just received, and schedules their renewal.
    ///
    /// The keys are used even if they seem to have expired already. Our estimate of the store's time may be wrong, and
    /// only the store decides whether keys are valid.
    fn new(credentials: Option<Credentials>, now: SystemTime) -> Self {
        let expires = credentials.as_ref().and_then(|credentials| credentials.expiration);
        let renew_at = expires.map(|expires| {
            let lifetime = expires.duration_since(now).unwrap_or_default();
            let usual_delay = (lifetime / 100).saturating_mul(RENEW_AT_PERCENT);
            let longest_delay = lifetime.saturating_sub(MIN_REMAINING_LIFETIME);
            let delay = usual_delay.min(longest_delay);
            now + delay.max(MIN_RENEWAL_INTERVAL)
        });
        Self { credentials: credentials.map(Arc::new), expires, renew_at }
    }
}
