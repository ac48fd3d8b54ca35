//! Rebuilds a member of a replica group from another member (the *donor*), and deletes the group's data from former
//! members.
//!
//! Embedded members use a [transfer](super::transfer), which can resume. External databases, and the members of a
//! cluster that is being upgraded from release 0.5.0, are copied from one snapshot.
//!
//! Invariants:
//!
//! - A member is marked blank (as holding no valid data) from before its first row is deleted until its last row is
//!   copied. Test: `interrupted_replacement_copies_all_rows_and_spares_other_tables`.
//! - Only replicas that the member has recorded as belonging to the group are removed.
//!   Test: `interrupted_replacement_copies_all_rows_and_spares_other_tables`.
//! - Without a transfer, the copied rows, commit markers (rows that record which transactions the donor committed as
//!   leader) and applied log index come from a single snapshot. Test: `member_changes_on_postgresql`.

use super::donor::{check_donor, choose_donor, pause_after};
use super::transfer::Transfer;
use crate::rows;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::external::store::Promise;
use crate::sites::groups::log::log_store::{AppliedPosition, MAX_TRANSFER_BYTES};
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::member::Member;
use crate::sites::groups::replication::replay::MemberReplicas;
use atoll_model::{Error, ErrorKind, Result, SiteId, SqlType, Value, probes};
use atoll_ports::cluster::Release;
use atoll_ports::digest::whole_rows;
use atoll_ports::group::{LogCommand, PhysicalRequest};
use atoll_ports::progress::{Progress, TaskKind};
use atoll_ports::site::{Branch, BranchOptions, Isolation, KeyRange, Replica, RowChange, ScanRequest};
use atoll_ports::task::delay_point;
use atoll_protocol::group::{History, MemberRole};
use futures::TryStreamExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Number of rows per scan batch.
const SCAN_BATCH_ROWS: usize = 256;
/// Timeout for deleting the group's data from a former member.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a cancelled rebuild continues, so that the group does not stay without the member for ever.
const CANCELLATION_PERIOD: Duration = Duration::from_secs(3600);

/// Rebuilds a member and makes it a learner, which receives the log but does not count toward the quorum yet.
///
/// # Errors
/// `QueryCanceled` if an operator cancels it. The member then counts as failed, so that the others trim their logs.
pub(crate) async fn run(driver: &Driver, member: &Member, history: &History) -> Result<()> {
    let id = member.id();
    // The cancellation of an earlier rebuild may have come too late.
    driver.update_state(|state| state.member_mut(id).is_rebuild_cancelled = false);
    let cancelled = driver.wait_until(|state| state.members[&id].is_rebuild_cancelled.then_some(()));
    tokio::select! {
        biased;
        result = copy_member(driver, member, history) => result,
        () = cancelled => Err(Error::new(ErrorKind::QueryCanceled, "the rebuild was cancelled")
            .hint("It continues within an hour. atoll.resume_rebuild(group, member) continues it at once.")),
    }
}

/// Waits until a cancelled rebuild may continue.
pub(crate) async fn wait_until_resumed(driver: &Driver, id: SiteId) {
    probes::rare("groups: a rebuild is cancelled");
    let may_continue = |state: &DriverState| {
        let is_needed = !state.log.has_quorum() || state.log.progress(id).is_none();
        (is_needed || !state.members[&id].is_rebuild_cancelled).then_some(())
    };
    let _ = timeout(CANCELLATION_PERIOD, driver.wait_until(may_continue)).await;
    driver.update_state(|state| state.member_mut(id).is_rebuild_cancelled = false);
}

async fn copy_member(driver: &Driver, member: &Member, history: &History) -> Result<()> {
    let kind = TaskKind::Rebuild { group: driver.name().to_owned(), member: member.name.clone() };
    let progress = driver.setup.node.rebuilds.start(kind);
    loop {
        progress.begin_phase("waiting for a donor", 0);
        let (donor, session) = driver.wait_until(choose_donor).await?;
        tracing::info!(group = driver.name(), member = member.name, from = donor.name, "rebuilding a member");
        probes::rare("groups: a member is rebuilt");
        store_commit_bound(driver, member).await?;
        let logs = donor.node_log.as_ref().zip(member.node_log.as_ref()).filter(|_| is_upgraded(driver));
        let transfer = logs.map(|(from, to)| Transfer { driver, history, donor: &donor, from, to });
        let resumed = match &transfer {
            Some(transfer) => transfer.find_checkpoint().await?,
            None => None,
        };
        if resumed.is_none() {
            progress.set_phase("removing old rows");
            erase(driver, member).await?;
        }
        driver.update_state(|state| state.member_mut(member.id()).is_blank = true);
        let copy = async {
            match &transfer {
                Some(transfer) => transfer.run(resumed, &progress).await,
                None => progress.scope(copy_snapshot(driver, &donor, member, history)).await,
            }
        };
        let donor_lost = || Err(Error::member_outage(&donor.name, "became unavailable while it was being copied"));
        let copied = session.run_until_cancelled(copy).await.unwrap_or_else(donor_lost);
        if copied.is_ok() || !driver.with_state(|state| state.members[&donor.id()].is_unreadable) {
            return copied;
        }
    }
}

