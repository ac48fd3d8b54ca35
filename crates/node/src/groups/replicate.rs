//! A member's replication task: performs the protocol's requests on the member, and runs its background tasks while it
//! follows the log.
//!
//! Invariants:
//!
//! - At most one request is in flight on a member.
//! - After any failure the member is first sealed again, which waits for requests that may still be in flight.
//! - A leader that stops following the log is deposed.

use super::driver::{Driver, State};
use super::entry::Batch;
use super::member::Member;
use super::{apply, probe, rebuild, rollback, row_limit};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_protocol::Backoff;
use atoll_protocol::group::{Answer, Index, Request, Standing};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Backoff between attempts to reach a failed member.
const RETRY: Backoff = Backoff { first: Duration::from_millis(20), most: Duration::from_millis(500) };
/// Timeout for a request. A member can respond to probes although the request's own connection is dead.
const REQUEST: Duration = Duration::from_secs(60);
/// Number of attempts to find a member that has a batch.
const SOURCE_ATTEMPTS: u32 = 50;
/// Interval between deletions of trimmed batches.
const GARBAGE: Duration = Duration::from_secs(1);
/// Interval at which a member without data is sealed again while the group cannot open. Its disk may have been
/// restored.
const RESEAL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the member is removed from the group.
pub(super) async fn run(driver: Arc<Driver>, id: SiteId) {
    let mut failures = 0;
    loop {
        let (member, began) = (driver.look(|state| state.members[&id].member.clone()), Instant::now());
        let mut beside = JoinSet::new();
        let ended = follow(&driver, &member, &mut beside).await;
        let has_followed = driver.look(|state| state.members[&id].up_since.is_some());
        driver.change(|state| cease(state, id, ended.as_ref().err()));
        beside.shutdown().await;
        let Err(error) = ended else { return };
        failures = if began.elapsed() > REQUEST { 1 } else { failures + 1 };
        sleep(RETRY.after(failures)).await;
        // Reconnect. Idle connections may be dead, and their cached state is invalid if the server has lost its data.
        if (has_followed || error.kind() != ErrorKind::SiteUnavailable)
            && let Ok(anew) = driver.setup.open(id)
        {
            driver.change(|state| state.known(id).member = anew);
        }
    }
}

/// Performs requests until one fails or the member has left the group.
async fn follow(driver: &Arc<Driver>, member: &Arc<Member>, beside: &mut JoinSet<Error>) -> Result<()> {
    let id = member.id();
    loop {
        let next = unless(beside, next(driver, id)).await;
        let Some(request) = next.inspect_err(|error| failed(driver, member, &Request::Seal, error))? else {
            return Ok(());
        };
        if matches!(request, Request::Rebuild(_)) {
            driver.change(|state| cease(state, id, None));
            beside.shutdown().await;
        }
        let answer = unless(beside, perform(driver, member, &request)).await;
        let answer = answer.inspect_err(|error| failed(driver, member, &request, error))?;
        let begins = matches!(request, Request::Align { .. });
        driver.change(|state| {
            state.log.answered(id, &request, answer);
            if begins {
                let member_state = state.known(id);
                if member_state.problem.take().is_some() {
                    tracing::info!(group = driver.name(), member = member.name, "a member is following the log again");
                }
                (member_state.session, member_state.up_since) = (driver.over.child_token(), Some(Instant::now()));
            }
        });
        if begins {
            beside.spawn(probe::run(driver.clone(), member.clone()));
            beside.spawn(apply::run(driver.clone(), member.clone()));
            beside.spawn(row_limit::watch(driver.clone(), member.clone()));
            beside.spawn(collect_garbage(driver.clone(), member.clone()));
        }
    }
}

/// Runs `work`, unless a background task first reports that the member has failed.
async fn unless<T>(beside: &mut JoinSet<Error>, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        Some(lost) = beside.join_next() => Err(lost.unwrap_or_else(|panic| Error::internal(panic.to_string()))),
    }
}

/// Waits for the member's next request. Returns `None` if it has left the group.
async fn next(driver: &Driver, id: SiteId) -> Result<Option<Request>> {
    if driver.look(|state| state.log.adopted_from().is_none() && state.lacks_data(id))
        && timeout(RESEAL_INTERVAL, driver.until(|state| state.log.adopted_from())).await.is_err()
    {
        return Ok(Some(Request::Seal));
    }
    loop {
        let found = |state: &State| match state.log.next(id) {
            Some(request) => Some(Some(Some(request))),
            None if state.log.progress(id).is_none() => Some(Some(None)),
            None => state.is_batch_due(id).then_some(None),
        };
        if let Some(request) = driver.until(found).await {
            return Ok(request);
        }
        let cut =
            |state: &mut State| if state.is_batch_due(id) { state.cut(driver.setup.options.max_log) } else { Ok(()) };
        driver.change(cut).inspect_err(|_| driver.over.cancel())?;
    }
}

