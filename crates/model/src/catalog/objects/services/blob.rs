//! Blobs: documents, images, videos and other content that is too large for a row.
//!
//! A blob consists of an object, which holds the content, and a row in the metadata table.
//!
//! Invariants: a blob's ID is the digest of its content, so a blob is immutable. The row is written after the object
//! and deleted before it, so every blob that has a row also has its content.

/// The name of the blob metadata table. Other tables reference blobs by its primary key.
pub const BLOBS_TABLE: &str = "atoll.blobs";

/// The metadata of a blob, as stored in its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    /// The SHA-256 digest of the content, in hexadecimal.
    pub id: String,
    /// The size in bytes.
    pub bytes: u64,
    /// The HTTP media type, such as `image/png`.
    pub media_type: String,
    /// The name of the object that holds the content.
    pub object: String,
    /// The site that stores the object, or `None` for a local file.
    pub site: Option<String>,
}
