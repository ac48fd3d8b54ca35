//! The signals that stop a command.

use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals within this interval count as one stop request. Duplicates occur because a shell signals a whole process
/// group, and a member of the group may also forward the signal.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(1);

/// The signals that stop a server.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Starts listening. A signal that arrives before [`Self::next`] is called is not lost.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }

    /// Waits for a second stop request, ignoring duplicates of the signal that just arrived.
    pub async fn next_distinct(&mut self) -> &'static str {
        let started = Instant::now();
        loop {
            let name = self.next().await;
            if started.elapsed() >= DUPLICATE_SIGNAL_WINDOW {
                return name;
            }
        }
    }
}
