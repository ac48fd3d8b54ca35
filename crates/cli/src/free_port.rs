//! Picks free ports for servers whose address other processes need before the server starts.
//!
//! Invariant: callers get different ports, also in different processes, even if their servers have not bound them yet.
//! A process reserves a TCP port by binding the UDP port with the same number, which the kernel releases when it exits.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// The ports to choose from. They are below the ephemeral port range, so that outgoing connections do not take the port
/// before the server binds it.
const RANGE: Range<u16> = 12_000..32_000;

const ATTEMPTS: usize = 100;

/// Each reservation holds a file descriptor, so a process keeps only its latest ones.
const MAX_RESERVATIONS: usize = 64;

/// Reserves an unused loopback port.
pub fn free_port() -> io::Result<u16> {
    free_port_except(&[])
}

/// Reserves an unused loopback port that is not one of `excluded`.
pub fn free_port_except(excluded: &[u16]) -> io::Result<u16> {
    let mut last_error = io::ErrorKind::AddrInUse.into();
    for _ in 0..ATTEMPTS {
        let port = rand::random_range(RANGE);
        if excluded.contains(&port) {
            continue;
        }
        match reserve(port) {
            Ok(()) => return Ok(port),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Reserves a loopback port. Fails if it is reserved or in use.
pub fn reserve(port: u16) -> io::Result<()> {
    static RESERVATIONS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    // The reservation comes first, because the probe would otherwise get in the way of another process's server.
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    drop(TcpListener::bind((Ipv4Addr::LOCALHOST, port))?);
    let mut reservations = RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner);
    reservations.truncate(MAX_RESERVATIONS - 1);
    reservations.push_front(reservation);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_port_is_reserved_but_server_can_bind_it() -> io::Result<()> {
        let port = free_port()?;
        assert_eq!(reserve(port).map_err(|error| error.kind()), Err(io::ErrorKind::AddrInUse));
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(drop)
    }
}
