//! Connection startup: TLS negotiation, the startup packet and authentication.
//!
//! Invariant: an unauthenticated client uses bounded memory and time.

use super::authentication::authenticate;
use super::backend;
use super::channel::Channel;
use super::connection::Connection;
use super::frontend::{Fields, startup_packet};
use super::portal::Named;
use super::server::Server;
use super::stop::Stop;
use super::stream::ClientStream;
use crate::client::Client;
use crate::login::Attempt;
use crate::proxy;
use atoll_model::{Error, ErrorKind};
use atoll_ports::audit::Protocol;
use atoll_ports::scram::random;
use atoll_ports::session::{Database, Startup};
use bytes::{Bytes, BytesMut};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

const SSL_REQUEST: i32 = 80_877_103;
const GSS_REQUEST: i32 = 80_877_104;
const CANCEL_REQUEST: i32 = 80_877_102;
/// The first byte of a TLS handshake. A startup packet cannot begin with it, because its length field would then exceed
/// the maximum.
const TLS_HANDSHAKE: u8 = 0x16;
/// Maximum size of a password or SASL message. A token with many groups is large.
const MAX_SASL_BYTES: usize = 64 << 10;

/// A connection whose startup packet or cancel request has been read.
pub(super) struct PendingConnection {
    pub(super) stream: ClientStream,
    client: Client,
    /// The startup packet or cancel request, without its length field.
    packet: Bytes,
    /// Input received after the packet.
    input: BytesMut,
    /// The channel binding data of a TLS connection.
    binding: Option<Vec<u8>>,
}

/// The outcome of a successful startup.
pub(super) enum StartupOutcome {
    /// An established session, with its process ID and session permit.
    Session(Box<Connection>, i32, OwnedSemaphorePermit),
    /// The packet was a cancel request, and it has been processed.
    Cancelled,
}

/// Authenticates the client and opens its session, or processes its cancel request.
///
/// # Errors
/// Returns the failure together with the channel, so that the caller can report it to the client.
pub(super) async fn start(
    pending: PendingConnection,
    database: &dyn Database,
    server: &Server,
) -> Result<StartupOutcome, (Stop, Box<Channel>)> {
    let PendingConnection { stream, client, packet, input, binding } = pending;
    let mut channel = Box::new(Channel::new(stream, input, MAX_SASL_BYTES, &server.shutdown, &server.abort));
    match negotiate(&mut channel, &client, database, server, &packet, binding.as_deref()).await {
        Ok(Some(Established { session, process_id, permit, is_replication })) => {
            channel.limit = server.limits.max_message_bytes;
            let connection = Connection {
                canceller: session.canceller(),
                mailbox: session.mailbox(),
                channel: *channel,
                session: server.workers.wrap_session(session),
                access: server.access.clone(),
                workers: server.workers.clone(),
                limits: server.limits.clone(),
                statements: Named::default(),
                portals: Named::default(),
                idle_deadline: None,
                needs_sync: false,
                skip_until_sync: false,
                is_replication,
            };
            Ok(StartupOutcome::Session(Box::new(connection), process_id, permit))
        }
        Ok(None) => Ok(StartupOutcome::Cancelled),
        Err(stop) => Err((stop, channel)),
    }
}

