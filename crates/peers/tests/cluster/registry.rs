//! A fake of the replicated register that names the coordinator. Instead of consensus, it uses one shared log of
//! proposals, which each node applies after a delay.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_peers::consensus::Registry;
use atoll_protocol::election::holder::{Proposal, Register};
use atoll_protocol::election::nomination::Position;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The shared log of proposals. Clones refer to the same log.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Vec<Proposal>>>);

/// One node's replica of the register.
pub struct Replica {
    log: Log,
    voters: Vec<NodeId>,
    register: watch::Sender<Option<Register>>,
    applied: AtomicUsize,
    /// True if the node is partitioned from all others.
    pub is_partitioned: AtomicBool,
    pub allows_early_takeover: AtomicBool,
}

impl Replica {
    /// Starts applying the log on a node, for as long as its runtime exists.
    pub fn begin(log: &Log, voters: &[u16]) -> Arc<Replica> {
        let replica = Arc::new(Replica {
            log: log.clone(),
            voters: voters.iter().copied().map(NodeId).collect(),
            register: watch::Sender::new(None),
            applied: AtomicUsize::new(0),
            is_partitioned: AtomicBool::new(false),
            allows_early_takeover: AtomicBool::new(false),
        });
        // Restore the state that the node had when it stopped.
        while replica.apply_next() {}
        tokio::spawn({
            let replica = replica.clone();
            async move {
                loop {
                    delay().await;
                    if !replica.is_partitioned.load(Ordering::Relaxed) {
                        replica.apply_next();
                    }
                }
            }
        });
        replica
    }

    fn apply_next(&self) -> bool {
        let position = self.applied.load(Ordering::Relaxed);
        let Some(proposal) = self.log.0.lock().get(position).copied() else { return false };
        self.applied.store(position + 1, Ordering::Relaxed);
        self.register.send_if_modified(|register| Register::compare_and_set(register, &proposal));
        true
    }
}

async fn delay() {
    tokio::time::sleep(Duration::from_millis(rand::random_range(1..5))).await;
}

#[dyn_async]
impl Registry for Replica {
    async fn propose(&self, proposal: Proposal) -> Result<()> {
        delay().await;
        if self.is_partitioned.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::SiteUnavailable, "no majority"));
        }
        self.log.0.lock().push(proposal);
        Ok(())
    }

    fn register(&self) -> watch::Receiver<Option<Register>> {
        self.register.subscribe()
    }

    fn position(&self) -> Position {
        Position { epoch: 1, index: self.applied.load(Ordering::Relaxed) as u64 }
    }

    fn applied_index(&self) -> u64 {
        self.position().index
    }

    fn voters(&self) -> Vec<NodeId> {
        self.voters.clone()
    }

    fn allows_early_takeover(&self) -> bool {
        self.allows_early_takeover.load(Ordering::Relaxed)
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.voters.clone()
    }

    fn is_store_busy(&self) -> bool {
        false
    }

    fn spans_regions(&self) -> bool {
        false
    }

    fn suitability(&self, _: NodeId) -> atoll_peers::consensus::Suitability {
        atoll_peers::consensus::Suitability::Preferred
    }

    fn has_node_lease(&self) -> bool {
        !self.is_partitioned.load(Ordering::Relaxed)
    }

    async fn has_stopped(&self, _: NodeId) -> bool {
        false
    }
}
