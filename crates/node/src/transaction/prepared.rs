//! PREPARE TRANSACTION, COMMIT PREPARED and ROLLBACK PREPARED.
//! [`crate::metadata::prepared_registry`] defines the terms.
//!
//! Invariants:
//! - A record changes, and its branches are prepared, only under the cluster-wide lock of its identifier. The lock's
//!   holder may therefore abort any branch that no record names. Checked in `store_or_abort`, `delete_record`.
//! - A record is stored before the transaction releases its table locks, and stays until all branches have committed.
//!   Tests: `prepared_transactions_survive_loss_of_their_node`, `commit_prepared_is_atomic_across_a_crash`.
//! - The commit timestamp is taken after all commit branches are prepared, so it exceeds every snapshot that has not
//!   waited for them.

use super::Txn;
use super::branches::BranchList;
use super::entrance::standby;
use super::outcomes::{self, OutcomeGuard};
use super::pending_catalog::CatalogOverlay;
use crate::concurrency::table_locks::{is_ddl_lock, log_switch_lock_id, prepared_lock_id};
use crate::metadata::outbox::{CommitRecord, Outbox};
use crate::metadata::prepared_registry::{self as registry, CommitDecision, PreparedRecord, missing_site_error};
use crate::shared::change_log::CommitTicket;
use crate::shared::context::NodeContext;
use crate::shared::recent_transactions::Ending;
use crate::shared::transaction_status::{self, FIRST_ID, Status};
use crate::sites::groups::decisions::commit_time;
use atoll_model::{
    CommitTime, DatabaseId, Error, ErrorKind, Outcome, ParticipantId, RelationId, Result, Timestamp, clock,
    costly_invariant, invariant, probes,
};
use atoll_ports::change_log::Stamp;
use atoll_ports::cluster::{
    CatalogAccess as _, PreparedTransaction, Publishing as _, TableLock, TransactionSettings as _,
};
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::site::{BranchOptions, Isolation, PreparedName};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::{self, delay_point};
use atoll_ports::ticks;
use futures::future::{BoxFuture, join_all};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The value of `max_prepared_transactions`. Concurrent sessions can each exceed it by one.
const MAX_PREPARED: usize = 1000;

/// Interval between checks for work that a failure has left.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The age from which a prepared transaction is reported as a failure of the recovery job.
const MAX_AGE_MINUTES: i64 = 5;

/// Runs `work` to its end, so that it keeps its locks even if the session does not wait.
async fn run_detached(work: BoxFuture<'static, Result<()>>) -> Result<()> {
    uninterruptible(task::spawn(work).write_result()).await
}

/// Returns a transaction that holds the lock of a record.
async fn lock_record(node: &Arc<NodeContext>, lock: RelationId) -> Result<Arc<Txn>> {
    node.role.check_majority_to("change prepared transactions")?;
    let holder = Txn::begin(node, BranchOptions::default());
    holder.locker().acquire(lock, TableLock::Exclusive).await?;
    Ok(holder)
}

/// Returns true if a transaction of this node holds the lock of a record.
fn is_locked(node: &NodeContext, record: &PreparedRecord) -> bool {
    !node.table_locks.holders(prepared_lock_id(&record.info.gid)).is_empty()
}

