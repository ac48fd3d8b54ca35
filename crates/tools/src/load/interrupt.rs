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
    pub asked: CancellationToken,
    /// Cancelled by the second signal, which requests an immediate stop.
    pub now: CancellationToken,
}

impl Interrupt {
    /// Listens for signals until the program exits.
    pub fn listen() -> Self {
        let (asked, now) = (CancellationToken::new(), CancellationToken::new());
        let interrupt = Self { asked: asked.clone(), now: now.clone() };
        // If the handlers cannot be installed, signals terminate the program as usual.
        if let Ok(mut signals) = StopSignals::listen() {
            tokio::spawn(async move {
                let name = signals.next().await;
                asked.cancel();
                term::say(format_args!(
                    "{name}: stopping after the rows in flight are loaded; send the signal once more to stop immediately"
                ));
                signals.next().await;
                now.cancel();
            });
        }
        interrupt
    }

    /// Spawns a task that stops a load on the first signal. Abort the task when the load ends.
    pub fn stops(&self, counters: Arc<Counters>) -> JoinHandle<()> {
        let asked = self.asked.clone();
        tokio::spawn(async move {
            asked.cancelled().await;
            counters.stop.store(true, Ordering::Release);
        })
    }
}
