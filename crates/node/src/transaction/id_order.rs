//! Orders the [transaction IDs](crate::shared::transaction_status) of all nodes for the clients that compare them, and
//! describes a snapshot in terms of those IDs.
//!
//! Writers take IDs without a message, so the nodes drift apart. The client that needs an order pays for it with two
//! rounds: it collects the last ID of every node, and then makes all nodes skip the IDs up to the highest.
//!
//! Invariant: after both rounds, every ID that was assigned before them is at most that bound, as is every stored
//! `xmin`. Every ID that is assigned afterwards is above it.
//! Tests: `ids_have_an_order_on_default_tables_of_three_nodes`,
//! `transaction_ids_exceed_the_xmin_of_an_earlier_release`.

use super::{Txn, outcomes, timestamp};
use crate::cluster::term::wire::{IdRequest, encode};
use crate::cluster::term::{NodeRequest, Term, term_ended};
use crate::concurrency::snapshot_registry::Origin;
use crate::metadata::{persist, prepared_registry};
use crate::rows;
use crate::shared::context::NodeContext;
use crate::shared::transaction_status::{FIRST_ID, next_range};
use atoll_model::{
    Catalog, CatalogCommand, CommitTime, DatabaseId, Error, ErrorKind, RestorePlan, RestoreStep, Result, SqlType,
    StandbyChange, StandbyPhase, Table, Tag, Value,
};
use atoll_ports::cluster::{
    CatalogAccess as _, FragmentRef, Release, RowReads as _, SnapshotControl as _, SnapshotIds, awaits_upgrade,
};
use atoll_ports::site::{BranchOptions, KeyRange, ScanRequest};
use atoll_protocol::Incarnation;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::{try_join, try_join_all};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest wait for a node that neither responds nor leaves the term.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// A node may wait for its commits or reserve a block before it responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The home site has this key once the IDs have passed the random `xmin` values of release 0.5.0.
const VERSIONS_PASSED: &[u8] = b"row_versions_passed";
const FORMAT: u32 = 1;
const SCAN_BATCH_ROWS: usize = 4096;

/// Implements [`TransactionIds::public_id`](atoll_ports::cluster::TransactionIds::public_id). The future may be dropped
/// at any point, and the next call then completes the order.
pub(super) async fn public_id(txn: &Txn) -> Result<u64> {
    let node = &txn.node;
    if !txn.public_id.initialized() && needs_order(txn) {
        catch_up(node).await?;
        txn.must_announce_id.store(true, Ordering::Relaxed);
    }
    let id = *txn.public_id.get_or_try_init(|| outcomes::assign_requested(txn)).await?;
    if txn.must_announce_id.load(Ordering::Relaxed) {
        if id < FIRST_ID {
            return Err(Error::new(ErrorKind::DiskFull, "could not assign a transaction ID: the disk is nearly full"));
        }
        ask_others::<()>(node, IdRequest::SkipThrough(id)).await?;
        txn.must_announce_id.store(false, Ordering::Relaxed);
    }
    Ok(id)
}

/// Returns true if the client may compare the transaction's ID with an `xmin` or with the IDs of a replication slot.
/// A writer that has read no such table only labels its changes, as an audit trigger does, and must not be delayed.
fn needs_order(txn: &Txn) -> bool {
    let catalog = txn.node.catalog.latest();
    if !txn.node.role.all_nodes_run(Release::V0_6)
        || !(catalog.tags().any(Tag::Versioned) || catalog.logging().stream().is_some())
    {
        return false;
    }
    let used = txn.lock_set.accesses.lock().relations();
    let mut tables = used.iter().filter_map(|id| catalog.tables().get(id));
    txn.lock_set.locked_tables().is_empty() || tables.any(|table| table.row_version_position().is_some())
}

/// Makes all later IDs exceed all earlier ones, including those that were assigned while nothing needed an order.
pub(super) async fn separate(node: &Arc<NodeContext>) -> Result<()> {
    if node.role.all_nodes_run(Release::V0_6) {
        let last = catch_up(node).await?;
        ask_others::<()>(node, IdRequest::SkipThrough(last)).await?;
    }
    Ok(())
}

/// Returns true if a command gives the cluster a history that its own IDs and outcomes do not describe.
pub(super) fn replaces_history(catalog: &Catalog, command: &CatalogCommand) -> bool {
    match command {
        CatalogCommand::Standby(StandbyChange::Start { .. }) => !catalog.is_standby(),
        // A fenced primary has reversed commits. A demoted one has lost none, and its IDs differ from its successor's.
        CatalogCommand::Standby(StandbyChange::Follow { .. }) => {
            catalog.standby().as_ref().is_some_and(|standby| matches!(standby.phase, StandbyPhase::Fenced(_)))
        }
        // Only the restore of a whole cluster stages its tables under their own IDs. A standby has its range already.
        CatalogCommand::Restore(plan, RestoreStep::Publish(schema)) if !catalog.is_standby() => {
            plan.tables().all(|table| {
                let staged = catalog.table(RestorePlan::staging_name(*schema, table.id));
                staged.is_some_and(|staged| staged.id == table.id)
            })
        }
        _ => false,
    }
}