/// Prepares a transaction that has passed its deferred checks. After an error, the caller rolls it back.
pub(super) async fn prepare(txn: &Txn, gid: &str, owner: &str, database: DatabaseId) -> Result<()> {
    if gid.len() > PreparedName::MAX_LENGTH {
        let message = format!("transaction identifier \"{gid}\" is too long");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message));
    }
    if let Some(reason) = obstacle(txn) {
        return Err(Error::unsupported(format!("cannot PREPARE a transaction that {reason}")));
    }
    let owner = txn.latest_catalog().roles().key_of(owner).to_owned();
    let node = &txn.node;
    node.catalog.latest().check_primary("execute PREPARE TRANSACTION")?;
    let lock = prepared_lock_id(gid);
    node.prepared.announce(&node.home).await?;
    let holder = lock_record(node, lock).await?;
    // A switch of the log may be waiting for the transaction that has this identifier.
    check_vacant(node, gid).await?;
    holder.set_lock_timeout(txn.lock_set.timeout.get());
    holder.locker().acquire(log_switch_lock_id(), TableLock::Write).await?;
    let needs_xid = txn.capture_state.lock().needs_xid();
    if needs_xid {
        outcomes::ensure_id(txn).await?;
    }
    let logged = txn.capture().write_all(outcomes::logged_ids(txn)).await?;
    let omissions = txn.capture_state.lock().omissions.clone();
    let read = txn.lock_set.accesses.lock().relations().into_iter().collect();
    let gid = gid.to_owned();
    let me = node.coordinator.me();
    let transaction = txn.public_id.get().copied().unwrap_or(txn.id % FIRST_ID);
    let record = PreparedRecord {
        info: PreparedTransaction { gid, transaction, prepared_at: clock::now(), owner, database },
        node: me,
        name: registry::held_name(lock, me, txn.id)?,
        participants: voters(txn).iter().map(|(participant, _)| *participant).collect(),
        written: txn.lock_set.locked_tables(),
        read,
        logged,
        omissions: Some(omissions),
        decision: None,
    };
    let txn = txn.this.upgrade().ok_or_else(Error::transaction_ended)?;
    let (branches, _) = txn.finish().ok_or_else(Error::transaction_ended)?;
    run_detached(Box::pin(async move {
        let _holder = holder;
        let outcome = OutcomeGuard::new(&txn);
        let pending = outcomes::begin_commit(&txn);
        let result = outcome.check(prepare_held_branches(&txn.node, &record, branches).await);
        txn.release(None);
        // Later snapshots find the transaction in the registry, if it is prepared.
        if let Some(pending) = pending {
            match &result {
                Ok(()) => outcomes::end_by_now(&txn.node, pending).await,
                Err(error) if error.outcome() == Outcome::Determinate => pending.end(Ending::NoEffect),
                Err(_) => pending.end(Ending::Unknown),
            }
        }
        result
    }))
    .await
}

fn voters(txn: &Txn) -> BranchList {
    txn.branch_set.all().into_iter().filter(|(_, branch)| branch.has_locks() || branch.has_writes()).collect()
}

