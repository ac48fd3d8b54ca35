//! A PostgreSQL protocol server for the [`Database`], without authentication or encryption.
//!
//! Invariant: it listens only on the loopback interface, and serves one connection at a time. Other clients wait until
//! that connection closes.

mod connection;
pub(crate) mod message;
mod response;

use crate::database::Database;
use crate::reference::SET_TIMEOUT;
use atoll_e2e::server::Server;
use atoll_e2e::wire::{Client, Error};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

const STACK_BYTES: usize = 16 << 20;

/// A server thread with an initially empty database. After this handle is dropped, the thread stops as soon as it has
/// no connection.
#[derive(Debug)]
pub struct TestServer {
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl TestServer {
    /// Starts a server on the given port, or on a free one if `port` is 0.
    ///
    /// # Errors
    /// If the port is in use.
    pub fn start(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let address = listener.local_addr()?;
        let stopped = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stopped);
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || accept(&listener, &flag))?;
        Ok(TestServer { address, stopped, thread: Some(thread) })
    }

    /// Blocks for as long as the server runs.
    ///
    /// # Errors
    /// If the server can no longer accept connections.
    pub fn wait(mut self) -> io::Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| io::Error::other("the server thread panicked"))?
    }
}

fn accept(listener: &TcpListener, stopped: &AtomicBool) -> io::Result<()> {
    let mut database = Database::default();
    while !stopped.load(Ordering::SeqCst) {
        let (stream, _) = listener.accept()?;
        // An I/O error ends only this connection. The next session discards its open transaction.
        let _ = connection::serve(stream, &mut database);
    }
    Ok(())
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Wake the thread, which may be waiting for a connection.
        if self.thread.is_some() {
            let _ = TcpStream::connect(self.address);
        }
    }
}

impl Server for TestServer {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn user(&self) -> &str {
        "postgres"
    }

    fn database(&self) -> &str {
        "postgres"
    }

    fn connect(&self) -> Result<Client, Error> {
        let mut client = Client::connect(self.address, self.user(), self.database())?;
        client.query(SET_TIMEOUT)?;
        Ok(client)
    }

    /// The server has no process of its own.
    fn process_id(&self) -> Option<u32> {
        None
    }

    fn crash_signal(&self) -> &str {
        ""
    }
}
