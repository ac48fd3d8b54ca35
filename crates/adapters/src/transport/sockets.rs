//! What connections between nodes are made of: TCP, or a network that is simulated, in which nodes can be tested.

use atoll_macros::dyn_async;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// A connection: bytes both ways, in their order, or an end.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Connection for S {}

/// A network.
#[dyn_async]
pub trait Sockets: Send + Sync + fmt::Debug {
    /// Connects to an address.
    ///
    /// # Errors
    /// `ConnectionRefused`: nobody listens there. Others: it is not known whether somebody does.
    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>>;

    /// Listens at an address; port 0 stands for any that is free.
    ///
    /// # Errors
    /// It cannot be had.
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
}

/// Where connections come in.
#[dyn_async]
pub trait Listener: Send {
    /// The address.
    ///
    /// # Errors
    /// The network does not say.
    fn address(&self) -> io::Result<SocketAddr>;

    /// The next connection, and where it comes from. Whoever gives up waiting loses none.
    ///
    /// # Errors
    /// It cannot be taken now.
    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)>;
}

/// TCP, which sends what is said at once.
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
        // Fails only for one that is closed already, which shows when it is read.
        let _ = stream.set_nodelay(true);
        Ok((Box::new(stream), from))
    }
}
