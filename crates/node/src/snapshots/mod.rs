//! Takes snapshots of all embedded data, now or at a past time.
//!
//! | module | purpose |
//! |---|---|
//! | `definitions` | the times from which tables and indexes can be read |
//! | `export` | passes a snapshot to a transaction on any node |
//! | `layouts` | keeps the replicas that moves, splits and TRUNCATE have replaced |
//! | `retention` | tells the store which row versions to keep |
//! | `switch` | turns timestamps on after a rolling upgrade |
//!
//! Invariant: the timestamp service has reached a snapshot's timestamp, so every later commit is above it.

pub(crate) mod definitions;
pub(crate) mod export;
pub(crate) mod layouts;
mod retention;
pub(crate) mod switch;
mod take;

use crate::shared::context::NodeContext;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
pub(crate) use switch::start;
pub(crate) use take::{take, take_at};

fn are_available(node: &NodeContext) -> bool {
    node.role.term.is_none() || node.role.uses_timestamps()
}

/// Checks that commits have timestamps.
pub(crate) fn check_available(node: &NodeContext) -> Result<()> {
    if node.role.minority.is_some() {
        let message = "cannot use a cluster-wide snapshot while this node reaches no majority of the cluster";
        return Err(Error::new(ErrorKind::CannotConnectNow, message));
    }
    if are_available(node) {
        return Ok(());
    }
    Err(Error::unsupported("cluster-wide snapshots are not available until the upgrade is complete")
        .hint("Upgrade all nodes, and check that they are running."))
}

async fn now(node: &NodeContext) -> Result<CommitTime> {
    if let Some(term) = &node.role.term {
        return term.now().await;
    }
    let Some(store) = node.home.site.local_store() else {
        return Err(Error::unsupported("this site has no commit timestamps"));
    };
    store.now().await
}
