//! Uploads the files of a directory as blobs, and writes a row with each file's name.
//!
//! Invariant: a row is written only after its file has been stored. Repeating the load updates the row with the new
//! blob.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use atoll_http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use atoll_http::{Body, Connection, Request};

use serde::Deserialize;
use tokio::io::AsyncReadExt as _;

use super::error::LoadCommandError;
use super::layout::TableColumn;
use atoll_cli::client::{Target, quote_ident, quote_literal};
use atoll_cli::term;

/// Number of bytes read from a file at a time.
const READ_CHUNK_BYTES: usize = 256 << 10;

/// Number of rows per INSERT.
const INSERT_BATCH_ROWS: usize = 500;

/// The timeout for reading the server's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Media types by file extension.
const MEDIA_TYPES: [(&str, &str); 22] = [
    ("txt", "text/plain; charset=utf-8"),
    ("md", "text/markdown; charset=utf-8"),
    ("csv", "text/csv; charset=utf-8"),
    ("html", "text/html; charset=utf-8"),
    ("json", "application/json"),
    ("xml", "application/xml"),
    ("pdf", "application/pdf"),
    ("png", "image/png"),
    ("jpg", "image/jpeg"),
    ("jpeg", "image/jpeg"),
    ("gif", "image/gif"),
    ("webp", "image/webp"),
    ("avif", "image/avif"),
    ("svg", "image/svg+xml"),
    ("mp3", "audio/mpeg"),
    ("ogg", "audio/ogg"),
    ("wav", "audio/wav"),
    ("mp4", "video/mp4"),
    ("webm", "video/webm"),
    ("mkv", "video/x-matroska"),
    ("flv", "video/x-flv"),
    ("zip", "application/zip"),
];

/// A client for the server's blob upload route.
pub(super) struct BlobUploader {
    /// Host and port.
    address: String,
    /// The value of the `Authorization` header.
    credentials: String,
}

impl BlobUploader {
    /// Creates a client for `url` that authenticates as the user of the connection string.
    pub(super) fn new(url: &str, target: &Target) -> Result<Self, LoadCommandError> {
        let rest = url.strip_prefix("http://").map(|rest| rest.trim_end_matches('/'));
        let Some(address) = rest.filter(|rest| !rest.is_empty() && !rest.contains('/')) else {
            return Err(LoadCommandError::Message(format!("invalid blob upload URL {url}, expected http://HOST:PORT")));
        };
        let address = if address.contains(':') { address.to_owned() } else { format!("{address}:80") };
        let user_and_password = [target.user().as_bytes(), b":", target.password().unwrap_or_default()].concat();
        let credentials = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(user_and_password));
        Ok(BlobUploader { address, credentials })
    }

    /// Uploads a file and returns the blob's ID.
    async fn upload(&self, file: &Path) -> Result<String, LoadCommandError> {
        let file_error = |e: std::io::Error| LoadCommandError::File(file.display().to_string(), e);
        let upload_error =
            |reason: &dyn std::fmt::Display| LoadCommandError::Message(format!("{}: {reason}", file.display()));
        let opened = tokio::fs::File::open(file).await.map_err(file_error)?;
        let length = opened.metadata().await.map_err(file_error)?.len();
        let pieces = stream::try_unfold(opened, |mut file| async move {
            let mut piece = Vec::with_capacity(READ_CHUNK_BYTES);
            let read = (&mut file).take(READ_CHUNK_BYTES as u64).read_to_end(&mut piece).await?;
            Ok::<_, std::io::Error>((read > 0).then(|| (Bytes::from(piece), file)))
        });
        let request = Request::post("/blobs")
            .header(CONTENT_LENGTH, length)
            .header(CONTENT_TYPE, media_type(file))
            .header(AUTHORIZATION, &self.credentials);
        let connection = Connection::open(&self.address).await;
        let mut connection = connection.map_err(|e| {
            upload_error(&format!("could not connect to {}: {e} (set the server with --http-url)", self.address))
        })?;
        let response = connection.send(request, Body::stream(pieces)).await.map_err(|e| upload_error(&e))?;
        let is_stored = response.status().is_success();
        let body = tokio::time::timeout(RESPONSE_TIMEOUT, atoll_http::read(response, MAX_RESPONSE_BYTES)).await;
        let body = body
            .map_err(|_| upload_error(&"timed out waiting for the server's response"))?
            .map_err(|e| upload_error(&e))?
            .into_body();
        let response: UploadResponse = serde_json::from_slice(&body).map_err(|e| upload_error(&e))?;
        match response.id.filter(|_| is_stored) {
            Some(id) => Ok(id),
            None => Err(upload_error(&response.message.as_deref().unwrap_or("upload was rejected"))),
        }
    }
}

