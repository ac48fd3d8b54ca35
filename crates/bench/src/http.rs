//! One HTTP connection to a server on this machine. To `get` and `post`, an answer that is no success ends the benchmark.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::http::request::Builder;
use hyper::http::response::Parts;
use hyper_util::rt::TokioIo;

use super::{BenchError, wrong};

/// What requests call the server.
pub const HOST: &str = "127.0.0.1";

/// The connection.
pub struct Http(SendRequest<Full<Bytes>>);

impl Http {
    pub async fn connect(port: u16) -> Result<Http, BenchError> {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(wrong)?;
        tokio::spawn(connection);
        Ok(Http(sender))
    }

    pub async fn get(&mut self, path: &str) -> Result<Bytes, BenchError> {
        self.ask(Request::get(path), String::new()).await
    }

    pub async fn post(&mut self, path: &str, body: &serde_json::Value) -> Result<Bytes, BenchError> {
        self.ask(Request::post(path).header("content-type", "application/json"), body.to_string()).await
    }

    /// Any request, and whatever answers it.
    pub async fn send(&mut self, head: Builder, body: String) -> Result<(Parts, Bytes), BenchError> {
        let request = head.header("host", HOST).body(body.into()).map_err(wrong)?;
        self.0.ready().await.map_err(wrong)?;
        let (head, body) = self.0.send_request(request).await.map_err(wrong)?.into_parts();
        Ok((head, body.collect().await.map_err(wrong)?.to_bytes()))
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