/// Leaves a blank member without rows and batches.
async fn erase(driver: &Driver, member: &Member) -> Result<()> {
    remove_tables(driver, member).await?;
    delay_point("groups: after a rebuild has removed the tables").await;
    member.log().create(driver.epoch, MemberRole::Blank).await?;
    // The first bound was removed with the member's log.
    store_commit_bound(driver, member).await
}

/// Makes an embedded member blank, in a way that lets the group open after a power failure during the rebuild.
async fn store_commit_bound(driver: &Driver, member: &Member) -> Result<()> {
    let Some(log) = &member.node_log else { return Ok(()) };
    log.discard(driver.epoch, driver.with_state(|state| state.log.commit_bound())).await
}

/// Returns false while a node may run release 0.5.0, whose members lack some commands.
fn is_upgraded(driver: &Driver) -> bool {
    driver.setup.node.term.as_ref().is_none_or(|term| term.all_nodes_run(Release::V0_6))
}

/// Removes the group's data from a former member, if it is reachable.
pub(crate) async fn retire(driver: &Driver, member: &Member) {
    let cleanup = async {
        member.log().seal(driver.epoch).await?;
        probes::rare("groups: a former member is retired");
        remove_tables(driver, member).await
    };
    match timeout(RETIRE_TIMEOUT, cleanup)
        .await
        .unwrap_or_else(|_| Err(super::probe::no_response_error(RETIRE_TIMEOUT)))
    {
        Ok(()) => {
            tracing::info!(group = driver.name(), member = member.name, "a member has left; its tables were removed")
        }
        Err(error) => {
            tracing::warn!(group = driver.name(), member = member.name, %error, "a member has left, but its tables could not be removed")
        }
    }
}

/// Removes the group's tables from a member. The member must already be sealed, that is, have promised to reject older
/// epochs.
pub(crate) async fn remove_tables(driver: &Driver, member: &Member) -> Result<()> {
    member.log().set_role(driver.epoch, MemberRole::Blank).await?;
    super::apply::abort_leftover_prepared(driver, member).await?;
    let definitions = member.log().definitions().await?;
    let implicit = member.decision_replica().map(|replica| replica.fragment);
    let fragments: Vec<_> = definitions.into_iter().map(|(fragment, _)| fragment).chain(implicit).collect();
    if let Some(log) = member.node_log.as_ref().filter(|_| is_upgraded(driver)) {
        // A request can outlive this driver. The fence keeps it from deleting what a later rebuild has copied.
        for fragment in fragments {
            log.execute(driver.epoch, LogCommand::Purge(fragment)).await?;
        }
        return log.execute(driver.epoch, LogCommand::Remove).await.map(drop);
    }
    for fragment in fragments {
        // A member's promise to reject older epochs does not apply to these purges, so check this node's lease instead.
        driver.setup.confirm_lease().await?;
        member.site.purge(fragment).await?;
    }
    driver.setup.confirm_lease().await?;
    // This also removes the member from the node log.
    member.store.purge().await
}

