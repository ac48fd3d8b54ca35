//! A connection to an LDAP server.
//!
//! `ldap3` speaks to one end of a socket pair, and this module relays between the other end and the server. It thereby
//! uses the same TLS as Atoll's other clients, and bounds what a server can send.
//!
//! Invariants: if encryption is configured, only the request for StartTLS is sent without it. A connection has no task
//! of its own, so it closes when its login ends or is cancelled.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use atoll_model::catch_library_panic;
use atoll_model::identity::{Endpoint, LdapEncryption};
use futures::future::BoxFuture;
use ldap3::asn1::parse_tag;
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, StdStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::frames::{malformed, read_message};
use crate::identity::trust::{Trust, connect};

/// The most that a server may send for one login. Groups make up most of it.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_START_TLS_RESPONSE_BYTES: usize = 1 << 10;
/// The extended request of RFC 4511, section 4.14, with the message ID 1.
const START_TLS_REQUEST: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";

/// An open connection, which makes progress only in [`Connection::serve`].
pub(super) struct Connection {
    driver: LdapConnAsync,
    relay: BoxFuture<'static, io::Result<()>>,
}

impl Connection {
    /// Connects to a server. Also returns the handle through which requests are made.
    pub(super) async fn open(
        server: &Endpoint,
        encryption: LdapEncryption,
        trust: &Trust,
    ) -> io::Result<(Connection, Ldap)> {
        let mut stream = connect(&server.host, server.port).await?;
        if encryption == LdapEncryption::StartTls {
            request_tls(&mut stream).await?;
        }
        let (client_end, relay_end) = UnixStream::pair()?;
        let relay: BoxFuture<'static, io::Result<()>> = if encryption == LdapEncryption::None {
            Box::pin(relay(relay_end, stream))
        } else {
            let stream = trust.secure(&server.host, stream).await?;
            Box::pin(relay(relay_end, stream))
        };
        let settings = LdapConnSettings::new().set_std_stream(StdStream::Unix(client_end.into_std()?));
        let (driver, client) = LdapConnAsync::with_settings(settings, "ldapi:///").await?;
        Ok((Connection { driver, relay }, client))
    }

    /// Runs `work`, which uses the connection's handle, and then closes the connection.
    pub(super) async fn serve<T: Send>(self, work: BoxFuture<'_, T>) -> io::Result<T> {
        let Connection { driver, relay } = self;
        let mut exchange = Box::pin(async move {
            let client = async move { tokio::join!(work, driver.drive()).0 };
            // Once the relay has ended, the client reads what has arrived, and then its open requests fail.
            let (result, relayed) = futures::future::join(client, relay).await;
            relayed.map(|()| result)
        });
        // `ldap3` panics if a response lacks a field.
        poll_fn(|context| {
            catch_library_panic(|| exchange.as_mut().poll(context)).unwrap_or_else(|_| Poll::Ready(Err(malformed())))
        })
        .await
    }
}

async fn request_tls(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(START_TLS_REQUEST).await?;
    let response = read_message(stream, MAX_START_TLS_RESPONSE_BYTES).await?;
    match result_code(&response).ok_or_else(malformed)? {
        0 => Ok(()),
        code => Err(io::Error::other(format!("StartTLS was refused with result code {code}"))),
    }
}

fn result_code(response: &[u8]) -> Option<u8> {
    let (_, message) = parse_tag(response).ok()?;
    let operation = message.expect_constructed()?.into_iter().nth(1)?;
    let code = operation.expect_constructed()?.into_iter().next()?.expect_primitive()?;
    code.last().copied()
}

/// Relays messages until either side closes its connection.
async fn relay<S: AsyncRead + AsyncWrite + Send>(client: UnixStream, server: S) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    tokio::select! {
        biased;
        // The client has its answers or its errors, so a failure to send concerns only the final unbind.
        _ = tokio::io::copy(&mut from_client, &mut to_server) => Ok(()),
        result = relay_responses(&mut from_server, &mut to_client) => result,
    }
}

async fn relay_responses<R, W>(server: &mut R, client: &mut W) -> io::Result<()>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut remaining = MAX_RESPONSE_BYTES;
    loop {
        let message = match read_message(server, remaining).await {
            Ok(message) => message,
            Err(error) if is_closed(&error) => return Ok(()),
            Err(error) => return Err(error),
        };
        remaining -= message.len();
        if client.write_all(&message).await.is_err() {
            return Ok(());
        }
    }
}

/// A server may close the connection right after its last answer, which must still count.
fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
