//! Objects in an S3-compatible bucket, accessed with the `object_store` crate.
//!
//! Invariants: the key of an object is the client's prefix and its name. An upload holds one part in memory, whatever
//! the size of the object, and is invisible until it is complete. A read returns exactly the requested bytes or an
//! error.

mod failure;
mod options;
mod prefix;
mod requests;
mod transport;

pub use prefix::{Contents, open};

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Site};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use bytes::{Bytes, BytesMut};
use failure::S3Failure;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore as _};
use object_store::multipart::MultipartStore as _;
use object_store::path::Path;
use object_store::{GetOptions, MultipartId, ObjectStore as _, RetryConfig};
use options::{Credentials, Options};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::timeout;
use transport::Transport;

/// The size of every part of a multipart upload but the last. Some stores reject parts of unequal sizes.
const PART_BYTES: usize = 8 << 20;
const MAX_PARTS: usize = 10_000;

/// The maximum number of retries after a transient failure.
const MAX_RETRIES: usize = 4;

/// A request is not retried after this time, because its signature expires after 15 minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);

/// The object that [`ObjectStore::check`] writes if it is not permitted to list the bucket.
const PROBE_OBJECT: &str = "atoll-check";

/// The client of a bucket. Clones share the connections and the credentials.
#[derive(Clone)]
struct S3 {
    /// The site's name, for errors.
    site: Arc<str>,
    options: Arc<Options>,
    /// The client used for individual objects. Its endpoint includes the prefix, because a [`Path`] cannot represent a
    /// prefix with empty segments, such as the one in `media//name`.
    objects: AmazonS3,
    /// The client used for listing. Its endpoint is the bucket itself.
    bucket: AmazonS3,
    transport: Transport,
    /// True once the store has accepted an upload only without its checksum.
    rejects_checksums: Arc<AtomicBool>,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3").field("bucket", &self.options.bucket_url).finish_non_exhaustive()
    }
}

impl S3 {
    fn open(site: &Site, prefix: String) -> Result<S3> {
        let options = Options::parse(site, prefix)?;
        let invalid = |cause: &dyn fmt::Display| {
            Error::new(ErrorKind::InvalidParameterValue, format!("could not open site \"{}\": {cause}", site.name))
        };
        let transport =
            Transport::new(options.root_certificates.as_deref(), options.timeout).map_err(|cause| invalid(&cause))?;
        let retry = RetryConfig { max_retries: MAX_RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        // In virtual-hosted style the library uses the endpoint unchanged and ignores the bucket name.
        let builder = AmazonS3Builder::new()
            .with_virtual_hosted_style_request(true)
            .with_bucket_name(&site.name)
            .with_region(&options.region)
            .with_retry(retry)
            .with_http_connector(transport.clone());
        // Without keys or an endpoint, the library would fall back to the metadata address of EC2.
        let builder = match &options.credentials {
            Credentials::Keys { access_key, secret_key, session_token } => {
                let builder = builder.with_access_key_id(access_key).with_secret_access_key(secret_key);
                match session_token {
                    Some(token) => builder.with_token(token),
                    None => builder,
                }
            }
            Credentials::Instance { metadata_endpoint } => builder.with_metadata_endpoint(metadata_endpoint),
        };
        let objects = builder.clone().with_endpoint(&options.objects_url).build().map_err(|e| invalid(&e))?;
        let builder = builder.with_endpoint(&options.bucket_url).with_credentials(objects.credentials().clone());
        let bucket = builder.build().map_err(|e| invalid(&e))?;
        Ok(S3 {
            site: site.name.as_str().into(),
            options: Arc::new(options),
            objects,
            bucket,
            transport,
            rejects_checksums: Arc::default(),
        })
    }

    fn error(&self, error: &object_store::Error) -> Error {
        S3Failure::from_error(error).into_error(&self.site)
    }

    /// Uploads `first` and the remaining parts, and completes the upload.
    async fn write_parts(&self, path: &Path, upload: &MultipartId, first: Bytes, mut parts: Parts) -> Result<()> {
        let mut uploaded = vec![];
        let mut part = first;
        while !part.is_empty() {
            if uploaded.len() == MAX_PARTS {
                let message = format!("object is larger than {MAX_PARTS} parts of {PART_BYTES} bytes");
                return Err(Error::new(ErrorKind::ProgramLimit, message));
            }
            let id = self.put_part(path, upload, uploaded.len() + 1, part).await;
            uploaded.push(id.map_err(|failure| failure.into_error(&self.site))?);
            part = parts.next_part().await?;
        }
        self.objects.complete_multipart(path, upload, uploaded).await.map(drop).map_err(|e| self.error(&e))
    }

    async fn list_page(&self, prefix: &str, page: PaginatedListOptions) -> object_store::Result<PaginatedListResult> {
        self.bucket.list_paginated(Some(&format!("{}{prefix}", self.options.prefix)), page).await
    }

    async fn check_access(&self) -> std::result::Result<(), S3Failure> {
        let page = PaginatedListOptions { max_keys: Some(1), ..PaginatedListOptions::default() };
        match self.list_page("", page).await.map_err(|e| S3Failure::from_error(&e)) {
            // Blobs work without the permission to list; only the removal of orphaned objects needs it.
            Err(failure) if failure.has_code("AccessDenied") => {
                self.put(&Path::from(PROBE_OBJECT), Bytes::new()).await?;
                // The credentials are valid. Leaving the empty object behind is harmless.
                let _ = self.delete(PROBE_OBJECT).await;
                Ok(())
            }
            result => result.map(drop),
        }
    }
}

#[dyn_async]
impl ObjectStore for S3 {
    async fn check(&self) -> Result<()> {
        let checked = timeout(self.options.timeout, self.check_access()).await;
        checked.unwrap_or_else(|_| Err(S3Failure::timeout())).map_err(|failure| failure.into_check_error(&self.site))
    }

    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        let path = object_path(name)?;
        let mut parts = Parts { bytes: bytes.fuse().boxed(), pending: Bytes::new() };
        let first = parts.next_part().await?;
        if first.len() < PART_BYTES {
            return self.put(&path, first).await.map_err(|failure| failure.into_error(&self.site));
        }
        let upload = self.objects.create_multipart(&path).await.map_err(|e| self.error(&e))?;
        let written = self.write_parts(&path, &upload, first, parts).await;
        if written.is_err() {
            // If this fails too, the bucket's lifecycle rule has to remove the parts.
            let _ = self.objects.abort_multipart(&path, &upload).await;
        }
        written
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let path = object_path(name)?;
        let request = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
        let response = self.objects.get_opts(&path, request).await.map_err(|e| self.error(&e))?;
        // The library accepts a response that ends at the end of the object, before the end of the range.
        if response.range != range {
            return Err(failure::too_short());
        }
        let download =
            Download { client: self.clone(), chunks: response.into_stream(), remaining: range.end - range.start };
        Ok(stream::try_unfold(download, Download::advance).boxed())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        match self.delete(name).await {
            Err(failure) if !failure.has_code("NoSuchKey") => Err(failure.into_error(&self.site)),
            _ => Ok(()),
        }
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let pages = stream::try_unfold(Some(PaginatedListOptions::default()), move |next| {
            let this = this.clone();
            let prefix = prefix.clone();
            async move {
                let Some(request) = next else { return Ok(None) };
                let page = this.list_page(&prefix, request).await.map_err(|e| this.error(&e))?;
                let mut entries = vec![];
                for object in page.result.objects {
                    if let Some(name) = transport::listed_key(&object.location).strip_prefix(&this.options.prefix) {
                        let written_at = object.last_modified.timestamp_micros();
                        entries.push(Ok::<_, Error>(ObjectEntry {
                            name: name.to_owned(),
                            bytes: object.size,
                            written_at,
                        }));
                    }
                }
                let token = page.page_token.filter(|token| !token.is_empty());
                let next = token.map(|token| PaginatedListOptions { page_token: Some(token), ..Default::default() });
                Ok::<_, Error>(Some((stream::iter(entries), next)))
            }
        });
        pages.try_flatten().boxed()
    }
}

