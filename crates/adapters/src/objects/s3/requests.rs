//! Uploads and deletions, which are signed and retried here because the library's requests do not suit all stores.
//!
//! A bucket with Object Lock requires a checksum on each upload. The library only offers `x-amz-checksum-*`, which many
//! stores reject, so uploads have the older `Content-MD5`. By default the library deletes with `DeleteObjects`, which
//! some stores do not implement.

use super::failure::S3Failure;
use super::{MAX_RETRIES, S3};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::ETAG;
use hyper::{Method, Request, StatusCode};
use md5::{Digest as _, Md5};
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpRequestBody, HttpResponse, HttpService as _};
use object_store::multipart::PartId;
use object_store::path::Path;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::sync::atomic::Ordering;
use std::time::Duration;

const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// The characters that are percent-encoded in a signed query string.
const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

impl S3 {
    /// Uploads a whole object.
    pub(super) async fn put(&self, path: &Path, bytes: Bytes) -> Result<(), S3Failure> {
        self.upload(&self.options.object_url(path.as_ref()), bytes).await.map(drop)
    }

    /// Uploads a part of a multipart upload. Parts are numbered from 1.
    pub(super) async fn put_part(
        &self,
        path: &Path,
        upload: &str,
        number: usize,
        bytes: Bytes,
    ) -> Result<PartId, S3Failure> {
        let object = self.options.object_url(path.as_ref());
        let url = format!("{object}?partNumber={number}&uploadId={}", utf8_percent_encode(upload, QUERY_ESCAPES));
        let response = self.upload(&url, bytes).await?;
        match response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()) {
            Some(tag) => Ok(PartId { content_id: tag.to_owned() }),
            None => Err(S3Failure::Transport("the response has no ETag".to_owned())),
        }
    }

    /// Deletes an object. The request names no version, so a bucket with Object Lock accepts it and hides the object.
    pub(super) async fn delete(&self, name: &str) -> Result<(), S3Failure> {
        self.send(Method::DELETE, &self.options.object_url(name), Bytes::new(), None).await.map(drop)
    }

    async fn upload(&self, url: &str, bytes: Bytes) -> Result<HttpResponse, S3Failure> {
        if !self.rejects_checksums.load(Ordering::Relaxed) {
            let checksum = STANDARD.encode(Md5::digest(&bytes));
            match self.send(Method::PUT, url, bytes.clone(), Some(checksum.as_str())).await {
                Err(failure) if failure.has_status(StatusCode::NOT_IMPLEMENTED) => {}
                result => return result,
            }
        }
        let response = self.send(Method::PUT, url, bytes, None).await?;
        self.rejects_checksums.store(true, Ordering::Relaxed);
        Ok(response)
    }

    /// Sends an idempotent request, and repeats it after transient failures.
    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
        checksum: Option<&str>,
    ) -> Result<HttpResponse, S3Failure> {
        let mut retries = 0;
        loop {
            match self.send_once(method.clone(), url, body.clone(), checksum).await {
                Err(failure) if failure.is_transient() && retries < MAX_RETRIES => {}
                result => return result,
            }
            tokio::time::sleep(FIRST_BACKOFF * (1_u32 << retries)).await;
            retries += 1;
        }
    }

    async fn send_once(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
        checksum: Option<&str>,
    ) -> Result<HttpResponse, S3Failure> {
        let credential = self.objects.credentials().get_credential().await.map_err(|e| S3Failure::from_error(&e))?;
        let mut request = Request::builder().method(method).uri(url);
        // Amazon S3 requires the signature to cover this header.
        if let Some(checksum) = checksum {
            request = request.header("content-md5", checksum);
        }
        let mut request = request.body(HttpRequestBody::from(body)).map_err(|e| S3Failure::from_error(&e))?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.options.region);
        authorizer.try_authorize(&mut request, None).map_err(|e| S3Failure::from_error(&e))?;
        self.transport.call(request).await.map_err(|e| S3Failure::from_error(&e))
    }
}
