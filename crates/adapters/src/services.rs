//! The clients of external services, shared by the whole process.
//!
//! Invariant: there is at most one cached client for each site. It is replaced when it is requested with different
//! options.

use crate::kafka::Kafka;
use crate::objects::files::Files;
use crate::objects::s3::S3;
use crate::redis::Redis;
use atoll_model::{Result, Site};
use atoll_ports::broker::Broker;
use atoll_ports::objects::ObjectStore;
use atoll_ports::services::{CacheServer, Services};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;

type ClientCache<T> = Mutex<Vec<(Site, Arc<T>)>>;

/// Caches Kafka, Redis and S3 clients, and provides file storage for blobs that have no site.
pub struct Clients {
    files: PathBuf,
    brokers: ClientCache<Kafka>,
    caches: ClientCache<Redis>,
    buckets: ClientCache<S3>,
}

impl Clients {
    /// Creates an empty client cache. Blobs without a site are stored in the directory `files`.
    pub fn new(files: PathBuf) -> Self {
        Clients { files, brokers: Mutex::default(), caches: Mutex::default(), buckets: Mutex::default() }
    }
}

fn get_or_open<T>(cache: &ClientCache<T>, site: &Site, open_client: fn(&Site) -> Result<T>) -> Result<Arc<T>> {
    let mut cache = cache.lock();
    if let Some((_, client)) = cache.iter().find(|(cached_site, _)| cached_site == site) {
        return Ok(client.clone());
    }
    let client = Arc::new(open_client(site)?);
    cache.retain(|(cached_site, _)| cached_site.id != site.id);
    cache.push((site.clone(), client.clone()));
    Ok(client)
}

impl Services for Clients {
    fn objects(&self, site: Option<&Site>) -> Result<Arc<dyn ObjectStore>> {
        let Some(site) = site else { return Ok(Arc::new(Files::new(&self.files))) };
        Ok(get_or_open(&self.buckets, site, S3::open)?)
    }

    fn broker(&self, site: &Site) -> Result<Arc<dyn Broker>> {
        Ok(get_or_open(&self.brokers, site, Kafka::open)?)
    }

    fn cache(&self, site: &Site) -> Result<Arc<dyn CacheServer>> {
        Ok(get_or_open(&self.caches, site, Redis::open)?)
    }

    fn retain(&self, sites: &[&Site]) {
        self.brokers.lock().retain(|(site, _)| sites.contains(&site));
        self.caches.lock().retain(|(site, _)| sites.contains(&site));
        self.buckets.lock().retain(|(site, _)| sites.contains(&site));
    }
}