fn object_path(name: &str) -> Result<Path> {
    // Unlike `Path::from`, parsing does not escape anything.
    Path::parse(name).map_err(|_| Error::new(ErrorKind::NoRow, format!("\"{name}\" is not a valid object name")))
}

/// Splits a byte stream into the parts of a multipart upload.
struct Parts {
    bytes: ObjectBytes,
    /// Bytes that were read from the stream and belong to later parts.
    pending: Bytes,
}

impl Parts {
    /// Returns exactly [`PART_BYTES`] bytes, or fewer at the end of the stream.
    async fn next_part(&mut self) -> Result<Bytes> {
        let mut part = BytesMut::new();
        while part.len() < PART_BYTES {
            if self.pending.is_empty() {
                let Some(chunk) = self.bytes.try_next().await? else { break };
                self.pending = chunk;
            }
            let length = self.pending.len().min(PART_BYTES - part.len());
            part.extend_from_slice(&self.pending.split_to(length));
        }
        Ok(part.freeze())
    }
}

/// The body of a read. The timeout applies to each chunk, so a download may take any time while it makes progress.
struct Download {
    client: S3,
    /// The library resumes this stream if the connection breaks.
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    remaining: u64,
}

impl Download {
    async fn advance(mut self) -> Result<Option<(Bytes, Download)>> {
        let Ok(next) = timeout(self.client.options.timeout, self.chunks.next()).await else {
            return Err(S3Failure::timeout().into_error(&self.client.site));
        };
        match next.transpose().map_err(|e| self.client.error(&e))? {
            Some(chunk) => {
                let too_long = || Error::new(ErrorKind::Io, "the object store sent more bytes than were requested");
                self.remaining = self.remaining.checked_sub(chunk.len() as u64).ok_or_else(too_long)?;
                Ok(Some((chunk, self)))
            }
            None if self.remaining > 0 => Err(failure::too_short()),
            None => Ok(None),
        }
    }
}
