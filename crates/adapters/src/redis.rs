//! A cache at Redis or Valkey: GET, and SET with a time to live.
//!
//! Invariant: no query waits for it longer than [`PATIENCE`]. After a failure it is not asked until a task in the background has connected again.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Site};
use atoll_ports::services::CacheServer;
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisError};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_millis(100);

/// How long connecting may take, and how often it is tried.
const CONNECTING: Duration = Duration::from_secs(2);

/// A client of one server.
#[derive(Clone)]
pub(crate) struct Redis {
    site: String,
    /// What keys begin with: others may use the server, too.
    prefix: String,
    client: Client,
    link: Arc<Mutex<Link>>,
}

#[derive(Default)]
struct Link {
    connection: Option<MultiplexedConnection>,
    tried: Option<Instant>,
}

impl Redis {
    /// # Errors
    /// `InvalidParameterValue`.
    pub(crate) fn open(site: &Site) -> Result<Redis> {
        let option = |name: &str| site.options.get(name).cloned().unwrap_or_default();
        // The library's reason may repeat the password.
        let client = Client::open(option("url")).map_err(|_| {
            Error::new(ErrorKind::InvalidParameterValue, "site option \"url\" is no address of a Redis server")
                .hint("redis://[[user]:password@]host[:port][/database], or rediss:// for TLS")
        })?;
        Ok(Redis { site: site.name.clone(), prefix: option("prefix"), client, link: Arc::default() })
    }

    async fn connect(&self) -> std::result::Result<(), RedisError> {
        let config = AsyncConnectionConfig::new().set_connection_timeout(Some(CONNECTING));
        let mut connection = self.client.get_multiplexed_async_connection_with_config(&config).await?;
        // A password that is missing shows only now.
        redis::cmd("PING").exec_async(&mut connection).await?;
        self.link.lock().connection = Some(connection);
        Ok(())
    }

    fn connection(&self) -> Option<MultiplexedConnection> {
        let mut link = self.link.lock();
        if link.connection.is_none() && link.tried.is_none_or(|tried| tried.elapsed() > CONNECTING) {
            link.tried = Some(Instant::now());
            let this = self.clone();
            tokio::spawn(async move {
                if let Err(error) = this.connect().await {
                    tracing::debug!(site = this.site, %error, "the cache is still away");
                }
            });
        }
        link.connection.clone()
    }

    async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> Option<T> {
        let error = match tokio::time::timeout(PATIENCE, command.query_async(&mut self.connection()?)).await {
            Ok(Ok(answer)) => return Some(answer),
            // One that is full still has what it had.
            Ok(Err(error)) if error.code() == Some("OOM") => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        if self.link.lock().connection.take().is_some() {
            tracing::warn!(site = self.site, error, "queries run without the cache until it answers again");
        }
        None
    }

    fn name(&self, key: u64) -> String {
        format!("{}:{key:016x}", self.prefix)
    }
}

#[dyn_async]
impl CacheServer for Redis {
    async fn check(&self) -> Result<()> {
        self.connect().await.map_err(|error| {
            let is_refused = error.kind() == redis::ErrorKind::AuthenticationFailed || error.code() == Some("NOAUTH");
            let kind = if is_refused { ErrorKind::InvalidPassword } else { ErrorKind::SiteUnavailable };
            Error::new(kind, format!("could not connect to site \"{}\": {error}", self.site))
        })
    }

    async fn get(&self, key: u64) -> Option<Vec<u8>> {
        self.ask(redis::cmd("GET").arg(self.name(key))).await?
    }

    async fn put(&self, key: u64, bytes: Vec<u8>, lives: Duration) {
        let lives = u32::try_from(lives.as_millis()).unwrap_or(u32::MAX).max(1);
        self.ask::<()>(redis::cmd("SET").arg(self.name(key)).arg(bytes).arg("PX").arg(lives)).await;
    }
}
