//! Chooses the TCP ports of test servers.
//!
//! Invariant: tests that run at the same time get different ports, even if their servers have not bound them yet. A
//! process reserves a TCP port by binding the UDP port with the same number, which the kernel releases when it exits.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The ports are below the ephemeral range, so that no client socket takes one before the server binds it.
const FIRST: u32 = 12_000;
const COUNT: u32 = 20_000;

/// The ports that are recorded in the archived clusters of `tests/releases`. No other test gets them.
pub const ARCHIVED_PORTS: [u16; 3] = [17_431, 17_432, 17_433];
/// The same for the clusters that were killed with transactions in doubt.
pub const IN_DOUBT_PORTS: [u16; 3] = [17_441, 17_442, 17_443];

/// Each reservation holds a file descriptor, so a process keeps only its latest ones.
const MAX_RESERVATIONS: usize = 64;

/// Reserves an unused loopback port. Different processes start their search at different offsets.
pub fn free_port() -> io::Result<u16> {
    static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(127);
    for _ in 0..COUNT {
        let offset = begin.wrapping_add(NEXT_OFFSET.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let port = u16::try_from(FIRST + offset).map_err(io::Error::other)?;
        if !ARCHIVED_PORTS.contains(&port) && !IN_DOUBT_PORTS.contains(&port) && reserve(port).is_ok() {
            return Ok(port);
        }
    }
    Err(io::Error::other("no port is free"))
}

/// Reserves the ports of an archived cluster. Waits for up to two minutes while another test run has them.
/// Only one test of a process may use them.
pub(crate) fn reserve_archived(ports: [u16; 3]) -> io::Result<()> {
    static RESERVED: Mutex<Vec<[u16; 3]>> = Mutex::new(Vec::new());
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    if reserved.contains(&ports) {
        return Ok(());
    }
    let deadline = Instant::now() + Duration::from_secs(120);
    for port in ports {
        while let Err(error) = reserve(port) {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("port {port}: {error}")));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    reserved.push(ports);
    Ok(())
}

/// Fails if the port is reserved or in use.
fn reserve(port: u16) -> io::Result<()> {
    static RESERVATIONS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    // The reservation comes first, because the probe would otherwise get in the way of another test's server.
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
