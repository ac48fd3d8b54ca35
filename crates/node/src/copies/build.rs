//! The task that backfills the replicas of one fragment and its co-located fragments on one site. It copies all of
//! them, verifies all of them, and then promotes them atomically.
//!
//! Invariant: transient errors are retried with backoff. Any other error stops the backfill and is reported.

use super::chunk::{self, Outcome, Target};
use super::course::{self, Course, Pace, Pass};
use super::{Copy, ReplicaManager, Standing, recreate};
use crate::context::NodeContext;
use crate::definitions::Definitions;
use crate::persist;
use crate::serving::maintenance_options;
use crate::time::wall_clock;
use crate::transaction::Txn;
use atoll_model::{Building, Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, Result, Table};
use atoll_ports::cluster::{MoveInfo, Transaction as _};
use atoll_ports::site::BranchOptions;
use atoll_protocol::Backoff;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Backoff after transient errors.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(50), most: Duration::from_secs(10) };

/// Delay before repeating a catch-up whose verification found a difference.
const AGAIN: Duration = Duration::from_secs(30);

/// Poll interval for a leaderless replica, which copies its own data.
const FILLING: Duration = Duration::from_millis(50);

/// Returns the pending backfills. Co-located fragments are represented by the fragment of their root table.
pub(super) fn wanted(definitions: &Definitions) -> Vec<(Copy, Building)> {
    let roots = definitions.tables.values().filter(|t| !matches!(t.fragmentation, Fragmentation::Derived { .. }));
    let copies = roots.flat_map(|t| &t.fragments).flat_map(|f| f.joining.iter().map(|(s, b)| ((f.id, *s), *b)));
    copies.collect()
}

/// One of the co-located replicas that are backfilled together.
struct Member {
    target: Target,
    building: Building,
    table: Arc<Table>,
    at: usize,
}

fn members(definitions: &Definitions, (fragment, site): Copy) -> Vec<Member> {
    let Some((root, at)) = definitions.fragment_by_id(fragment) else { return vec![] };
    let member = |table: &Arc<Table>| {
        let fragment = table.fragments.get(at)?;
        let building = *fragment.joining.get(&site)?;
        let target = Target { table: table.id, fragment: fragment.id, site };
        Some(Member { target, building, table: table.clone(), at })
    };
    let group = definitions.co_located(root.id);
    group.iter().filter_map(|id| definitions.tables.get(id)).filter_map(member).collect()
}

/// Runs a backfill until its replicas serve or it is cancelled. After a permanent error, only waits for cancellation.
pub(super) async fn run(manager: Weak<ReplicaManager>, copy: Copy) {
    let (mut failures, mut pace) = (0, Pace::default());
    loop {
        let (settled, pause) = {
            let Some(manager) = manager.upgrade() else { return };
            let pause = match step(&manager, copy, &mut pace).await {
                Ok(Step::On) => {
                    failures = 0;
                    Duration::ZERO
                }
                Ok(Step::Later(pause)) => pause,
                Ok(Step::End) => return end(&manager, copy),
                Err(error) if passes(&error) => {
                    tracing::info!(fragment = %copy.0, site = %copy.1, %error, "replica backfill is delayed");
                    note(&manager, copy, error, false);
                    pace.slower();
                    failures += 1;
                    BACKOFF.after(failures)
                }
                Err(error) => {
                    tracing::error!(fragment = %copy.0, site = %copy.1, %error, "could not backfill replica");
                    note(&manager, copy, error, true);
                    // Notify the sessions that wait for the move. This task starts its own wait afterwards, so it does
                    // not wake itself.
                    manager.node.serving.settled.notify_waiters();
                    // There is nothing more to do until the move is cancelled.
                    AGAIN
                }
            };
            (manager.node.serving.settled.clone(), pause)
        };
        if !pause.is_zero() {
            let _ = tokio::time::timeout(pause, settled.notified()).await;
        }
    }
}

/// Returns true if the error is transient.
pub(crate) fn passes(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::SiteUnavailable
            | ErrorKind::SerializationFailure
            | ErrorKind::Deadlock
            | ErrorKind::LockTimeout
            | ErrorKind::StatementCompletionUnknown
            | ErrorKind::UniqueViolation
            | ErrorKind::TooManyConnections
            | ErrorKind::DiskFull
            | ErrorKind::OutOfMemory
    )
}

enum Step {
    On,
    Later(Duration),
    End,
}