/// Moves the IDs of all nodes to another range, which makes the outcomes of all earlier IDs unknown.
pub(super) async fn change_range(node: &Arc<NodeContext>) -> Result<()> {
    if node.role.all_nodes_run(Release::V0_6) {
        let last = next_range(&node.home).await?;
        // The stored block makes nodes that start later begin in this range.
        outcomes::reserve_after(node, last).await?;
        node.statuses.skip_through(last);
        ask_others::<()>(node, IdRequest::SkipThrough(last)).await?;
    }
    Ok(())
}

/// Makes this node skip all IDs that any node has assigned, and returns the highest.
async fn catch_up(node: &Arc<NodeContext>) -> Result<u64> {
    node.role.check_majority_to("order transaction IDs")?;
    node.role.confirm_term().await?;
    node.statuses.has_passed_versions.get_or_try_init(|| pass_random_versions(node)).await?;
    let mut last = node.statuses.last().max(FIRST_ID - 1);
    let mut asked = vec![];
    for (member, id) in ask_others::<u64>(node, IdRequest::Last).await? {
        last = last.max(id);
        asked.push(member);
    }
    last = last.max(node.statuses.last_of_departed(&node.home, asked).await?);
    skip_through(node, last).await.map(|()| last)
}

/// Skips IDs without making this node's writers wait for a block.
async fn skip_through(node: &Arc<NodeContext>, last: u64) -> Result<()> {
    if node.statuses.has_blocks() {
        outcomes::reserve_after(node, last).await?;
    }
    node.statuses.skip_through(last);
    Ok(())
}

/// Makes the low halves of all nodes' IDs exceed a stored `xmin` from their next order on, even after a restart.
pub(super) async fn pass_version(node: &Arc<NodeContext>, version: u64) -> Result<()> {
    if version >= FIRST_ID {
        outcomes::reserve_after(node, 0).await?;
        let id = node.statuses.range_start() + version;
        outcomes::reserve_after(node, id).await?;
        node.statuses.skip_through(id);
    }
    Ok(())
}

/// Returns the highest `xmin` of some rows that have one, or 0.
pub(super) fn highest_version<'a>(rows: impl Iterator<Item = &'a Vec<Value>>, position: usize) -> u64 {
    let versions = rows.map(|row| if let Value::Int8(version) = row[position] { version.cast_unsigned() } else { 0 });
    versions.max().unwrap_or(0)
}

/// Reads all stored versions, unless that has been done once in the life of the cluster.
async fn pass_random_versions(node: &Arc<NodeContext>) -> Result<()> {
    let is_done: Option<bool> = persist::read(&*node.home.branch().await?, "state of xmin", VERSIONS_PASSED, FORMAT)?;
    if is_done.is_some() {
        return Ok(());
    }
    let reader = Txn::begin(node, BranchOptions::default());
    reader.begin_statement().await?;
    let catalog = reader.catalog();
    let tables: Vec<Arc<Table>> = catalog.tables().values().cloned().collect();
    let mut highest = 0;
    for table in &tables {
        highest = highest.max(scan_versions(&reader, table).await?);
    }
    drop(reader);
    pass_version(node, highest).await?;
    let _holder = outcomes::lock_blocks(node).await?;
    let branch = node.home.branch().await?;
    persist::write(&*branch, VERSIONS_PASSED, FORMAT, &true)?;
    branch.commit().await.map(drop)
}

/// Returns the highest `xmin` of a table, or 0.
async fn scan_versions(reader: &Txn, table: &Arc<Table>) -> Result<u64> {
    let Some(column) = table.row_version_position() else { return Ok(0) };
    let mut highest = 0;
    for position in 0..table.fragments.len() {
        let request = ScanRequest {
            columns: vec![column],
            index: None,
            range: KeyRange::ALL,
            reverse: false,
            limit: None,
            batch_size: SCAN_BATCH_ROWS,
        };
        let (_, mut batches) = reader.scan(&FragmentRef { table: table.clone(), position }, request)?;
        while let Some(batch) = batches.try_next().await? {
            highest = highest.max(highest_version(rows::from_batch(&batch, &[&SqlType::Int8])?.iter(), 0));
        }
    }
    Ok(highest)
}

/// Sends a request to the other members, and returns the responses of those that have not left the term.
async fn ask_others<T: DeserializeOwned + Send>(
    node: &NodeContext,
    request: IdRequest,
) -> Result<Vec<(Incarnation, T)>> {
    let Some(term) = &node.role.term else { return Ok(vec![]) };
    let mut calls = vec![];
    for member in term.other_members() {
        calls.push(ask::<T>(term, member, request));
    }
    Ok(try_join_all(calls).await?.into_iter().flatten().collect())
}

