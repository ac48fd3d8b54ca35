//! The clients of external services, shared by the whole process.
//!
//! Invariant: there is at most one cached client for each site. It is replaced when it is requested with different
//! options.

use crate::kafka::Kafka;
use crate::objects::files::Files;
use crate::objects::s3::{self, Contents};
use crate::redis::Redis;
use atoll_model::{Repository, Result, Site};
use atoll_ports::broker::Broker;
use atoll_ports::objects::ObjectStore;
use atoll_ports::publisher::Publisher;
use atoll_ports::services::{CacheServer, Services};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;

/// The number of most recently opened repositories whose clients are cached.
const MAX_CACHED_REPOSITORIES: usize = 16;

type ClientCache<T> = Mutex<Vec<(Site, Arc<T>)>>;

/// Caches Kafka, Redis and S3 clients, and provides file storage for blobs that have no site.
pub struct Clients {
    files: PathBuf,
    brokers: ClientCache<Kafka>,
    caches: ClientCache<Redis>,
    buckets: ClientCache<dyn ObjectStore>,
    repositories: Mutex<Vec<(Repository, Arc<dyn ObjectStore>)>>,
}

impl Clients {
    /// Creates an empty client cache. Blobs without a site are stored in the directory `files`.
    pub fn new(files: PathBuf) -> Self {
        let (brokers, caches, buckets, repositories) = Default::default();
        Clients { files, brokers, caches, buckets, repositories }
    }
}

fn get_or_open<T: ?Sized>(
    cache: &ClientCache<T>,
    site: &Site,
    open_client: fn(&Site) -> Result<Arc<T>>,
) -> Result<Arc<T>> {
    let mut cache = cache.lock();
    if let Some((_, client)) = cache.iter().find(|(cached_site, _)| cached_site == site) {
        return Ok(client.clone());
    }
    let client = open_client(site)?;
    cache.retain(|(cached_site, _)| cached_site.id != site.id);
    cache.push((site.clone(), client.clone()));
    Ok(client)
}

impl Services for Clients {
    fn objects(&self, site: Option<&Site>) -> Result<Arc<dyn ObjectStore>> {
        let Some(site) = site else { return Ok(Arc::new(Files::new(&self.files))) };
        get_or_open(&self.buckets, site, |site| s3::open(site, Contents::Blobs))
    }

    fn repository(&self, repository: &Repository) -> Result<Arc<dyn ObjectStore>> {
        let mut cache = self.repositories.lock();
        if let Some((_, store)) = cache.iter().find(|(cached, _)| cached == repository) {
            return Ok(store.clone());
        }
        let store = crate::objects::open_repository(repository)?;
        cache.insert(0, (repository.clone(), store.clone()));
        cache.truncate(MAX_CACHED_REPOSITORIES);
        Ok(store)
    }

    fn broker(&self, site: &Site) -> Result<Arc<dyn Broker>> {
        Ok(get_or_open::<Kafka>(&self.brokers, site, |site| Kafka::open(site).map(Arc::new))?)
    }

    fn cache(&self, site: &Site) -> Result<Arc<dyn CacheServer>> {
        Ok(get_or_open::<Redis>(&self.caches, site, |site| Redis::open(site).map(Arc::new))?)
    }

    fn publisher(&self, connection: &str) -> BoxFuture<'static, Result<Box<dyn Publisher>>> {
        Box::pin(crate::site::postgres::connect_to_publisher(connection.to_owned()))
    }

    fn retain(&self, sites: &[&Site]) {
        self.brokers.lock().retain(|(site, _)| sites.contains(&site));
        self.caches.lock().retain(|(site, _)| sites.contains(&site));
        self.buckets.lock().retain(|(site, _)| sites.contains(&site));
    }
}
