//! Fetches the keys of a provider, from the address in its discovery document.
//!
//! Invariant: every response is read over TLS with a verified certificate, unless both the issuer and the server are
//! local. Redirects are not followed, and no address comes from a token.

use std::io;

use atoll_http::{Body, Connection, Request, header};
use atoll_macros::dyn_async;
use atoll_model::excerpt;
use bytes::Bytes;
use serde::Deserialize;
use url::{Host, Position, Url};

use super::key_cache::KeySource;
use super::keys::KeySet;
use crate::identity::trust::{Trust, connect};

const MAX_DOCUMENT_BYTES: usize = 1 << 20;

pub(super) struct Discovery {
    issuer: String,
    document_url: String,
    trust: Trust,
}

#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: String,
}

impl Discovery {
    pub(super) fn new(issuer: String, path: &str, ca_file: Option<&str>) -> Discovery {
        let document_url = format!("{}{path}", issuer.trim_end_matches('/'));
        Discovery { issuer, document_url, trust: Trust::new(ca_file) }
    }

    async fn key_set_url(&self) -> io::Result<String> {
        let body = self.get(&self.document_url).await?;
        let document: Document =
            serde_json::from_slice(&body).map_err(|_| io::Error::other("the response is not a discovery document"))?;
        if document.issuer != self.issuer {
            return Err(io::Error::other(format!("the document names the issuer {:?}", excerpt(&document.issuer))));
        }
        Ok(document.jwks_uri)
    }

    async fn get(&self, url: &str) -> io::Result<Bytes> {
        let url = Url::parse(url).map_err(io::Error::other)?;
        let uses_tls = url.scheme() == "https";
        let is_local = url.scheme() == "http" && self.issuer.starts_with("http://") && is_loopback(&url);
        if !uses_tls && !is_local {
            return Err(io::Error::other("the address does not begin with https://"));
        }
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let authority = &url[Position::BeforeHost..Position::AfterPort];
        let stream = connect(host, url.port_or_known_default().unwrap_or(443)).await?;
        let mut connection = if uses_tls {
            let stream = self.trust.secure(host, stream).await?;
            Connection::over(stream, authority).await?
        } else {
            Connection::over(stream, authority).await?
        };
        let head = Request::get(&url[Position::BeforePath..Position::AfterQuery])
            .header(header::ACCEPT, "application/json, */*")
            .header(header::USER_AGENT, "atoll");
        let response = connection.request(head, Body::full(Bytes::new()), MAX_DOCUMENT_BYTES).await?;
        if response.status().as_u16() != 200 {
            return Err(io::Error::other(format!("the response has the status {}", response.status())));
        }
        Ok(response.into_body())
    }
}

#[dyn_async]
impl KeySource for Discovery {
    async fn fetch(&self) -> Result<KeySet, String> {
        let url = self.key_set_url().await.map_err(|error| describe(&self.document_url, &error.to_string()))?;
        let body = self.get(&url).await.map_err(|error| describe(&url, &error.to_string()))?;
        KeySet::parse(&body).map_err(|reason| describe(&url, &reason))
    }
}

fn describe(url: &str, reason: &str) -> String {
    format!("could not read {:?}: {reason}", excerpt(url))
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}
