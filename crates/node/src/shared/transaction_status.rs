//! The transaction IDs that clients see, and their outcomes for `pg_xact_status`.
//!
//! A transaction gets a *public ID* only if it asks. Each incarnation reserves *blocks* of IDs on the home site, keeps
//! their outcomes in memory, and stores them in the background. A *marker* on the home site has the outcome of a single
//! ID. Prepared transactions and the commits of a standalone server write one.
//!
//! Invariant: an abort is presumed only for an ended incarnation of a standalone server, which writes a marker no later
//! than each commit. Any other outcome that was not stored is unknown.

use super::home::Home;
use crate::cluster::term::NodeRequest;
use crate::cluster::term::record::TermRecord;
use crate::metadata::{persist, prepared_registry};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{Branch, BranchOptions};
use atoll_protocol::Incarnation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Once;

const BLOCKS: &str = "transaction_ids/";
const FORMAT: u32 = 1;

/// Lower IDs are local to a node and have no status.
pub(crate) const FIRST_ID: u64 = 100_000_000;
const BLOCK_SIZE: usize = 4000;
/// The number of latest blocks that are never deleted.
const KEPT_BLOCKS: usize = 64;

/// The state of an ID. A stored block has one of these letters for each ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub(crate) enum Status {
    Unassigned = b'-',
    Open = b'o',
    Committing = b'w',
    Committed = b'c',
    Aborted = b'a',
    Unknown = b'?',
}

impl Status {
    fn text(self) -> Option<&'static str> {
        match self {
            Status::Open | Status::Committing => Some("in progress"),
            Status::Committed => Some("committed"),
            Status::Aborted => Some("aborted"),
            Status::Unassigned | Status::Unknown => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct StoredBlock {
    first: u64,
    owner: Incarnation,
    is_standalone: bool,
    statuses: String,
}

impl StoredBlock {
    fn read(home: &dyn Branch, id: u64) -> Result<Option<StoredBlock>> {
        persist::read(home, "block of transaction IDs", &block_key(id), FORMAT)
    }

    /// Returns all blocks in order, and the first ID after them.
    fn list(home: &dyn Branch) -> Result<(Vec<StoredBlock>, u64)> {
        let mut blocks: Vec<StoredBlock> = persist::list(home, "block of transaction IDs", BLOCKS.as_bytes(), FORMAT)?;
        blocks.sort_unstable_by_key(|block| block.first);
        let next = blocks.last().map_or(FIRST_ID, |last| last.first + BLOCK_SIZE as u64);
        Ok((blocks, next))
    }

    /// Writes the block, and deletes the markers that it replaces.
    fn write(&self, home: &dyn Branch) -> Result<()> {
        persist::require_durable(home)?;
        remove_markers(home, self.first, |id| self.outcome(id).is_some())?;
        persist::write(home, &block_key(self.first), FORMAT, self)
    }

    fn outcome(&self, id: u64) -> Option<Status> {
        let letter = *self.statuses.as_bytes().get(offset(id))?;
        [Status::Committed, Status::Aborted].into_iter().find(|status| *status as u8 == letter)
    }
}

fn offset(id: u64) -> usize {
    (id % BLOCK_SIZE as u64) as usize
}

fn block_start(id: u64) -> u64 {
    id - offset(id) as u64
}

fn block_key(id: u64) -> Vec<u8> {
    format!("{BLOCKS}{}", block_start(id)).into_bytes()
}

fn marker_prefix(id: u64) -> String {
    format!("outcome/{}/", block_start(id))
}

fn marker_key(id: u64) -> Vec<u8> {
    format!("{}{}", marker_prefix(id), offset(id)).into_bytes()
}

fn remove_markers(home: &dyn Branch, first: u64, is_obsolete: impl Fn(u64) -> bool) -> Result<()> {
    let markers: Vec<(u64, Status)> = persist::list(home, "outcome", marker_prefix(first).as_bytes(), FORMAT)?;
    markers.iter().filter(|(id, _)| is_obsolete(*id)).try_for_each(|(id, _)| persist::remove(home, &marker_key(*id)))
}

/// Writes a marker. The ID must have a stored block, with which the marker is deleted.
pub(crate) fn write_marker(home: &dyn Branch, id: u64, status: Status) -> Result<()> {
    persist::write(home, &marker_key(id), FORMAT, &(id, status))
}

pub(crate) fn has_block(home: &dyn Branch, id: u64) -> Result<bool> {
    Ok(StoredBlock::read(home, id)?.is_some())
}

fn is_member(term: &TermRecord, incarnation: Incarnation) -> bool {
    term.coordinator == Some(incarnation) || term.members.iter().any(|member| member.incarnation == incarnation)
}

fn future_error(id: u64) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("transaction ID {id} is in the future"))
}

#[derive(Default)]
struct Block {
    /// The statuses of the assigned IDs.
    statuses: Vec<Status>,
    changes: u32,
    stored_changes: u32,
}

impl Block {
    fn is_needed(&self) -> bool {
        self.statuses.len() < BLOCK_SIZE
            || self.changes > self.stored_changes
            || self.statuses.iter().any(|status| matches!(status, Status::Open | Status::Committing))
    }
}

/// The public IDs of one incarnation.
pub(crate) struct TransactionStatuses {
    owner: Incarnation,
    /// The blocks that can still change or are not stored yet, by their first ID.
    blocks: Mutex<BTreeMap<u64, Block>>,
    flush_lock: tokio::sync::Mutex<()>,
    /// Starts the job that calls [`TransactionStatuses::flush`].
    pub(crate) job: Once,
}

