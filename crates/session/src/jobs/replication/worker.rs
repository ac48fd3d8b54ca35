//! The state that all phases of a subscription share.

use crate::shared::EngineShared;
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::Transaction;
use atoll_query::subscriptions::{self, Subscription};
use std::sync::{Arc, Weak};

/// The work for one version of a subscription.
pub(super) struct Worker {
    pub(super) engine: Weak<EngineShared>,
    pub(super) id: RelationId,
    pub(super) name: String,
    pub(super) subscription: Subscription,
}

impl Worker {
    pub(super) fn engine(&self) -> Result<Arc<EngineShared>> {
        self.engine.upgrade().ok_or_else(|| Error::new(ErrorKind::AdminShutdown, "the server is shutting down"))
    }

    /// Locks and returns the stored subscription, and checks that it has not been altered.
    pub(super) async fn lock(&self, txn: &dyn Transaction) -> Result<Subscription> {
        let stored = subscriptions::lock::<Subscription>(txn, self.id).await?;
        if stored.version == self.subscription.version {
            Ok(stored)
        } else {
            Err(subscriptions::changed_concurrently())
        }
    }
}
