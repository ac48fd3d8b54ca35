//! Streaming upload and download of blobs.
//!
//! Invariants: a blob's row is written only after its bytes are stored, so an acknowledged blob is durable. Only a few
//! chunks of a blob are in memory at a time, regardless of its size. Cross-origin uploads are accepted only from
//! allowed origins.

use super::error::HttpError;
use super::query::QueryRunner;
use super::{body, cors};
use crate::client::Client;
use crate::login::Login;
use atoll_model::{
    BLOBS_TABLE, BOOTSTRAP_ROLE, Blob, Catalog, Error, ErrorKind, Outcome, Privileges, Result, Securable, Site,
};
use atoll_ports::objects::ObjectBytes;
use atoll_ports::session::{Database, ObjectStoreRef, Startup};
use atoll_ports::task;
use axum::Json;
use axum::body::{Body, BodyDataStream};
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use utoipa::ToSchema;

/// Maximum size of a blob, in bytes.
const MAX_BLOB_BYTES: u64 = 64 << 30;

/// Timeout for receiving the next chunk of an upload.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Limits concurrent uploads, because each may buffer one part for the object store. Further uploads wait.
static UPLOAD_PERMITS: Semaphore = Semaphore::const_new(32);

/// Maximum length of a media type, in bytes.
const MAX_MEDIA_TYPE_BYTES: usize = 255;

/// A stored blob.
#[derive(Serialize, ToSchema)]
pub(super) struct BlobAnswer {
    /// The SHA-256 digest of the content. Other rows use it to refer to the blob.
    id: String,
    /// The size in bytes.
    bytes: u64,
    /// The media type of the content.
    #[schema(example = "image/png")]
    media_type: String,
}

