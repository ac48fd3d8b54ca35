//! Tells the [scheduler](atoll_ports::scheduler) on whose behalf a statement runs.

use super::state::SessionState;
use atoll_ports::scheduler::{Group, Owner, Ticket};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Owner for SessionState {
    fn group(&self) -> Group {
        Group { id: self.group, share: Group::DEFAULT_SHARE }
    }

    fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>> {
        None
    }

    fn blocks_others(&self) -> bool {
        self.shared.cluster.views().is_blocking(self.transaction_id.load(Ordering::Relaxed))
    }
}
