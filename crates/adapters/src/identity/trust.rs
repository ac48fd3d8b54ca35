//! Opens connections to a provider, and verifies its certificate and its host name.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_tls::{Options, SYSTEM_ROOTS};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

/// How long the authorities are used before their file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// The authorities that may sign a provider's certificate.
pub(super) struct Trust {
    options: Options,
    loaded: Mutex<Option<(Instant, TlsConnector)>>,
}

impl Trust {
    /// Trusts the authorities in a file, or else those of the operating system.
    pub(super) fn new(ca_file: Option<&str>) -> Trust {
        let options = Options { root: Some(ca_file.unwrap_or(SYSTEM_ROOTS).to_owned()), verify: true };
        Trust { options, loaded: Mutex::default() }
    }

    /// Performs the TLS handshake with `host`.
    pub(super) async fn secure(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = self.connector().await?;
        connector.connect(name, stream).await
    }

    async fn connector(&self) -> io::Result<TlsConnector> {
        let loaded = self.loaded.lock().clone();
        if let Some((time, connector)) = loaded
            && time.elapsed() < RELOAD_INTERVAL
        {
            return Ok(connector);
        }
        let options = self.options.clone();
        let config = tokio::task::spawn_blocking(move || options.client_config()).await.map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(config.map_err(io::Error::other)?));
        *self.loaded.lock() = Some((Instant::now(), connector.clone()));
        Ok(connector)
    }
}

/// Opens a connection for short requests.
pub(super) async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
