//! Chooses the protocol of a new connection, after any TLS handshake.
//!
//! The server speaks first, and sends [`GREETING`]. A client that knows the framed protocol repeats it, and adds a byte
//! that is 1 if the connection is for [`TrafficClass::Data`]. To an older client, the greeting is an HTTP/2 frame of an
//! unknown type, which it ignores. An older server begins with its HTTP/2 settings.
//!
//! Invariant: the choice needs no additional round trip and is never cached, so a peer may restart with any release.

use super::Options;
use super::traffic::TrafficClass;
use crate::transport::sockets::Connection;
use std::io::{self, Cursor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// In HTTP/2's terms: a length of 6, the type 0xA7, no flags, stream 0, and the payload.
const GREETING: [u8; 15] = *b"\x00\x00\x06\xA7\x00\x00\x00\x00\x00atoll1";

/// A socket and the protocol that both ends will use on it.
pub(super) enum Negotiated {
    Framed { socket: Box<dyn Connection>, carries_data: bool },
    Grpc(Box<dyn Connection>),
}

pub(super) async fn as_client(
    mut socket: Box<dyn Connection>,
    class: TrafficClass,
    options: &Options,
) -> io::Result<Negotiated> {
    let first = read_first_bytes(&mut socket).await?;
    if first != GREETING || options.grpc_only {
        return Ok(Negotiated::Grpc(unread(first, socket)));
    }
    let carries_data = class == TrafficClass::Data;
    let mut response = GREETING.to_vec();
    response.push(u8::from(carries_data));
    socket.write_all(&response).await?;
    socket.flush().await?;
    Ok(Negotiated::Framed { socket, carries_data })
}

pub(super) async fn as_server(mut socket: Box<dyn Connection>, options: &Options) -> io::Result<Negotiated> {
    if options.grpc_only {
        return Ok(Negotiated::Grpc(socket));
    }
    socket.write_all(&GREETING).await?;
    socket.flush().await?;
    let first = read_first_bytes(&mut socket).await?;
    if first != GREETING {
        return Ok(Negotiated::Grpc(unread(first, socket)));
    }
    let carries_data = socket.read_u8().await? == 1;
    Ok(Negotiated::Framed { socket, carries_data })
}

/// Reads the greeting, or stops as soon as the input differs from it.
async fn read_first_bytes(socket: &mut Box<dyn Connection>) -> io::Result<Vec<u8>> {
    let mut bytes = [0_u8; GREETING.len()];
    let mut length = 0;
    while length < GREETING.len() && GREETING.starts_with(&bytes[..length]) {
        let read = socket.read(&mut bytes[length..]).await?;
        if read == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection immediately"));
        }
        length += read;
    }
    Ok(bytes[..length].to_vec())
}

/// Returns a socket that yields `bytes` before the rest of its input.
fn unread(bytes: Vec<u8>, socket: Box<dyn Connection>) -> Box<dyn Connection> {
    let (reader, writer) = tokio::io::split(socket);
    Box::new(tokio::io::join(Cursor::new(bytes).chain(reader), writer))
}