/// Uploads a blob.
#[utoipa::path(post, path = "/blobs", request_body(content = Vec<u8>, content_type = "application/octet-stream"), responses(
    (status = 201, description = "The blob was stored, or already existed", body = BlobAnswer),
    (status = "4XX", description = "The request is invalid", body = super::error::ErrorAnswer),
    (status = "5XX", description = "The blob could not be stored", body = super::error::ErrorAnswer),
), security((), ("basic" = []), ("bearer" = [])))]
pub(super) async fn add(
    State(queries): State<Arc<QueryRunner>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Response, HttpError> {
    let login = queries.authenticator.login(&*database, &client, request.headers(), request.uri()).await?;
    let user = login.role.as_str();
    check_privileges(&database.catalog(), user, Privileges::INSERT)
        .inspect_err(|error| database.record_denied_request(user, client.address, "POST /blobs", error))?;
    if !cors::is_allowed(&request) {
        check_origin(request.headers())?;
    }
    let media_type = media_type(request.headers())?;
    if body::content_length(&request) > MAX_BLOB_BYTES {
        return Err(HttpError::with_status(StatusCode::PAYLOAD_TOO_LARGE, too_large()));
    }
    let _permit = UPLOAD_PERMITS.acquire().await.map_err(|_| Error::internal("blob upload semaphore is closed"))?;
    let site = database.catalog().services().object_store().cloned();
    let store = database.objects(ObjectStoreRef::Site(site.as_ref()))?;
    let object = random_object_name()?;
    let (chunks, digest) = hash_body(request.into_body().into_data_stream());
    store.write(&object, chunks).await?;
    let (id, bytes) = digest.await.map_err(|_| Error::internal("blob upload finished without a digest"))?;
    let blob = Blob { id, bytes, media_type, object, site: site.as_ref().map(|site| site.name.clone()) };
    let startup = queries.startup(&login, Some(BOOTSTRAP_ROLE.to_owned()));
    // Run in a separate task, so that a client disconnect cannot interrupt the row write or the cleanup.
    let insert_result = task::spawn(async move {
        let insert_result = insert_blob_row(&*database, startup, &blob, site.as_ref()).await;
        // If the commit outcome is unknown, keep the object. The background cleanup removes it later if no row refers
        // to it.
        let is_outcome_unknown = insert_result.as_ref().is_err_and(|error| error.outcome() == Outcome::Indeterminate);
        if !matches!(insert_result, Ok(None)) && !is_outcome_unknown {
            let _ = store.remove(&blob.object).await;
        }
        insert_result.map(|existing| existing.unwrap_or(blob))
    });
    let Blob { id, bytes, media_type, .. } = insert_result.await.map_err(task::TaskError::into_error)??;
    let location = [(header::LOCATION, format!("/blobs/{id}"))];
    Ok((StatusCode::CREATED, location, Json(BlobAnswer { id, bytes, media_type })).into_response())
}

/// Inserts the row for a blob whose bytes are already stored. If a blob with the same ID exists, returns that blob
/// instead. If the existing blob's bytes have been lost, replaces its row.
async fn insert_blob_row(
    database: &dyn Database,
    startup: Startup,
    blob: &Blob,
    site: Option<&Site>,
) -> Result<Option<Blob>> {
    let mut session = database.connect(startup).await?;
    let mut insert_result = session.add_blob(blob, site, None).await;
    if let Ok(Some(existing)) = &insert_result
        && is_lost(database, existing).await
    {
        insert_result = session.add_blob(blob, site, Some(existing)).await;
    }
    let sync_result = session.sync(insert_result.is_err()).await;
    insert_result.and_then(|existing| sync_result.map(|()| existing))
}

async fn is_lost(database: &dyn Database, blob: &Blob) -> bool {
    let first = async {
        database.objects(ObjectStoreRef::Blob(blob))?.read(&blob.object, 0..blob.bytes.min(1)).await.map(drop)
    };
    matches!(first.await, Err(error) if matches!(error.kind(), ErrorKind::NoRow | ErrorKind::Io | ErrorKind::DataCorrupted | ErrorKind::UndefinedObject))
}

/// Returns the error for a valid path that leads to no blob.
pub(super) fn no_such_blob() -> HttpError {
    HttpError::with_status(StatusCode::NOT_FOUND, Error::new(ErrorKind::UndefinedObject, "blob does not exist"))
}

/// Downloads a blob.
#[utoipa::path(get, path = "/blobs/{id}", params(("id" = String, Path, description = "The blob ID")), responses(
    (status = 200, description = "The content of the blob", body = Vec<u8>, content_type = "application/octet-stream"),
    (status = 206, description = "The requested byte range"),
    (status = 404, description = "The blob does not exist", body = super::error::ErrorAnswer),
), security((), ("basic" = []), ("bearer" = [])))]
pub(super) async fn get(
    State(queries): State<Arc<QueryRunner>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, HttpError> {
    let login = queries.authenticator.login(&*database, &client, request.headers(), request.uri()).await?;
    let user = login.role.as_str();
    check_privileges(&database.catalog(), user, Privileges::SELECT)
        .inspect_err(|error| database.record_denied_request(user, client.address, "GET /blobs/{id}", error))?;
    let blob = find(&queries, &*database, &login, &id).await?.ok_or_else(no_such_blob)?;
    // Blobs are immutable, so clients can cache them indefinitely.
    respond(&*database, request.method(), request.headers(), &blob, "private, max-age=31536000, immutable").await
}

/// Looks up a blob by ID. The caller must have checked the user's privileges.
pub(super) async fn find(
    queries: &QueryRunner,
    database: &dyn Database,
    login: &Login,
    id: &str,
) -> Result<Option<Blob>> {
    let mut session = database.connect(queries.startup(login, Some(BOOTSTRAP_ROLE.to_owned()))).await?;
    let found = session.find_blob(id).await;
    session.sync(found.is_err()).await?;
    found
}

pub(super) fn check_privileges(catalog: &Catalog, user: &str, required: Privileges) -> Result<()> {
    let is_allowed = match catalog.table(BLOBS_TABLE) {
        Some(table) => catalog.security().privileges_of(user, Securable::Relation(table.id)).contains(required),
        None => catalog.roles().is_superuser(user),
    };
    if is_allowed {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied for blobs")
        .hint("GRANT INSERT, SELECT, REFERENCES ON atoll.blobs TO …"))
}

/// Rejects cross-origin uploads. Browsers can send these without a preflight request, but they include an `Origin`
/// header.
fn check_origin(headers: &HeaderMap) -> Result<()> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let Some(origin) = text(header::ORIGIN) else { return Ok(()) };
    let host = text(header::HOST).unwrap_or_default();
    if origin.split_once("://").is_some_and(|(_, from)| from.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InsufficientPrivilege, format!("blob uploads from origin {origin} are not allowed"))
        .hint("Add the origin to the cors_origins setting."))
}

