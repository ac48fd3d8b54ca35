//! A result cache on a Redis or Valkey server, using GET and SET with a time to live.
//!
//! Invariant: no cache request delays a query for longer than [`COMMAND_TIMEOUT`]. After a failure, the cache is
//! bypassed until a background task has reconnected.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Site};
use atoll_ports::services::CacheServer;
use atoll_ports::task;
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisError, TlsCertificates};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The timeout of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(100);

/// The connection timeout, which is also the minimum interval between connection attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for one Redis server.
#[derive(Clone)]
pub(crate) struct Redis {
    site: String,
    /// The prefix of all keys. Other applications may share the server.
    prefix: String,
    client: Client,
    /// A PEM file that replaces the public certificate authorities.
    root_certificates: Option<String>,
    state: Arc<Mutex<ConnectionState>>,
}

#[derive(Default)]
struct ConnectionState {
    connection: Option<MultiplexedConnection>,
    last_attempt: Option<Instant>,
}

impl Redis {
    /// Creates the client of a site without connecting.
    ///
    /// # Errors
    /// `InvalidParameterValue` if the `url` option is invalid.
    pub(crate) fn open(site: &Site) -> Result<Redis> {
        let option = |name: &str| site.options.get(name).cloned().unwrap_or_default();
        // Discard the library's error, which may contain the password.
        let client = Client::open(option("url")).map_err(|_| {
            Error::new(ErrorKind::InvalidParameterValue, "site option \"url\" is not a valid Redis URL")
                .hint("Use redis://[[user]:password@]host[:port][/database], or rediss:// for TLS.")
        })?;
        let url = url::Url::parse(&option("url")).ok().filter(|url| matches!(url.scheme(), "rediss" | "valkeys"));
        let root_certificates = url
            .iter()
            .flat_map(url::Url::query_pairs)
            .find(|(name, _)| name == "sslrootcert")
            .map(|(_, file)| file.into_owned());
        Ok(Redis {
            site: site.name.clone(),
            prefix: option("prefix"),
            client,
            root_certificates,
            state: Arc::default(),
        })
    }

    async fn connect(&self) -> std::result::Result<(), RedisError> {
        atoll_tls::install_provider();
        let config = AsyncConnectionConfig::new().set_connection_timeout(Some(CONNECT_TIMEOUT));
        let mut client = self.client.clone();
        if let Some(file) = &self.root_certificates {
            let pem = std::fs::read(file).map_err(|error| std::io::Error::other(format!("{file}: {error}")))?;
            let certificates = TlsCertificates { client_tls: None, root_cert: Some(pem) };
            client = Client::build_with_tls(self.client.get_connection_info().clone(), certificates)?;
        }
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        // A missing password is only detected by the first command.
        redis::cmd("PING").exec_async(&mut connection).await?;
        self.state.lock().connection = Some(connection);
        Ok(())
    }

    fn connection(&self) -> Option<MultiplexedConnection> {
        let mut state = self.state.lock();
        if state.connection.is_none()
            && state.last_attempt.is_none_or(|last_attempt| last_attempt.elapsed() > CONNECT_TIMEOUT)
        {
            state.last_attempt = Some(Instant::now());
            let this = self.clone();
            task::spawn(async move {
                if let Err(error) = this.connect().await {
                    tracing::debug!(site = this.site, %error, "could not reconnect to cache server");
                }
            });
        }
        state.connection.clone()
    }

    async fn run_command<T: FromRedisValue>(&self, command: &Cmd) -> Option<T> {
        let error = match tokio::time::timeout(COMMAND_TIMEOUT, command.query_async(&mut self.connection()?)).await {
            Ok(Ok(reply)) => return Some(reply),
            // A server that is out of memory still serves its existing entries, so keep the connection.
            Ok(Err(error)) if error.code() == Some("OOM") => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "request timed out".to_owned(),
        };
        if self.state.lock().connection.take().is_some() {
            tracing::warn!(
                site = self.site,
                error,
                "cache server is unavailable; bypassing the cache until it reconnects"
            );
        }
        None
    }

    fn prefixed_key(&self, key: u64) -> String {
        format!("{}:{key:016x}", self.prefix)
    }
}

#[dyn_async]
impl CacheServer for Redis {
    async fn check(&self) -> Result<()> {
        self.connect().await.map_err(|error| {
            let is_auth_failure =
                error.kind() == redis::ErrorKind::AuthenticationFailed || error.code() == Some("NOAUTH");
            let kind = if is_auth_failure { ErrorKind::InvalidPassword } else { ErrorKind::SiteUnavailable };
            Error::new(kind, format!("could not connect to site \"{}\": {error}", self.site))
        })
    }

    async fn get(&self, key: u64) -> Option<Vec<u8>> {
        self.run_command(redis::cmd("GET").arg(self.prefixed_key(key))).await?
    }

    async fn put(&self, key: u64, bytes: Vec<u8>, ttl: Duration) {
        let ttl = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX).max(1);
        self.run_command::<()>(redis::cmd("SET").arg(self.prefixed_key(key)).arg(bytes).arg("PX").arg(ttl)).await;
    }
}
