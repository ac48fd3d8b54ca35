//! Ports for servers that other processes have to be told of before they listen.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// Below the range from which the system gives ports to clients, which would take them before the server listens.
const RANGE: std::ops::Range<u16> = 12_000..32_000;

/// A port of the loopback interface that nobody listens on at this moment.
pub fn free_port() -> io::Result<u16> {
    let mut last = None;
    for _ in 0..100 {
        let port = rand::random_range(RANGE);
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(_) => return Ok(port),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::ErrorKind::AddrInUse.into()))
}
