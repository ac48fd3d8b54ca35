//! Builds a large commit before its entry is logged, so that the applier does not stall at that entry.
//!
//! A build is an open transaction with the commit's writes. It is only a cache: it is not durable, and the applier
//! repeats the parts of a commit that has none.
//!
//! Invariants:
//! - A build starts only after its parts are applied. The leader has locked its keys before it has logged the parts, so
//!   no entry between them and the commit writes those keys. Test: `later_entries_overtake_a_build`.
//! - A build is used only for an entry that starts with its pieces, and never after the rows were replaced.
//!   Test: `build_ends_with_its_transaction_or_with_the_rows`.

use super::progress::Progress;
use super::{Build, Member, blocking};
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::group::{Fence, Pieces};
use atoll_ports::task::delay_point;
use atoll_storage::Txn;
use atoll_storage::kv::Priority;
use futures::FutureExt as _;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::sync::watch::Receiver;
use tokio::time::sleep;

/// The number of builds that a member keeps.
const MAX_BUILDS: usize = 8;
/// The time for which a finished build is kept. Another transaction can hold back the checkpoint that shows its abort.
const BUILD_LIFETIME: Duration = Duration::from_secs(600);

impl Member {
    /// See [`LogCommand::Build`](atoll_ports::group::LogCommand::Build).
    pub(super) async fn build(self: &Arc<Self>, fence: Fence, pieces: Pieces) -> Result<()> {
        self.check_fence(fence)?;
        let outcome = self.start_build(pieces)?;
        outcome.await.unwrap_or_else(|_| Err(declined("it was discarded")))
    }

    fn start_build(self: &Arc<Self>, pieces: Pieces) -> Result<oneshot::Receiver<Result<()>>> {
        let (Some(&first_part), Some(&last_part)) = (pieces.parts.iter().min(), pieces.parts.iter().max()) else {
            return Err(declined("it has no parts"));
        };
        // A member that stops after this check needs the lock to discard its builds, and so finds the new one.
        let mut builds = self.builds.lock();
        let progress = self.progress.borrow().clone();
        if progress.position().index < last_part || is_obsolete(&progress, first_part) {
            return Err(declined("the member is not between its parts and its end"));
        }
        if builds.contains_key(&first_part) || builds.len() >= probes::threshold("member: builds", 1, MAX_BUILDS) {
            probes::rare("member: there is no room for a build");
            return Err(declined("the member has too many builds"));
        }
        let (reply, outcome) = oneshot::channel();
        let (running, finished) = oneshot::channel::<()>();
        let is_awaited = Arc::new(AtomicBool::new(false));
        let building = run(self.clone(), pieces.clone(), is_awaited.clone(), reply);
        let task = self.workers.spawn(building.inspect(move |_| drop(running))).abort_on_drop();
        builds.insert(first_part, Build { pieces, task, is_awaited });
        drop(builds);
        self.workers.spawn(expire(Arc::downgrade(self), self.progress.subscribe(), first_part, finished));
        Ok(outcome)
    }

    /// Removes the build of a commit, and waits for it. Returns its transaction and the pieces that it lacks, or `None`
    /// if there is no build, or if it fails.
    pub(super) async fn take_build(&self, pieces: &Pieces) -> Option<(Arc<Txn>, Pieces)> {
        let first_part = pieces.parts.iter().min()?;
        let build = self.builds.lock().remove(first_part)?;
        let missing = missing_pieces(&build.pieces, pieces)?;
        build.is_awaited.store(true, Ordering::Relaxed);
        let txn = build.task.result().await.ok()?;
        probes::rare("member: the applier uses a build");
        Some((txn, missing))
    }

    /// Discards the builds whose first parts are in a range.
    pub(super) async fn discard_builds(&self, first_parts: impl RangeBounds<u64>) {
        let discarded = self.remove_builds(first_parts);
        if discarded.is_empty() {
            return;
        }
        probes::rare("member: a build is discarded");
        let release = move || {
            drop(discarded);
            Ok(())
        };
        // This fails only if the runtime is shutting down, which also drops them.
        let _ = blocking(release).await;
    }

    fn remove_builds(&self, first_parts: impl RangeBounds<u64>) -> Vec<Build> {
        let mut builds = self.builds.lock();
        let keys: Vec<u64> = builds.range(first_parts).map(|(first_part, _)| *first_part).collect();
        keys.iter().filter_map(|first_part| builds.remove(first_part)).collect()
    }
}

async fn run(
    member: Arc<Member>,
    pieces: Pieces,
    is_awaited: Arc<AtomicBool>,
    reply: oneshot::Sender<Result<()>>,
) -> Result<Arc<Txn>> {
    let txn = Arc::new(member.begin());
    txn.set_load_priority(Priority::low_unless(move || is_awaited.load(Ordering::Relaxed)));
    let mut outcome = member.import_commit(&txn, pieces).await;
    if outcome.is_ok() {
        outcome = txn.build().await;
        delay_point("member: after a build").await;
    }
    // The leader waits only for a quorum.
    let _ = reply.send(outcome.clone());
    outcome.map(|()| txn)
}

/// Returns the pieces of a commit that follow the built ones, or `None` if it does not start with those.
fn missing_pieces(built: &Pieces, all: &Pieces) -> Option<Pieces> {
    if !built.last.0.is_empty() {
        return (built == all).then(Pieces::default);
    }
    let parts = all.parts.strip_prefix(built.parts.as_slice())?;
    Some(Pieces { parts: parts.to_vec(), last: all.last.clone() })
}

/// Discards a build that the applier has not taken, once it is obsolete or old.
async fn expire(
    member: Weak<Member>,
    mut receiver: Receiver<Progress>,
    first_part: u64,
    finished: oneshot::Receiver<()>,
) {
    let lifetime = probes::threshold("member: lifetime of a build", Duration::from_millis(5), BUILD_LIFETIME);
    let obsolete = async { receiver.wait_for(|progress| is_obsolete(progress, first_part)).await.is_ok() };
    tokio::select! {
        _ = obsolete => {}
        () = finished.then(|_| sleep(lifetime)) => {}
    }
    if let Some(member) = member.upgrade() {
        member.discard_builds(first_part..=first_part).await;
    }
}

/// Returns true if a transaction can no longer commit here, or if a failed applier may need the memory of its build.
fn is_obsolete(progress: &Progress, first_part: u64) -> bool {
    progress.is_stopped
        || progress.error.is_some()
        || progress.applied.is_none_or(|applied| applied.checkpoint >= first_part)
}

fn declined(reason: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("could not build a commit in advance: {reason}"))
}
