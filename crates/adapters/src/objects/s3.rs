//! Objects in a bucket of an object store that speaks Amazon's S3.
//!
//! Invariant: whatever an object's size, one part of it is held in memory. A large object comes in parts, of which nothing can be seen until the last one is confirmed; the store removes what was
//! given up, or charges for it: `AbortIncompleteMultipartUpload` in the bucket's lifecycle takes what a crash leaves.

use crate::http::Origin;
use async_trait::async_trait;
use atoll_model::text::parse_in;
use atoll_model::{Error, ErrorKind, Result, Site, SqlType, Value, Zone};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, header};
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::fmt;
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;
use url::Url;

/// Bytes of a part: the least that stores take is 5 MiB, and none takes more than [`PARTS`].
const PART: usize = 8 << 20;
const PARTS: u16 = 10_000;

/// For how long a signed request is good, and an answer is waited for.
const GOOD: Duration = Duration::from_secs(900);
const PATIENCE: Duration = Duration::from_secs(60);

/// How often a request is made that fails for a reason that may pass, and the time before the second: it doubles.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(100);

/// Bytes of an answer that is read as a whole.
const ANSWER: usize = 4 << 20;

/// A bucket.
#[derive(Clone)]
pub struct S3 {
    /// The site's name, for errors.
    site: String,
    bucket: Bucket,
    credentials: Credentials,
    /// What stands before all names. Whatever else is in the bucket is not seen.
    prefix: String,
    origin: Origin,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3").field("bucket", &self.bucket.base_url().as_str()).finish_non_exhaustive()
    }
}