async fn step(manager: &ReplicaManager, copy: Copy, pace: &mut Pace) -> Result<Step> {
    let members = members(&manager.node.catalog.current.load(), copy);
    if members.is_empty() {
        return Ok(Step::End);
    }
    if manager.standing(copy).is_some_and(|s| s.failed && members.iter().any(|m| m.building.since == s.course.since)) {
        return Ok(Step::Later(AGAIN));
    }
    for pass in [Pass::Copy, Pass::Verify] {
        for member in &members {
            let mut course = course_of(manager, member).await?;
            if course.pass != pass {
                continue;
            }
            let began = Instant::now();
            if let Some(replicator) = manager.node.replicator.as_ref().filter(|_| member.table.leaderless().is_some()) {
                // A leaderless replica copies its data from another replica, and catches up during promotion.
                if replicator.standing_of(copy).await.is_err() {
                    return Ok(Step::Later(FILLING));
                }
                let rows = manager.node.sites.get(copy.1)?.site.statistics(copy.0).rows;
                keep(manager, member.target, Course { pass: Pass::Done, rows, written: rows, ..course }).await?;
                return Ok(Step::On);
            }
            let outcome = match chunk::run(&manager.node, member.target, &course, *pace).await {
                Err(error) if recreate::suggests_outdated_table(&error) => {
                    return restart_with_new_table(manager, member, error).await;
                }
                outcome => outcome?,
            };
            return match outcome {
                Outcome::Done(progress) => {
                    pace.went(began.elapsed());
                    course.advance(progress);
                    keep(manager, member.target, course).await?;
                    Ok(Step::On)
                }
                Outcome::Held => {
                    pace.single();
                    Ok(Step::On)
                }
                Outcome::Gone => Ok(Step::On),
                Outcome::Differs(error) if member.building.stale => {
                    tracing::error!(%error, "replica still differs after catch-up; repeating the catch-up");
                    keep(manager, member.target, Course { began: course.began, ..fresh(member) }).await?;
                    note(manager, copy, error, false);
                    Ok(Step::Later(AGAIN))
                }
                Outcome::Differs(error) => Err(error),
            };
        }
    }
    switch(&manager.node, &members).await?;
    Ok(Step::On)
}

/// Replaces a replica's missing or outdated table and restarts its catch-up. Returns `error` if the table is not the
/// cause.
async fn restart_with_new_table(manager: &ReplicaManager, member: &Member, error: Error) -> Result<Step> {
    let Target { fragment, site, .. } = member.target;
    if !recreate::needs_new_table(&manager.node, member.target).await? {
        return Err(error);
    }
    // Durably delete the checkpoint first, because it must never cover rows that the table lacks.
    let branch = manager.node.home.branch().await?;
    persist::remove(&*branch, &persist::course(site, fragment))?;
    persist::require_durable(&*branch)?;
    branch.commit().await?;
    manager.standing.lock().remove(&(fragment, site));
    recreate::replace_table(&manager.node, member.target).await?;
    Ok(Step::On)
}

/// Promotes the backfilled replicas, so that they serve.
async fn switch(node: &Arc<NodeContext>, members: &[Member]) -> Result<()> {
    let Some(Member { table, at, target, .. }) = members.first() else { return Ok(()) };
    let txn = Txn::begin(node, BranchOptions { lock_timeout: Duration::from_secs(5), ..maintenance_options() });
    let catalog = txn.catalog();
    let site = catalog.sites.get(&target.site).map_or_else(String::new, |s| s.name.clone());
    let fragment = table.fragments[*at].name.clone();
    if !are_building(&catalog, members) {
        return Ok(());
    }
    txn.apply(CatalogCommand::PromoteCopy {
        table: table.name.clone(),
        fragment: fragment.clone(),
        site: site.clone(),
    })
    .await?;
    // Check again under the command's locks that the backfill was not restarted in the meantime.
    if !are_building(&node.catalog.current.load(), members) {
        return Ok(());
    }
    {
        let _serving = node.serving.change_serving().await?;
        txn.commit().await?;
    }
    let moved = members.iter().any(|m| m.building.replaces.is_some());
    tracing::info!(fragment, site, moved, "new replica is now serving");
    Ok(())
}

/// Returns true if the catalog still lists the same backfill attempt for every member.
fn are_building(catalog: &Catalog, members: &[Member]) -> bool {
    members.iter().all(|m| {
        let table = catalog.tables.get(&m.target.table);
        let fragment = table.and_then(|t| t.fragments.get(t.fragment_position(m.target.fragment)?));
        fragment.and_then(|f| f.joining.get(&m.target.site)).is_some_and(|b| b.since == m.building.since)
    })
}

