//! Changes a value of the job store atomically with the rows of a transaction.
//!
//! Invariant: the home site stores the value and the commit's decision. The next holder of the value's lock therefore
//! sees the outcome of the last, also after that holder's node has failed.

use super::Txn;
use crate::concurrency::table_locks::ddl_lock_id;
use crate::metadata::persist;
use atoll_model::{DdlLock, Result};
use atoll_ports::cluster::TableLock;

/// See [`CommitControl::lock_record`](atoll_ports::cluster::CommitControl::lock_record).
pub(super) async fn lock(txn: &Txn, key: &str) -> Result<Option<Vec<u8>>> {
    txn.node.role.check_majority()?;
    let locker = txn.locker();
    locker.acquire(ddl_lock_id(&DdlLock::Name(0, format!("\0{key}"))), TableLock::Exclusive).await?;
    txn.node.role.confirm_term().await?;
    let branch = txn.node.home.branch().await?;
    persist::meta(&*branch)?.get(&persist::job_key(key))
}

/// Adds the value to the writes of a transaction that commits next.
pub(super) async fn write(txn: &Txn, key: &str, value: Vec<u8>) -> Result<()> {
    let home = &txn.node.home.site;
    let existing = txn.branches().existing_branch(home.participant())?;
    let branch = match existing {
        Some(branch) => branch,
        None => {
            let branch = home.begin(txn.options).await?;
            txn.branch_set.add_for_commit(home.participant(), branch.clone());
            branch
        }
    };
    persist::meta(&*branch)?.put(&persist::job_key(key), Some(value));
    Ok(())
}