impl S3 {
    /// That of a site.
    ///
    /// # Errors
    /// `InvalidParameterValue` for options that cannot be.
    pub fn open(site: &Site) -> Result<S3> {
        let invalid = |why: String| {
            Error::new(ErrorKind::InvalidParameterValue, format!("site \"{}\", option \"url\": {why}", site.name))
                .hint("It is that of a bucket: https://host/bucket")
        };
        let option = |name: &str| site.options.get(name).map(String::as_str).unwrap_or_default();
        let mut url: Url = option("url").parse().map_err(|e| invalid(format!("{e}")))?;
        let origin = Origin::of(&url).map_err(invalid)?;
        url.set_query(None);
        let path = url.path().trim_end_matches('/').to_owned();
        let Some((before, name)) = path.rsplit_once('/').filter(|(_, name)| !name.is_empty()) else {
            return Err(invalid("it names no bucket".to_owned()));
        };
        url.set_path(before);
        let region = site.options.get("region").map_or("us-east-1", String::as_str).to_owned();
        let bucket = Bucket::new(url, UrlStyle::Path, name.to_owned(), region).map_err(|e| invalid(format!("{e}")))?;
        let credentials = Credentials::new(option("access_key"), option("secret_key"));
        let prefix = format!("{}/", option("prefix"));
        Ok(S3 { site: site.name.clone(), bucket, credentials, prefix, origin })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Makes a request, again and again while that may help. What is sent is the same each time.
    async fn ask(
        &self,
        method: &str,
        url: &Url,
        body: Bytes,
        range: Option<&Range<u64>>,
    ) -> Result<Response<Incoming>> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let answer = match timeout(PATIENCE, self.ask_once(method, url, body.clone(), range)).await {
                Ok(answer) => answer,
                Err(_) => Err(self.unavailable(&"it does not answer")),
            };
            let may_pass = match &answer {
                Ok(answer) => answer.status().is_server_error() || answer.status() == StatusCode::TOO_MANY_REQUESTS,
                Err(_) => true,
            };
            if !may_pass || attempt == ATTEMPTS {
                return self.checked(answer?).await;
            }
            tokio::time::sleep(PAUSE * 2_u32.pow(attempt - 1)).await;
        }
    }

    async fn ask_once(
        &self,
        method: &str,
        url: &Url,
        body: Bytes,
        range: Option<&Range<u64>>,
    ) -> Result<Response<Incoming>> {
        let mut request = Request::builder().method(method);
        if let Some(Range { start, end }) = range {
            request = request.header(header::RANGE, format!("bytes={start}-{}", end - 1));
        }
        self.origin.send(request, url, body).await.map_err(|e| self.unavailable(&e))
    }

    /// An answer that is no refusal.
    async fn checked(&self, answer: Response<Incoming>) -> Result<Response<Incoming>> {
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let text = text(answer).await.unwrap_or_default();
        let within = |tag: &str| {
            let (_, rest) = text.split_once(&format!("<{tag}>"))?;
            rest.split_once('<').map(|(inner, _)| inner.to_owned())
        };
        let code = within("Code").unwrap_or_else(|| status.to_string());
        Err(match (status, code.as_str()) {
            (StatusCode::RANGE_NOT_SATISFIABLE, _) => Error::new(ErrorKind::Io, "the object is too short"),
            (StatusCode::NOT_FOUND, "NoSuchKey") => Error::new(ErrorKind::NoRow, "there is no such object"),
            _ => {
                let error = self.unavailable(&code);
                match within("Message") {
                    Some(message) => error.detail(message),
                    None => error,
                }
            }
        })
    }

    fn unavailable(&self, why: &dyn fmt::Display) -> Error {
        Error::new(ErrorKind::SiteUnavailable, format!("object store \"{}\": {why}", self.site))
    }

    /// Brings an object in parts, the first of which is there.
    async fn write_parts(&self, name: &str, upload: &str, first: Bytes, mut bytes: ObjectBytes) -> Result<()> {
        let (mut tags, mut part) = (vec![], first);
        while !part.is_empty() {
            let number = u16::try_from(tags.len() + 1).ok().filter(|number| *number <= PARTS);
            let number = number.ok_or_else(|| {
                Error::new(ErrorKind::ProgramLimit, format!("more than {PARTS} parts of {PART} bytes"))
            })?;
            let url = self.bucket.upload_part(Some(&self.credentials), name, number, upload).sign(GOOD);
            let answer = self.ask("PUT", &url, part, None).await?;
            let tag = answer.headers().get(header::ETAG).and_then(|tag| tag.to_str().ok());
            tags.push(tag.ok_or_else(|| self.unavailable(&"it has confirmed a part without its ETag"))?.to_owned());
            part = next_part(&mut bytes).await?;
        }
        let whole = || {
            let tags = tags.iter().map(String::as_str);
            self.bucket.complete_multipart_upload(Some(&self.credentials), name, upload, tags)
        };
        let answer = self.ask("POST", &whole().sign(GOOD), whole().body().into(), None).await?;
        // This request alone may fail after its status was sent.
        let answer = text(answer).await.map_err(|e| self.unavailable(&e))?;
        if answer.contains("<Error>") {
            Err(self.unavailable(&"it could not put the parts together").detail(answer))
        } else {
            Ok(())
        }
    }
}

/// The next [`PART`] bytes, or what is left.
async fn next_part(bytes: &mut ObjectBytes) -> Result<Bytes> {
    let mut part = BytesMut::new();
    while part.len() < PART
        && let Some(piece) = bytes.try_next().await?
    {
        part.extend_from_slice(&piece);
    }
    Ok(part.freeze())
}

async fn text(answer: Response<Incoming>) -> std::result::Result<String, String> {
    use http_body_util::BodyExt as _;
    let body = http_body_util::Limited::new(answer.into_body(), ANSWER);
    let bytes = timeout(PATIENCE, body.collect()).await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
    String::from_utf8(bytes.to_bytes().into()).map_err(|e| e.to_string())
}