async fn ask<T: DeserializeOwned + Send>(
    term: &Term,
    member: Incarnation,
    request: IdRequest,
) -> Result<Option<(Incarnation, T)>> {
    let deadline = Instant::now() + NODE_TIMEOUT;
    let request = NodeRequest::TransactionIds(member, request);
    while term.includes(member) {
        match term.call_with_timeout::<T>(member.node, &request, REQUEST_TIMEOUT).await {
            Ok(response) => return Ok(Some((member, response))),
            Err(error) if term.has_ended() || Instant::now() >= deadline => return Err(error),
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(None)
}

/// Serves another node's request, and encodes the response.
pub(crate) async fn respond_about_ids(
    node: &Arc<NodeContext>,
    epoch: u64,
    recipient: Incarnation,
    request: IdRequest,
) -> Result<Bytes> {
    if recipient != node.coordinator.me() {
        return Err(term_ended());
    }
    match request {
        IdRequest::Last => encode(epoch, &node.statuses.last()),
        IdRequest::SkipThrough(last) => encode(epoch, &skip_through(node, last).await?),
        IdRequest::Hidden { last, at } => encode(epoch, &hidden_ids(node, last, at).await?),
    }
}

/// Skips the IDs up to `last`, and returns those of this node that the snapshot at `at` does not see.
async fn hidden_ids(node: &Arc<NodeContext>, last: u64, at: CommitTime) -> Result<Option<Vec<u64>>> {
    skip_through(node, last).await?;
    Ok(node.recent.hidden_from(at).await)
}

/// Implements [`SnapshotControl::snapshot_ids`](atoll_ports::cluster::SnapshotControl::snapshot_ids).
pub(super) async fn describe_snapshot(txn: &Txn, database: DatabaseId) -> Result<Arc<SnapshotIds>> {
    let node = &txn.node;
    if !node.role.all_nodes_run(Release::V0_6) {
        return Err(awaits_upgrade());
    }
    let at = timestamp::of_statement(txn).await?;
    let known = txn.snapshot_state.timestamp.lock().described.clone();
    if let Some((_, ids)) = known.filter(|(own, _)| *own == at) {
        return Ok(ids);
    }
    check_commit_times(node, &txn.catalog(), database)?;
    // The snapshot precedes both rounds, so it sees no ID above `last`.
    let last = catch_up(node).await?;
    // A transaction that enters or leaves the registry later makes its node decline.
    let prepared = prepared_registry::list(&*node.home.branch().await?)?;
    let others = ask_others::<Option<Vec<u64>>>(node, IdRequest::Hidden { last, at });
    let (own, others) = try_join(hidden_ids(node, last, at), others).await?;
    if has_member_left_since(txn, at) || prepared.iter().any(|record| record.decision.is_some()) {
        return Err(unknown_commits_error());
    }
    let mut hidden: BTreeSet<u64> = prepared.iter().map(|record| record.info.transaction).collect();
    for ids in others.into_iter().map(|(_, ids)| ids).chain([own]) {
        hidden.extend(ids.ok_or_else(unknown_commits_error)?);
    }
    let hidden = hidden.into_iter().filter(|id| (FIRST_ID..=last).contains(id)).collect();
    let ids = Arc::new(SnapshotIds { end: last + 1, hidden });
    txn.snapshot_state.timestamp.lock().described = Some((at, ids.clone()));
    Ok(ids)
}

/// Checks that the commits to a database's tables report the timestamps with which snapshots compare them.
fn check_commit_times(node: &NodeContext, catalog: &Catalog, database: DatabaseId) -> Result<()> {
    let schemas = catalog.schemas();
    for table in catalog.tables().values() {
        let schema = table.name.schema();
        let is_shared = table.name.system_name().is_none() && !schemas.is_temporary(schema);
        if !is_shared || schemas.database_of(schema) != database || table.leaderless().is_some() {
            continue;
        }
        for site in table.fragments.iter().flat_map(|fragment| fragment.replicas.iter()) {
            let participant = node.sites.participant(*site)?;
            let is_timed = match node.role.term {
                Some(_) => node.sites.is_timestamped_group(participant),
                None => node.coordinator.is_home(participant),
            };
            if !is_timed {
                let message =
                    format!("cannot list the transactions of a snapshot in a database with table \"{}\"", table.name);
                return Err(Error::unsupported(message).detail(
                    "All tables must be on the embedded sites of a standalone server, or in the replica groups of a \
                     cluster.",
                ));
            }
        }
    }
    Ok(())
}

/// Returns true if a node that may have committed after the snapshot can no longer say so.
fn has_member_left_since(txn: &Txn, at: CommitTime) -> bool {
    let Some(term) = &txn.node.role.term else { return false };
    if !txn
        .snapshot_state
        .current()
        .is_some_and(|snapshot| matches!(snapshot.origin, Origin::Imported | Origin::Recent))
    {
        return term.has_member_left_since(txn.started_at);
    }
    let age = Duration::from_micros(txn.node.role.cluster_time().saturating_sub(at.micros));
    Instant::now().checked_sub(age).is_none_or(|taken_at| term.has_member_left_since(taken_at.min(txn.started_at)))
}

fn unknown_commits_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "could not list the transactions that the snapshot does not see")
        .detail("The snapshot is too old, or the time of a concurrent commit is not known.")
        .hint("Retry the transaction.")
}
