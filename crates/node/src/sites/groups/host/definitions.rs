//! Compares the table definitions in a replica group's log with the catalog. This runs whenever the group's driver (the
//! task that orders its log) starts, before the first leader serves.
//!
//! Apart from [changes that are logged later or never](ColumnsVersion), the two disagree only if the members or the
//! catalog were restored from a backup. If the catalog is older, it would reuse the IDs of the members' newer fragments
//! and write rows with the wrong columns, so the group stays unavailable.
//! After an operator accepts data loss, the members' tables are changed to match the catalog, whichever side is older.
//!
//! Invariant: a definition is committed in the log only after it is committed in the catalog.
//! Test: `definition_never_commits_before_the_catalog`.

use super::roster_store;
use super::supervised::SupervisedGroup;
use crate::metadata::outbox::Outbox;
use crate::metadata::persist;
use crate::sites::groups::errors::unavailable;
use crate::sites::groups::log::columns_version::ColumnsVersion;
use crate::sites::groups::log::entry::corruption_error;
use crate::sites::groups::replication::member::encode_table;
use crate::sites::groups::replication::member_handle::MemberHandle;
use crate::sites::groups::transactions::branch::GroupBranch;
use crate::sites::groups::transactions::commit::Resolution;
use crate::sites::groups::transactions::leader::Leader;
use atoll_model::{Catalog, ErrorKind, FragmentId, Result, SiteId, Table};
use atoll_ports::site::{BranchOptions, Replica};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Delay before a failed comparison is retried with the current catalog.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Waits until the members' table definitions are consistent with the catalog, so that the leader may serve. Until
/// then, requests to the group fail with the cause. `reconcile` is true if data loss was accepted.
pub(crate) async fn wait_until_consistent(group: &SupervisedGroup, leader: &Arc<Leader>, reconcile: bool) {
    let name = leader.handle.driver.name();
    loop {
        let result = if reconcile {
            make_consistent(group, leader).await
        } else {
            check_not_newer_than_catalog(group, &leader.handle).await
        };
        let error = match result {
            Ok(()) => break,
            // The member or this host has probably failed, and another one will take over.
            Err(error) if matches!(error.kind(), ErrorKind::SerializationFailure | ErrorKind::CoordinatorChanged) => {
                None
            }
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => Some(error),
            Err(error) => Some(unavailable(name, format!("its tables do not match the catalog: {}", error.message()))),
        };
        if let Some(error) = error {
            group.block(error);
        }
        sleep(RETRY_DELAY).await;
    }
    group.unblock();
}

/// Fails if the members have definitions that are newer than the catalog.
async fn check_not_newer_than_catalog(group: &SupervisedGroup, handle: &MemberHandle) -> Result<()> {
    let stored = read_definitions(handle).await?;
    let setup = &handle.driver.setup;
    if newer_table(&stored, &group.catalog(), setup.group.id)?.is_none() {
        return Ok(());
    }
    // The latest catalog may be committed although it has not been announced to this node yet.
    let committed = persist::catalog(&*setup.begin_home_branch().await?)?.map_or_else(|| group.catalog(), Arc::new);
    let Some(table) = newer_table(&stored, &committed, setup.group.id)? else { return Ok(()) };
    let cause = format!(
        "its members have a newer definition of table \"{}\" than the catalog, which was restored from an older backup",
        table.name
    );
    let remedy = "Restore a newer backup of the data directory, or drop the newer tables and columns";
    Err(group.loss_error(&setup.group, &cause, remedy))
}

/// Returns one of the members' definitions that is newer than `catalog`.
fn newer_table(stored: &BTreeMap<FragmentId, String>, catalog: &Catalog, group: SiteId) -> Result<Option<Table>> {
    let allocated = allocated_replicas(catalog, group);
    for (fragment, table) in stored {
        let table = parse_table(table)?;
        if fragment.0 >= catalog.next_id()
            || allocated.get(fragment).is_some_and(|replica| is_newer(&table, &replica.table))
        {
            return Ok(Some(table));
        }
    }
    Ok(None)
}

