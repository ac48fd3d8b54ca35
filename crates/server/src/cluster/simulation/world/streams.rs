//! The simulated network behind the [`Sockets`] of the transport.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use atoll_adapters::transport::sockets::{Connection, Listener, Sockets};
use atoll_macros::dyn_async;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::network::Network;
use super::socket::SocketId;

/// A node's port is this base plus its number.
const BASE_PORT: u16 = 7000;

/// Each simulation has its own process, and therefore its own network.
static NETWORK: OnceLock<Mutex<Network>> = OnceLock::new();

pub fn install(network: Network) {
    assert!(NETWORK.set(Mutex::new(network)).is_ok(), "a simulation has only one world");
}

pub fn network() -> MutexGuard<'static, Network> {
    NETWORK.get().expect("the world should exist").lock()
}

/// Returns a node's address. Nodes without certificates must use the loopback interface, so the port identifies the
/// node.
pub fn address(node: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, BASE_PORT + node))
}

/// Returns the network as one node uses it.
pub fn sockets(node: u16) -> Arc<dyn Sockets> {
    Arc::new(NodeSockets { node })
}

#[derive(Debug)]
struct NodeSockets {
    node: u16,
}

#[dyn_async]
impl Sockets for NodeSockets {
    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let peer = to.port().checked_sub(BASE_PORT).ok_or(ErrorKind::HostUnreachable)?;
        let stream = Stream(network().connect(self.node, peer));
        poll_fn(|cx| network().poll_writable(stream.0, cx)).await?;
        Ok(Box::new(stream))
    }

    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        if at.port() != address(self.node).port() {
            return Err(ErrorKind::AddrNotAvailable.into());
        }
        network().listen(self.node)?;
        Ok(Box::new(NodeListener { node: self.node }))
    }
}

struct NodeListener {
    node: u16,
}

#[dyn_async]
impl Listener for NodeListener {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(address(self.node))
    }

    async fn accept(&mut self) -> io::Result<(Box<dyn Connection>, SocketAddr)> {
        let id = poll_fn(|cx| network().poll_accept(self.node, cx)).await;
        let (_, peer) = network().route(id);
        Ok((Box::new(Stream(id)), address(peer)))
    }
}

impl Drop for NodeListener {
    fn drop(&mut self) {
        network().stop_listening(self.node);
    }
}

struct Stream(SocketId);

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        network().poll_read(self.0, cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut network = network();
        let room = ready!(network.poll_writable(self.0, cx))?;
        let mut bytes = Vec::new();
        for slice in slices {
            let length = slice.len().min(room - bytes.len());
            bytes.extend_from_slice(&slice[..length]);
        }
        let written = bytes.len();
        network.write(self.0, bytes.into());
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        network().finish(self.0);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        network().close(self.0);
    }
}