/// Describes what a transaction has done that would not survive a crash.
fn obstacle(txn: &Txn) -> Option<&'static str> {
    let node = &txn.node;
    let catalog = txn.catalog();
    let locked = txn.lock_set.locked_tables();
    let read = txn.lock_set.accesses.lock().relations();
    let has_gates = !txn.lock_set.accesses.lock().gates.is_empty();
    let is_temporary =
        |id: &RelationId| catalog.relation_name(*id).is_some_and(|name| catalog.schemas().is_temporary(name.schema()));
    let is_leaderless = |id: &RelationId| catalog.tables().get(id).is_some_and(|table| table.leaderless().is_some());
    let is_strong = |id: &RelationId| is_ddl_lock(*id) || txn.lock_set.mode(*id) == Some(TableLock::Exclusive);
    let has_ddl = txn.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::has_run_ddl);
    let has_channel_commands = !txn.channel_commands.lock().take().is_empty();
    let has_exports = !txn.snapshot_state.timestamp.lock().exports.is_empty();
    let reasons = [
        (locked.iter().chain(&read).any(is_temporary), "has operated on temporary objects"),
        (has_channel_commands, "has executed LISTEN, UNLISTEN, or NOTIFY"),
        (has_exports, "has exported snapshots"),
        (has_ddl, "has executed DDL"),
        (has_gates || locked.iter().any(is_strong), "has locked a view, or holds a lock stronger than ROW EXCLUSIVE"),
        (txn.options.isolation == Isolation::Serializable, "is serializable"),
        (txn.has_events() || txn.take_broker_rows().is_some(), "has written to a topic"),
        (locked.iter().any(is_leaderless), "has written to a leaderless table"),
        (node.role.minority.is_some(), "runs during an upgrade or without a majority"),
        (
            voters(txn).iter().any(|(participant, _)| !can_hold(node, *participant)),
            "has written or locked rows at a site that does not support prepared transactions",
        ),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Returns true if a participant can keep a branch prepared without blocking reads, and then commit it atomically.
fn can_hold(node: &NodeContext, participant: ParticipantId) -> bool {
    match node.role.term {
        Some(_) => node.sites.is_timestamped_group(participant),
        None => node.coordinator.is_home(participant),
    }
}

async fn check_vacant(node: &NodeContext, gid: &str) -> Result<()> {
    let home = node.home.branch().await?;
    if registry::read(&*home, gid)?.is_some() {
        let message = format!("transaction identifier \"{gid}\" is already in use");
        return Err(Error::new(ErrorKind::DuplicateObject, message));
    }
    if registry::count(&*home)? >= MAX_PREPARED {
        return Err(Error::new(ErrorKind::OutOfMemory, "maximum number of prepared transactions reached")
            .hint("Commit or roll back the transactions in pg_prepared_xacts."));
    }
    Ok(())
}

async fn prepare_held_branches(node: &NodeContext, record: &PreparedRecord, branches: BranchList) -> Result<()> {
    let mut prepares = vec![];
    for (participant, branch) in &branches {
        if record.participants.contains(participant) {
            prepares.push(branch.prepare(&record.name));
        } else {
            branch.rollback();
        }
    }
    let votes: Result<()> = join_all(prepares).await.into_iter().collect();
    store_or_abort(node, record, &record.name, votes).await?;
    // A demotion that has begun meanwhile may have missed the record.
    let allowed = node.catalog.latest().check_primary("execute PREPARE TRANSACTION");
    if allowed.is_err() {
        delete_record(node, record, Status::Aborted).await.map_err(Error::indeterminate)?;
        abort(node, record, &record.name).await;
    }
    allowed
}

/// Stores a record if the branches with this name were prepared. Otherwise aborts them.
async fn store_or_abort(
    node: &NodeContext,
    record: &PreparedRecord,
    name: &PreparedName,
    votes: Result<()>,
) -> Result<()> {
    delay_point("prepared transaction: between the prepares and the record").await;
    costly_invariant!(is_locked(node, record), "a record is stored under the lock of its identifier");
    let error = match votes {
        Ok(()) => match registry::store(&*node.home.site, record).await {
            Err(error) if error.outcome() == Outcome::Determinate => error,
            result => return result,
        },
        Err(error) => error,
    };
    abort(node, record, name).await;
    // A prepare whose response was lost may arrive after the abort.
    node.coordinator.has_client_branches.store(true, Ordering::Relaxed);
    Err(error)
}

/// Aborts branches, or leaves them to recovery.
async fn abort(node: &NodeContext, record: &PreparedRecord, name: &PreparedName) {
    for participant in &record.participants {
        if let Some(site) = node.coordinator.site(*participant)
            && site.finish(name, false).await.is_err()
        {
            node.coordinator.has_client_branches.store(true, Ordering::Relaxed);
        }
    }
}

/// Implements [`Maintenance::finish_prepared`](atoll_ports::cluster::Maintenance::finish_prepared).
pub(crate) async fn finish(
    node: &Arc<NodeContext>,
    gid: &str,
    role: &str,
    database: DatabaseId,
    commit: bool,
) -> Result<()> {
    // Another role may take the name during the wait.
    let role = node.catalog.latest().roles().key_of(role).to_owned();
    let holder = lock_record(node, prepared_lock_id(gid)).await.map_err(unfinished_error)?;
    let record = registry::read(&*node.home.branch().await.map_err(unfinished_error)?, gid)?;
    let subject = format!("prepared transaction with identifier \"{gid}\"");
    let mut record =
        record.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("{subject} does not exist")))?;
    let catalog = node.catalog.latest();
    if !catalog.roles().with_key(&role).is_some_and(|role| role.superuser || role.key() == record.info.owner) {
        return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied to finish prepared transaction")
            .hint("Must be superuser or the user that prepared the transaction."));
    }
    if record.info.database != database && catalog.databases().contains_key(&record.info.database) {
        return Err(Error::unsupported("prepared transaction belongs to another database")
            .hint("Connect to the database where the transaction was prepared to finish it."));
    }
    if !commit && record.decision.is_some() {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("{subject} is being committed")));
    }
    let work = async move {
        if commit {
            return commit_record(&holder, &mut record).await;
        }
        delete_record(&holder.node, &record, Status::Aborted).await?;
        delay_point("prepared transaction: between the record and the rollback").await;
        abort(&holder.node, &record, &record.name).await;
        Ok(())
    };
    run_detached(Box::pin(work)).await.map_err(unfinished_error)
}

