//! Takes snapshots of all embedded data, now or at a past time.
//!
//! | module | purpose |
//! |---|---|
//! | `definitions` | the times from which tables and indexes can be read |
//! | `export` | passes a snapshot to a transaction on any node |
//! | `layouts` | keeps the replicas that moves, splits and TRUNCATE have replaced |
//! | `recent` | keeps a snapshot for readers that accept some staleness |
//! | `retention` | tells the store which row versions to keep |
//! | `start` | the time from which commits have timestamps |
//!
//! Invariant: the timestamp service has reached a snapshot's timestamp, so every later commit is above it.

pub(crate) mod definitions;
pub(crate) mod export;
pub(crate) mod layouts;
pub(crate) mod recent;
pub(crate) mod retention;
mod start;
mod take;

use crate::shared::context::NodeContext;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
pub(crate) use start::start_of_timestamps;
pub(crate) use take::{take, take_at};

/// Returns true if commits have timestamps.
pub(crate) fn are_available(node: &NodeContext) -> bool {
    node.role.minority.is_none()
}

/// Checks that commits have timestamps.
pub(crate) fn check_available(node: &NodeContext) -> Result<()> {
    if are_available(node) {
        return Ok(());
    }
    let message = "cannot use a cluster-wide snapshot while this node reaches no majority of the cluster";
    Err(Error::new(ErrorKind::CannotConnectNow, message))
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
