//! Picks free ports for servers whose address other processes need before the server starts.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// The ports to choose from. They are below the ephemeral port range, so that outgoing connections do not take the port
/// before the server binds it.
const RANGE: std::ops::Range<u16> = 12_000..32_000;

/// Returns a loopback port that is currently unused.
pub fn free_port() -> io::Result<u16> {
    let mut last_error = None;
    for _ in 0..100 {
        let port = rand::random_range(RANGE);
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(_) => return Ok(port),
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.unwrap_or_else(|| io::ErrorKind::AddrInUse.into()))
}
