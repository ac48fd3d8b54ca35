//! An HTTP connection to a local server. For `get` and `post`, a response with an error status fails the benchmark.

use atoll_http::{Body, Connection};
use bytes::Bytes;
use hyper::Request;
use hyper::http::request::Builder;
use hyper::http::response::Parts;

use crate::error::{BenchError, unexpected};

/// The value of the `Host` header.
pub const HOST: &str = "127.0.0.1";

/// An HTTP connection.
pub struct Http(Connection);

impl Http {
    pub async fn connect(port: u16) -> Result<Http, BenchError> {
        Ok(Http(Connection::open(&format!("{HOST}:{port}")).await?))
    }

    pub async fn get(&mut self, path: &str) -> Result<Bytes, BenchError> {
        self.request_ok(Request::get(path), String::new()).await
    }

    pub async fn post(&mut self, path: &str, body: &serde_json::Value) -> Result<Bytes, BenchError> {
        self.request_ok(Request::post(path).header("content-type", "application/json"), body.to_string()).await
    }

    /// Sends a request and returns the response, regardless of its status.
    pub async fn send(&mut self, head: Builder, body: String) -> Result<(Parts, Bytes), BenchError> {
        Ok(self.0.request(head.header("host", HOST), Body::full(body), usize::MAX).await?.into_parts())
    }

    async fn request_ok(&mut self, head: Builder, body: String) -> Result<Bytes, BenchError> {
        let (head, body) = self.send(head, body).await?;
        if head.status.is_success() {
            Ok(body)
        } else {
            Err(unexpected(format!("{}: {}", head.status, body.escape_ascii())))
        }
    }
}