/// Gives an error the class 08, after which XA managers try again. Any other class would tell them of a rollback.
fn unfinished_error(cause: Error) -> Error {
    Error::new(ErrorKind::SiteUnavailable, "could not finish prepared transaction")
        .detail(cause.message().to_owned())
        .hint("Repeat the command while pg_prepared_xacts lists the transaction.")
        .indeterminate()
}

async fn commit_record(holder: &Txn, record: &mut PreparedRecord) -> Result<()> {
    let node = &holder.node;
    let pending = outcomes::begin_prepared_commit(node, record.info.transaction);
    let _ticket = if record.decision.is_none() { decide(holder, record).await? } else { None };
    delay_point("prepared transaction: between the decision and the commits").await;
    record.apply(|participant| node.coordinator.site(participant)).await?;
    if let Some(pending) = pending {
        outcomes::end_by_now(node, pending).await;
    }
    delete_record(node, record, Status::Committed).await
}

/// Deletes a record, and stores its outcome for `pg_xact_status`.
async fn delete_record(node: &NodeContext, record: &PreparedRecord, outcome: Status) -> Result<()> {
    let is_committed = matches!(outcome, Status::Committed);
    invariant!(is_committed == record.decision.is_some(), "a prepared transaction ends as it was decided");
    costly_invariant!(is_locked(node, record), "a record is deleted under the lock of its identifier");
    let branch = node.home.site.begin(BranchOptions::default()).await?;
    if transaction_status::has_block(&*branch, record.info.transaction)? {
        transaction_status::write_marker(&*branch, record.info.transaction, outcome)?;
    }
    registry::remove(&*branch, &record.info.gid)?;
    branch.commit().await.map(drop)
}

/// Prepares the commit branches, and stores the decision.
async fn decide(holder: &Txn, record: &mut PreparedRecord) -> Result<Option<CommitTicket>> {
    let node = &holder.node;
    let must_wait = node.fence.must_wait(&node.catalog.current.load());
    if must_wait {
        standby::await_fence(node).await;
    }
    let ticket = if record.logged.is_empty() {
        drop(node.commits.lock_shared().await?);
        None
    } else {
        Some(CommitTicket::acquire(node, false).await?)
    };
    node.fence.admit(&node.catalog.current.load())?;
    let name = registry::commit_name(&record.name, node.coordinator.me(), holder.id)?;
    let at = prepare_commit_branches(node, record, &name, ticket.as_ref().map(|ticket| ticket.stamp)).await;
    let votes = at.map(|at| record.decision = Some(CommitDecision { name: name.clone(), at }));
    store_or_abort(node, record, &name, votes).await.map(|()| ticket)
}

/// Returns the commit timestamp in a cluster.
async fn prepare_commit_branches(
    node: &NodeContext,
    record: &PreparedRecord,
    name: &PreparedName,
    stamp: Option<Stamp>,
) -> Result<Option<CommitTime>> {
    let mut prepares = vec![];
    if node.role.term.is_some() || stamp.is_some() {
        for participant in &record.participants {
            prepares.push(prepare_commit_branch(node, record, *participant, name, stamp));
        }
    }
    join_all(prepares).await.into_iter().collect::<Result<()>>()?;
    let Some(term) = &node.role.term else { return Ok(None) };
    Ok(Some(commit_time(Timestamp(term.now().await?.micros))))
}

