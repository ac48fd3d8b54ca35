//! Client byte streams: TCP, with or without TLS.

use atoll_ports::connection::{Addresses, ClientConnection, TlsState};
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::rustls::{CipherSuite, SupportedCipherSuite};
use tokio_rustls::server::TlsStream;

/// The stream between a client and the server.
pub(super) enum ClientStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl ClientStream {
    /// Describes the connection from `client`.
    pub(super) fn describe(&self, client: SocketAddr) -> io::Result<ClientConnection> {
        let (socket, suite) = match self {
            ClientStream::Plain(socket) => (socket, None),
            ClientStream::Tls(stream) => (stream.get_ref().0, stream.get_ref().1.negotiated_cipher_suite()),
        };
        let addresses = Addresses { client, server: socket.local_addr()? };
        Ok(ClientConnection { addresses, tls: suite.as_ref().map(SupportedCipherSuite::suite).map(tls_state) })
    }

    /// Registers the stream with the current thread's event loop.
    ///
    /// # Errors
    /// Fails if no file descriptor or memory is available. The stream is then unchanged.
    pub(super) fn reregister(&mut self) -> io::Result<()> {
        let socket = match self {
            ClientStream::Plain(socket) => socket,
            ClientStream::Tls(stream) => stream.get_mut().0,
        };
        let duplicate = SockRef::from(&*socket).try_clone()?;
        *socket = TcpStream::from_std(duplicate.into())?;
        Ok(())
    }
}

/// Translates the name of a cipher suite, which also implies the protocol version.
fn tls_state(suite: CipherSuite) -> TlsState {
    let name = suite.as_str().unwrap_or_default();
    let (version, cipher) = match name.strip_prefix("TLS13_") {
        Some(rest) => ("TLSv1.3", format!("TLS_{rest}")),
        None => {
            let short = name.trim_start_matches("TLS_").replace("WITH_", "").replace("AES_", "AES");
            ("TLSv1.2", short.replace("POLY1305_SHA256", "POLY1305").replace('_', "-"))
        }
    };
    TlsState { version: version.to_owned(), cipher, bits: if name.contains("AES_128") { 128 } else { 256 } }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(s) => Pin::new(s).poll_read(cx, buf),
            ClientStream::Tls(s) => Pin::new(s).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            ClientStream::Plain(s) => Pin::new(s).poll_write(cx, buf),
            ClientStream::Tls(s) => Pin::new(s).poll_write(cx, buf),
        }
    }
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(s) => Pin::new(s).poll_flush(cx),
            ClientStream::Tls(s) => Pin::new(s).poll_flush(cx),
        }
    }
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(s) => Pin::new(s).poll_shutdown(cx),
            ClientStream::Tls(s) => Pin::new(s).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cipher_suites_have_the_names_of_openssl() {
        for (suite, expected) in [
            (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, "TLSv1.3 TLS_CHACHA20_POLY1305_SHA256 256"),
            (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "TLSv1.2 ECDHE-ECDSA-AES128-GCM-SHA256 128"),
            (CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "TLSv1.2 ECDHE-RSA-CHACHA20-POLY1305 256"),
        ] {
            let TlsState { version, cipher, bits } = tls_state(suite);
            assert_eq!(format!("{version} {cipher} {bits}"), expected);
        }
    }
}
