//! Chooses the TCP ports of test servers.
//!
//! The tests reserve ports in the same way as `atoll demo` and `atoll bench`, which run beside them.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use atoll_cli::free_port::{free_port_except, reserve};

/// The ports that are recorded in the archived clusters of `tests/releases`. No other test server gets them.
pub const ARCHIVED_PORTS: [u16; 3] = [17_431, 17_432, 17_433];
/// The same for the clusters that were killed with transactions in doubt.
pub const IN_DOUBT_PORTS: [u16; 3] = [17_441, 17_442, 17_443];

/// Reserves an unused loopback port.
pub fn free_port() -> io::Result<u16> {
    free_port_except([ARCHIVED_PORTS, IN_DOUBT_PORTS].as_flattened())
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
