//! Executes requests and builds their responses.

use super::Server;
use super::update::update_row;
use crate::site::remote::wire::{Outcome, Request, RowRequest, SenderHeader, SiteRequest};
use atoll_model::{Error, Result, Row, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, FinishOutcome, FragmentStatistics, LockedRow, PlacementCheck, PreparedBranch,
};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinError;

/// The body of a response. It is serialized without a tag, because the request determines its type.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum ResponseBody {
    Done(()),
    Flag(bool),
    Row(Option<Row>),
    Rows(Vec<Result<Option<Row>>>),
    Locked(Vec<LockedRow>),
    Time(Timestamp),
    Belonging(PlacementCheck),
    Digest(Digest),
    Drift(Vec<Drift>),
    Version(Option<u64>),
    Statistics(FragmentStatistics),
    Prepared(Vec<PreparedBranch>),
    Finished(FinishOutcome),
    Outcome(Outcome),
}

/// Executes a request on a branch, on behalf of the given incarnation.
pub(super) async fn handle_branch_request(
    server: Arc<Server>,
    incarnation: u32,
    branch: Arc<dyn Branch>,
    request: Request<'static>,
) -> Result<ResponseBody> {
    let replica = |at| server.definitions.replica(at);
    Ok(match request {
        Request::TakeSnapshot => ResponseBody::Done(branch.take_snapshot().await?),
        Request::Get(at, key) => ResponseBody::Row(branch.get(&replica(at)?, &key).await?),
        Request::Lock(at, keys, mode, wait) => {
            ResponseBody::Locked(branch.lock(&replica(at)?, &keys, mode, wait).await?)
        }
        Request::FindUnique(at, index, values, mode) => {
            ResponseBody::Row(branch.find_unique(&replica(at)?, index, &values, mode).await?)
        }
        Request::Apply(at, changes) => ResponseBody::Done(branch.apply(&replica(at)?, changes.into_owned()).await?),
        Request::ApplyOnce(at, changes, request) => {
            ResponseBody::Done(branch.apply_once(&replica(at)?, changes.into_owned(), &request).await?)
        }
        Request::UpdateRow(at, key, set) => {
            ResponseBody::Flag(update_row(&*branch, &replica(at)?, key.into_owned(), &set).await?)
        }
        Request::BuildIndex(at, index) => ResponseBody::Done(branch.build_index(&replica(at)?, index).await?),
        Request::Define(at, before) => {
            ResponseBody::Done(branch.define(&replica(at)?, before.table().as_deref()).await?)
        }
        Request::Misplaced(at) => ResponseBody::Belonging(branch.misplaced(&replica(at)?).await?),
        Request::Digest(at, range) => ResponseBody::Digest(branch.digest(&replica(at)?, &range).await?),
        Request::Drift(at) => ResponseBody::Drift(branch.drift(&replica(at)?).await?),
        Request::Version(at) => ResponseBody::Version(branch.version(&replica(at)?).await?),
        Request::Clear(at) => ResponseBody::Done(branch.clear(&replica(at)?).await?),
        Request::Commit(number) => {
            let committing = async move { server.commits.run_commit(incarnation, number, branch.commit()).await };
            ResponseBody::Time(run_to_completion(committing).await?)
        }
        Request::Prepare(name) => {
            ResponseBody::Done(run_to_completion(async move { branch.prepare(&name).await }).await?)
        }
        Request::Scan(..) | Request::Query(_) | Request::Site(_) => {
            return Err(Error::internal("unexpected request type for a branch call"));
        }
    })
}

/// Executes a request that belongs to no branch.
pub(super) async fn handle_site_request(
    server: Arc<Server>,
    sender: SenderHeader,
    request: SiteRequest<'static>,
) -> Result<ResponseBody> {
    let epoch = sender.epoch;
    let site = |id| server.host.site(id, epoch);
    Ok(match request {
        SiteRequest::Read(rows) => ResponseBody::Rows(read(&server, epoch, rows).await?),
        SiteRequest::Statistics(id, fragment) => ResponseBody::Statistics(site(id)?.statistics(fragment)),
        SiteRequest::Purge(id, fragment) => {
            let (site, workers) = (site(id)?, server.workers.clone());
            let purging = workers.spawn(async move { site.purge(fragment).await });
            ResponseBody::Done(purging.await.unwrap_or_else(|panic| Err(panicked(&panic)))?)
        }
        SiteRequest::Prepared(id) => ResponseBody::Prepared(site(id)?.prepared().await?),
        SiteRequest::Finish(id, name, commit) => {
            let site = site(id)?;
            ResponseBody::Finished(run_to_completion(async move { site.finish(&name, commit).await }).await?)
        }
        SiteRequest::Outcome { run: process_id, commit } if process_id == server.process_id => {
            ResponseBody::Outcome(server.commits.outcome(sender.incarnation, commit).await)
        }
        SiteRequest::Outcome { .. } => ResponseBody::Outcome(Outcome::Unknown),
    })
}

/// How long, in microseconds, point reads may run on the event loop that received them. Longer reads would delay other
/// requests, including heartbeats.
const INLINE_READ_BUDGET_MICROS: u64 = 500;

/// How long, in microseconds, point reads are sent to the workers after `INLINE_READ_BUDGET_MICROS` was exceeded.
const OFFLOAD_MICROS: u64 = 50_000;

/// Reads committed rows in one snapshot, which is taken after all of them were requested.
async fn read(server: &Arc<Server>, epoch: u64, rows: Vec<RowRequest<'static>>) -> Result<Vec<Result<Option<Row>>>> {
    let Some(first) = rows.first() else { return Ok(vec![]) };
    let options = BranchOptions { read_only: true, ..BranchOptions::default() };
    let branch = server.host.site(first.at.site, epoch)?.begin(options).await?;
    let (began, mut found, mut rows) = (server.now(), Vec::with_capacity(rows.len()), rows.into_iter());
    while began >= server.offload_reads_until.load(Ordering::Relaxed)
        && let Some(row) = rows.next()
    {
        found.push(read_one(server, &*branch, row).await);
        let now = server.now();
        if now > began + INLINE_READ_BUDGET_MICROS {
            server.offload_reads_until.store(now + OFFLOAD_MICROS, Ordering::Relaxed);
        }
    }
    if rows.len() > 0 {
        let worker_server = server.clone();
        let reading = server.workers.spawn(async move {
            let mut found = Vec::with_capacity(rows.len());
            for row in rows {
                found.push(read_one(&worker_server, &*branch, row).await);
            }
            found
        });
        found.extend(reading.await.map_err(|panic| panicked(&panic))?);
    }
    Ok(found)
}

async fn read_one(
    server: &Server,
    branch: &dyn Branch,
    RowRequest { at, key, columns }: RowRequest<'static>,
) -> Result<Option<Row>> {
    // The read is its statement's only operation, so a failure here has no effects.
    let replica = server.definitions.replica(at).map_err(Error::before_any_effect)?;
    let mut row = branch.get(&replica, &key).await?;
    for (position, value) in row.iter_mut().flatten().enumerate() {
        if !columns.has(position) {
            *value = Value::Null;
        }
    }
    Ok(row)
}

/// Runs `work` in a separate task, so that it completes even if the caller is cancelled. A commit, prepare or finish
/// must not be interrupted.
async fn run_to_completion<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    tokio::spawn(work).await.unwrap_or_else(|panic| Err(panicked(&panic)))
}

fn panicked(panic: &JoinError) -> Error {
    Error::internal(format!("task for a request from another node failed: {panic}"))
}
