//! Detects that this node's disk is hung, slow or nearly full, and gives up the roles in which it would delay others.
//!
//! Heartbeats and leases need no disk, so the other nodes cannot tell. Each node therefore measures its own disk, and
//! compares it with those of the voters if it looks bad. A healthy node sends no messages.
//!
//! Invariant: a node gives up a role only if a majority of the voters has a much better disk. A load or a fault that
//! affects all nodes therefore moves nothing.

mod probe;
mod run_queue;

pub use probe::DiskProbe;

use crate::consensus::{Consensus, Registry as _};
use crate::coordinator::Coordination;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::ticks;
use atoll_ports::transport::{RpcHandler, Service, Transport};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use probe::{DiskReport, HANG_TIMEOUT, hung_error};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// A longer time between two checks means that this process was paused.
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(750);
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// A disk that flushes faster than this is never slow.
const MIN_SLOW_FLUSH: Duration = Duration::from_millis(50);
/// The factor by which another disk must be faster.
const SLOW_FACTOR: u32 = 5;
/// A disk remains hung until it flushes faster than this.
const MAX_RESUMED_FLUSH: Duration = Duration::from_secs(1);
/// The number of failed measurements after which a disk is unwritable. Nodes that share it have noticed by then.
const MIN_FAILURES: u32 = 3;
/// Time for which a disk must have had no fault before its node leads again.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// The way in which a disk is worse than most.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Unwritable,
    Slow,
    Hung,
}

impl Fault {
    /// Returns the fault that a disk has, unless the other disks are no better.
    fn suspect(own: &DiskReport, was_hung: bool) -> Option<Fault> {
        if own.pending >= HANG_TIMEOUT || (was_hung && own.fastest >= MAX_RESUMED_FLUSH) {
            Some(Fault::Hung)
        } else if own.failures >= MIN_FAILURES {
            Some(Fault::Unwritable)
        } else {
            (own.fastest >= MIN_SLOW_FLUSH).then_some(Fault::Slow)
        }
    }

    fn is_confirmed_by(self, own: &DiskReport, other: &DiskReport) -> bool {
        let is_faster = other.mean.max(other.pending) <= own.fastest / SLOW_FACTOR;
        match self {
            Fault::Unwritable => other.failures == 0,
            Fault::Slow => other.failures == 0 && is_faster,
            Fault::Hung => is_faster,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Fault::Unwritable => "is nearly full or failing",
            Fault::Slow => "is much slower than those of the other nodes",
            Fault::Hung => "is hung",
        }
    }
}

/// The state of this node's disk. It must be registered as the handler of [`Service::Disks`].
#[derive(Default)]
pub struct DiskMonitor {
    probe: Arc<DiskProbe>,
    is_degraded: watch::Sender<bool>,
    is_hung: watch::Sender<bool>,
}

impl DiskMonitor {
    /// Returns the probe. The disk counts as healthy until the probe is started.
    pub fn probe(&self) -> &Arc<DiskProbe> {
        &self.probe
    }

    /// Returns true while this node should lead nothing.
    pub fn is_degraded(&self) -> bool {
        *self.is_degraded.borrow()
    }

    /// Fails while the disk is hung and the cluster can continue without this node.
    ///
    /// # Errors
    /// `CannotConnectNow`.
    pub fn check(&self) -> Result<()> {
        if *self.is_hung.borrow() { Err(hung_error()) } else { Ok(()) }
    }

    /// Waits until [`DiskMonitor::check`] fails.
    pub async fn wait_until_hung(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.is_hung.subscribe().wait_for(|is_hung| *is_hung).await;
    }

    /// Waits until [`DiskMonitor::check`] succeeds.
    pub async fn wait_until_resumed(&self) {
        let _ = self.is_hung.subscribe().wait_for(|is_hung| !is_hung).await;
    }

    /// Watches the disk. Never returns.
    pub async fn run(&self, transport: &dyn Transport, consensus: &Consensus, coordination: &Coordination) {
        tokio::join!(self.judge(transport, consensus, coordination), self.resign(consensus, coordination));
    }

