//! The signals that stop a command.

use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals that come so close together are one request: a shell tells all processes that it has started together, and one of these may pass it on.
const ECHO: Duration = Duration::from_secs(1);

/// The signals that end a server.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Listens from now on; a signal that comes before [`Self::next`] is kept.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for the next of them, and says which it was.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }

    /// Waits for another request after one that has come just now.
    pub async fn again(&mut self) -> &'static str {
        let before = Instant::now();
        loop {
            let name = self.next().await;
            if before.elapsed() >= ECHO {
                return name;
            }
        }
    }
}
