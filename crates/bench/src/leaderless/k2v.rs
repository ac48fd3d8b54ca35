//! A minimal K2V client, with the AWS Signature Version 4 that K2V requires. All items share one partition key.

use atoll_model::clock;
use atoll_model::text::civil_from_days;
use base64::Engine as _;
use hyper::http::HeaderValue;
use hyper::http::response::Parts;
use hyper::{Method, Request, StatusCode};
use tokio_rustls::rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;

use crate::error::{BenchError, unexpected};
use crate::http::{HOST, Http};

pub const BUCKET: &str = "bench";
pub const REGION: &str = "garage";
const PARTITION: &str = "rows";
/// The header that identifies the versions that a read returned and a write replaces.
const TOKEN: &str = "x-garage-causality-token";

/// The credentials for signing requests.
#[derive(Clone)]
pub struct Key {
    pub id: String,
    pub secret: String,
}

/// A K2V connection.
pub struct Client {
    http: Http,
    key: Key,
}

impl Client {
    pub async fn connect(port: u16, key: Key) -> Result<Client, BenchError> {
        Ok(Client { http: Http::connect(port).await?, key })
    }

    /// Returns the causality token needed to replace an item, or `None` if the item does not exist.
    pub async fn token(&mut self, key: i32) -> Result<Option<HeaderValue>, BenchError> {
        let mut head = self.request(Method::GET, Some(key), None, String::new()).await?;
        Ok(head.headers.remove(TOKEN))
    }

    /// Writes an item. Without the item's causality token, Garage keeps the old value as a concurrent version (a
    /// sibling).
    pub async fn put(&mut self, key: i32, value: String, token: Option<HeaderValue>) -> Result<(), BenchError> {
        self.request(Method::PUT, Some(key), token, value).await.map(drop)
    }

    /// Inserts a batch of new items.
    pub async fn load(&mut self, items: impl Iterator<Item = (i32, String)>) -> Result<(), BenchError> {
        let item = |(key, value): (i32, String)| {
            let value = base64::engine::general_purpose::STANDARD.encode(value);
            serde_json::json!({ "pk": PARTITION, "sk": key.to_string(), "ct": null, "v": value })
        };
        self.request(Method::POST, None, None, items.map(item).collect::<serde_json::Value>().to_string())
            .await
            .map(drop)
    }

    /// Sends a signed request for an item, or for the bucket if `key` is `None`.
    async fn request(
        &mut self,
        method: Method,
        key: Option<i32>,
        token: Option<HeaderValue>,
        body: String,
    ) -> Result<Parts, BenchError> {
        let (path, query) = match key {
            Some(key) => (format!("/{BUCKET}/{PARTITION}"), format!("sort_key={key}")),
            None => (format!("/{BUCKET}"), String::new()),
        };
        let time = now();
        let content = hex(&sha256(body.as_bytes()));
        let signed_headers = "host;x-amz-content-sha256;x-amz-date";
        let headers = format!("host:{HOST}\nx-amz-content-sha256:{content}\nx-amz-date:{time}\n");
        let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{signed_headers}\n{content}");
        let scope = [&time[..8], REGION, "k2v", "aws4_request"];
        let secret = scope.iter().fold(format!("AWS4{}", self.key.secret).into_bytes(), |key, part| hmac(&key, part));
        let scope = scope.join("/");
        let string_to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex(&sha256(canonical.as_bytes())));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={signed_headers}, Signature={}",
            self.key.id,
            hex(&hmac(&secret, &string_to_sign))
        );
        let mut head = Request::builder().method(&method).uri(format!("{path}?{query}"));
        head = head.header("x-amz-date", time).header("x-amz-content-sha256", content);
        if let Some(token) = token {
            head = head.header(TOKEN, token);
        }
        let (head, body) = self.http.send(head.header("authorization", authorization), body).await?;
        if head.status.is_success() || (method == Method::GET && head.status == StatusCode::NOT_FOUND) {
            return Ok(head);
        }
        Err(unexpected(format!("Garage returned {}: {}", head.status, body.escape_ascii())))
    }
}

/// Returns the current time in the format `20130524T000000Z`.
fn now() -> String {
    let seconds = clock::since_epoch().as_secs();
    let (year, month, day) = civil_from_days((seconds / 86_400) as i64);
    format!("{year}{month:02}{day:02}T{:02}{:02}{:02}Z", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    let suite = TLS13_AES_128_GCM_SHA256.tls13().expect("the cipher suite is a TLS 1.3 suite");
    suite.common.hash_provider.hash(bytes).as_ref().to_vec()
}

/// Computes HMAC-SHA256 as in RFC 2104.
fn hmac(key: &[u8], message: &str) -> Vec<u8> {
    const BLOCK: usize = 64;
    let mut key = if key.len() > BLOCK { sha256(key) } else { key.to_vec() };
    key.resize(BLOCK, 0);
    let keyed = |pad: u8, rest: &[u8]| {
        sha256(&key.iter().map(|byte| byte ^ pad).chain(rest.iter().copied()).collect::<Vec<_>>())
    };
    keyed(0x5c, &keyed(0x36, message.as_bytes()))
}

fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}