async fn perform(driver: &Driver, member: &Member, request: &Request) -> Result<Answer> {
    let (store, epoch) = (&member.store, driver.epoch);
    let requested = async {
        match request {
            Request::Seal => {
                member.site.check_member().await?;
                if !store.exists().await? {
                    store.create(epoch, Standing::Blank).await?.commit().await?;
                }
                return rollback::seal(driver, member).await.map(Answer::Sealed);
            }
            Request::Append { first, last } => {
                let batches = batches(driver, *first, *last).await?;
                store.append(epoch, &batches).await?;
                return Ok(Answer::Appended(first + batches.len() as Index - 1));
            }
            Request::Align { keep, history } => {
                rollback::check_overwrite(driver, member, history).await?;
                store.align(epoch, *keep, history.clone()).await?;
                // Read the applied index before the member can be nominated.
                let applied = store.applied(&*store.read().await?).await?;
                driver.change(|state| state.known(member.id()).applied = applied.index);
            }
            Request::Trim(through) => store.amend(&*store.begin().await?, epoch, |p| p.trimmed = *through).await?,
            Request::Admit => store.amend(&*store.begin().await?, epoch, |p| p.standing = Standing::Voter).await?,
            Request::Rebuild(history) => {
                rollback::check_overwrite(driver, member, history).await?;
                rebuild::run(driver, member, history).await?;
            }
        }
        Ok(Answer::Done)
    };
    let limit = if matches!(request, Request::Rebuild(_)) { Duration::MAX } else { REQUEST };
    timeout(limit, requested).await.unwrap_or_else(|_| Err(probe::silent(limit)))
}

/// Returns at least one batch starting at `first`, from memory or from a member that has it.
async fn batches(driver: &Driver, first: Index, last: Index) -> Result<Vec<Batch>> {
    let source = |state: &State| {
        let source = state.log.source(first)?;
        Some((
            state.members[&source].member.clone(),
            state.members[&source].session.clone(),
            state.log.progress(source)?.matched,
        ))
    };
    // Retry, because a source may be about to be aligned.
    for _ in 0..SOURCE_ATTEMPTS {
        if let Some(batches) = driver.look(|state| state.recent(first, last)) {
            return Ok(batches);
        }
        if let Some((source, session, matched)) = driver.look(source)
            && let Some(read) = session.run_until_cancelled(source.store.batches(first, last.min(matched))).await
        {
            // A later driver may have rewritten the source's log.
            let is_ours = |batch: &Batch| {
                let epoch = driver.look(|state| state.log.history()?.epoch_of(batch.index));
                batch.header().is_ok_and(|header| Some(header.epoch) == epoch)
            };
            match read {
                Ok(batches) if batches.iter().all(is_ours) => return Ok(batches),
                Ok(_) => driver.over.cancel(),
                Err(error) => {
                    tracing::debug!(group = driver.name(), source = source.name, %error, "could not read log batches")
                }
            }
        }
        sleep(RETRY.first).await;
    }
    Err(Error::new(ErrorKind::SiteUnavailable, format!("no reachable member has log batch {first}")))
}

/// Reports a failed request to the state machine.
fn failed(driver: &Driver, member: &Member, request: &Request, error: &Error) {
    let answer = if error.kind() == ErrorKind::CoordinatorChanged { Answer::Fenced } else { Answer::Failed };
    let is_news = driver.change(|state| {
        if answer == Answer::Fenced {
            state.fenced_at = Some(member.name.clone());
        }
        state.log.answered(member.id(), request, answer);
        state.members[&member.id()].problem.as_ref().is_none_or(|known| known.kind() != error.kind())
    });
    if is_news && !driver.over.is_cancelled() {
        tracing::warn!(group = driver.name(), member = member.name, %error, "could not replicate the log to a member");
    }
}

/// Records that a member has stopped following the log.
fn cease(state: &mut State, id: SiteId, why: Option<&Error>) {
    if let Some(office) = state.office.as_ref().filter(|office| office.member == id) {
        office.over.cancel();
    }
    let member_state = state.known(id);
    member_state.session.cancel();
    member_state.crashes += u32::from(member_state.up_since.take().is_some() && why.is_some());
    member_state.heard = None;
    match why {
        Some(error) => member_state.problem = Some(error.clone()),
        None => member_state.applied = 0,
    }
}

/// Deletes trimmed batches in the background, so that appends do not wait for it. Never returns.
async fn collect_garbage(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut collected = 0;
    loop {
        sleep(GARBAGE).await;
        let trimmed = driver.look(|state| state.log.progress(member.id()).map_or(0, |progress| progress.trimmed));
        while collected < trimmed {
            match member.store.collect_garbage(collected).await {
                Ok(through) => collected = through,
                Err(error) => {
                    tracing::debug!(group = driver.name(), member = member.name, %error, "could not delete trimmed log batches");
                    break;
                }
            }
        }
    }
}
