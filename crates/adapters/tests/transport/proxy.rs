//! A TCP proxy that injects network faults between two nodes.

use crate::fixture::TestResult;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The byte sequence in which the proxy flips one bit, wherever it appears.
pub const CORRUPTION_TRIGGER: &[u8] = b"fragile";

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
            while let (Ok((client, _)), Ok(server)) = (listener.accept().await, TcpStream::connect(target).await) {
                let (from_client, to_client) = client.into_split();
                let (from_server, to_server) = server.into_split();
                tokio::spawn(forward(from_client, to_server, paused_receiver.clone()));
                tokio::spawn(forward(from_server, to_client, paused_receiver.clone()));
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
        let chunk = &mut buffer[..length];
        if let Some(offset) = chunk.windows(CORRUPTION_TRIGGER.len()).position(|bytes| bytes == CORRUPTION_TRIGGER) {
            chunk[offset] ^= 1;
        }
        if to.write_all(chunk).await.is_err() {
            return;
        }
    }
}
