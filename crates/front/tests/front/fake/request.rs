//! A minimal HTTP client.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use atoll_http::{Body, Connection, Request};
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// Sends one request with the given header lines. Returns the status and body.
pub async fn request(addr: SocketAddr, method: &str, path: &str, headers: &[&str], body: &str) -> (u16, String) {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers.iter().map(|line| line.split_once(':').unwrap()) {
        request = request.header(name, value.trim_start());
    }
    let mut connection = Connection::over(TcpStream::connect(addr).await.unwrap(), "localhost").await.unwrap();
    let response = connection.request(request, Body::full(body.to_owned()), usize::MAX).await.unwrap();
    (response.status().as_u16(), String::from_utf8(response.body().to_vec()).unwrap())
}