#[async_trait]
impl ObjectStore for S3 {
    async fn write(&self, name: &str, mut bytes: ObjectBytes) -> Result<()> {
        let name = &self.key(name);
        let first = next_part(&mut bytes).await?;
        if first.len() < PART {
            let url = self.bucket.put_object(Some(&self.credentials), name).sign(GOOD);
            return self.ask("PUT", &url, first, None).await.map(drop);
        }
        let url = self.bucket.create_multipart_upload(Some(&self.credentials), name).sign(GOOD);
        let answer = text(self.ask("POST", &url, Bytes::new(), None).await?).await.map_err(|e| self.unavailable(&e))?;
        let upload = CreateMultipartUpload::parse_response(&answer).map_err(|e| self.unavailable(&e))?;
        let done = self.write_parts(name, upload.upload_id(), first, bytes).await;
        if done.is_err() {
            let url = self.bucket.abort_multipart_upload(Some(&self.credentials), name, upload.upload_id()).sign(GOOD);
            let _ = self.ask("DELETE", &url, Bytes::new(), None).await;
        }
        done
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let key = self.key(name);
        let url = self.bucket.get_object(Some(&self.credentials), &key).sign(GOOD);
        let answer = self.ask("GET", &url, Bytes::new(), Some(&range)).await?;
        let this = self.clone();
        let pieces = http_body_util::BodyStream::new(answer.into_body());
        let pieces = pieces.try_filter_map(|frame| futures::future::ready(Ok(frame.into_data().ok())));
        Ok(pieces.map_err(move |e| this.unavailable(&e)).boxed())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        let key = self.key(name);
        let url = self.bucket.delete_object(Some(&self.credentials), &key).sign(GOOD);
        match self.ask("DELETE", &url, Bytes::new(), None).await {
            Err(error) if error.kind() != ErrorKind::NoRow => Err(error),
            _ => Ok(()),
        }
    }

    fn list(&self) -> BoxStream<'static, Result<ObjectEntry>> {
        let this = self.clone();
        // The token of the next page; `None`: there is none.
        stream::try_unfold(Some(None::<String>), move |page| {
            let this = this.clone();
            async move {
                let Some(token) = page else { return Ok(None) };
                let mut wanted = this.bucket.list_objects_v2(Some(&this.credentials));
                wanted.with_prefix(&*this.prefix);
                if let Some(token) = token {
                    wanted.with_continuation_token(token);
                }
                let answer = this.ask("GET", &wanted.sign(GOOD), Bytes::new(), None).await?;
                let answer = text(answer).await.map_err(|e| this.unavailable(&e))?;
                let page = ListObjectsV2::parse_response(&answer).map_err(|e| this.unavailable(&e))?;
                let entries = page.contents.into_iter().filter_map(|object| {
                    let name = object.key.strip_prefix(&this.prefix)?.to_owned();
                    let written = object.last_modified.as_deref().map_or(Ok(i64::MAX), moment);
                    Some(written.map(|written| ObjectEntry { name, written }))
                });
                let next = page.next_continuation_token.map(Some);
                Ok::<_, Error>(Some((stream::iter(entries.collect::<Vec<_>>()), next)))
            }
        })
        .try_flatten()
        .boxed()
    }
}

fn moment(text: &str) -> Result<i64> {
    match parse_in(&SqlType::TimestampTz(None), text, &Zone::UTC)? {
        Value::TimestampTz(moment) => Ok(moment),
        _ => Err(Error::internal("a moment that is none")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{SiteEngine, SiteId};

    fn site(url: &str) -> Site {
        let options = [("url", url), ("access_key", "a"), ("secret_key", "s")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Site { id: SiteId(7), name: "media".into(), engine: SiteEngine::S3, options }
    }

    #[test]
    fn a_bucket_is_the_last_part_of_its_url() -> Result<()> {
        let opened = S3::open(&site("http://127.0.0.1:9000/some/films/"))?;
        assert_eq!((opened.bucket.name(), opened.origin.port, opened.origin.tls.is_some()), ("films", 9000, false));
        assert_eq!(opened.bucket.base_url().as_str(), "http://127.0.0.1:9000/some/films/");
        assert_eq!(S3::open(&site("https://example.com/films"))?.origin.port, 443);
        for wrong in
            ["films", "http://example.com", "ftp://example.com/films", "https://example.com/f?sslrootcert=/none"]
        {
            assert_eq!(
                S3::open(&site(wrong)).err().map(|e| e.kind()),
                Some(ErrorKind::InvalidParameterValue),
                "{wrong}"
            );
        }
        Ok(())
    }

    #[test]
    fn times_are_read() -> Result<()> {
        assert_eq!(moment("1970-01-01T00:00:01.000Z")?, 1_000_000);
        Ok(())
    }
}