async fn copy_snapshot(driver: &Driver, donor: &Member, member: &Member, history: &History) -> Result<()> {
    let progress = Progress::current();
    progress.begin_phase("copying", 0);
    let snapshot = open_snapshot(donor).await?;
    if let (Some(from), Some(to)) = (&donor.node_log, &member.node_log) {
        return copy_keys(driver, donor, (&*snapshot, from), to, history).await;
    }
    let applied = check_donor(driver, donor, donor.store.applied(&*snapshot).await)?;
    let markers = check_donor(driver, donor, donor.store.markers(&*snapshot).await)?;
    let definitions = check_donor(driver, donor, donor.store.definitions(&*snapshot).await)?;
    let donor_replicas = MemberReplicas::from_definitions(donor, &definitions)?;
    let target_replicas = MemberReplicas::from_definitions(member, &definitions)?;
    progress.begin_phase("copying", definitions.iter().map(|(id, _)| donor.site.statistics(*id).rows).sum());
    let store = &member.store;
    let epoch = driver.epoch;
    for (fragment, table) in &definitions {
        let replica = &target_replicas.0[fragment];
        let branch = store.begin().await?;
        branch.define(replica, None).await?;
        if replica.table.fragments.iter().any(|f| f.id == *fragment && f.adopted.contains_key(&member.id())) {
            member.site.check_member_table(replica).await?;
            branch.clear(replica).await?;
        }
        store.set_definition(&*branch, *fragment, Some(table)).await?;
        store.update_promise_and_commit(&*branch, epoch, |_| ()).await?;
        copy_rows(driver, donor, (&*snapshot, &donor_replicas.0[fragment]), (member, replica)).await?;
    }
    if let Some((from, to)) = donor.decision_replica().zip(member.decision_replica()) {
        copy_rows(driver, donor, (&*snapshot, &from), (member, &to)).await?;
    }
    drop(snapshot);
    // On an external database, a snapshot does not prevent concurrent DDL.
    if !donor.is_embedded() && donor.store.definitions(&*donor.store.begin_read_only().await?).await? != definitions {
        return Err(Error::new(ErrorKind::SerializationFailure, "table definitions changed during the rebuild"));
    }
    let branch = store.begin().await?;
    store.insert_markers(&*branch, &markers).await?;
    store.advance_applied(&*branch, AppliedPosition::default(), applied).await?;
    let make_learner = |promise: &mut Promise| {
        (promise.role, promise.history, promise.trimmed) = (MemberRole::Learner, history.clone(), applied.checkpoint);
    };
    store.update_promise_and_commit(&*branch, epoch, make_learner).await
}

/// Copies the encoded keys and values, which include index entries, definitions and markers.
async fn copy_keys(
    driver: &Driver,
    donor: &Member,
    (snapshot, from): (&dyn Branch, &NodeLog),
    to: &NodeLog,
    history: &History,
) -> Result<()> {
    let applied = check_donor(driver, donor, from.applied_in(snapshot).await)?;
    loop {
        let started_at = Instant::now();
        let (piece, is_last) = check_donor(driver, donor, from.piece(snapshot, PhysicalRequest::Copy).await)?;
        let bytes = piece.0.len();
        to.execute(driver.epoch, LogCommand::Load(piece)).await?;
        if is_last {
            // The donor's rows must not include the entries of a later driver.
            from.execute(driver.epoch, LogCommand::Probe).await?;
            return to.finish_rebuild(driver.epoch, applied, history.clone()).await;
        }
        pause_after(driver, started_at.elapsed(), bytes).await;
    }
}

/// Opens a read-only snapshot of a member.
pub(crate) async fn open_snapshot(member: &Member) -> Result<Arc<dyn Branch>> {
    let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..BranchOptions::default() };
    let branch = member.site.begin(options).await?;
    branch.take_snapshot().await?;
    Ok(branch)
}

async fn copy_rows(
    driver: &Driver,
    donor: &Member,
    (snapshot, from): (&dyn Branch, &Replica),
    (member, to): (&Member, &Replica),
) -> Result<()> {
    let types: Vec<&SqlType> = from.table.columns.iter().map(|column| &column.ty).collect();
    let mut batches =
        snapshot.scan(from, ScanRequest { batch_size: SCAN_BATCH_ROWS, ..whole_rows(from, &KeyRange::ALL) })?;
    loop {
        let started_at = Instant::now();
        let mut changes = vec![];
        let mut bytes = 0;
        while bytes < MAX_TRANSFER_BYTES
            && let Some(batch) = check_donor(driver, donor, batches.try_next().await)?
        {
            let rows = rows::from_batch(&batch, &types)?;
            bytes += rows.iter().flatten().map(Value::size).sum::<usize>();
            changes.extend(rows.into_iter().map(RowChange::Insert));
        }
        Progress::current().add_rows(changes.len() as u64);
        let branch = member.store.begin().await?;
        branch.apply(to, changes).await?;
        member.store.update_promise_and_commit(&*branch, driver.epoch, |_| ()).await?;
        if bytes < MAX_TRANSFER_BYTES {
            return Ok(());
        }
        pause_after(driver, started_at.elapsed(), bytes).await;
    }
}
