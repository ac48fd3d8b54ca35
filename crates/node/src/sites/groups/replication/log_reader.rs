//! Reads batches of a group's log from the driver's memory, or from a member that has them.

use atoll_model::{Error, ErrorKind, Result, SiteId, probes};
use atoll_protocol::group::{Index, Progress};
use tokio::time::sleep;

use super::driver::{Driver, DriverState};
use super::member::{Member, RETRY_BACKOFF};
use crate::sites::groups::log::entry::Batch;

/// Number of attempts to find a member that has a batch.
const SOURCE_ATTEMPTS: u32 = 50;

/// Like [`read_batches`], but first reads from the member whose log was adopted, which need not be aligned yet.
pub(crate) async fn read_adopted(driver: &Driver, member: &Member, first: Index, last: Index) -> Result<Vec<Batch>> {
    match member.log().batches(first, last).await {
        Err(damage) if damage.kind() == ErrorKind::StoreDamaged => {
            driver.record_damage(member, &damage);
            read_batches(driver, first, last).await.map_err(|_| damage)
        }
        read => read,
    }
}

/// Returns at least one batch starting at `first`, from memory or from a member that has it.
pub(crate) async fn read_batches(driver: &Driver, first: Index, last: Index) -> Result<Vec<Batch>> {
    let source = |state: &DriverState| {
        let has_batch =
            |progress: &Progress| progress.follows() && progress.trimmed < first && first <= progress.matched;
        let is_intact_source =
            |id: &SiteId| state.members[id].damage.is_none() && state.log.progress(*id).is_some_and(has_batch);
        let nearest = state.members.keys().copied().filter(is_intact_source).min_by_key(|id| !driver.is_resident(*id));
        let source = nearest.or_else(|| state.log.source(first))?;
        Some((
            state.members[&source].member.clone(),
            state.members[&source].session.clone(),
            state.log.progress(source)?.matched,
        ))
    };
    // Retry, because a member that has the batch may become usable as a source once its log is aligned with the
    // driver's.
    for _ in 0..SOURCE_ATTEMPTS {
        if let Some(batches) = driver.with_state(|state| state.recent_batches(first, last)) {
            return Ok(batches);
        }
        if let Some((source, session, matched)) = driver.with_state(source)
            && let Some(read) = session.run_until_cancelled(source.log().batches(first, last.min(matched))).await
        {
            probes::rare("groups: batches were read from a member");
            // Check the epoch of each batch, because a later driver may have rewritten the source's log.
            let has_expected_epoch = |batch: &Batch| {
                let epoch = driver.with_state(|state| state.log.history()?.epoch_of(batch.index));
                batch.header().is_ok_and(|header| Some(header.epoch) == epoch)
            };
            match read {
                Ok(batches) if batches.iter().all(has_expected_epoch) => return Ok(batches),
                Ok(_) => driver.stopped.cancel(),
                Err(error) if error.kind() == ErrorKind::StoreDamaged => driver.record_damage(&source, &error),
                Err(error) => {
                    tracing::debug!(group = driver.name(), source = source.name, %error, "could not read log batches")
                }
            }
        }
        sleep(RETRY_BACKOFF.initial_delay).await;
    }
    Err(Error::new(ErrorKind::SiteUnavailable, format!("no reachable member has log batch {first}")))
}
