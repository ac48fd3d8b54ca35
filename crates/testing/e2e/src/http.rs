//! A minimal HTTP client that returns response bodies as bytes.

use atoll_http::header::CONTENT_LENGTH;
use atoll_http::{Body, Connection, Request};
use std::io::{self};
use std::net::SocketAddr;
use std::time::Duration;

/// The time limit of a request, including its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The header lines, without the status line.
    pub headers: Vec<String>,
    /// The body.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let lines = self.headers.iter().filter_map(|line| line.split_once(": "));
        lines.filter(|(header_name, _)| header_name.eq_ignore_ascii_case(name)).map(|(_, value)| value).next()
    }

    /// Returns the value of a string field in a flat JSON object.
    pub fn field(&self, name: &str) -> Option<String> {
        let text = String::from_utf8_lossy(&self.body);
        let (_, rest) = text.split_once(&format!("\"{name}\":\""))?;
        Some(rest.split('"').next()?.to_owned())
    }
}

/// Sends a request and reads the complete response. `head` holds the method and path, followed by header lines.
///
/// # Errors
/// If the connection fails, times out or breaks.
pub fn request(address: SocketAddr, head: &[&str], body: &[u8]) -> io::Result<HttpResponse> {
    // The runtime gets a thread of its own, because some callers already run inside one.
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, exchange(address, head, body)).await? })
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

async fn exchange(address: SocketAddr, head: &[&str], body: &[u8]) -> io::Result<HttpResponse> {
    let invalid = || io::Error::other(format!("invalid request head {head:?}"));
    let (first, headers) = head.split_first().ok_or_else(invalid)?;
    let (method, path) = first.split_once(' ').ok_or_else(invalid)?;
    let mut request = Request::builder().method(method).uri(path);
    for line in headers {
        let (name, value) = line.split_once(':').ok_or_else(invalid)?;
        request = request.header(name, value.trim_start());
    }
    // A test can send a `Content-Length` header and never send the body.
    let has_content_length = request.headers_ref().is_some_and(|headers| headers.contains_key(CONTENT_LENGTH));
    let body = if has_content_length && body.is_empty() {
        Body::stream(futures::stream::pending())
    } else {
        Body::full(body.to_vec())
    };
    let response = Connection::open(&address.to_string()).await?.request(request, body, usize::MAX).await?;
    let headers =
        response.headers().iter().map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())));
    Ok(HttpResponse { status: response.status().as_u16(), headers: headers.collect(), body: response.body().to_vec() })
}