/// Returns true if a column or an index was added to or dropped from `stored` after the version `in_catalog`.
fn is_newer(stored: &Table, in_catalog: &Table) -> bool {
    stored.next_column > in_catalog.next_column
        || stored.next_index > in_catalog.next_index
        || in_catalog
            .columns
            .iter()
            .any(|column| !stored.has_never_used_column(column.id) && stored.position(column.id).is_none())
        || in_catalog
            .indexes
            .iter()
            .any(|index| !stored.has_never_used_index(index.id) && stored.index(index.id).is_none())
}

/// Returns true if `stored` lacks only a change of columns, which the node log gets with the fragment's next write.
fn awaits_write(stored: &Table, in_catalog: &Table) -> bool {
    ColumnsVersion::of(stored) < ColumnsVersion::of(in_catalog)
        && stored.next_index == in_catalog.next_index
        && !is_newer(stored, in_catalog)
}

/// Creates, alters and drops the members' tables until they match the catalog.
async fn make_consistent(group: &SupervisedGroup, leader: &Arc<Leader>) -> Result<()> {
    let handle = &leader.handle;
    let catalog = group.catalog();
    let stored = read_definitions(handle).await?;
    let allocated = allocated_replicas(&catalog, handle.driver.setup.group.id);
    let unallocated: Vec<FragmentId> =
        stored.keys().copied().filter(|fragment| !allocated.contains_key(fragment)).collect();
    let mut changed = vec![];
    for (fragment, replica) in allocated {
        let before = stored.get(&fragment).map(String::as_str);
        let is_unwritten = before.is_none() && handle.driver.uses_node_log;
        if is_unwritten || before == Some(encode_table(&replica.table)?.as_str()) {
            continue;
        }
        let before = before.map(parse_table).transpose()?;
        if !(handle.driver.uses_node_log && before.as_ref().is_some_and(|before| awaits_write(before, &replica.table)))
        {
            changed.push((replica, before));
        }
    }
    if !unallocated.is_empty() || !changed.is_empty() {
        // Roll back the prepared transactions first. Otherwise their locks would block the schema changes forever,
        // because recovery resolves them only once a leader serves.
        for name in &leader.inherited {
            leader.clone().finish(name.clone(), Resolution::Abort).await?;
        }
    }
    for fragment in unallocated {
        GroupBranch::purge(leader.clone(), fragment, || group.check_dropped(handle.driver.setup.group.id, fragment))
            .await?;
    }
    for (replica, before) in changed {
        let branch = GroupBranch::begin(handle.clone(), Some(leader.clone()), BranchOptions::default()).await?;
        branch.define(&replica, before.as_ref()).await?;
        for index in &replica.table.indexes {
            if before.as_ref().is_some_and(|before| before.index(index.id).is_none()) {
                branch.build_index(&replica, index.id).await?;
            }
        }
        branch.commit().await?;
    }
    roster_store::store(group, &handle.driver.setup, |roster| roster.reconcile = false).await.map(drop)
}

async fn read_definitions(handle: &MemberHandle) -> Result<BTreeMap<FragmentId, String>> {
    Ok(handle.call(handle.member.log().definitions()).await?.into_iter().collect())
}

fn parse_table(table: &str) -> Result<Table> {
    Table::from_json(table).map_err(corruption_error)
}

/// Returns the replicas that the catalog allocates to a group.
fn allocated_replicas(catalog: &Catalog, group: SiteId) -> BTreeMap<FragmentId, Replica> {
    let mut replicas = BTreeMap::new();
    replicas.extend(Outbox::at(catalog, group).map(|Outbox { replica }| (replica.fragment, replica)));
    for table in catalog.tables().values() {
        for fragment in table.fragments.iter().chain(table.target_fragments()) {
            if fragment.all_replicas().any(|site| site == group) {
                let target = table.rekey().map(|rekey| &rekey.target);
                let definition = target.filter(|own| own.fragment_position(fragment.id).is_some()).unwrap_or(table);
                let replica = Replica::new(group, fragment.id, definition.clone());
                replicas.insert(replica.fragment, replica);
            }
        }
    }
    replicas
}
