//! Connection strings, connection setup, authentication and cancel requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_tls as tls;
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::{md5_hash, sasl};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::{Client, ClientError, ServerError, Stream};

/// Default timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An open connection, with its channel binding data if it has any.
type Opened = (Box<dyn Stream>, Option<Vec<u8>>);

/// Connection parameters: the server address, credentials and TLS options.
#[derive(Clone, Debug)]
pub struct Target {
    config: tokio_postgres::Config,
    address: Address,
    password: Option<Vec<u8>>,
    tls: tls::Options,
    /// Overrides the `DateStyle` of the server and of the connection string.
    date_style: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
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

impl Target {
    /// Parses a libpq connection string, either a URL or `key=value` pairs. Omitted parts default to
    /// `postgres://atoll@127.0.0.1:5433/atoll`. The password may also come from `PGPASSWORD`.
    pub fn parse(url: &str) -> Result<Self, ClientError> {
        Self::parse_with_port(url, 5433)
    }

    /// Like [`Self::parse`], with another default port.
    pub fn parse_with_port(url: &str, default_port: u16) -> Result<Self, ClientError> {
        let to_error = |reason: String| ClientError::Url { url: hide_password(url), reason };
        let (tls, rest) = tls::Options::take(url).map_err(to_error)?;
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
        Ok(Self { config, address, password, tls, date_style: None })
    }

    /// Makes every connection start with this `DateStyle`.
    pub fn with_date_style(self, date_style: &'static str) -> Self {
        Self { date_style: Some(date_style), ..self }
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
        query.extend(self.config.get_options().map(|options| format!("options={}", escape(options.as_bytes()))));
        match self.config.get_channel_binding() {
            ChannelBinding::Require => query.push("channel_binding=require".into()),
            ChannelBinding::Disable => query.push("channel_binding=disable".into()),
            _ => {}
        }
        if self.config.get_ssl_negotiation() == SslNegotiation::Direct {
            query.push("sslnegotiation=direct".into());
        }
        let (user, database) = (escape(self.user().as_bytes()), escape(self.database().as_bytes()));
        format!("postgres://{user}{}@{host}/{database}?{}", password.unwrap_or_default(), query.join("&"))
    }

    async fn open(&self) -> Result<Opened, ClientError> {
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
        let config = self.tls.postgres_config().map_err(io::Error::other)?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let binding = certificate.and_then(|certificate| tls::channel_binding(certificate));
        Ok((Box::new(stream), binding))
    }

    /// Connects and authenticates.
    pub async fn connect(&self) -> Result<Client, ClientError> {
        let (stream, binding) = self.open().await?;
        let mut client = Client::new(stream);
        let name = self.config.get_application_name().unwrap_or("atoll");
        let mut parameters = vec![
            ("user", self.user()),
            ("database", self.database()),
            ("application_name", name),
            ("client_encoding", "UTF8"),
        ];
        if let Some(options) = self.config.get_options() {
            parameters.push(("options", options));
        }
        parameters.extend(self.date_style.map(|style| ("DateStyle", style)));
        frontend::startup_message(parameters, &mut client.output)?;
        client.flush().await?;
        self.authenticate(&mut client, binding).await?;
        loop {
            match client.message().await? {
                Message::BackendKeyData(body) => {
                    client.cancel = Some(CancelToken {
                        target: self.clone(),
                        process: body.process_id(),
                        secret: body.secret_key(),
                    });
                }
                Message::ParameterStatus(body) => {
                    client.parameters.insert(body.name()?.to_owned(), body.value()?.to_owned());
                }
                Message::ErrorResponse(body) => {
                    return Err(self.connect_error(ServerError::read(body.fields())?));
                }
                Message::ReadyForQuery(_) => return Ok(client),
                _ => {}
            }
        }
    }

    fn connect_error(&self, error: ServerError) -> ClientError {
        ClientError::Connect { address: self.address.to_string(), reason: error.to_string() }
    }