fn media_type(headers: &HeaderMap) -> Result<String> {
    if headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Error::unsupported("Content-Encoding is not supported for blobs")
            .hint("Omit the Content-Encoding header. A compressed file can be uploaded as an ordinary blob."));
    }
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default().trim();
    if content_type.to_ascii_lowercase().starts_with("multipart/") {
        return Err(Error::unsupported("multipart uploads are not supported")
            .hint("Send the file as the request body: curl --data-binary @FILE -H 'Content-Type: image/png' …"));
    }
    // curl sends the form type by default when no Content-Type is specified.
    if content_type.is_empty() || content_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        return Ok("application/octet-stream".to_owned());
    }
    let (kind, rest) = content_type.split_once('/').unwrap_or_default();
    let is_word = |text: &str| !text.is_empty() && !text.contains([',', '/', ' ', ';']);
    if content_type.len() > MAX_MEDIA_TYPE_BYTES
        || !is_word(kind)
        || !is_word(rest.split(';').next().unwrap_or_default().trim())
    {
        return Err(Error::new(ErrorKind::InvalidText, format!("invalid media type \"{content_type}\"")));
    }
    Ok(content_type.to_owned())
}

fn random_object_name() -> Result<String> {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::internal("could not generate random bytes"))?;
    Ok(hexadecimal(&bytes))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Wraps a request body in a stream that hashes it. The receiver yields the SHA-256 digest and the size once the stream
/// ends.
fn hash_body(body: BodyDataStream) -> (ObjectBytes, tokio::sync::oneshot::Receiver<(String, u64)>) {
    let (digest_tx, digest_rx) = tokio::sync::oneshot::channel();
    let state = (body, Context::new(&SHA256), 0_u64, Some(digest_tx));
    let chunks = stream::try_unfold(state, |(mut body, mut context, mut count, mut digest_tx)| async move {
        let next =
            timeout(CHUNK_TIMEOUT, body.next()).await.map_err(|_| body_read_error(&"timed out waiting for data"))?;
        match next {
            Some(chunk) => {
                let chunk = chunk.map_err(|e| body_read_error(&e))?;
                context.update(&chunk);
                count += chunk.len() as u64;
                if count > MAX_BLOB_BYTES {
                    return Err(too_large());
                }
                Ok(Some((chunk, (body, context, count, digest_tx))))
            }
            None => {
                if let Some(digest_tx) = digest_tx.take() {
                    let _ = digest_tx.send((hexadecimal(context.finish().as_ref()), count));
                }
                Ok(None)
            }
        }
    });
    (chunks.boxed(), digest_rx)
}

fn too_large() -> Error {
    Error::new(ErrorKind::ProgramLimit, format!("blob exceeds the limit of {MAX_BLOB_BYTES} bytes"))
}

fn body_read_error(cause: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::ProtocolViolation, format!("could not read request body: {cause}"))
}

