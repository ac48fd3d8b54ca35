//! Connection strings, the streams to the servers that they name, and cancel requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_tls as tls;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::{ClientError, ServerError};

/// Default timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle for cancelling the running statement of a connection.
#[derive(Clone, Debug)]
pub struct CancelToken {
    pub(super) target: Target,
    pub(super) process: i32,
    pub(super) secret: i32,
}

impl CancelToken {
    /// Sends a cancel request. The statement fails with 57014 unless it has already finished.
    pub async fn cancel(&self) -> Result<(), ClientError> {
        let (mut stream, _) = self.target.open().await?;
        let mut request = BytesMut::new();
        frontend::cancel_request(self.process, self.secret, &mut request);
        stream.write_all(&request).await?;
        // The server closes the connection after processing the request.
        let _ = stream.read(&mut [0]).await?;
        Ok(())
    }
}

/// Connection parameters: the server address, credentials and TLS options.
#[derive(Clone, Debug)]
pub struct Target {
    pub(super) config: tokio_postgres::Config,
    pub(super) address: Address,
    pub(super) password: Option<Vec<u8>>,
    tls: tls::Options,
    client_files: Option<tls::ClientFiles>,
    /// Overrides the `DateStyle` of the server and of the connection string.
    pub(super) date_style: Option<&'static str>,
    /// True for connections to a WAL sender.
    pub(super) is_replication: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Tcp(String, u16),
    Unix(std::path::PathBuf),
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// An open connection, with its channel binding data if it has any.
type Opened = (Box<dyn Stream>, Option<Vec<u8>>);

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Target {
    /// Parses a libpq connection string, either a URL or `key=value` pairs. Omitted parts default to
    /// `postgres://atoll@127.0.0.1:5433/atoll`. The password may also come from `PGPASSWORD`.
    pub fn parse(url: &str) -> Result<Self, ClientError> {
        Self::parse_with_port(url, 5433)
    }

    /// Like [`Self::parse`], with another default port.
    pub fn parse_with_port(url: &str, default_port: u16) -> Result<Self, ClientError> {
        let to_error = |reason: String| ClientError::Url { url: hide_password(url), reason };
        let (client_files, rest) = tls::ClientFiles::take(url).map_err(to_error)?;
        let (tls, rest) = tls::Options::take(&rest).map_err(to_error)?;
        let mut config: tokio_postgres::Config =
            rest.parse().map_err(|e: tokio_postgres::Error| to_error(cause(&e)))?;
        if config.get_user().is_none() {
            config.user("atoll");
        }
        if config.get_dbname().is_none() {
            config.dbname("atoll");
        }
        let port = config.get_ports().first().copied().unwrap_or(default_port);
        if config.get_ports().is_empty() {
            config.port(port);
        }
        let address = match config.get_hosts().first() {
            Some(Host::Tcp(host)) => Address::Tcp(host.clone(), port),
            Some(Host::Unix(dir)) => Address::Unix(dir.join(format!(".s.PGSQL.{port}"))),
            None => Address::Tcp("127.0.0.1".into(), port),
        };
        if config.get_hosts().len() > 1 {
            return Err(to_error("multiple hosts are not supported".into()));
        }
        if config.get_ssl_negotiation() == SslNegotiation::Direct && config.get_ssl_mode() != SslMode::Require {
            return Err(to_error("sslnegotiation=direct requires sslmode=require or stronger".into()));
        }
        let password = config
            .get_password()
            .map(<[u8]>::to_vec)
            .or_else(|| std::env::var_os("PGPASSWORD").map(|p| p.into_encoded_bytes()));
        Ok(Self { config, address, password, tls, client_files, date_style: None, is_replication: false })
    }

    /// Makes every connection start with this `DateStyle`.
    pub fn with_date_style(self, date_style: &'static str) -> Self {
        Self { date_style: Some(date_style), ..self }
    }

    /// Makes every connection one for logical replication.
    pub fn for_replication(self) -> Self {
        Self { is_replication: true, ..self }
    }

    /// Replaces the database name.
    pub fn with_database(mut self, name: &str) -> Self {
        self.config.dbname(name);
        self
    }

    /// Returns the password, if any.
    pub fn password(&self) -> Option<&[u8]> {
        self.password.as_deref()
    }

    /// Returns the database name.
    pub fn database(&self) -> &str {
        self.config.get_dbname().unwrap_or("atoll")
    }

    /// Returns the user name.
    pub fn user(&self) -> &str {
        self.config.get_user().unwrap_or("atoll")
    }

    /// Returns the host and port, for use in messages.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns a URL that leads other clients to the same database, although their defaults differ.
    pub fn url(&self, with_password: bool) -> String {
        let password = self.password().filter(|_| with_password).map(|password| format!(":{}", escape(password)));
        let host = match &self.address {
            Address::Tcp(..) => self.address(),
            Address::Unix(socket) => {
                let directory = socket.parent().unwrap_or(socket.as_path()).as_os_str().as_encoded_bytes();
                format!("{}:{}", escape(directory), self.config.get_ports().first().copied().unwrap_or_default())
            }
        };
        let mode = match self.config.get_ssl_mode() {
            _ if self.tls.verify => "verify-full",
            SslMode::Disable => "disable",
            SslMode::Prefer => "prefer",
            _ => "require",
        };
        let mut query = vec![format!("sslmode={mode}")];
        query.extend(self.tls.root.as_ref().map(|root| format!("sslrootcert={root}")));
        query.extend(self.client_files.as_ref().map(|own| format!("sslcert={}&sslkey={}", own.certificate, own.key)));
        query.extend(self.config.get_options().map(|options| format!("options={}", escape(options.as_bytes()))));
        match self.config.get_channel_binding() {
            ChannelBinding::Require => query.push("channel_binding=require".into()),
            ChannelBinding::Disable => query.push("channel_binding=disable".into()),
            _ => {}
        }
        if self.config.get_ssl_negotiation() == SslNegotiation::Direct {
            query.push("sslnegotiation=direct".into());
        }
        let user = escape(self.user().as_bytes());
        let database = escape(self.database().as_bytes());
        format!("postgres://{user}{}@{host}/{database}?{}", password.unwrap_or_default(), query.join("&"))
    }

    pub(super) async fn open(&self) -> Result<Opened, ClientError> {
        let to_error = |reason: String| ClientError::Connect { address: self.address.to_string(), reason };
        let opening = async {
            Ok::<Opened, io::Error>(match &self.address {
                Address::Tcp(host, port) => {
                    let stream = TcpStream::connect((host.as_str(), *port)).await?;
                    stream.set_nodelay(true)?;
                    self.negotiate_tls(stream, host).await?
                }
                Address::Unix(path) => (Box::new(UnixStream::connect(path).await?) as Box<dyn Stream>, None),
            })
        };
        let timeout = self.config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        match tokio::time::timeout(timeout, opening).await {
            Ok(opened) => opened.map_err(|e| to_error(e.to_string())),
            Err(_) => Err(to_error(format!("timed out after {} s", timeout.as_secs()))),
        }
    }

    /// Negotiates TLS if the server supports it and `sslmode` allows it.
    async fn negotiate_tls(&self, mut stream: TcpStream, host: &str) -> io::Result<Opened> {
        let mode = self.config.get_ssl_mode();
        let mut encrypts = mode != SslMode::Disable;
        if encrypts && self.config.get_ssl_negotiation() != SslNegotiation::Direct {
            let mut request = BytesMut::new();
            frontend::ssl_request(&mut request);
            stream.write_all(&request).await?;
            // Read exactly one byte, so that plaintext injected after it is not treated as coming from the server.
            encrypts = stream.read_u8().await? == b'S';
        }
        if !encrypts && mode == SslMode::Require {
            return Err(io::Error::other("server does not support SSL, but SSL was required"));
        }
        if !encrypts {
            return Ok((Box::new(stream), None));
        }
        let mut config = self.tls.postgres_config().map_err(io::Error::other)?;
        if let Some(files) = &self.client_files {
            files.add_to(&mut config).map_err(io::Error::other)?;
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let binding = certificate.and_then(|certificate| tls::channel_binding(certificate));
        Ok((Box::new(stream), binding))
    }

    pub(super) fn connect_error(&self, error: ServerError) -> ClientError {
        ClientError::Connect { address: self.address.to_string(), reason: error.to_string() }
    }
}

/// Percent-encodes a part of a URL.
fn escape(bytes: &[u8]) -> String {
    let encode =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    bytes.iter().copied().map(encode).collect()
}

fn cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Masks the password in a connection string, so that an error message can quote it.
pub(super) fn hide_password(url: &str) -> String {
    // The string is invalid, so the end of a `password` value is not known. Everything after the key is omitted.
    let mut shown = match url.find("password") {
        Some(start) if url[start..].contains('=') => format!("{}password=***", &url[..start]),
        _ => url.to_owned(),
    };
    if let Some((scheme, rest)) = url.split_once("://")
        && let Some((credentials, address)) = rest.rsplit_once('@')
        && let Some((user, _)) = credentials.split_once(':')
        && !user.contains(['/', '?'])
    {
        let address = if credentials.contains("password=") { String::new() } else { hide_password(address) };
        shown = format!("{scheme}://{user}:***@{address}");
    }
    shown
}
