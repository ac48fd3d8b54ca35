//! A member's task: does at the member what the protocol asks for, and runs what goes on beside that while the member follows the log.
//!
//! Invariants: one request at a time is under way at a member; whatever fails there, the member is sealed again before anything else, which waits for what
//! may still be under way; a leader that does not follow the log is deposed.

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

/// Between attempts at a member that does not work.
const RETRY: Backoff = Backoff { first: Duration::from_millis(20), most: Duration::from_millis(500) };
/// How long a request may take at a member that answers probes: its connection alone may be gone.
const REQUEST: Duration = Duration::from_secs(60);
/// How often it is looked for a member that has a batch.
const SOURCE_ATTEMPTS: u32 = 50;
/// How often trimmed batches are deleted.
const GARBAGE: Duration = Duration::from_secs(1);
/// How often a member without data is sealed again while the group cannot open. Its disk may have been put back.
const RESEAL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the member is none any more.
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
        // Idle connections may be dead, and what they know of a server that has lost its data does not hold.
        if (has_followed || error.kind() != ErrorKind::SiteUnavailable)
            && let Ok(anew) = driver.setup.open(id)
        {
            driver.change(|state| state.known(id).member = anew);
        }
    }
}

/// Carries requests out until one fails, or the member has left the group.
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
                let known = state.known(id);
                if known.problem.take().is_some() {
                    tracing::info!(group = driver.name(), member = member.name, "a member follows the log again");
                }
                (known.session, known.up_since) = (driver.over.child_token(), Some(Instant::now()));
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

/// Does something, unless a task beside it finds that the member is lost.
async fn unless<T>(beside: &mut JoinSet<Error>, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        Some(lost) = beside.join_next() => Err(lost.unwrap_or_else(|panic| Error::internal(panic.to_string()))),
    }
}

/// The member's next request; `None`: it has left the group.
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
                // Before it can be nominated.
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

/// Batches of the log from `first` on, one at least: from memory, or from a member that has them.
async fn batches(driver: &Driver, first: Index, last: Index) -> Result<Vec<Batch>> {
    let source = |state: &State| {
        let source = state.log.source(first)?;
        Some((
            state.members[&source].member.clone(),
            state.members[&source].session.clone(),
            state.log.progress(source)?.matched,
        ))
    };
    // One may be about to be aligned.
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
                    tracing::debug!(group = driver.name(), source = source.name, %error, "batches cannot be read")
                }
            }
        }
        sleep(RETRY.first).await;
    }
    Err(Error::new(ErrorKind::SiteUnavailable, format!("no member that answers has batch {first}")))
}

/// Tells the protocol of a request that has failed.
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
        tracing::warn!(group = driver.name(), member = member.name, %error, "a member does not follow the log");
    }
}

/// A member follows the log no more.
fn cease(state: &mut State, id: SiteId, why: Option<&Error>) {
    if let Some(office) = state.office.as_ref().filter(|office| office.member == id) {
        office.over.cancel();
    }
    let known = state.known(id);
    known.session.cancel();
    known.crashes += u32::from(known.up_since.take().is_some() && why.is_some());
    known.heard = None;
    match why {
        Some(error) => known.problem = Some(error.clone()),
        None => known.applied = 0,
    }
}

/// Deletes batches that are trimmed, so that appends need not wait for that. It does not end.
async fn collect_garbage(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut collected = 0;
    loop {
        sleep(GARBAGE).await;
        let trimmed = driver.look(|state| state.log.progress(member.id()).map_or(0, |progress| progress.trimmed));
        while collected < trimmed {
            match member.store.collect_garbage(collected).await {
                Ok(through) => collected = through,
                Err(error) => {
                    tracing::debug!(group = driver.name(), member = member.name, %error, "trimmed batches are left for now");
                    break;
                }
            }
        }
    }
}