/// The server's response: a blob ID or an error message.
#[derive(Deserialize)]
struct UploadResponse {
    id: Option<String>,
    message: Option<String>,
}

fn media_type(file: &Path) -> &'static str {
    let extension = file.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let entry = MEDIA_TYPES.iter().find(|(entry, _)| *entry == extension);
    entry.map_or("application/octet-stream", |(_, media_type)| media_type)
}

/// Uploads all files in a directory, `jobs` at a time, and writes their names and blob IDs to the first two columns.
pub(super) async fn load(
    directory: &Path,
    uploader: &BlobUploader,
    target: &Target,
    (table, columns): (&str, &[TableColumn]),
    jobs: usize,
) -> Result<(), LoadCommandError> {
    let [name, blob, ..] = columns else {
        return Err(LoadCommandError::Message(format!(
            "table {table} must have two columns, for the file name and the blob"
        )));
    };
    let name = quote_ident(&name.name);
    let blob = quote_ident(&blob.name);
    let files = list_files(directory)?;
    if files.is_empty() {
        return Err(LoadCommandError::Message(format!("{}: no files found", directory.display())));
    }
    let mut client = target.connect().await?;
    let insert = format!("INSERT INTO {table} ({name}, {blob})");
    let on_conflict = format!("ON CONFLICT ({name}) DO UPDATE SET {blob} = excluded.{blob}");
    // Check that the first column is unique before uploading anything.
    client.query(&format!("{insert} SELECT NULL, NULL WHERE false {on_conflict}")).await?;
    let uploads = stream::iter(&files).map(|file| async move {
        let relative_name = file.strip_prefix(directory).unwrap_or(file).to_str();
        let relative_name = relative_name
            .ok_or_else(|| LoadCommandError::Message(format!("{}: file name is not valid UTF-8", file.display())))?;
        Ok::<_, LoadCommandError>((relative_name.to_owned(), uploader.upload(file).await?))
    });
    let mut chunks = std::pin::pin!(uploads.buffered(jobs).try_chunks(INSERT_BATCH_ROWS));
    let mut count = 0;
    while let Some(chunk) = chunks.next().await {
        let (rows, failure) = match chunk {
            Ok(rows) => (rows, None),
            Err(stream::TryChunksError(rows, failure)) => (rows, Some(failure)),
        };
        if !rows.is_empty() {
            let values = rows.iter().map(|(name, id)| format!("({}, {})", quote_literal(name), quote_literal(id)));
            let values = values.collect::<Vec<_>>().join(", ");
            client.query(&format!("{insert} VALUES {values} {on_conflict}")).await?;
            count += rows.len() as u64;
        }
        if let Some(failure) = failure {
            if count > 0 {
                term::eprint_line(format_args!(
                    "{} files were uploaded; run the command again to continue",
                    term::thousands(count)
                ));
            }
            return Err(failure);
        }
    }
    client.close().await;
    term::eprint_line(format_args!("{}: {}", directory.display(), super::progress::counted(count, "file")));
    Ok(())
}

/// Lists the files under a directory recursively, sorted and without hidden ones. Symbolic links to directories are not
/// followed, because they may form a cycle.
fn list_files(directory: &Path) -> Result<Vec<PathBuf>, LoadCommandError> {
    let mut files = vec![];
    let mut pending_dirs = vec![directory.to_owned()];
    while let Some(directory) = pending_dirs.pop() {
        let unreadable = |e| LoadCommandError::File(directory.display().to_string(), e);
        for entry in std::fs::read_dir(&directory).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = entry.path();
            if entry.file_name().to_string_lossy().starts_with('.') {
                continue;
            }
            if entry.file_type().map_err(unreadable)?.is_dir() {
                pending_dirs.push(path);
            } else if path.is_file() {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infers_media_type_from_extension() {
        let type_of = |name: &str| media_type(Path::new(name));
        assert_eq!(
            (type_of("a/B.PNG"), type_of("film.mp4"), type_of("x"), type_of("x.what")),
            ("image/png", "video/mp4", "application/octet-stream", "application/octet-stream")
        );
    }

    #[test]
    fn upload_url_must_be_a_plain_http_host() -> Result<(), LoadCommandError> {
        let target = Target::parse("postgres://ann:secret@127.0.0.1/atoll")?;
        let uploader = BlobUploader::new("http://example.com/", &target)?;
        assert_eq!(
            (uploader.address.as_str(), uploader.credentials.as_str()),
            ("example.com:80", "Basic YW5uOnNlY3JldA==")
        );
        for invalid in ["https://example.com", "example.com", "http://example.com/blobs", "http://"] {
            assert!(BlobUploader::new(invalid, &target).is_err(), "{invalid}");
        }
        Ok(())
    }
}
