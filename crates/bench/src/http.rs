//! One HTTP connection to a server on this machine. To `get` and `post`, an answer that is no success ends the benchmark.

use atoll_http::{Body, Connection};
use bytes::Bytes;
use hyper::Request;
use hyper::http::request::Builder;
use hyper::http::response::Parts;

use super::{BenchError, wrong};

/// What requests call the server.
pub const HOST: &str = "127.0.0.1";

/// The connection.
pub struct Http(Connection);

impl Http {
    pub async fn connect(port: u16) -> Result<Http, BenchError> {
        Ok(Http(Connection::open(&format!("{HOST}:{port}")).await?))
    }

    pub async fn get(&mut self, path: &str) -> Result<Bytes, BenchError> {
        self.ask(Request::get(path), String::new()).await
    }

    pub async fn post(&mut self, path: &str, body: &serde_json::Value) -> Result<Bytes, BenchError> {
        self.ask(Request::post(path).header("content-type", "application/json"), body.to_string()).await
    }

    /// Any request, and whatever answers it.
    pub async fn send(&mut self, head: Builder, body: String) -> Result<(Parts, Bytes), BenchError> {
        Ok(self.0.request(head.header("host", HOST), Body::full(body), usize::MAX).await?.into_parts())
    }

    async fn ask(&mut self, head: Builder, body: String) -> Result<Bytes, BenchError> {
        let (head, body) = self.send(head, body).await?;
        if head.status.is_success() {
            Ok(body)
        } else {
            Err(wrong(format!("{}: {}", head.status, body.escape_ascii())))
        }
    }
}
