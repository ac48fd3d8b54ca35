//! The first bytes of a connection, after any TLS handshake.
//!
//! The server speaks first, and sends [`GREETING`]. The client repeats it, and adds a byte that is 1 if the connection
//! is for [`TrafficClass::Data`]. Releases before 0.4.0 speak HTTP/2 instead. They are recognized only so that an
//! operator learns what to do.
//!
//! Invariant: no frame is sent to a peer that has not sent the greeting.

use super::traffic::TrafficClass;
use crate::transport::sockets::Connection;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Earlier releases expect exactly these bytes.
const GREETING: [u8; 15] = *b"\x00\x00\x06\xA7\x00\x00\x00\x00\x00atoll1";

/// The start of an HTTP/2 client's preface.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// What follows the length in an HTTP/2 server's first frame: the type `SETTINGS`, no flags, and stream 0.
const HTTP2_SETTINGS: &[u8] = b"\x04\x00\x00\x00\x00\x00";

/// The start of a TLS handshake: the record's type and the major version.
const TLS_HANDSHAKE: &[u8] = b"\x16\x03";

/// The reason why a connection cannot be used.
#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The peer runs release 0.3.0 or earlier.
    Outdated,
    /// The peer has started a TLS handshake, which this node does not expect.
    UsesTls,
    /// The peer is another program, such as an SQL client.
    Foreign,
    Io(io::Error),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> HandshakeError {
        HandshakeError::Io(error)
    }
}

/// Waits for the server's greeting, and responds to it.
pub(super) async fn as_client(socket: &mut Box<dyn Connection>, class: TrafficClass) -> Result<(), HandshakeError> {
    read_greeting(socket).await?;
    let mut response = GREETING.to_vec();
    response.push(u8::from(class == TrafficClass::Data));
    socket.write_all(&response).await?;
    socket.flush().await?;
    Ok(())
}

/// Greets a client. Returns true if its connection is for [`TrafficClass::Data`].
pub(super) async fn as_server(socket: &mut Box<dyn Connection>) -> Result<bool, HandshakeError> {
    socket.write_all(&GREETING).await?;
    socket.flush().await?;
    read_greeting(socket).await?;
    Ok(socket.read_u8().await? == 1)
}

/// Reads the greeting, or stops as soon as the input cannot be that of any release.
async fn read_greeting(socket: &mut Box<dyn Connection>) -> Result<(), HandshakeError> {
    let mut buffer = [0_u8; GREETING.len()];
    let mut length = 0;
    while length < buffer.len() && may_be_node(&buffer[..length]) {
        let read = socket.read(&mut buffer[length..]).await?;
        if read == 0 {
            let reason = "the node closed the connection immediately";
            return Err(HandshakeError::Io(io::Error::new(io::ErrorKind::UnexpectedEof, reason)));
        }
        length += read;
    }
    let input = &buffer[..length];
    if input == GREETING {
        Ok(())
    } else if input.starts_with(HTTP2_PREFACE) || after_length(input).starts_with(HTTP2_SETTINGS) {
        Err(HandshakeError::Outdated)
    } else if input.starts_with(TLS_HANDSHAKE) {
        Err(HandshakeError::UsesTls)
    } else {
        Err(HandshakeError::Foreign)
    }
}

fn may_be_node(input: &[u8]) -> bool {
    GREETING.starts_with(input) || HTTP2_PREFACE.starts_with(input) || HTTP2_SETTINGS.starts_with(after_length(input))
}

/// Skips the length of an HTTP/2 frame.
fn after_length(input: &[u8]) -> &[u8] {
    input.get(3..).unwrap_or_default()
}