    async fn judge(&self, transport: &dyn Transport, consensus: &Consensus, coordination: &Coordination) {
        let mut previous = None;
        let mut degraded_until = Instant::now();
        let mut checked_at = Instant::now();
        loop {
            ticks::pause(CHECK_INTERVAL).await;
            if checked_at.elapsed() > MAX_CHECK_INTERVAL {
                // A flush that spans the pause looks slow, and may be the only recent one.
                self.probe.restart_window();
            }
            checked_at = Instant::now();
            let current = self.find_fault(transport, consensus).await;
            // A pause of this process can also look like a hang, but only once.
            let fault = std::mem::replace(&mut previous, current).and(current);
            if let Some(fault) = fault {
                if !self.is_degraded.send_replace(true) {
                    let flush = self.probe.report().fastest;
                    let fault = fault.description();
                    tracing::warn!(?flush, "the disk of this node {fault}; handing over what the node leads");
                }
                degraded_until = Instant::now() + RECOVERY_DELAY;
            } else if self.is_degraded() && degraded_until <= Instant::now() {
                tracing::info!("the disk of this node is no longer worse than those of the other nodes");
                self.is_degraded.send_replace(false);
            }
            self.is_hung.send_replace(fault == Some(Fault::Hung));
            coordination.set_degraded(self.is_degraded());
            // This has no recovery delay, because the node may have the only complete log once another has failed.
            consensus.set_candidacy(fault.is_none());
        }
    }

    async fn find_fault(&self, transport: &dyn Transport, consensus: &Consensus) -> Option<Fault> {
        let own = self.probe.report();
        let fault = Fault::suspect(&own, self.check().is_err())?;
        let voters = consensus.voters();
        self.probe.request();
        if fault == Fault::Slow && !self.probe.has_full_window() {
            return None;
        }
        // This node may be among the voters. Its disk is not better than itself.
        let mut reports = FuturesUnordered::new();
        for voter in &voters {
            reports.extend(consensus.address(*voter).map(|address| fetch_report(transport, address)));
        }
        let mut confirmations = 0;
        while confirmations <= voters.len() / 2 {
            confirmations += usize::from(reports.next().await?.is_ok_and(|other| fault.is_confirmed_by(&own, &other)));
        }
        Some(fault)
    }

    /// Gives up the leadership of the cluster's log and the coordinator role while the disk is degraded.
    async fn resign(&self, consensus: &Consensus, coordination: &Coordination) {
        let mut is_degraded = self.is_degraded.subscribe();
        while is_degraded.wait_for(|is_degraded| *is_degraded).await.is_ok() {
            consensus.step_down().await;
            coordination.resign().await;
            sleep(RPC_TIMEOUT).await;
        }
    }
}

/// Fails for a node of a release that has no such service.
async fn fetch_report(transport: &dyn Transport, address: String) -> Result<DiskReport> {
    wire::decode(&transport.call(&address, Service::Disks, wire::encode(&())?, RPC_TIMEOUT).await?)
}

#[dyn_async]
impl RpcHandler for DiskMonitor {
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        wire::decode::<()>(&request)?;
        self.probe.request();
        let report = self.probe.report();
        // A node that was idle or stalled has no recent flush, and would appear to have the fastest disk.
        if report.mean.is_zero() {
            return Err(Error::new(ErrorKind::SiteUnavailable, "this node has not measured its disk recently"));
        }
        wire::encode(&report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flushing(millis: u64) -> DiskReport {
        let time = Duration::from_millis(millis);
        DiskReport { fastest: time, mean: time, ..DiskReport::default() }
    }

    fn fault(own: DiskReport, other: DiskReport) -> Option<Fault> {
        Fault::suspect(&own, false).filter(|fault| fault.is_confirmed_by(&own, &other))
    }

    #[test]
    fn disk_is_faulty_only_in_comparison() {
        let full = DiskReport { failures: MIN_FAILURES, ..flushing(1) };
        let hung = DiskReport { fastest: HANG_TIMEOUT, pending: HANG_TIMEOUT, ..DiskReport::default() };
        for (own, expected) in [(full, Fault::Unwritable), (flushing(200), Fault::Slow), (hung, Fault::Hung)] {
            assert_eq!((fault(own, flushing(1)), fault(own, own)), (Some(expected), None));
        }
        assert_eq!(fault(flushing(20), flushing(1)), None);
        assert_eq!(fault(flushing(200), flushing(60)), None);
        assert_eq!(fault(flushing(200), full), None);
    }
}
