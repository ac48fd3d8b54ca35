//! A TCP proxy that injects network faults between two nodes.

use crate::fixture::TestResult;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The byte sequence in which the proxy flips one bit, wherever it appears.
pub const FRAGILE: &[u8] = b"fragile";

/// A proxy for one target address.
pub struct Proxy {
    pub address: String,
    paused: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub async fn to(target: SocketAddr) -> TestResult<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (paused, paused_receiver) = watch::channel(false);
        let task = tokio::spawn(async move {
            while let (Ok((here, _)), Ok(there)) = (listener.accept().await, TcpStream::connect(target).await) {
                let ((from, back), (from_there, to)) = (here.into_split(), there.into_split());
                tokio::spawn(forward(from, to, paused_receiver.clone()));
                tokio::spawn(forward(from_there, back, paused_receiver.clone()));
            }
        });
        Ok(Proxy { address, paused, task })
    }

    /// Stops forwarding without closing any connection, as if the peer or its host had hung.
    pub fn pause(&self) {
        self.paused.send_replace(true);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut paused: watch::Receiver<bool>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        // While paused, wait until the proxy is dropped.
        if paused.wait_for(|paused| !paused).await.is_err() {
            return;
        }
        let carried = &mut buffer[..length];
        if let Some(at) = carried.windows(FRAGILE.len()).position(|bytes| bytes == FRAGILE) {
            carried[at] ^= 1;
        }
        if to.write_all(carried).await.is_err() {
            return;
        }
    }
}
