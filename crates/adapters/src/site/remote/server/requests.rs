//! Executes requests and builds their responses.

use super::disk_waits;
use super::state::SharedState;
use crate::site::remote::wire::{DECLINED_PLAN, Outcome, Request, RowRequest, SenderHeader, SiteRequest};
use atoll_model::vector_search::GraphStatus;
use atoll_model::{CommitTime, Error, ErrorKind, ParticipantId, Result, Row, SiteEngine, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::exchange::ViewToken;
use atoll_ports::group::{LogResponse, PhysicalResponse, ResolveResponse};
use atoll_ports::scheduler::{self, Group, Work};
use atoll_ports::site::{
    Branch, BranchOptions, Drift, FinishOutcome, FragmentStatistics, IndexStepResult, LockedRow, PlacementCheck,
    PreparedBranch, Site, Step, StepResult, perform_steps,
};
use atoll_ports::statistics::{ReplicaSample, SegmentUsage};
use atoll_ports::task::{self, TaskError, delay_point};
use atoll_ports::work;
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The body of a response. It is serialized without a tag, because the request determines its type.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum ResponseBody {
    Done(()),
    Flag(bool),
    DeclinedPlan([u8; 4]),
    Call(atoll_ports::calls::CallOutcome),
    Row(Option<Row>),
    Rows(Vec<Result<Option<Row>>>),
    Locked(Vec<LockedRow>),
    LockedExisting(Option<LockedRow>),
    Steps(Vec<StepResult>),
    IndexStep(IndexStepResult),
    Time(Timestamp),
    Proposal(CommitTime),
    Vote(Option<CommitTime>),
    Resolved(ResolveResponse),
    Placement(PlacementCheck),
    Digest(Digest),
    Drift(Vec<Drift>),
    Version(Option<u64>),
    Ticket(u64),
    Statistics(FragmentStatistics),
    Sample(ReplicaSample),
    SegmentUsage(Vec<SegmentUsage>),
    GraphStatuses(Vec<GraphStatus>),
    Prepared(Vec<PreparedBranch>),
    Finished(FinishOutcome),
    Outcome(Outcome),
    Physical(PhysicalResponse),
    Log(LogResponse),
    Views(Option<(ParticipantId, Vec<ViewToken>)>),
}

/// Executes a request on a branch, on behalf of the given incarnation.
pub(super) async fn handle_branch_request(
    server: Arc<SharedState>,
    incarnation: u32,
    branch: Arc<dyn Branch>,
    request: Request<'static>,
) -> Result<ResponseBody> {
    let replica = |replica_ref| server.definitions.replica(replica_ref);
    Ok(match request {
        Request::TakeSnapshot => ResponseBody::Done(branch.take_snapshot().await?),
        Request::Get(replica_ref, key) => ResponseBody::Row(branch.get(&replica(replica_ref)?, &key).await?),
        Request::Lock(replica_ref, keys, mode, wait) => {
            ResponseBody::Locked(branch.lock(&replica(replica_ref)?, &keys, mode, wait).await?)
        }
        Request::LockExisting(replica_ref, key, mode, wait) => {
            ResponseBody::LockedExisting(branch.get_and_lock(&replica(replica_ref)?, &key, mode, wait).await?)
        }
        Request::FindUnique(replica_ref, index, values, mode) => {
            ResponseBody::Row(branch.find_unique(&replica(replica_ref)?, index, &values, mode).await?)
        }
        Request::Apply(replica_ref, changes) => {
            ResponseBody::Done(branch.apply(&replica(replica_ref)?, changes.into_owned()).await?)
        }
        Request::RetiredApplyAndLockParents(retired) => match retired {},
        Request::Steps(actions) => {
            let mut steps = Vec::with_capacity(actions.len());
            for (replica_ref, action) in actions {
                steps.push(Step { replica: replica(replica_ref)?, action: action.into_owned() });
            }
            ResponseBody::Steps(perform_steps(&*branch, &steps).await?)
        }
        Request::RunPlan(tables, _) => {
            // The sender refers to these definitions by their numbers from now on.
            tables.into_iter().try_for_each(|replica_ref| replica(replica_ref).map(drop))?;
            ResponseBody::DeclinedPlan(DECLINED_PLAN)
        }
        Request::ApplyOnce(replica_ref, changes, request) => {
            ResponseBody::Done(branch.apply_once(&replica(replica_ref)?, changes.into_owned(), &request).await?)
        }
        Request::UpdateRow(..) | Request::UpdateAndRead(..) | Request::UpdateReturning(..) => {
            return Err(Error::unsupported("updating a row in a single request is not supported"));
        }
        Request::BuildIndex(replica_ref, index) => {
            ResponseBody::Done(branch.build_index(&replica(replica_ref)?, index).await?)
        }
        Request::IndexStep(replica_ref, index, step) => {
            ResponseBody::IndexStep(branch.index_step(&replica(replica_ref)?, index, &step).await?)
        }
        Request::Define(replica_ref, before) => {
            ResponseBody::Done(branch.define(&replica(replica_ref)?, before.table().as_deref()).await?)
        }
        Request::Misplaced(replica_ref) => ResponseBody::Placement(branch.misplaced(&replica(replica_ref)?).await?),
        Request::Digest(replica_ref, range) => {
            ResponseBody::Digest(branch.digest(&replica(replica_ref)?, &range).await?)
        }
        Request::Drift(replica_ref) => ResponseBody::Drift(branch.drift(&replica(replica_ref)?).await?),
        Request::Version(replica_ref) => ResponseBody::Version(branch.version(&replica(replica_ref)?).await?),
        Request::Clear(replica_ref) => ResponseBody::Done(branch.clear(&replica(replica_ref)?).await?),
        Request::Physical(member, request) => ResponseBody::Physical(branch.physical(member, request).await?),
        Request::BuildCommit { may_prepare } => ResponseBody::Done(branch.build_commit(may_prepare).await?),
        // A commit, vote or prepare must not be interrupted, so it has its own task.
        Request::Commit(number) => {
            let committing = async move { server.commit(incarnation, number, &*branch).await };
            ResponseBody::Time(task::spawn_unboxed(committing).write_result().await?)
        }
        Request::Vote(request) => {
            let task = task::spawn_unboxed(async move { branch.vote(request).await });
            ResponseBody::Proposal(task.write_result().await?)
        }
        Request::Prepare(name) => {
            let task = task::spawn_unboxed(async move { branch.prepare(&name).await });
            ResponseBody::Done(task.write_result().await?)
        }
        Request::Scan(..)
        | Request::ScanRows(..)
        | Request::ScanRanges(..)
        | Request::ScanFirstRows(..)
        | Request::SkipScan(..)
        | Request::DistinctScan(..)
        | Request::Query(_)
        | Request::ShareViews(..)
        | Request::Call(_)
        | Request::CommitNextCall(..)
        | Request::Site(_) => {
            return Err(Error::internal("unexpected request type for a branch call"));
        }
    })
}

/// Executes a request that belongs to no branch.
pub(super) async fn handle_site_request(
    server: Arc<SharedState>,
    sender: SenderHeader,
    request: SiteRequest<'static>,
) -> Result<ResponseBody> {
    let epoch = sender.epoch;
    let site = |id| server.host.site(id, epoch);
    let engine =
        || server.host.embedded_engine().ok_or_else(|| Error::internal("replica groups have no store of their own"));
    Ok(match request {
        SiteRequest::Read(rows) => ResponseBody::Rows(read_rows(&server, epoch, rows, BTreeSet::new()).await?),
        SiteRequest::ReadUnlessPrepared(rows) => {
            // The list precedes the snapshot, so a commit that finishes meanwhile is in one of them.
            let in_doubt = engine()?.store().in_doubt_fragments();
            ResponseBody::Rows(read_rows(&server, epoch, rows, in_doubt).await?)
        }
        SiteRequest::Statistics(id, fragment) => ResponseBody::Statistics(site(id)?.statistics(fragment)),
        SiteRequest::Sample(replica_ref, effort) => {
            let replica = server.definitions.replica(replica_ref)?;
            ResponseBody::Sample(site(replica.site)?.sample(&replica, effort).await?)
        }
        SiteRequest::SegmentUsage(id) => ResponseBody::SegmentUsage(site(id)?.segment_usage().await?),
        SiteRequest::GraphStatuses(id) => ResponseBody::GraphStatuses(site(id)?.graph_statuses().await?),
        SiteRequest::MemberLog(member, request) => {
            ResponseBody::Log(site(member.site)?.member_log(member.group, request).await?)
        }
        SiteRequest::Purge(id, fragment) => {
            let site = site(id)?;
            ResponseBody::Done(run_purge(&server, async move { site.purge(fragment).await }).await?)
        }
        SiteRequest::BeginPurge(id, fragment) => ResponseBody::Ticket(engine()?.begin_purge(id, fragment)),
        SiteRequest::PurgeWithTicket(id, fragment, ticket) => {
            let engine = engine()?;
            let purge = async move { engine.purge(id, fragment, ticket, epoch).await };
            ResponseBody::Done(run_purge(&server, purge).await?)
        }
        SiteRequest::Prepared(id) => ResponseBody::Prepared(site(id)?.prepared().await?),
        SiteRequest::RetiredCommitActivity(retired) => match retired {},
        // Finishing a transaction must not be interrupted, so it has its own task.
        SiteRequest::Resolve(id, request) => {
            let site = site(id)?;
            let task = task::spawn_unboxed(async move { site.resolve(request).await });
            ResponseBody::Resolved(task.write_result().await?)
        }
        SiteRequest::FinishAt(id, name, at) => {
            let site = site(id)?;
            let task = task::spawn_unboxed(async move { site.finish_at(&name, at).await });
            ResponseBody::Finished(task.write_result().await?)
        }
        SiteRequest::Finish(id, name, commit) => {
            let site = site(id)?;
            let task = task::spawn_unboxed(async move { site.finish(&name, commit).await });
            ResponseBody::Finished(task.write_result().await?)
        }
        SiteRequest::Outcome { server_process_id: process_id, commit } if process_id == server.process_id => {
            ResponseBody::Outcome(server.commits.outcome(sender.incarnation, commit).await)
        }
        SiteRequest::Outcome { .. } => ResponseBody::Outcome(Outcome::Unknown),
        SiteRequest::InsertGuarded(replica_ref, insert) => {
            let replica = server.definitions.replica(replica_ref)?;
            ResponseBody::Flag(site(replica.site)?.insert_guarded(&replica, insert.into_owned()).await?)
        }
    })
}

/// Runs a purge on the workers, where it continues if its stream ends.
async fn run_purge(server: &SharedState, purge: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    let purging = Work::anonymous(Group::BACKGROUND).run(Box::pin(async move {
        delay_point("remote site: before a purge").await;
        purge.await
    }));
    server.workers.spawn(purging).result().await
}

/// How long, in microseconds, point reads may run on the event loop that received them. Longer reads would delay other
/// requests.
const INLINE_READ_BUDGET_MICROS: u64 = 500;

/// How long, in microseconds, point reads are sent to the workers after `INLINE_READ_BUDGET_MICROS` was exceeded.
const OFFLOAD_MICROS: u64 = 50_000;

/// Where a batch of point reads runs.
enum RowSource {
    /// A snapshot, and the fragments for which it may lack a commit that is visible on another node.
    Snapshot(Arc<dyn Branch>, BTreeSet<u32>),
    /// A group waits only for the commits in progress on each row, which one snapshot would not allow.
    Group(Arc<dyn Site>),
}

/// Reads committed rows, after all of them were requested.
async fn read_rows(
    server: &Arc<SharedState>,
    epoch: u64,
    rows: Vec<RowRequest<'static>>,
    in_doubt: BTreeSet<u32>,
) -> Result<Vec<Result<Option<Row>>>> {
    let Some(first) = rows.first() else { return Ok(vec![]) };
    let options = BranchOptions { read_only: true, ..BranchOptions::default() };
    let site = server.host.site(first.replica_ref.site, epoch)?;
    let source = match site.engine() {
        SiteEngine::Quorum => RowSource::Group(site),
        _ => RowSource::Snapshot(site.begin(options).await?, in_doubt),
    };
    let start_micros = server.now();
    let mut results = Vec::with_capacity(rows.len());
    let mut rows = rows.into_iter();
    let mut last_micros = start_micros;
    while start_micros >= server.offload_reads_until.load(Ordering::Relaxed)
        && !disk_waits::is_disk_bound(server, start_micros)
        && let Some(row) = rows.next()
    {
        results.push(read_one(server, &source, row).await);
        let now = server.now();
        disk_waits::record(server, last_micros, now);
        last_micros = now;
        if now > start_micros + INLINE_READ_BUDGET_MICROS {
            server.offload_reads_until.store(now + OFFLOAD_MICROS, Ordering::Relaxed);
        }
    }
    if rows.len() > 0 {
        let source = Arc::new(source);
        let tasks =
            disk_waits::spawn_reads(server, rows, |part| work::fork(read_all(server.clone(), source.clone(), part)));
        for reading in tasks {
            results.extend(reading.await.map_err(TaskError::into_error)?);
        }
    }
    // Each of these reads is a statement of another node's client.
    scheduler::record_statement(Duration::from_micros(server.now().saturating_sub(start_micros)));
    Ok(results)
}

async fn read_all(
    server: Arc<SharedState>,
    source: Arc<RowSource>,
    rows: Vec<RowRequest<'static>>,
) -> Vec<Result<Option<Row>>> {
    let mut results = Vec::with_capacity(rows.len());
    for row in rows {
        results.push(read_one(&server, &source, row).await);
    }
    results
}

async fn read_one(
    server: &SharedState,
    source: &RowSource,
    RowRequest { replica_ref, key, columns }: RowRequest<'static>,
) -> Result<Option<Row>> {
    // The read is its statement's only operation, so a failure here has no effects.
    let replica = server.definitions.replica(replica_ref).map_err(Error::before_any_effect)?;
    let replica = replica.needing(columns).projecting(columns);
    let mut row = match source {
        RowSource::Snapshot(_, in_doubt)
            if in_doubt.contains(&replica.fragment.0) && replica.table.leaderless().is_none() =>
        {
            return Err(Error::new(ErrorKind::LockTimeout, "a prepared transaction has written the fragment"));
        }
        RowSource::Snapshot(branch, _) => branch.get(&replica, &key).await?,
        RowSource::Group(group) => {
            let projection: Vec<usize> = (0..replica.table.columns.len()).filter(|at| columns.contains(*at)).collect();
            group.read(&replica, &key, &projection).await?
        }
    };
    for (position, value) in row.iter_mut().flatten().enumerate() {
        if !columns.contains(position) {
            *value = Value::Null;
        }
    }
    Ok(row)
}
