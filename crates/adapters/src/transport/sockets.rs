//! The byte streams beneath connections between nodes: TCP, or a simulated network for tests.

use atoll_macros::dyn_async;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{self, Handle};

/// A bidirectional, ordered byte stream.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Connection for S {}

/// A network that can open and accept connections.
#[dyn_async]
pub trait Sockets: Send + Sync + fmt::Debug {
    /// Connects to an address.
    ///
    /// # Errors
    /// `ConnectionRefused` if no process is listening there. After any other error, a process may still be listening.
    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>>;

    /// Listens at an address. Port 0 selects any free port.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
}

/// A listening socket.
#[dyn_async]
pub trait Listener: Send {
    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the address cannot be determined.
    fn address(&self) -> io::Result<SocketAddr>;

    /// Accepts the next connection and returns it with the peer's address. This is cancellation-safe.
    ///
    /// # Errors
    /// Fails if a connection cannot be accepted at the moment.
    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)>;
}

/// TCP with Nagle's algorithm disabled.
#[derive(Clone, Copy, Default, Debug)]
pub struct Tcp;

#[dyn_async]
impl Sockets for Tcp {
    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }
}

#[dyn_async]
impl Listener for TcpListener {
    fn address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)> {
        let (stream, from) = TcpListener::accept(self).await?;
        // This fails only for a closed connection, which the first read reports.
        let _ = stream.set_nodelay(true);
        Ok((Box::new(MovableStream { stream: Some(stream), runtime: Handle::current().id() }), from))
    }
}

/// A socket that registers with the runtime that polls it. After a move, each event would otherwise pass through a
/// thread of the previous runtime.
struct MovableStream {
    /// `None` if a registration has failed.
    stream: Option<TcpStream>,
    runtime: runtime::Id,
}

impl MovableStream {
    fn registered(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let current = Handle::current().id();
        if std::mem::replace(&mut self.runtime, current) != current {
            self.stream = self.stream.take().map(|stream| TcpStream::from_std(stream.into_std()?)).transpose()?;
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for MovableStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for MovableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.registered()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.registered()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_shutdown(cx)
    }
}
