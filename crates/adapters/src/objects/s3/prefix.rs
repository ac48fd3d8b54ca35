//! Maps the option `prefix` to keys. A prefix such as `/a` or `a/` has two readings: the *literal* keys `/a/name` and
//! `a//name`, and the *normalized* key `a/name`. S3 accepts all of them. MinIO rejects `a//name`, and stores `/a/name`
//! as `a/name` without listing it under `/a/`.
//!
//! Invariant: data that is listed under literal keys keeps them, so existing backups and blobs stay readable.

use super::S3;
use super::failure::S3Failure;
use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Result, Site, normalize_prefix};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use hyper::StatusCode;
use object_store::list::PaginatedListOptions;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The directory in which a repository has one object for each backup.
const BACKUPS: &str = "backups/";

/// The use of a bucket, which decides the keys under an unused prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Normalized keys, so that a restore finds them with any spelling.
    Backups,
    /// Literal keys where the store supports them, because the credentials need not permit listing.
    Blobs,
}

/// Creates the client of a bucket, without sending a request.
///
/// # Errors
/// `InvalidParameterValue` if an option is invalid.
pub fn open(site: &Site, contents: Contents) -> Result<Arc<dyn ObjectStore>> {
    let prefix = format!("{}/", site.options.get("prefix").map_or("", String::as_str));
    let literal = S3::open(site, prefix.clone())?;
    let normalized = normalize_prefix(&prefix);
    // The sweep of blobs must not reach the objects of other programs at the top of a bucket.
    if normalized == prefix || (contents == Contents::Blobs && normalized.is_empty()) {
        return Ok(Arc::new(literal));
    }
    Ok(Arc::new(AmbiguousPrefix { contents, literal, normalized: S3::open(site, normalized)?, chosen: Arc::default() }))
}

/// A bucket whose prefix has two readings.
#[derive(Clone)]
struct AmbiguousPrefix {
    contents: Contents,
    literal: S3,
    normalized: S3,
    chosen: Arc<OnceLock<S3>>,
}

impl AmbiguousPrefix {
    async fn client(&self) -> Result<&S3> {
        if let Some(client) = self.chosen.get() {
            return Ok(client);
        }
        Ok(match Box::pin(self.choose()).await? {
            Some(client) => self.chosen.get_or_init(|| client.clone()),
            None => &self.literal,
        })
    }

    /// Returns `None` if only later requests can tell whether the literal keys work.
    async fn choose(&self) -> Result<Option<&S3>> {
        let directory = if self.contents == Contents::Backups { BACKUPS } else { "" };
        let page = PaginatedListOptions { max_keys: Some(1), ..PaginatedListOptions::default() };
        match self.literal.list_page(directory, page).await.map_err(|e| S3Failure::from_error(&e)) {
            Ok(_) => {}
            Err(failure) if failure.has_code("XMinioInvalidObjectName") => return Ok(Some(&self.normalized)),
            Err(failure) if failure.has_code("XMinioInvalidResourceName") => return Ok(Some(&self.normalized)),
            Err(failure) if failure.has_status(StatusCode::FORBIDDEN) => {
                // A policy may permit only the normalized keys.
                let has_backups = self.contents == Contents::Backups;
                let is_permitted = has_backups && self.normalized.list(directory).try_next().await.is_ok();
                return Ok(is_permitted.then_some(&self.normalized));
            }
            Err(failure) => return Err(failure.into_check_error(&self.literal.site)),
        }
        if self.literal.list(directory).try_next().await?.is_some() {
            return Ok(Some(&self.literal));
        }
        Ok((self.contents == Contents::Backups || self.store_normalizes().await).then_some(&self.normalized))
    }

    /// Returns true if a literal key reads an object that is only listed under its normalized key.
    async fn store_normalizes(&self) -> bool {
        let Ok(Some(entry)) = self.normalized.list("").try_next().await else { return false };
        // An empty object is too short for the range.
        self.literal.read(&entry.name, 0..1).await.err().is_none_or(|error| error.kind() == ErrorKind::Io)
    }
}

#[dyn_async]
impl ObjectStore for AmbiguousPrefix {
    async fn check(&self) -> Result<()> {
        self.client().await?.check().await
    }

    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        self.client().await?.write(name, bytes).await
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        self.client().await?.read(name, range).await
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.client().await?.remove(name).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        stream::once(async move { this.client().await.map(|client| client.list(&prefix)) }).try_flatten().boxed()
    }
}