impl TransactionStatuses {
    pub(crate) fn new(owner: Incarnation) -> Self {
        Self { owner, blocks: Mutex::default(), flush_lock: tokio::sync::Mutex::default(), job: Once::new() }
    }

    /// Opens the next reserved ID, if there is one.
    pub(crate) fn assign(&self) -> Option<u64> {
        let mut blocks = self.blocks.lock();
        let (first, block) = blocks.iter_mut().find(|(_, block)| block.statuses.len() < BLOCK_SIZE)?;
        block.statuses.push(Status::Open);
        Some(*first + block.statuses.len() as u64 - 1)
    }

    /// Changes the status of an ID if it is `from`.
    pub(crate) fn change(&self, id: u64, from: Status, to: Status) {
        let mut blocks = self.blocks.lock();
        let Some(block) = blocks.get_mut(&block_start(id)) else { return };
        if let Some(status) = block.statuses.get_mut(offset(id)).filter(|status| **status == from) {
            *status = to;
            block.changes += 1;
        }
    }

    pub(crate) fn local_status(&self, id: u64) -> Status {
        let status = |block: &Block| block.statuses.get(offset(id)).copied().unwrap_or(Status::Unassigned);
        self.blocks.lock().get(&block_start(id)).map_or(Status::Unknown, status)
    }

    pub(crate) fn needs_block(&self) -> bool {
        self.blocks.lock().last_key_value().is_none_or(|(_, last)| last.statuses.len() > BLOCK_SIZE / 2)
    }

    fn stored_block(&self, home: &Home, first: u64, statuses: &[Status]) -> StoredBlock {
        let statuses = statuses.iter().map(|status| char::from(*status as u8)).collect();
        StoredBlock { first, owner: self.owner, is_standalone: home.term.is_none(), statuses }
    }

    /// Reserves the next block, and deletes old ones. The caller must hold the cluster-wide lock for this.
    pub(crate) async fn reserve(&self, home: &Home) -> Result<()> {
        let branch = home.branch().await?;
        let (blocks, first) = StoredBlock::list(&*branch)?;
        let term = TermRecord::read(&*branch)?;
        for old in blocks.iter().rev().skip(KEPT_BLOCKS) {
            // Only a block's owner knows whether it is still in use.
            let has_other_owner = old.owner != self.owner && is_member(&term, old.owner);
            if !has_other_owner && !self.blocks.lock().contains_key(&old.first) {
                remove_markers(&*branch, old.first, |_| true)?;
                persist::remove(&*branch, &block_key(old.first))?;
            }
        }
        self.stored_block(home, first, &[]).write(&*branch)?;
        branch.commit().await?;
        self.blocks.lock().entry(first).or_default();
        Ok(())
    }

    /// Stores the blocks that have changed.
    pub(crate) async fn flush(&self, home: &Home) -> Result<()> {
        let _lock = self.flush_lock.lock().await;
        let mut changed = vec![];
        for (first, block) in self.blocks.lock().iter().filter(|(_, block)| block.changes > block.stored_changes) {
            changed.push((self.stored_block(home, *first, &block.statuses), block.changes));
        }
        for (stored, changes) in changed {
            let branch = home.site.begin(BranchOptions::default()).await?;
            stored.write(&*branch)?;
            branch.commit().await?;
            let mut blocks = self.blocks.lock();
            blocks.entry(stored.first).and_modify(|block| block.stored_changes = changes);
            blocks.retain(|_, block| block.is_needed());
        }
        Ok(())
    }

    /// Implements `pg_xact_status`. It reads the places of an outcome in the order in which the outcome moves.
    pub(crate) async fn look_up(&self, home: &Home, id: u64) -> Result<Option<&'static str>> {
        if id < FIRST_ID {
            return Ok(None);
        }
        let reported = self.ask_owner(home, id).await?;
        match reported {
            Status::Unassigned => return Err(future_error(id)),
            Status::Committed | Status::Aborted => return Ok(reported.text()),
            Status::Open | Status::Committing | Status::Unknown => {}
        }
        let branch = home.branch().await?;
        if let Some(prepared) = prepared_registry::list(&*branch)?.iter().find(|other| other.info.transaction == id) {
            return Ok(prepared.decision.as_ref().map_or(Status::Open, |_| Status::Committed).text());
        }
        let marker: Option<(u64, Status)> = persist::read(&*branch, "outcome", &marker_key(id), FORMAT)?;
        let Some(block) = StoredBlock::read(&*branch, id)? else { return Ok(None) };
        let fallback = match marker {
            Some((_, status)) if status != Status::Unknown => status,
            None if block.is_standalone && block.owner != self.owner => Status::Aborted,
            _ => reported,
        };
        Ok(block.outcome(id).unwrap_or(fallback).text())
    }

    async fn ask_owner(&self, home: &Home, id: u64) -> Result<Status> {
        let branch = home.branch().await?;
        let Some(block) = StoredBlock::read(&*branch, id)? else {
            let (_, next) = StoredBlock::list(&*branch)?;
            return Ok(if id < next { Status::Unknown } else { Status::Unassigned });
        };
        if let Some(outcome) = block.outcome(id) {
            return Ok(outcome);
        }
        let is_remote = block.owner != self.owner && is_member(&TermRecord::read(&*branch)?, block.owner);
        let Some(term) = home.term.as_ref().filter(|_| is_remote) else { return Ok(self.local_status(id)) };
        let request = NodeRequest::TransactionStatus(id);
        Ok(term.call::<Status>(block.owner.node, &request).await.unwrap_or(Status::Open))
    }
}