    async fn authenticate(&self, client: &mut Client, binding: Option<Vec<u8>>) -> Result<(), ClientError> {
        let require_password = || {
            self.password.as_deref().ok_or_else(|| ClientError::Connect {
                address: self.address.to_string(),
                reason: format!(
                    "password is required for user \"{}\"; specify it in the URL or in PGPASSWORD",
                    self.user()
                ),
            })
        };
        let binding = binding.filter(|_| self.config.get_channel_binding() != ChannelBinding::Disable);
        // True until the server has proved that it is the other end of the TLS connection.
        let mut needs_binding = self.config.get_channel_binding() == ChannelBinding::Require;
        let no_binding = || ClientError::Connect {
            address: self.address.to_string(),
            reason: "channel binding is required, but the server did not use it".into(),
        };
        let mut scram: Option<sasl::ScramSha256> = None;
        let no_exchange = || ClientError::Unexpected("SASL message received before the exchange started");
        loop {
            match client.message().await? {
                Message::AuthenticationOk
                | Message::AuthenticationCleartextPassword
                | Message::AuthenticationMd5Password(_)
                    if needs_binding =>
                {
                    return Err(no_binding());
                }
                Message::AuthenticationOk => return Ok(()),
                Message::AuthenticationCleartextPassword => {
                    frontend::password_message(require_password()?, &mut client.output)?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(self.user().as_bytes(), require_password()?, body.salt());
                    frontend::password_message(hash.as_bytes(), &mut client.output)?;
                }
                Message::AuthenticationSasl(body) => {
                    let offers_binding = body.mechanisms().any(|m| Ok(m == sasl::SCRAM_SHA_256_PLUS))?;
                    let (mechanism, channel) = match binding.clone() {
                        Some(data) if offers_binding => {
                            (sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(data))
                        }
                        _ if needs_binding => return Err(no_binding()),
                        Some(_) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
                        None => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
                    };
                    if !body.mechanisms().any(|m| Ok(m == mechanism))? {
                        return Err(ClientError::Unexpected(
                            "none of the server's SASL authentication mechanisms are supported",
                        ));
                    }
                    let exchange = sasl::ScramSha256::new(require_password()?, channel);
                    frontend::sasl_initial_response(mechanism, exchange.message(), &mut client.output)?;
                    scram = Some(exchange);
                }
                Message::AuthenticationSaslContinue(body) => {
                    let exchange = scram.as_mut().ok_or_else(no_exchange)?;
                    exchange.update(body.data())?;
                    frontend::sasl_response(exchange.message(), &mut client.output)?;
                }
                Message::AuthenticationSaslFinal(body) => {
                    scram.as_mut().ok_or_else(no_exchange)?.finish(body.data())?;
                    needs_binding = false;
                }
                Message::ErrorResponse(body) => {
                    return Err(self.connect_error(ServerError::read(body.fields())?));
                }
                Message::NoticeResponse(_) => {}
                _ => {
                    return Err(ClientError::Unexpected("authentication method is not supported"));
                }
            }
            client.flush().await?;
        }
    }
}

/// A handle for cancelling the running statement of a connection.
#[derive(Clone, Debug)]
pub struct CancelToken {
    target: Target,
    process: i32,
    secret: i32,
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
fn hide_password(url: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_url_parts_default_to_local_server() {
        let target = Target::parse("postgres://").expect("an empty URL");
        assert_eq!((target.user(), target.database(), target.address().as_str()), ("atoll", "atoll", "127.0.0.1:5433"));
        let target = Target::parse("postgres://ada@[::1]:77/news").expect("a full URL");
        assert_eq!((target.user(), target.database(), target.address().as_str()), ("ada", "news", "[::1]:77"));
        assert!(Target::parse("http://x").is_err());
        assert!(Target::parse("postgres://a,b/").is_err());
    }

    #[test]
    fn url_names_defaults_and_has_the_password_only_on_request() {
        let target = Target::parse_with_port("host=db user=ada password='a@b' dbname=x", 5432).expect("keywords");
        assert_eq!(target.url(false), "postgres://ada@db:5432/x?sslmode=prefer");
        assert_eq!(target.url(true), "postgres://ada:a%40b@db:5432/x?sslmode=prefer");
        for url in [
            "postgres://ada@%2Ftmp:77/x?sslmode=disable",
            "postgres://ada@[::1]:77/x?sslmode=verify-full&sslrootcert=/ca.pem&channel_binding=require",
        ] {
            assert_eq!(Target::parse(url).expect("a URL").url(false), url);
        }
    }

    #[test]
    fn invalid_url_error_hides_password() {
        let error = Target::parse("postgres://ada:secret@h/db?nonsense=1").expect_err("an unknown option").to_string();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn hides_password_in_every_form_of_connection_string() {
        for (url, shown) in [
            ("postgres://app:se@cret@db/x?sslmode=no", "postgres://app:***@db/x?sslmode=no"),
            ("postgres://app@db:5433/x?password=secret&sslmode=no", "postgres://app@db:5433/x?password=***"),
            ("postgres://db:5433/x?password=se@cret", "postgres://db:***@"),
            ("host=db password = 'se cret' port=x", "host=db password=***"),
            ("postgres://app@db/x", "postgres://app@db/x"),
        ] {
            assert_eq!(hide_password(url), shown);
        }
    }
}
