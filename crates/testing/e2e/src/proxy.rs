//! A proxy between two nodes that corrupts messages.
//!
//! The proxy corrupts only the payloads of messages, because a corrupted frame header just closes the connection.

use crate::server::loopback;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The length of the server's greeting. The client's has one more byte.
const GREETING_LEN: usize = 15;
/// The length of a frame header, which begins with the payload's length (3 bytes) and the frame's type.
const FRAME_HEADER_LEN: usize = 20;
/// The type of a frame that ends an uncompressed message.
const DATA_FRAME_TYPE: u8 = 0;

/// A proxy to one address. It runs until the test process exits, because nodes keep reconnecting until they are
/// stopped.
#[derive(Clone, Debug)]
pub struct Proxy {
    address: SocketAddr,
    is_corrupting: Arc<AtomicBool>,
    flipped_bits: Arc<AtomicUsize>,
}

impl Proxy {
    /// Starts a proxy with corruption disabled.
    ///
    /// # Errors
    /// If no port is free.
    pub fn to(target: SocketAddr) -> io::Result<Proxy> {
        let listener = TcpListener::bind(loopback(0))?;
        let is_corrupting = Arc::default();
        let flipped_bits = Arc::default();
        let proxy = Proxy { address: listener.local_addr()?, is_corrupting, flipped_bits };
        let this = proxy.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // If the target is unreachable, the client's connection is simply closed.
                if let Ok(server) = TcpStream::connect(target) {
                    let _ = this.forward_connection(&client, &server);
                }
            }
        });
        Ok(proxy)
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Enables or disables periodic single-bit flips.
    pub fn set_corrupting(&self, is_corrupting: bool) {
        self.is_corrupting.store(is_corrupting, Ordering::Relaxed);
    }

    /// Returns the number of bits flipped.
    pub fn flipped_bits(&self) -> usize {
        self.flipped_bits.load(Ordering::Relaxed)
    }

    fn forward_connection(&self, client: &TcpStream, server: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        for (from, to, preface_len) in [(client, server, GREETING_LEN + 1), (server, client, GREETING_LEN)] {
            let this = self.clone();
            let from = from.try_clone()?;
            let to = to.try_clone()?;
            std::thread::spawn(move || {
                let _ = this.forward(&from, &to, preface_len);
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
        Ok(())
    }

    /// Forwards one direction of a connection frame by frame until it closes.
    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, preface_len: usize) -> io::Result<()> {
        const CORRUPTION_INTERVAL: Duration = Duration::from_millis(400);
        let mut frame = vec![0; preface_len];
        let mut last_flip = Instant::now();
        from.read_exact(&mut frame)?;
        to.write_all(&frame)?;
        loop {
            frame.resize(FRAME_HEADER_LEN, 0);
            from.read_exact(&mut frame)?;
            let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
            frame.resize(FRAME_HEADER_LEN + length, 0);
            from.read_exact(&mut frame[FRAME_HEADER_LEN..])?;
            if frame[3] == DATA_FRAME_TYPE
                && length > 0
                && self.is_corrupting.load(Ordering::Relaxed)
                && last_flip.elapsed() > CORRUPTION_INTERVAL
            {
                last_flip = Instant::now();
                self.flipped_bits.fetch_add(1, Ordering::Relaxed);
                frame[FRAME_HEADER_LEN + length - 1] ^= 1;
            }
            to.write_all(&frame)?;
        }
    }
}