/// Builds the response for a blob, honoring range and conditional headers.
pub(super) async fn respond(
    database: &dyn Database,
    method: &Method,
    headers: &HeaderMap,
    blob: &Blob,
    cache_control: &'static str,
) -> Result<Response, HttpError> {
    let tag = format!("\"{}\"", blob.id);
    let matches_etag = |name| {
        let header_value = headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok())?;
        Some(header_value.split(',').any(|etag| etag.trim().trim_start_matches("W/") == tag || etag.trim() == "*"))
    };
    let mut response = Response::builder()
        .header(header::ETAG, &tag)
        .header(header::CACHE_CONTROL, cache_control)
        .header(header::ACCEPT_RANGES, "bytes")
        .header(header::CONTENT_TYPE, &blob.media_type)
        // Sandbox uploaded HTML, so that it cannot act with this server's origin.
        .header(
            header::CONTENT_SECURITY_POLICY,
            "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:",
        )
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    let to_result =
        |built: Result<Response, axum::http::Error>| built.map_err(|e| Error::internal(e.to_string()).into());
    if matches_etag(header::IF_NONE_MATCH) == Some(true) {
        return to_result(response.status(StatusCode::NOT_MODIFIED).body(Body::empty()));
    }
    let requested_range = headers.get(header::RANGE).filter(|_| matches_etag(header::IF_RANGE) != Some(false));
    let requested_range = requested_range.and_then(|value| parse_range(value.to_str().ok()?, blob.bytes));
    let range = match requested_range {
        Some(Some(range)) => {
            let content_range = format!("bytes {}-{}/{}", range.start, range.end - 1, blob.bytes);
            response = response.status(StatusCode::PARTIAL_CONTENT).header(header::CONTENT_RANGE, content_range);
            range
        }
        Some(None) => {
            let content_range = format!("bytes */{}", blob.bytes);
            let response =
                response.status(StatusCode::RANGE_NOT_SATISFIABLE).header(header::CONTENT_RANGE, content_range);
            return to_result(response.body(Body::empty()));
        }
        None => 0..blob.bytes,
    };
    response = response.header(header::CONTENT_LENGTH, range.end - range.start);
    if *method == Method::HEAD {
        return to_result(response.body(Body::empty()));
    }
    let bytes = database.objects(ObjectStoreRef::Blob(blob))?.read(&blob.object, range).await?;
    let bytes = bytes.inspect_err(|error| tracing::warn!(%error, "could not finish reading blob"));
    to_result(response.body(Body::from_stream(bytes)))
}

/// Parses a `Range` header for a blob of `bytes` bytes. Returns `None` if the header has several ranges or is
/// malformed, in which case the whole blob is sent. Returns `Some(None)` if the range is unsatisfiable.
fn parse_range(range_header: &str, bytes: u64) -> Option<Option<Range<u64>>> {
    let (from, to) = range_header.trim().strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let range = match (from.trim(), to.trim()) {
        ("", last) => bytes.saturating_sub(number(last)?)..bytes,
        (first, "") => number(first)?..bytes,
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            if last < first {
                return None;
            }
            first..last.saturating_add(1).min(bytes)
        }
    };
    Some((range.start < range.end).then_some(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_range_header() {
        assert_eq!(parse_range("bytes=0-3", 10), Some(Some(0..4)));
        assert_eq!(parse_range("bytes=8-30", 10), Some(Some(8..10)));
        assert_eq!(parse_range("bytes=-4", 10), Some(Some(6..10)));
        assert_eq!(parse_range("bytes=-40", 10), Some(Some(0..10)));
        assert_eq!(parse_range("bytes=4-", 10), Some(Some(4..10)));
        assert_eq!(parse_range("bytes=10-", 10), Some(None));
        assert_eq!(parse_range("bytes=-0", 10), Some(None));
        assert_eq!(parse_range("bytes=0-0", 0), Some(None));
        for all in ["bytes=3-1", "bytes=0-1,4-5", "bytes=x-2", "lines=1-2", "bytes=-", ""] {
            assert_eq!(parse_range(all, 10), None, "{all}");
        }
    }

    #[test]
    fn validates_media_type() {
        let parse = |content_type: &'static str| {
            let headers = [(header::CONTENT_TYPE, HeaderValue::from_static(content_type))].into_iter().collect();
            media_type(&headers).map_err(|e| e.kind())
        };
        assert_eq!(parse("image/png").as_deref(), Ok("image/png"));
        assert_eq!(parse("application/x-www-form-urlencoded").as_deref(), Ok("application/octet-stream"));
        assert_eq!(parse("multipart/form-data; boundary=x"), Err(ErrorKind::NotSupported));
        assert_eq!(parse("text/plain; charset=utf-8").as_deref(), Ok("text/plain; charset=utf-8"));
        for wrong in ["png", "/", "image/", "image/png, text/html"] {
            assert_eq!(parse(wrong), Err(ErrorKind::InvalidText), "{wrong}");
        }
    }
}
