//! Ctrl-C during a load: the first lets rows on their way arrive, the second does not wait for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::pipeline::Counters;
use atoll_cli::signals::StopSignals;
use atoll_cli::term;

/// What the signals have asked for so far.
pub struct Interrupt {
    /// To stop.
    pub asked: CancellationToken,
    /// To stop at once.
    pub now: CancellationToken,
}

impl Interrupt {
    /// Listens from now on, until the program ends.
    pub fn listen() -> Self {
        let (asked, now) = (CancellationToken::new(), CancellationToken::new());
        let interrupt = Self { asked: asked.clone(), now: now.clone() };
        // Where signals cannot be had, they end the program as ever.
        if let Ok(mut signals) = StopSignals::listen() {
            tokio::spawn(async move {
                let name = signals.next().await;
                asked.cancel();
                term::say(format_args!(
                    "{name}: stopping when the rows on their way are in; once more to stop at once"
                ));
                signals.next().await;
                now.cancel();
            });
        }
        interrupt
    }

    /// Stops a load when that is asked for; to be aborted when it has ended.
    pub fn stops(&self, counters: Arc<Counters>) -> JoinHandle<()> {
        let asked = self.asked.clone();
        tokio::spawn(async move {
            asked.cancelled().await;
            counters.stop.store(true, Ordering::Release);
        })
    }
}
