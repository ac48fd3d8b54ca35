//! TLS tests: negotiation by SSLRequest, direct TLS, and HTTPS.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "tls/client.rs"]
mod client;

use crate::fake::{Fake, FakeDatabase};
use crate::raw::{self, RawClient, V3, query, startup};
use atoll_front::{FrontConfig, FrontHandle, Process, Tls, always_available, serve};
use client::{CERTIFICATE, KEY, connect_tls};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

struct NoStatus;

#[atoll_macros::dyn_async]
impl Process for NoStatus {
    async fn status(&self) -> serde_json::Value {
        serde_json::json!({})
    }
}

async fn front() -> FrontHandle {
    let config = FrontConfig {
        sql_addr: "127.0.0.1:0".parse().unwrap(),
        http_addrs: vec!["127.0.0.1:0".parse().unwrap()],
        tls: Some(Tls::from_pem(CERTIFICATE, KEY).unwrap()),
        ..FrontConfig::default()
    };
    serve(config, always_available(Arc::new(FakeDatabase(Fake::new()))), Arc::new(NoStatus)).await.unwrap()
}

/// Logs in, runs a query, and checks that the response contains one of its rows.
async fn assert_query_succeeds(mut stream: TlsStream<TcpStream>) {
    stream
        .write_all(&[startup(V3, &[("user", "atoll")]), query("SELECT SERIES 3"), raw::message(b'X', &[])].concat())
        .await
        .unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    assert!(response.windows(5).any(|w| w == b"row 2"), "{response:?}");
}

#[tokio::test]
async fn negotiates_tls_with_ssl_request() {
    let front = front().await;
    let mut raw = RawClient::open(front.sql_addr()).await;
    raw.send(&[8i32.to_be_bytes(), 80_877_103i32.to_be_bytes()].concat()).await;
    assert_eq!(raw.stream.read_u8().await.unwrap(), b'S');
    assert_query_succeeds(connect_tls(raw.stream, None).await.unwrap()).await;
    // Plaintext sent together with the SSLRequest must not be treated as encrypted.
    let mut raw = RawClient::open(front.sql_addr()).await;
    let injected = startup(V3, &[("user", "atoll")]);
    raw.send(&[&8i32.to_be_bytes()[..], &80_877_103i32.to_be_bytes(), &injected].concat()).await;
    let mut rest = Vec::new();
    let _ = raw.stream.read_to_end(&mut rest).await;
    assert!(rest.is_empty(), "{rest:?}");
}

#[tokio::test]
async fn accepts_direct_tls() {
    let front = front().await;
    let stream = TcpStream::connect(front.sql_addr()).await.unwrap();
    assert_query_succeeds(connect_tls(stream, Some(b"postgresql")).await.unwrap()).await;
    // A client that offers a different ALPN protocol is rejected.
    let stream = TcpStream::connect(front.sql_addr()).await.unwrap();
    assert!(connect_tls(stream, Some(b"h2")).await.is_err());
}

#[tokio::test]
async fn serves_https() {
    let front = front().await;
    let stream = TcpStream::connect(front.http_addr()).await.unwrap();
    let mut stream = connect_tls(stream, None).await.unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

#[test]
fn rejects_invalid_certificate_or_key() {
    assert!(Tls::from_pem(b"", KEY).is_err());
    assert!(Tls::from_pem(CERTIFICATE, b"").is_err());
    assert!(Tls::from_pem(CERTIFICATE, CERTIFICATE).is_err());
}