/// Unregisters a backfill task and records its outcome.
fn end(manager: &ReplicaManager, copy: Copy) {
    let definitions = manager.node.catalog.current.load_full();
    let fragment = definitions.fragment_by_id(copy.0);
    let mut gone = vec![copy];
    if let Some((table, at)) = fragment {
        let group = definitions.co_located(table.id);
        gone.extend(group.iter().filter_map(|id| Some((definitions.tables.get(id)?.fragments.get(at)?.id, copy.1))));
    }
    let paused = fragment.is_some_and(|(t, at)| t.fragments[at].behind.contains_key(&copy.1));
    let serves = fragment.is_some_and(|(t, at)| t.fragments[at].replicas.contains(&copy.1));
    let standing = manager.standing(copy);
    if let (Some((table, at)), Some(standing), false) = (fragment, standing, paused) {
        let mut ended = manager.ended.lock();
        ended.push_back(MoveInfo {
            table: table.name.clone(),
            fragment: table.fragments[at].name.clone(),
            source: None,
            target: definitions.site_name(copy.1),
            state: if serves { "done" } else { "cancelled" }.into(),
            rows: standing.course.rows,
            rows_estimated: standing.course.rows,
            rows_written: standing.course.written,
            began: Some(standing.course.began),
            last_error: standing.error.map(|e| e.message().to_owned()),
        });
        while ended.len() > super::REMEMBERED {
            ended.pop_front();
        }
    }
    manager.standing.lock().retain(|known, _| !gone.contains(known));
    manager.tasks.lock().remove(&copy);
    manager.node.serving.settled.notify_waiters();
    let node = manager.node.clone();
    // Delete the checkpoints. A later attempt would ignore them, so this is only cleanup.
    tokio::spawn(async move {
        let forgotten = async {
            let branch = node.home.branch().await?;
            for (fragment, site) in gone {
                persist::remove(&*branch, &persist::course(site, fragment))?;
            }
            branch.commit().await
        };
        if let Err(error) = forgotten.await {
            tracing::debug!(%error, "could not delete backfill checkpoint");
        }
    });
}

/// Removes checkpoints of finished backfills that a crash left behind.
pub(super) async fn forget_ended(node: &Arc<NodeContext>) -> Result<()> {
    let definitions = node.catalog.current.load_full();
    let fragments = definitions.tables.values().flat_map(|t| &t.fragments);
    let wanted: BTreeSet<Vec<u8>> =
        fragments.flat_map(|f| f.joining.keys().map(|site| persist::course(*site, f.id))).collect();
    let branch = node.home.branch().await?;
    let ended: Vec<Vec<u8>> =
        persist::keys(&*branch, persist::COURSES)?.into_iter().filter(|key| !wanted.contains(key)).collect();
    if ended.is_empty() {
        branch.rollback();
        return Ok(());
    }
    for key in ended {
        persist::remove(&*branch, &key)?;
    }
    branch.commit().await.map(|_| ())
}

fn fresh(member: &Member) -> Course {
    Course::new(member.building.since, wall_clock())
}

/// Returns a replica's checkpoint from memory or from the store, or a new one.
async fn course_of(manager: &ReplicaManager, member: &Member) -> Result<Course> {
    let copy = (member.target.fragment, member.target.site);
    let current = |course: &Course| course.since == member.building.since;
    if let Some(standing) = manager.standing(copy).filter(|s| current(&s.course)) {
        return Ok(standing.course);
    }
    let branch = manager.node.home.branch().await?;
    let key = persist::course(copy.1, copy.0);
    let kept = persist::read::<Course>(&*branch, "backfill checkpoint", &key, course::FORMAT)?.filter(current);
    branch.rollback();
    let course = kept.unwrap_or_else(|| fresh(member));
    let standing = Standing { course: course.clone(), error: None, failed: false };
    manager.standing.lock().insert(copy, standing);
    Ok(course)
}

/// Stores a replica's checkpoint. The write can be asynchronous, because a checkpoint may lag behind the rows as long
/// as it is never ahead.
async fn keep(manager: &ReplicaManager, target: Target, course: Course) -> Result<()> {
    let copy = (target.fragment, target.site);
    let branch =
        manager.node.home.site.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
    persist::write(&*branch, &persist::course(copy.1, copy.0), course::FORMAT, &course)?;
    branch.commit().await?;
    if let Some(standing) = manager.standing.lock().get_mut(&copy) {
        standing.course = course;
        standing.failed = false;
    }
    Ok(())
}

fn note(manager: &ReplicaManager, copy: Copy, error: Error, failed: bool) {
    if let Some(standing) = manager.standing.lock().get_mut(&copy) {
        standing.error = Some(error);
        standing.failed = failed;
    }
}
