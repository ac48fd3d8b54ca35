//! The HTTP/1.1 client of Atoll's tools, log shipping, benchmarks and tests: one [`Connection`] on top of `hyper`.
//!
//! Invariant: a request is sent once and as given. There are no retries, redirects or proxies, and paths are not
//! normalized. Callers set their own timeouts.

use std::error::Error;
use std::io;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
pub use hyper::http::request::Builder;
pub use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The body of a request.
pub struct Body(UnsyncBoxBody<Bytes, io::Error>);

impl Body {
    /// A body that is already in memory.
    pub fn full(bytes: impl Into<Bytes>) -> Body {
        Body(Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync())
    }

    /// A body that is produced while it is sent. It is chunked unless the request has a `Content-Length` header.
    pub fn stream(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
        Body(StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync())
    }
}

/// A connection to one server. It closes when it and its last response are dropped.
pub struct Connection {
    sender: SendRequest<UnsyncBoxBody<Bytes, io::Error>>,
    /// The `Host` header of requests that have none.
    host: String,
}

impl Connection {
    /// Connects without TLS to `host:port`, or to port 80 of `host`.
    pub async fn open(authority: &str) -> io::Result<Connection> {
        let has_port = authority.contains(':') && !authority.ends_with(']');
        let address = if has_port { authority.to_owned() } else { format!("{authority}:80") };
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Connection::over(stream, authority).await
    }

    /// Uses an established stream, for example a TLS session, to the server named `authority`.
    pub async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        authority: &str,
    ) -> io::Result<Connection> {
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Connection { sender, host: authority.to_owned() })
    }

    /// Sends a request and waits for the head of the response.
    pub async fn send(&mut self, mut head: Builder, body: Body) -> io::Result<Response<Incoming>> {
        if head.headers_ref().is_some_and(|headers| !headers.contains_key(header::HOST)) {
            head = head.header(header::HOST, &self.host);
        }
        let request = head.body(body.0).map_err(io::Error::other)?;
        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Sends a request and reads the whole response, whose body may have at most `limit` bytes.
    pub async fn request(&mut self, head: Builder, body: Body, limit: usize) -> io::Result<Response<Bytes>> {
        read(self.send(head, body).await?, limit).await
    }
}

/// Reads the body of a response. Returns an error if it has more than `limit` bytes.
pub async fn read(response: Response<Incoming>, limit: usize) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, limit).collect().await.map_err(io::Error::other::<Box<dyn Error + Send + Sync>>)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
