//! Ctrl-C handling during a load. The first signal waits for the rows in flight, and the second stops immediately.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::pipeline::Counters;
use atoll_cli::signals::StopSignals;
use atoll_cli::term;

/// The stop requests received so far.
pub struct Interrupt {
    /// Cancelled by the first signal, which requests a graceful stop.
    pub graceful: CancellationToken,
    /// Cancelled by the second signal, which requests an immediate stop.
    pub immediate: CancellationToken,
}

impl Interrupt {
    /// Listens for signals until the program exits.
    pub fn listen() -> Self {
        let graceful = CancellationToken::new();
        let immediate = CancellationToken::new();
        let interrupt = Self { graceful: graceful.clone(), immediate: immediate.clone() };
        // If the handlers cannot be installed, signals terminate the program as usual.
        if let Ok(mut signals) = StopSignals::listen() {
            tokio::spawn(async move {
                let name = signals.next().await;
                graceful.cancel();
                term::eprint_line(format_args!(
                    "{name}: stopping after the rows in flight are loaded; send the signal once more to stop immediately"
                ));
                signals.next().await;
                immediate.cancel();
            });
        }
        interrupt
    }

    /// Spawns a task that stops a load on the first signal. Abort the task when the load ends.
    pub fn spawn_stop_watcher(&self, counters: Arc<Counters>) -> JoinHandle<()> {
        let graceful = self.graceful.clone();
        tokio::spawn(async move {
            graceful.cancelled().await;
            counters.stop.store(true, Ordering::Release);
        })
    }
}