impl PendingConnection {
    /// Reads the header of a proxy, negotiates TLS if the client requests it, and reads the startup packet.
    pub(super) async fn accept(mut socket: TcpStream, peer: SocketAddr, server: &Server) -> Result<Self, Stop> {
        let addresses = proxy::addresses(&mut socket, peer, &server.trusted_proxies).await?;
        let mut first = [0u8];
        let mut binding = None;
        let mut stream = if socket.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE {
            let tls = server.tls.clone().ok_or(Stop::Disconnected)?;
            let (acceptor, data) = tls.sql();
            binding = data;
            let stream = acceptor.accept(socket).await?;
            if stream.get_ref().1.alpn_protocol() != Some(b"postgresql") {
                return Err(Stop::Disconnected);
            }
            ClientStream::Tls(Box::new(stream))
        } else {
            ClientStream::Plain(socket)
        };
        let mut input = BytesMut::with_capacity(1024);
        // SSLRequest and GSSENCRequest may each be sent once, in either order.
        for _ in 0..3 {
            let packet = loop {
                if let Some(packet) = startup_packet(&mut input).map_err(Stop::Fatal)? {
                    break packet;
                }
                if stream.read_buf(&mut input).await? == 0 {
                    return Err(Stop::Disconnected);
                }
            };
            let code = Fields::new(&packet).i32().map_err(Stop::Fatal)?;
            let is_encryption_request = matches!(code, SSL_REQUEST | GSS_REQUEST);
            if !is_encryption_request {
                let client = match (&stream, &server.tls) {
                    (ClientStream::Tls(stream), Some(tls)) => Client::with_tls(addresses, stream.get_ref().1, tls),
                    _ => Client::plain(addresses),
                };
                return Ok(PendingConnection { stream, client, packet, input, binding });
            }
            match (stream, &server.tls) {
                (ClientStream::Plain(mut socket), Some(tls)) if code == SSL_REQUEST => {
                    // Data received before the handshake is unencrypted and may have been injected, so reject it.
                    if !input.is_empty() {
                        return Err(Stop::Disconnected);
                    }
                    socket.write_all(b"S").await?;
                    let (acceptor, data) = tls.sql();
                    binding = data;
                    stream = ClientStream::Tls(Box::new(acceptor.accept(socket).await?));
                }
                (mut plain, _) => {
                    plain.write_all(b"N").await?;
                    stream = plain;
                }
            }
        }
        Err(Stop::Disconnected)
    }
}

struct Established {
    session: Box<dyn atoll_ports::session::Session>,
    process_id: i32,
    permit: OwnedSemaphorePermit,
    is_replication: bool,
}

async fn negotiate(
    channel: &mut Channel,
    client: &Client,
    database: &dyn Database,
    server: &Server,
    packet: &[u8],
    binding: Option<&[u8]>,
) -> Result<Option<Established>, Stop> {
    let mut fields = Fields::new(packet);
    let version = fields.i32().map_err(Stop::Fatal)?;
    if version == CANCEL_REQUEST {
        let process_id = fields.i32().map_err(Stop::Fatal)?;
        let secret = fields.i32().map_err(Stop::Fatal)?;
        server.cancel(process_id, secret);
        return Ok(None);
    }
    if server.requires_tls && client.connection().tls.is_none() {
        metrics::counter!("atoll_connections_refused_total", "reason" => "no_tls").increment(1);
        let error = Error::new(ErrorKind::InvalidAuthorization, "this server accepts only TLS connections");
        return Err(Stop::Fatal(error.hint("Connect with sslmode=require or sslmode=verify-full.")));
    }
    let major = version >> 16;
    let minor = version & 0xffff;
    if major != 3 {
        let message = format!("unsupported frontend protocol {major}.{minor}: server supports 3.0 to 3.0");
        return Err(Stop::Fatal(Error::unsupported(message)));
    }
    let (mut startup, unknown) = parse_startup_parameters(fields.rest()).map_err(Stop::Fatal)?;
    if minor > 0 || !unknown.is_empty() {
        backend::negotiate_version(&mut channel.out, &unknown);
    }
    if startup.user.is_empty() {
        let error = Error::new(ErrorKind::InvalidAuthorization, "no PostgreSQL user name specified in startup packet");
        return Err(Stop::Fatal(error));
    }
    if startup.database.is_empty() {
        startup.database.clone_from(&startup.user);
    }
    let attempt = Attempt {
        database,
        client,
        protocol: if startup.is_replication { Protocol::Replication } else { Protocol::Sql },
        user: Some(startup.user.as_str()),
        database_name: &startup.database,
        may_trust_address: true,
        is_monitoring: false,
    };
    let login = Box::pin(authenticate(channel, &attempt, server, binding)).await?;
    // Take a permit only after authentication, so that unauthenticated clients cannot exhaust the session limit.
    let permit = server.session_permit(database, &login.role);
    let permit = permit.inspect_err(|error| login.record_failure(&attempt, error)).map_err(Stop::Fatal)?;
    startup.user = login.role;
    let process_id = server.next_process_id();
    startup.process_id = process_id;
    startup.client = Some(login.connection);
    let is_replication = startup.is_replication;
    let session = database.connect(startup).await.map_err(Stop::Fatal)?;
    let secret = i32::from_be_bytes(random().map_err(|e| Stop::Fatal(Error::internal(e.to_string())))?);
    server.register(process_id, secret, session.canceller());
    backend::authentication(&mut channel.out, 0, &[]);
    for (name, value) in session.reported_settings() {
        backend::parameter_status(&mut channel.out, &name, &value);
    }
    backend::backend_key(&mut channel.out, process_id, secret);
    backend::ready(&mut channel.out, session.status());
    channel.mark_all_due();
    Ok(Some(Established { session, process_id, permit, is_replication }))
}

