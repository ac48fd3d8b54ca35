//! Keeps the keys of a provider current.
//!
//! Invariants: keys are used for at most [`MAX_AGE`] after they were requested, so a key that the provider removes
//! stops working. One request runs at a time, and only a failed or fruitless one makes the next wait. A new key is
//! therefore usable at once, but forged tokens cannot flood the provider.

use std::sync::Arc;
use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_ports::identity::Denial;
use atoll_ports::task;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::keys::{KeySet, Signer};
use crate::identity::gate::Gate;

/// The age at which a login requests new keys, without waiting for them.
const REFRESH_AGE: Duration = Duration::from_secs(30);
const MAX_AGE: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a request that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The pause after a request that did not bring the key of a token.
const UNKNOWN_KEY_PAUSE: Duration = Duration::from_secs(5);

/// Where the keys come from.
#[dyn_async]
pub(super) trait KeySource: Send + Sync {
    /// Returns the current keys, or a description of the failure.
    async fn fetch(&self) -> Result<KeySet, String>;
}

type Outcome = Result<Arc<KeySet>, String>;
/// A request in progress. Its value is `None` until it has ended.
type Request = watch::Receiver<Option<Outcome>>;

pub(super) struct KeyCache {
    source: Box<dyn KeySource>,
    gate: Gate,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The newest keys, with the time at which they were requested.
    keys: Option<(Instant, Arc<KeySet>)>,
    request: Option<Request>,
    /// The last failure, unless a request has succeeded since.
    failure: Option<(Instant, String)>,
    /// The last time at which the keys of a request lacked one that a token needed.
    unknown_key: Option<Instant>,
}

enum Lookup {
    Found(Arc<KeySet>),
    Pending(Request),
}

impl KeyCache {
    pub(super) fn new(source: Box<dyn KeySource>, gate: Gate) -> KeyCache {
        KeyCache { source, gate, state: Mutex::default() }
    }

    /// Returns current keys among which is that of `signer`.
    pub(super) async fn containing(self: &Arc<Self>, signer: &Signer) -> Result<Arc<KeySet>, Denial> {
        let mut request = match self.look_up(signer)? {
            Lookup::Found(keys) => return Ok(keys),
            Lookup::Pending(request) => request,
        };
        let admission = self.gate.enter().await?;
        let outcome = request.wait_for(Option::is_some).await.ok().and_then(|outcome| (*outcome).clone());
        admission.finish();
        let outcome = outcome.unwrap_or_else(|| Err("the request for the keys was cancelled".to_owned()));
        let keys = outcome.map_err(Denial::Unavailable)?;
        if keys.contains(signer) {
            return Ok(keys);
        }
        self.state.lock().unknown_key = Some(Instant::now());
        Err(unknown_key())
    }

    fn look_up(self: &Arc<Self>, signer: &Signer) -> Result<Lookup, Denial> {
        let mut state = self.state.lock();
        if let Some((time, keys)) = state.keys.clone()
            && time.elapsed() < MAX_AGE
        {
            if keys.contains(signer) {
                if time.elapsed() >= REFRESH_AGE {
                    // These keys stay valid if no request can start now.
                    let _ = self.request(&mut state, None);
                }
                return Ok(Lookup::Found(keys));
            }
            if state.unknown_key.is_some_and(|time| time.elapsed() < UNKNOWN_KEY_PAUSE) {
                return Err(unknown_key());
            }
        }
        self.request(&mut state, Some(signer.clone())).map(Lookup::Pending)
    }

    /// Joins or starts a request. It has its own task, so that it survives the login that needs the key of `wanted`.
    fn request(self: &Arc<Self>, state: &mut State, wanted: Option<Signer>) -> Result<Request, Denial> {
        // The channel is closed if the task's runtime has stopped.
        if let Some(request) = &state.request
            && request.has_changed().is_ok()
        {
            return Ok(request.clone());
        }
        if let Some((time, reason)) = &state.failure
            && time.elapsed() < RETRY_PAUSE
        {
            return Err(Denial::Unavailable(reason.clone()));
        }
        let (sender, request) = watch::channel(None);
        state.request = Some(request.clone());
        let cache = self.clone();
        task::spawn(async move {
            let outcome = cache.refresh(wanted).await;
            sender.send_replace(Some(outcome));
        });
        Ok(request)
    }

