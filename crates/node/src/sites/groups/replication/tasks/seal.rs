//! Seals a member for a new driver, and checks that its log may be overwritten.
//! See [`crate::sites::groups::replication::rollback`] for the rules.

use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::task::delay_point;
use atoll_protocol::group::{History, Index, MemberLog, MemberRole};

use crate::sites::groups::log::entry::{CommitMarker, Entry, parallel_commit};
use crate::sites::groups::log::log_store::Inspection;
use crate::sites::groups::replication::driver::Driver;
use crate::sites::groups::replication::member::Member;

/// Seals a member (makes it promise to reject older epochs) and returns its log. A stale member is reported as blank.
pub(crate) async fn seal(driver: &Driver, member: &Member) -> Result<MemberLog> {
    let store = member.log();
    let id = member.id();
    let (log, is_marked) = match store.seal(driver.epoch).await {
        Err(error) if error.kind() == ErrorKind::CoordinatorChanged => {
            let promised = store.inspect().await?.epoch;
            // While this host serves the group and has a lease, no later host exists, so the member's higher epoch must
            // date from before a restore.
            if driver.setup.confirm_lease().await.is_ok() {
                driver.epochs.advance_past(id, promised);
            }
            return Err(error);
        }
        sealed => sealed?,
    };
    delay_point("groups: after a seal").await;
    // An upgrade has yet to seal the member's node log, which has its own promise.
    if !driver.is_upgrading() {
        driver.epochs.record_sealed(id);
    }
    if log.role == MemberRole::Blank {
        check_not_converted(driver, member).await?;
    }
    if log.role.is_unsure() || log.role == MemberRole::Learner || log.discarded_through.is_some() {
        // The member may have lost its promise to a later driver. No such driver exists while this host has a lease.
        driver.setup.confirm_lease().await?;
    }
    // Save the watermarks first, because the state machine resets the member's acknowledged position when it receives
    // this log.
    driver.update_watermarks();
    if log.role == MemberRole::Blank || !(is_marked || driver.rollbacks.is_stale(id, &log)) {
        if log.role.is_unsure() {
            probes::rare("groups: a sealed member is unsure of its log");
            tracing::info!(
                group = driver.name(),
                member = member.name,
                "a member is unsure of its log, and must catch up"
            );
        }
        return Ok(log);
    }
    if !driver.with_state(|state| state.lacks_data(id)) {
        tracing::warn!(group = driver.name(), member = member.name, "a member has stale data and must be rebuilt");
    }
    probes::rare("groups: a sealed member is stale");
    Ok(MemberLog::default())
}

/// Checks that aligning or rebuilding a member destroys no commit. `adopted` is the history of the driver's log.
///
/// # Errors
/// `DataCorrupted` if it would. The group then stops.
pub(crate) async fn check_overwrite(driver: &Driver, member: &Member, adopted: &History) -> Result<()> {
    let inspection = member.log().inspect().await?;
    // If the epoch differs, the member rejects the request anyway.
    if inspection.epoch != driver.epoch
        || inspection.log.role == MemberRole::Blank
        || driver.rollbacks.is_discarded(member.id(), &inspection.log)
        || !has_divergent_commit(driver, member, &inspection, adopted).await?
    {
        return Ok(());
    }
    probes::rare("unexpected: groups: the adopted log lacks a commit of a member");
    driver.update_state(|state| state.conflict = Some(member.id()));
    Err(Error::new(ErrorKind::DataCorrupted, "member has committed transactions that are missing from the group's log"))
}

/// Returns true if the member has a batch that is known to be committed and is not in the adopted log.
async fn has_divergent_commit(
    driver: &Driver,
    member: &Member,
    inspection: &Inspection,
    adopted: &History,
) -> Result<bool> {
    let store = member.log();
    let log = &inspection.log;
    let is_divergent = |index: Index| {
        adopted
            .epoch_of(index)
            .zip(log.history.epoch_of(index))
            .is_some_and(|(adopted_epoch, member_epoch)| adopted_epoch != member_epoch)
    };
    let watermark = driver.update_watermarks().get(&member.id()).copied();
    let acknowledged = watermark
        .filter(|position| position.index <= log.last && log.history.epoch_of(position.index) == Some(position.epoch));
    // Members apply only committed batches.
    if is_divergent(inspection.applied.index) || acknowledged.is_some_and(|position| is_divergent(position.index)) {
        return Ok(true);
    }
    // A leader commits its own transactions before it applies their batches. Each such commit writes a commit marker, a
    // row that proves that the transaction committed there.
    let Some(mut next) = (inspection.applied.index + 1..=log.last).find(|index| is_divergent(*index)) else {
        return Ok(false);
    };
    probes::rare("groups: a member has batches that the adopted log lacks");
    let markers = store.markers().await?;
    while !markers.is_empty() && next <= log.last {
        for batch in store.batches(next, log.last).await? {
            if batch.entries()?.iter().filter_map(proving_marker).any(|marker| markers.contains(&marker)) {
                return Ok(true);
            }
            next = batch.index + 1;
        }
    }
    Ok(false)
}

/// Returns the marker whose existence proves that an entry was committed. A leader applies a parallel commit after the
/// prepare is committed, but before the outcome is.
fn proving_marker(entry: &Entry) -> Option<CommitMarker> {
    match entry {
        Entry::Commit { marker, resolves, .. } if resolves.as_ref().and_then(parallel_commit).is_none() => {
            Some(*marker)
        }
        Entry::Prepare(_, work) => work.parallel_ballot().map(|ballot| ballot.marker),
        _ => None,
    }
}

/// Fails if a member without a usable log table has a node log. The roster was then restored from before the upgrade.
pub(crate) async fn check_not_converted(driver: &Driver, member: &Member) -> Result<()> {
    if !driver.is_upgrading() {
        return Ok(());
    }
    let member = driver.latest_setup().open_member(member.id())?;
    let Some(log) = &member.node_log else { return Ok(()) };
    if log.is_in_use().await? {
        driver.update_state(|state| (state.has_converted_member, state.pauses) = (true, state.pauses + 1));
        return Err(driver.unavailable("it is switching to the node log"));
    }
    Ok(())
}
