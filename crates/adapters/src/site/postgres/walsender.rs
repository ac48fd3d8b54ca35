//! A replication connection to a PostgreSQL server, which the driver cannot open.
//!
//! Invariants:
//! - It is encrypted and authenticated as the driver's connections with the same options are.
//! - Messages are read on demand, so at most one is in memory.

use super::error::ServerError;
use super::tls::Tls;
use crate::site::name::SiteName;
use atoll_model::{Error, Result};
use atoll_tls::{Credentials, Login, LoginError};
use bytes::{Buf as _, BytesMut};
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::backend::{ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect as _};

const DEFAULT_PORT: u16 = 5432;
/// The free space for one read from the socket.
const READ_BYTES: usize = 64 << 10;
/// PostgreSQL cannot build a larger message.
const MAX_MESSAGE_BYTES: usize = 1 << 30;
/// The tag of CopyBothResponse, which the parser lacks.
const COPY_BOTH_TAG: u8 = b'W';

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// An open socket, and its channel binding data if it has any.
type Opened = (Box<dyn Socket>, Option<Vec<u8>>);

/// A connection whose directions can be used concurrently.
pub(super) struct WalSender {
    pub(super) input: Input,
    pub(super) output: Output,
}

/// Receives the server's messages.
pub(super) struct Input {
    socket: ReadHalf<Box<dyn Socket>>,
    buffer: BytesMut,
    site: SiteName,
}

/// Sends messages to the server.
pub(super) struct Output {
    socket: WriteHalf<Box<dyn Socket>>,
    site: SiteName,
}

/// Returns the number of servers that a connection string lists.
pub(super) fn host_count(config: &Config) -> usize {
    config.get_hosts().len().max(config.get_hostaddrs().len())
}

impl WalSender {
    /// Connects to the listed server with the index `host`.
    pub(super) async fn connect(config: &Config, host: usize, tls: &Tls, site: &SiteName) -> Result<WalSender> {
        let (socket, binding) = open(config, host, tls).await.map_err(|error| site.unavailable(error))?;
        let (reader, writer) = tokio::io::split(socket);
        let mut connection = WalSender {
            input: Input { socket: reader, buffer: BytesMut::new(), site: site.clone() },
            output: Output { socket: writer, site: site.clone() },
        };
        let parameters = [
            ("user", config.get_user()),
            ("database", config.get_dbname()),
            ("options", config.get_options()),
            ("application_name", config.get_application_name()),
            ("client_encoding", Some("UTF8")),
            ("replication", Some("database")),
        ];
        let given: Vec<_> = parameters.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        connection.output.send(|out| frontend::startup_message(given, out)).await?;
        connection.authenticate(config, binding).await?;
        connection.wait_until_ready().await?;
        Ok(connection)
    }

    /// Runs SQL statements, and discards their rows.
    pub(super) async fn execute(&mut self, sql: &str) -> Result<()> {
        self.output.send(|out| frontend::query(sql, out)).await?;
        self.wait_until_ready().await
    }

    /// Runs a command after which both sides send CopyData messages.
    pub(super) async fn begin_stream(&mut self, command: &str) -> Result<()> {
        self.output.send(|out| frontend::query(command, out)).await?;
        match self.input.next().await? {
            None => Ok(()),
            Some(_) => Err(self.input.site.unavailable("the server has not begun to stream")),
        }
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        while !matches!(self.input.next().await?, Some(Message::ReadyForQuery(_))) {}
        Ok(())
    }

    async fn authenticate(&mut self, config: &Config, binding: Option<Vec<u8>>) -> Result<()> {
        let mut login = Login::new(Credentials {
            user: config.get_user().unwrap_or_default(),
            password: config.get_password(),
            binding: binding.filter(|_| config.get_channel_binding() != ChannelBinding::Disable),
            needs_binding: config.get_channel_binding() == ChannelBinding::Require,
        });
        loop {
            let mut response = BytesMut::new();
            let request = self.input.next().await?.ok_or(LoginError::UnsupportedMethod);
            let result = request.and_then(|message| login.respond(message, &mut response));
            if result.map_err(|error| login_error(&self.input.site, error))? {
                return Ok(());
            }
            self.output.write(&response).await?;
        }
    }
}

fn login_error(site: &SiteName, error: LoginError) -> Error {
    site.unavailable(match error {
        LoginError::NoPassword => "password missing",
        LoginError::NoBinding => "server did not use channel binding",
        LoginError::NoMechanism | LoginError::UnsupportedMethod | LoginError::ExchangeNotStarted => {
            "authentication method is not supported"
        }
        LoginError::ExchangeIncomplete => "the server has not completed the SCRAM exchange",
        LoginError::Invalid(error) => return site.unavailable(error),
    })
}

