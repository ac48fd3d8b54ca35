//! Closes connections that their peer is known to have abandoned, without waiting for the keepalive timeout.
//!
//! Invariant: connections that are opened after the signal are not affected.

use atoll_model::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// Signals that a node has lost its connections to this one. Clones share the signal.
#[derive(Clone, Debug, Default)]
pub struct Severing(Arc<watch::Sender<BTreeMap<NodeId, u64>>>);

impl Severing {
    /// Closes all current connections from a node, and the calls on them.
    pub fn sever(&self, node: NodeId) {
        self.0.send_modify(|times| *times.entry(node).or_default() += 1);
    }

    pub(super) fn connection(&self) -> Severed {
        let watch = self.0.subscribe();
        let before = watch.borrow().clone();
        Severed { watch, before, whose: Arc::default() }
    }
}

/// One connection's subscription to the signal.
pub(super) struct Severed {
    watch: watch::Receiver<BTreeMap<NodeId, u64>>,
    before: BTreeMap<NodeId, u64>,
    whose: Whose,
}

/// The node that opened a connection, set by its first request.
pub(super) type Whose = Arc<OnceLock<NodeId>>;

impl Severed {
    pub(super) fn whose(&self) -> Whose {
        self.whose.clone()
    }

    /// Completes when the connection must be closed.
    pub(super) async fn wait(&mut self) {
        let Severed { watch, before, whose } = self;
        let is_over = |times: &BTreeMap<NodeId, u64>| whose.get().is_some_and(|who| times.get(who) > before.get(who));
        if watch.wait_for(is_over).await.is_err() {
            // The signal has been dropped and can no longer fire.
            std::future::pending().await
        }
    }
}
