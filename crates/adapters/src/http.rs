//! A minimal HTTP client for one server, with TLS for `https` URLs. Each request uses its own connection.

use atoll_http::{Body, Connection};
use atoll_tls as tls;
use bytes::Bytes;
use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Builder;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use url::{Position, Url};

/// An HTTP server's address and TLS settings.
#[derive(Clone)]
pub(crate) struct Origin {
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
}

impl Origin {
    /// Returns the origin of a URL. Its `sslrootcert` parameter may name a file of CA certificates.
    pub(crate) fn from_url(url: &Url) -> Result<Origin, String> {
        let roots = url.query_pairs().find(|(name, _)| name == "sslrootcert").map(|(_, file)| file);
        Ok(Origin {
            host: url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            port: url.port_or_known_default().unwrap_or(443),
            tls: (url.scheme() == "https").then(|| connector(roots.as_deref())).transpose()?,
        })
    }

    /// Sends a request for `url` and waits for the response head, without a timeout.
    pub(crate) async fn send(&self, head: Builder, url: &Url, body: Bytes) -> io::Result<Response<Incoming>> {
        let authority = &url[Position::BeforeHost..Position::AfterPort];
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        let mut connection = match &self.tls {
            None => Connection::over(stream, authority).await?,
            Some(tls) => {
                let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
                Connection::over(tls.connect(name, stream).await?, authority).await?
            }
        };
        connection.send(head.uri(&url[Position::BeforePath..]), Body::full(body)).await
    }
}

fn connector(roots: Option<&str>) -> Result<TlsConnector, String> {
    Ok(TlsConnector::from(Arc::new(tls_config(roots)?)))
}

/// Builds a TLS configuration that trusts the CAs in the file `roots`, or else the public ones.
pub(crate) fn tls_config(roots: Option<&str>) -> Result<ClientConfig, String> {
    let authorities = match roots {
        Some(file) => tls::roots(Path::new(file))?,
        None => RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() },
    };
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| e.to_string())?
        .with_root_certificates(authorities)
        .with_no_client_auth();
    Ok(config)
}
