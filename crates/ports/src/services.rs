//! Services: sites that store something other than tables.

use crate::broker::Broker;
use crate::objects::ObjectStore;
use crate::publisher::Publisher;
use atoll_macros::dyn_async;
use atoll_model::{Repository, Result, Site};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Opens services without waiting for a connection. Each call may fail with `InvalidParameterValue` if the site's
/// options are invalid.
pub trait Services: Send + Sync {
    /// Returns the object store of a site, or the local file store for `None`.
    fn objects(&self, site: Option<&Site>) -> Result<Arc<dyn ObjectStore>>;

    /// Returns the object store of a repository.
    fn repository(&self, repository: &Repository) -> Result<Arc<dyn ObjectStore>>;

    /// Returns the broker of a site.
    fn broker(&self, site: &Site) -> Result<Arc<dyn Broker>>;

    /// Returns the cache server of a site.
    fn cache(&self, site: &Site) -> Result<Arc<dyn CacheServer>>;

    /// Returns a future that connects to the publisher of a subscription. No error quotes the connection string.
    fn publisher(&self, connection: &str) -> BoxFuture<'static, Result<Box<dyn Publisher>>>;

    /// Closes the connections to all sites except `sites`.
    fn retain(&self, sites: &[&Site]);
}

/// A best-effort cache server. If it is unavailable, lookups miss without waiting for it.
#[dyn_async]
pub trait CacheServer: Send + Sync {
    /// Checks that the server is reachable.
    ///
    /// # Errors
    /// `SiteUnavailable`, `InvalidPassword`.
    async fn check(&self) -> Result<()>;

    /// Returns a value stored under `key`, which is not necessarily the latest.
    async fn get(&self, key: u64) -> Option<Vec<u8>>;

    /// Stores `bytes` under `key` for at most `ttl`.
    async fn put(&self, key: u64, bytes: Vec<u8>, ttl: Duration);
}