async fn prepare_commit_branch(
    node: &NodeContext,
    record: &PreparedRecord,
    participant: ParticipantId,
    name: &PreparedName,
    stamp: Option<Stamp>,
) -> Result<()> {
    let site = node.coordinator.site(participant).ok_or_else(missing_site_error)?;
    let branch = site.begin(BranchOptions::default()).await?;
    let catalog = node.catalog.latest();
    // A remote branch that has made no request would not prepare.
    branch.take_snapshot().await?;
    for (site, pieces) in &record.logged {
        if let Some((outbox, stamp)) = Outbox::at(&catalog, *site).zip(stamp)
            && node.sites.participant(*site)? == participant
        {
            outbox.write_record(&*branch, CommitRecord { stamp, pieces: *pieces, tail: vec![] }).await?;
        }
    }
    branch.prepare(name).await
}

/// Completes the decided commits and aborts the orphaned branches that failures leave, until the node is dropped.
pub(crate) async fn recover(node: Weak<NodeContext>, job: JobHandle) {
    loop {
        ticks::pause(RECOVERY_INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.coordinator.has_ended()) else { return };
        let mut result = node.prepared.check_mark(&node.home).await.map(drop);
        if node.role.is_coordinator() {
            result = complete_commits(&node).await.and(result);
        }
        let flag = &node.coordinator.has_client_branches;
        if flag.swap(false, Ordering::Relaxed) {
            for participant in node.sites.participants() {
                if let Err(error) = abort_orphans(&node, participant).await {
                    flag.store(true, Ordering::Relaxed);
                    result = Err(error);
                }
            }
        }
        // Reads may be waiting, so there is no backoff.
        let _ = job.record_round(result, RECOVERY_INTERVAL);
    }
}

async fn complete_commits(node: &Arc<NodeContext>) -> Result<()> {
    let mut result = Ok(());
    for listed in registry::list_local(&*node.home.site).await? {
        // A failed attempt to commit may have left branches for which reads wait.
        node.coordinator.has_client_branches.store(true, Ordering::Relaxed);
        if listed.decision.is_none() {
            result = result.and(check_age(&listed.info));
        } else {
            let holder = lock_record(node, prepared_lock_id(&listed.info.gid)).await?;
            let record = registry::read(&*node.home.branch().await?, &listed.info.gid)?;
            if let Some(mut record) = record.filter(|record| record.decision.is_some()) {
                probes::rare("prepared transaction: recovery completes its commit");
                result = commit_record(&holder, &mut record).await.and(result);
            }
        }
    }
    result
}

/// Only the client may end its transaction, so a forgotten one is only reported.
fn check_age(info: &PreparedTransaction) -> Result<()> {
    if clock::now() - info.prepared_at < MAX_AGE_MINUTES * 60_000_000 {
        return Ok(());
    }
    let message = format!("transaction \"{}\" has been prepared for more than {MAX_AGE_MINUTES} minutes", info.gid);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail("It holds locks, and blocks DDL, moves and splits of its tables.")
        .hint("End it with COMMIT PREPARED or ROLLBACK PREPARED."))
}

async fn abort_orphans(node: &Arc<NodeContext>, participant: ParticipantId) -> Result<()> {
    let Some(site) = node.coordinator.site(participant).filter(|_| can_hold(node, participant)) else { return Ok(()) };
    let mut names = site.in_doubt().await?;
    let records = registry::list(&*node.home.branch().await?)?;
    names.retain(|name| !records.iter().any(|record| record.has_branch(name)));
    for name in names {
        let Some(lock) = registry::lock_of(&name) else { continue };
        let _holder = lock_record(node, lock).await?;
        let records = registry::list(&*node.home.branch().await?)?;
        if !records.iter().any(|record| record.has_branch(&name)) {
            probes::rare("prepared transaction: recovery rolls back an orphaned branch");
            site.finish(&name, false).await?;
        }
    }
    Ok(())
}
