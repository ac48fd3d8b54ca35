//! Counts what each simulated node receives. A *message* is one write to a connection: a request or a response, or
//! several that were ready together.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::TcpStream;

/// Each run has its own process, and therefore its own counts.
static RECEIVED: Mutex<BTreeMap<u16, Received>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, Default)]
pub struct Received {
    pub messages: u64,
    pub bytes: u64,
}

/// Returns what each node has received since the previous call.
pub fn take() -> BTreeMap<u16, Received> {
    std::mem::take(&mut *RECEIVED.lock())
}

/// A node's end of a connection.
pub struct CountedStream {
    pub node: u16,
    pub stream: TcpStream,
}

impl AsyncRead for CountedStream {
    /// The simulated network returns one message for each read.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let mut counts = RECEIVED.lock();
        let received = counts.entry(self.node).or_default();
        received.messages += 1;
        received.bytes += (buffer.filled().len() - before) as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