/// Parses the parameters that follow the version in a startup packet. Also returns the unrecognized protocol options.
///
/// # Errors
/// 08P01 or 22021 for a malformed packet, 0A000 for physical replication, or 42601 for a malformed `options`
/// parameter.
pub(super) fn parse_startup_parameters(body: &[u8]) -> Result<(Startup, Vec<&str>), Error> {
    let mut fields = Fields::new(body);
    let mut startup = Startup::default();
    let mut unknown = Vec::new();
    while !fields.is_empty() {
        let name = fields.text()?;
        if name.is_empty() {
            break;
        }
        let value = fields.text()?;
        match name {
            "user" => startup.user = value.to_string(),
            "database" => startup.database = value.to_string(),
            "replication" if value == "database" => startup.is_replication = true,
            "replication" if !matches!(value, "false" | "off" | "no" | "0") => {
                return Err(Error::unsupported("physical replication connections are not supported")
                    .hint("For logical replication, name a database and connect with replication=database."));
            }
            "replication" => {}
            "options" => startup.settings.extend(parse_options(value)?),
            _ if name.starts_with("_pq_.") => unknown.push(name),
            _ => startup.settings.push((name.to_string(), value.to_string())),
        }
    }
    Ok((startup, unknown))
}

/// Parses the settings in the `options` startup parameter (`-c name=value`, `--name=value`), which libpq takes from
/// `PGOPTIONS`.
fn parse_options(text: &str) -> Result<Vec<(String, String)>, Error> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            c if c.is_ascii_whitespace() => words.extend(word.take()),
            // A backslash escapes the next character, such as a space or another backslash.
            '\\' => word.get_or_insert_default().extend(chars.next()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    let mut settings = Vec::new();
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        let assignment = match (word.strip_prefix("--"), word.strip_prefix("-c")) {
            (Some(rest), _) => Some(rest.to_string()),
            (None, Some("")) => words.next(),
            (None, Some(rest)) => Some(rest.to_string()),
            (None, None) => None,
        };
        let (name, value) = assignment.as_deref().and_then(|a| a.split_once('=')).ok_or_else(|| {
            Error::new(ErrorKind::Syntax, format!("invalid command-line argument for server process: {word}"))
        })?;
        // PostgreSQL reads a dash in an option's name as an underscore.
        settings.push((name.replace('-', "_"), value.to_string()));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::parse_options;

    #[test]
    fn parses_command_line_options() {
        let pair = |n: &str, v: &str| (n.to_string(), v.to_string());
        let text = "-c statement_timeout=5s -cgeqo=off  --search-path=a\\ b,c\\\\d";
        let expected = vec![pair("statement_timeout", "5s"), pair("geqo", "off"), pair("search_path", "a b,c\\d")];
        assert_eq!(parse_options(text).ok(), Some(expected));
        assert_eq!(parse_options("").ok(), Some(vec![]));
        for bad in ["-c", "-c x", "x=y", "-d 5"] {
            assert!(parse_options(bad).is_err(), "{bad}");
        }
    }
}
