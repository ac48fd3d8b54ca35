//! Lists the prepared transactions. In a cluster that has never had one, this needs no request.
//!
//! Invariant: a node that assumes that there are none shares a cluster-wide lock, until it sees a mark on the home site.
//! The first PREPARE TRANSACTION of each node stores the mark, and then waits for the lock.

use super::home::Home;
use crate::cluster::term::{ClusterLockGuard, Resource};
use crate::concurrency::table_locks::ddl_lock_id;
use crate::metadata::persist;
use crate::metadata::prepared_registry::{self, PreparedRecord};
use atoll_model::{DdlLock, Result};
use atoll_ports::site::{Branch, BranchOptions};
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MARK: &[u8] = b"has_prepared";
const FORMAT: u32 = 1;

/// What a node knows about the use of PREPARE TRANSACTION.
#[derive(Default)]
pub(crate) struct PreparedLookup {
    assumption: Mutex<Option<ClusterLockGuard>>,
    has_announced: AtomicBool,
}

/// No object has this ID, so no other lock is the same.
fn resource() -> Resource {
    Resource::Table(ddl_lock_id(&DdlLock::Object(atoll_model::RelationId(u32::MAX))))
}

fn is_marked(home: &dyn Branch) -> Result<bool> {
    Ok(persist::read::<bool>(home, "mark of prepared transactions", MARK, FORMAT)?.is_some())
}

impl PreparedLookup {
    /// Lists the records that any node has stored before the call.
    pub(crate) async fn list(&self, home: &Home) -> Result<Vec<PreparedRecord>> {
        let mut guard = None;
        if let Some(term) = &home.term
            && !self.check_mark(home).await?
        {
            if self.assumption.lock().is_some() {
                return Ok(vec![]);
            }
            guard = Some(term.lock(resource(), Mode::Shared, Duration::ZERO).await?);
        }
        let branch = home.branch().await?;
        if !is_marked(&*branch)? {
            *self.assumption.lock() = guard;
        }
        prepared_registry::list(&*branch)
    }

    /// Returns true, and releases the lock, if this node has the mark. It must also be called periodically.
    pub(crate) async fn check_mark(&self, home: &Home) -> Result<bool> {
        let has_mark = is_marked(&*home.site.begin(BranchOptions::default()).await?)?;
        if has_mark {
            *self.assumption.lock() = None;
        }
        Ok(has_mark)
    }

    /// Waits until no node assumes that there are no records.
    pub(crate) async fn announce(&self, home: &Home) -> Result<()> {
        let Some(term) = &home.term else { return Ok(()) };
        if !self.has_announced.load(Ordering::Acquire) {
            let branch = home.site.begin(BranchOptions::default()).await?;
            persist::write(&*branch, MARK, FORMAT, &true)?;
            branch.commit().await?;
            drop(term.lock(resource(), Mode::Exclusive, Duration::ZERO).await?);
            self.has_announced.store(true, Ordering::Release);
        }
        Ok(())
    }
}