impl Input {
    /// Returns the next message other than a notice, or `None` for CopyBothResponse. An ErrorResponse is an error.
    pub(super) async fn next(&mut self) -> Result<Option<Message>> {
        loop {
            match self.read().await.map_err(|error| self.site.unavailable(error))? {
                Some(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => {}
                Some(Message::ErrorResponse(body)) => return Err(self.convert(&body)),
                message => return Ok(message),
            }
        }
    }

    /// Returns the error for a stream that the server has ended.
    pub(super) fn ended(&self) -> Error {
        self.site.unavailable("the server has ended the replication")
    }

    async fn read(&mut self) -> io::Result<Option<Message>> {
        loop {
            if let Some(header) = Header::parse(&self.buffer)? {
                let length = header.len().unsigned_abs() as usize + 1;
                if length > MAX_MESSAGE_BYTES {
                    return Err(io::Error::other("invalid message length"));
                }
                if length <= self.buffer.len() {
                    if header.tag() != COPY_BOTH_TAG {
                        return Message::parse(&mut self.buffer);
                    }
                    self.buffer.advance(length);
                    return Ok(None);
                }
            }
            if self.buffer.is_empty() {
                // This frees the space of a large message.
                self.buffer = BytesMut::new();
            }
            self.buffer.reserve(READ_BYTES);
            if self.socket.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::other("connection closed"));
            }
        }
    }

    fn convert(&self, body: &ErrorResponseBody) -> Error {
        let field = |tag: u8| {
            let field = body.fields().find(|field| Ok(field.type_() == tag)).ok()??;
            Some(String::from_utf8_lossy(field.value_bytes()).into_owned())
        };
        let sqlstate = field(b'C').unwrap_or_default();
        let message = field(b'M').unwrap_or_default();
        // The server or the connection is being shut down.
        if sqlstate.starts_with("57") {
            return self.site.unavailable(message);
        }
        self.site.convert_server_error(&ServerError {
            sqlstate: &sqlstate,
            message: &message,
            detail: field(b'D').as_deref(),
            hint: field(b'H').as_deref(),
        })
    }
}

impl Output {
    /// Sends the message that `encode` writes.
    pub(super) async fn send(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        let mut message = BytesMut::new();
        encode(&mut message).map_err(|error| self.site.unavailable(error))?;
        self.write(&message).await
    }

    async fn write(&mut self, message: &[u8]) -> Result<()> {
        self.socket.write_all(message).await.map_err(|error| self.site.unavailable(error))?;
        self.socket.flush().await.map_err(|error| self.site.unavailable(error))
    }
}

async fn open(config: &Config, host: usize, tls: &Tls) -> io::Result<Opened> {
    let ports = config.get_ports();
    let port = ports.get(host).or(ports.first()).copied().unwrap_or(DEFAULT_PORT);
    let address = config.get_hostaddrs().get(host);
    let name = match config.get_hosts().get(host) {
        Some(Host::Tcp(name)) => name.as_str(),
        Some(Host::Unix(directory)) if address.is_none() => {
            let socket = UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await?;
            return Ok((Box::new(socket), None));
        }
        _ => "",
    };
    let socket = match address {
        Some(address) => TcpStream::connect((*address, port)).await?,
        None => TcpStream::connect((name, port)).await?,
    };
    detect_dead_peer(&socket, config)?;
    socket.set_nodelay(true)?;
    negotiate_tls(socket, name, config, tls.clone()).await
}

fn detect_dead_peer(socket: &TcpStream, config: &Config) -> io::Result<()> {
    let socket = SockRef::from(socket);
    // Keepalives are sent only while no status update awaits its acknowledgment.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(config.get_tcp_user_timeout().copied())?;
    if config.get_keepalives() {
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(config.get_keepalives_idle()))?;
    }
    Ok(())
}

async fn negotiate_tls(mut socket: TcpStream, name: &str, config: &Config, mut tls: Tls) -> io::Result<Opened> {
    let mode = config.get_ssl_mode();
    let mut encrypts = mode != SslMode::Disable;
    if encrypts && config.get_ssl_negotiation() != SslNegotiation::Direct {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        // Plaintext that was injected after this byte must reach the handshake, which then fails.
        encrypts = socket.read_u8().await? == b'S';
    }
    if !encrypts && mode == SslMode::Require {
        return Err(io::Error::other("server does not support TLS"));
    }
    if !encrypts {
        return Ok((Box::new(socket), None));
    }
    if name.is_empty() {
        return Err(io::Error::other("no hostname provided for TLS handshake"));
    }
    let handshake = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, name).map_err(io::Error::other)?;
    let encrypted = handshake.connect(socket).await?;
    let binding = encrypted.binding_data();
    Ok((Box::new(encrypted), binding))
}
