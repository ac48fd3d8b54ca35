//! Checks passwords that arrive in clear text, against a stored password or at a directory.
//!
//! Every HTTP request logs in, so recent successes are remembered. A cache entry has only a keyed digest of the
//! password.
//!
//! Invariant: an entry is used only for the verifier or the directory that has accepted its password.

use crate::md5_password;
use atoll_model::identity::LdapOptions;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::identity::{Denial, Identity, IdentityProviders};
use atoll_ports::scram::{ITERATIONS, KEY_LEN, Verifier, constant_time_eq, sign};
use atoll_ports::session::Credentials;
use atoll_ports::task::join_error;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of entries in each cache.
const MAX_CACHED_LOGINS: usize = 1024;
/// Maximum number of concurrent password checks. Each takes milliseconds of CPU time.
const MAX_CONCURRENT_CHECKS: usize = 2;
/// How long a directory's answer is reused, and so how late a change in the directory affects HTTP.
const DIRECTORY_CACHE_LIFETIME: Duration = Duration::from_secs(60);

type Digest = [u8; KEY_LEN];

/// A password that a directory has accepted.
struct DirectoryLogin {
    digest: Digest,
    identity: Identity,
    checked_at: Instant,
}

/// Checks passwords, and remembers the correct ones.
pub(super) struct Passwords {
    secret: [u8; 32],
    /// The verifier of each user, and the password that has matched it.
    stored: Mutex<HashMap<String, (String, Digest)>>,
    directory: Mutex<HashMap<(Arc<LdapOptions>, String), DirectoryLogin>>,
    permits: Arc<Semaphore>,
}

impl Passwords {
    pub(super) fn new(secret: [u8; 32]) -> Passwords {
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS));
        Passwords { secret, stored: Mutex::default(), directory: Mutex::default(), permits }
    }

    /// Returns the stored form of the password if `password` matches it.
    pub(super) async fn check(
        &self,
        user: &str,
        stored: Option<Credentials>,
        password: String,
    ) -> Result<Option<String>> {
        let stored = match stored {
            Some(Credentials::Scram(verifier)) => Some(verifier),
            Some(Credentials::Md5(hash)) if md5_password::accepts_password(&hash, user, &password) => {
                return Ok(Some(hash));
            }
            // A wrong guess then takes as long as for any other user.
            Some(Credentials::Md5(_) | Credentials::NoPassword) | None => None,
        };
        let digest = sign(&self.secret, password.as_bytes());
        let is_cached = self
            .stored
            .lock()
            .get(user)
            .is_some_and(|(verifier, known)| Some(verifier) == stored.as_ref() && constant_time_eq(known, &digest));
        if is_cached {
            return Ok(stored);
        }
        let is_correct = self.derive_and_compare(user, stored.as_deref().and_then(Verifier::parse), password).await?;
        let Some(verifier) = stored.filter(|_| is_correct) else { return Ok(None) };
        let mut cache = self.stored.lock();
        if cache.len() >= MAX_CACHED_LOGINS {
            cache.clear();
        }
        cache.insert(user.to_owned(), (verifier.clone(), digest));
        Ok(Some(verifier))
    }

    /// Does the work even without a verifier, so that timing does not reveal which users exist.
    async fn derive_and_compare(&self, user: &str, verifier: Option<Verifier>, password: String) -> Result<bool> {
        let closed = |_| Error::new(ErrorKind::AdminShutdown, "the server is shutting down");
        let permit = self.permits.clone().acquire_owned().await.map_err(closed)?;
        let mock = mock_verifier(&self.secret, user);
        let check = tokio::task::spawn_blocking(move || {
            let is_correct = verifier.as_ref().unwrap_or(&mock).accepts(&password) && verifier.is_some();
            drop(permit);
            is_correct
        });
        check.await.map_err(join_error)
    }

    /// Asks a directory, unless it has recently accepted the same password.
    pub(super) async fn check_at_directory(
        &self,
        providers: &dyn IdentityProviders,
        options: &Arc<LdapOptions>,
        user: &str,
        password: &str,
    ) -> Result<Identity, Denial> {
        let key = (options.clone(), user.to_owned());
        let digest = sign(&self.secret, password.as_bytes());
        let is_usable = |login: &&DirectoryLogin| {
            login.checked_at.elapsed() < DIRECTORY_CACHE_LIFETIME && constant_time_eq(&login.digest, &digest)
        };
        let cached = self.directory.lock().get(&key).filter(is_usable).map(|login| login.identity.clone());
        if let Some(identity) = cached {
            return Ok(identity);
        }
        let checked_at = Instant::now();
        let identity = providers.verify_password(options, user, password).await?;
        let mut cache = self.directory.lock();
        if cache.len() >= MAX_CACHED_LOGINS {
            cache.clear();
        }
        cache.insert(key, DirectoryLogin { digest, identity: identity.clone(), checked_at });
        Ok(identity)
    }
}

/// Returns a mock verifier for a user that does not exist.
pub(crate) fn mock_verifier(secret: &[u8; 32], user: &str) -> Verifier {
    let salt = sign(secret, user.as_bytes());
    Verifier {
        iterations: NonZeroU32::new(ITERATIONS).unwrap_or(NonZeroU32::MIN),
        salt: salt[..16].to_vec(),
        stored_key: [0; KEY_LEN],
        server_key: [0; KEY_LEN],
    }
}
