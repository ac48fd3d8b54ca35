//! Services: sites that keep something other than tables.

use crate::broker::Broker;
use crate::objects::ObjectStore;
use atoll_macros::dyn_async;
use atoll_model::{Result, Site};
use std::sync::Arc;
use std::time::Duration;

/// Opens services, without waiting for any. Each call may fail with `InvalidParameterValue`, for options that cannot be.
pub trait Services: Send + Sync {
    /// The object store of a site; `None`: the files of this process.
    fn objects(&self, site: Option<&Site>) -> Result<Arc<dyn ObjectStore>>;

    /// The broker of a site.
    fn broker(&self, site: &Site) -> Result<Arc<dyn Broker>>;

    /// The cache of a site.
    fn cache(&self, site: &Site) -> Result<Arc<dyn CacheServer>>;

    /// Closes the connections of the sites that are not among these.
    fn retain(&self, sites: &[&Site]);
}

/// A server that keeps bytes for a while, or loses them. One that is away has nothing, and is not waited for.
#[dyn_async]
pub trait CacheServer: Send + Sync {
    /// Makes sure that it answers.
    ///
    /// # Errors
    /// `SiteUnavailable`, `InvalidPassword`.
    async fn check(&self) -> Result<()>;

    /// What was last put under a key, or earlier.
    async fn get(&self, key: u64) -> Option<Vec<u8>>;

    /// Has bytes kept, for so long at most.
    async fn put(&self, key: u64, bytes: Vec<u8>, lives: Duration);
}
