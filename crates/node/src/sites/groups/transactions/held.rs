//! Logs the branches that clients keep prepared again, so that they do not keep the log from being trimmed.
//!
//! A prepare entry changes no rows, and a later one with the same name replaces it. The batch with the copy is the
//! first whose checkpoint passes the original. A member trims only up to the checkpoint of a committed batch, so every
//! log that a driver can adopt has the original or the copy, with all parts.
//!
//! Invariants:
//! - No copy follows the branch's outcome, and a commit refers to the last copy. Checked in `replace_prepare`.
//! - The checkpoint passes a prepare entry only together with its copy. Test: `repeated_prepare_moves_the_checkpoint`.

use super::leader::Leader;
use crate::metadata::prepared_registry::is_held;
use crate::sites::groups::log::entry::{Entry, Extent, Op, TransactionWork, pieces};
use crate::sites::groups::replication::log_reader;
use atoll_model::{Result, invariant};
use atoll_ports::group::{LogHeader, PART_BYTES, PIECE_BYTES};
use atoll_ports::site::PreparedName;
use atoll_ports::task::run_to_completion;
use atoll_ports::ticks;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// The growth of the log between two rounds, unless the group's `max_log` is lower or the branches are large.
const ROUND_BYTES: u64 = 16 << 20;

/// In each round, copies the held branches that are older than the previous round. Never returns.
pub(crate) async fn run(leader: &Arc<Leader>) {
    let driver = &leader.handle.driver;
    // The age of the inherited branches is unknown, so the first round is due at once.
    let mut last_index = driver.with_state(|state| state.log.last());
    let mut last_bytes = None::<u64>;
    loop {
        ticks::pause(INTERVAL).await;
        let (written, old) = driver.with_state(|state| {
            let old = state.in_doubt.iter().filter(|(name, (index, _))| *index <= last_index && is_held(name));
            (state.written_bytes, old.map(|(name, (_, work))| (name.clone(), work.clone())).collect::<Vec<_>>())
        });
        // Copies make up at most a third of the log.
        let copied: u64 = old.iter().map(|(_, work)| logged_bytes(work)).sum();
        let limit = ROUND_BYTES.min(driver.setup.options.max_log).max(2 * copied);
        if last_bytes.is_some_and(|bytes| written - bytes < limit) {
            continue;
        }
        for (name, work) in old {
            if let Err(error) = log_again(leader, name, &work).await {
                tracing::warn!(group = driver.name(), %error, "could not log a prepared transaction again");
            }
        }
        (last_index, last_bytes) = driver.with_state(|state| (state.log.last(), Some(state.written_bytes)));
    }
}

fn logged_bytes(work: &TransactionWork) -> u64 {
    let parts = work.ops.len().checked_sub(1).map_or(0, |later| PIECE_BYTES + later * PART_BYTES);
    (parts + work.last_piece.0.len()) as u64
}

async fn log_again(leader: &Arc<Leader>, name: PreparedName, work: &TransactionWork) -> Result<()> {
    let handle = &leader.handle;
    let driver = &leader.handle.driver;
    handle.member.site.check_free_space(logged_bytes(work))?;
    let pin = work.first_part().map(|_| driver.pin_log());
    let mut ops = vec![];
    for index in pieces(&work.ops, &work.last_piece).parts {
        if !leader.prepared.lock().contains_key(&name) {
            return Ok(());
        }
        let batches = log_reader::read_batches(driver, index, index).await?;
        let piece = LogHeader::piece(&batches[0].body)?;
        ops.push(Op::Part(handle.clone().log_part(piece.0.into()).await?, Extent::default()));
    }
    // The pieces contain the locks and the definitions, so `locks` and `written` are not needed.
    let copy = Arc::new(TransactionWork {
        ops: Arc::new(ops),
        locks: vec![],
        footprint: work.footprint.clone(),
        pin,
        written: vec![],
        last_piece: work.last_piece.clone(),
        defines: work.defines.clone(),
        writes: work.writes.clone(),
        ballot: work.ballot.clone(),
    });
    run_to_completion(replace_prepare(leader.clone(), name, copy)).await
}

/// Logs the copy's prepare entry. Only this step refers to the slot, which keeps the branch's locks even after the
/// leadership has ended.
async fn replace_prepare(leader: Arc<Leader>, name: PreparedName, copy: Arc<TransactionWork>) -> Result<()> {
    let handle = &leader.handle;
    let driver = &leader.handle.driver;
    let slot = leader.prepared.lock().get(&name).cloned();
    let Some(slot) = slot else { return Ok(()) };
    // This leader logs an outcome only while it holds the slot, and it logs nothing once it has a successor.
    let mut slot_guard = slot.lock().await;
    let Some(staged) = slot_guard.as_mut() else { return Ok(()) };
    let is_prepared_in = |batch: Option<u64>| {
        let found = driver.with_state(|state| state.in_doubt.get(&name).map(|(index, _)| *index));
        found.is_some_and(|index| batch.is_none_or(|batch| batch == index))
            || handle.ended.is_cancelled()
            || driver.stopped.is_cancelled()
    };
    invariant!(is_prepared_in(None), "{name} has no outcome before it is logged again");
    let index = handle.log(Entry::Prepare(name.clone(), copy.clone())).await?;
    invariant!(is_prepared_in(Some(index)), "the commit of {name} will refer to batch {index}");
    // Release the original's pin.
    staged.work = copy;
    tracing::info!(group = driver.name(), gid = %name, "logged a prepared transaction again");
    Ok(())
}