    async fn refresh(&self, wanted: Option<Signer>) -> Outcome {
        let start = Instant::now();
        let outcome = match timeout(REQUEST_TIMEOUT, self.source.fetch()).await {
            Ok(result) => result.map(Arc::new),
            Err(_) => Err(format!("the OpenID provider gave no answer within {} seconds", REQUEST_TIMEOUT.as_secs())),
        };
        let mut state = self.state.lock();
        state.request = None;
        state.failure = outcome.as_ref().err().map(|reason| (Instant::now(), reason.clone()));
        if let Ok(keys) = &outcome {
            state.keys = Some((start, keys.clone()));
            if wanted.is_some_and(|signer| !keys.contains(&signer)) {
                state.unknown_key = Some(Instant::now());
            }
        }
        outcome
    }
}

fn unknown_key() -> Denial {
    Denial::Rejected("the provider does not publish the key of the token".to_owned())
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use jsonwebtoken::Algorithm;
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;
    use crate::identity::gate::SharedCapacity;

    const LATENCY: Duration = Duration::from_millis(100);

    /// A provider that publishes one key, or hangs.
    struct Provider {
        key_id: Option<&'static str>,
        requests: usize,
    }

    #[dyn_async]
    impl KeySource for Arc<Mutex<Provider>> {
        async fn fetch(&self) -> Result<KeySet, String> {
            self.lock().requests += 1;
            let key_id = self.lock().key_id;
            sleep(if key_id.is_some() { LATENCY } else { Duration::from_secs(3600) }).await;
            let keys = json!({"keys": [{"kid": key_id, "kty": "RSA", "n": "AQAB", "e": "AQAB"}]});
            KeySet::parse(keys.to_string().as_bytes())
        }
    }

    fn start() -> (Arc<Mutex<Provider>>, Arc<KeyCache>) {
        let provider = Arc::new(Mutex::new(Provider { key_id: Some("old"), requests: 0 }));
        let cache = KeyCache::new(Box::new(provider.clone()), Gate::new(SharedCapacity::new(0)));
        (provider, Arc::new(cache))
    }

    async fn find(cache: &Arc<KeyCache>, key_id: &str) -> Result<(), Denial> {
        let signer = Signer { key_id: Some(key_id.to_owned()), algorithm: Algorithm::RS256 };
        cache.containing(&signer).await.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn logins_share_a_request_and_follow_a_rotation_at_once() {
        let (provider, cache) = start();
        assert_eq!(join_all((0..50).map(|_| find(&cache, "old"))).await, vec![Ok(()); 50]);
        provider.lock().key_id = Some("new");
        assert_eq!(find(&cache, "new").await, Ok(()));
        assert_eq!(provider.lock().requests, 2);
        assert_eq!(find(&cache, "old").await, Err(unknown_key()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_removed_key_stops_working_without_a_token_of_its_successor() {
        let (provider, cache) = start();
        assert_eq!(find(&cache, "old").await, Ok(()));
        provider.lock().key_id = Some("new");
        sleep(MAX_AGE).await;
        assert_eq!(find(&cache, "old").await, Err(unknown_key()));
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_keys_cause_few_requests_even_if_their_logins_are_cancelled() {
        let (provider, cache) = start();
        for number in 0..70 {
            let _ = timeout(LATENCY / 2, find(&cache, &format!("forged {number}"))).await;
            sleep(LATENCY).await;
        }
        assert_eq!(provider.lock().requests, 2);
        assert_eq!(find(&cache, "old").await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_provider_is_trusted_only_until_its_keys_are_too_old() {
        let (provider, cache) = start();
        assert_eq!(find(&cache, "old").await, Ok(()));
        provider.lock().key_id = None;
        sleep(REFRESH_AGE).await;
        let before = Instant::now();
        assert_eq!(find(&cache, "old").await, Ok(()));
        assert_eq!(before.elapsed(), Duration::ZERO);
        sleep(MAX_AGE - REFRESH_AGE).await;
        for _ in 0..2 {
            assert!(matches!(find(&cache, "old").await, Err(Denial::Unavailable(_))));
        }
        assert_eq!(provider.lock().requests, 3);
        provider.lock().key_id = Some("old");
        sleep(RETRY_PAUSE).await;
        assert_eq!(find(&cache, "old").await, Ok(()));
    }
}
