//! Atoll's statements about HTTP endpoints and the consumers of topics.
//!
//! Invariant: a body is the text that was written, without its dollar quotes. It is not parsed, because it may contain
//! named parameters such as `:id`.

use crate::syntax::tree::{Name, QualifiedName};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub struct CreateEndpoint {
    pub name: EndpointName,
    pub or_replace: bool,
    /// The HTTP status of a successful response, from 200 to 299.
    pub status: Option<u16>,
    pub returns: EndpointResult,
    pub body: String,
}

/// `method 'path'`
#[derive(Clone, PartialEq, Debug)]
pub struct EndpointName {
    pub method: HttpMethod,
    pub path: SmolStr,
}

phrases! {
    HttpMethod {
        Get = "GET",
        Post = "POST",
        Put = "PUT",
        Patch = "PATCH",
        Delete = "DELETE",
    }
}

phrases! {
    EndpointResult {
        Row = "ROW",
        Rows = "ROWS",
        Blob = "BLOB",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateConsumer {
    pub name: Name,
    pub or_replace: bool,
    pub topic: QualifiedName,
    pub body: String,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ConsumerAction {
    /// Delivers the dead-lettered events again.
    Retry,
    /// Delivers all events of the topic again.
    Restart,
    /// `SEEK PARTITION partition TO offset, …`
    Seek(Vec<(u64, u64)>),
}
