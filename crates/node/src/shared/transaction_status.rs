//! The transaction IDs that clients see, and their outcomes for `pg_xact_status`.
//!
//! A transaction gets an ID if it asks for one, or needs one for an `xmin` or a replication slot. Each incarnation
//! reserves *blocks* of IDs on the home site, keeps their outcomes in memory, and stores them in the background. The
//! blocks of several nodes interleave within an *extent*, so that a node loses few IDs when it skips to another's
//! position. A *marker* on the home site has the outcome of a single ID. Prepared transactions write one, as do the
//! commits of a standalone server that have asked for their ID.
//!
//! A cluster that takes over another's data cannot know which IDs that one has assigned, or will assign. So it moves
//! to a random later *range* of IDs, and keeps only the low half, which it compares with `xmin`.
//!
//! Invariants:
//! - The IDs of an incarnation increase, and its first one exceeds all that were reserved before.
//! - An abort is presumed only for an ended incarnation of a standalone server, and only for an ID that writes a marker
//!   no later than its commit. Any other outcome that was not stored is unknown.

use super::home::Home;
use crate::cluster::term::NodeRequest;
use crate::cluster::term::record::TermRecord;
use crate::metadata::{persist, prepared_registry};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::cluster::Release;
use atoll_ports::site::{Branch, BranchOptions};
use atoll_protocol::Incarnation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Once;

const BLOCKS: &str = "transaction_ids/";
const FORMAT: u32 = 1;

/// Lower IDs are local to a node and have no status.
pub(crate) const FIRST_ID: u64 = 100_000_000;
const BLOCK_SIZE: usize = 4000;
/// The number of latest extents whose blocks are never deleted.
const KEPT_EXTENTS: usize = 64;
/// PostgreSQL reserves the lower values of an ID's low half.
const FIRST_NORMAL_XID: u32 = 3;
/// The number of IDs in a range. `age()` in `query/system/functions/waiting.rs` assumes the same number.
const RANGE_SIZE: u64 = 1 << 34;
/// The number of ranges from which a cluster chooses. Its first move keeps the IDs exact in a `float8`.
const RANGE_CHOICES: u64 = 1 << 18;
/// From this ID on, a move is as short as possible, because `txid_current()` returns an `int8`.
const SHORT_MOVES_FROM: u64 = 1 << 62;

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

/// The IDs of a block. Its extent begins at the multiple of [`BLOCK_SIZE`] below `first`, and has `stride` blocks.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Span {
    first: u64,
    stride: u64,
}

impl Span {
    fn id(self, index: usize) -> u64 {
        self.first + index as u64 * self.stride
    }

    fn last(self) -> u64 {
        self.id(BLOCK_SIZE - 1)
    }

    fn index_of(self, id: u64) -> Option<usize> {
        let distance = id.checked_sub(self.first)?;
        (id <= self.last() && distance.is_multiple_of(self.stride)).then_some((distance / self.stride) as usize)
    }

    /// Returns the number of IDs up to `id`.
    fn count_through(self, id: u64) -> usize {
        id.min(self.last()).checked_sub(self.first).map_or(0, |distance| (distance / self.stride) as usize + 1)
    }

    fn extent_start(self) -> u64 {
        block_start(self.first)
    }

    fn extent_end(self) -> u64 {
        self.extent_start() + BLOCK_SIZE as u64 * self.stride
    }
}

/// Returns the start of the oldest extent that is never deleted. `spans` are in order.
fn oldest_kept(spans: &[Span]) -> u64 {
    let mut starts: Vec<u64> = spans.iter().map(|span| span.extent_start()).collect();
    starts.dedup();
    starts.get(starts.len().saturating_sub(KEPT_EXTENTS)).copied().unwrap_or(0)
}

/// Returns the first ID after all extents.
fn end_of(spans: &[Span]) -> u64 {
    spans.last().map_or(FIRST_ID, |last| last.extent_end())
}

fn range_start(id: u64) -> u64 {
    id - id % RANGE_SIZE
}

/// Returns an ID with the low half of `end` in a later range, such that no earlier ID is [near](is_near) it.
fn choose_range(end: u64, random: u64) -> u64 {
    let choice = if end < SHORT_MOVES_FROM { random % RANGE_CHOICES } else { 0 };
    range_start(end) + (2 + choice) * RANGE_SIZE + u64::from(end as u32)
}

/// Returns false for an ID of another cluster, or one from before this cluster's last move to another range.
fn is_near(id: u64, end: u64) -> bool {
    id.abs_diff(end) < RANGE_SIZE
}

/// Chooses a block that follows the node's newest one and has an ID above `after`. A new extent gets `stride` blocks.
fn choose_block(taken: &[Span], newest_own: Option<Span>, after: u64, stride: u64) -> Span {
    // A node without a block may have missed requests to skip IDs, so it begins above all of them.
    let lowest = newest_own.map_or(u64::MAX, |own| own.extent_end().max(oldest_kept(taken)));
    for other in taken.iter().filter(|other| other.extent_start() >= lowest) {
        let mut spans = (0..other.stride).map(|lane| Span { first: other.extent_start() + lane, ..*other });
        if let Some(free) = spans.find(|span| span.last() > after && !taken.contains(span)) {
            return free;
        }
    }
    Span { first: end_of(taken).max(block_start(after + 1)), stride }
}

#[derive(Serialize, Deserialize)]
struct StoredBlock {
    first: u64,
    /// Absent in the blocks of release 0.5.0, whose IDs are consecutive.
    #[serde(default)]
    stride: Option<u64>,
    owner: Incarnation,
    is_standalone: bool,
    /// True if the odd IDs may commit without a marker.
    #[serde(default)]
    has_unmarked_ids: bool,
    statuses: String,
}

impl StoredBlock {
    fn span(&self) -> Span {
        Span { first: self.first, stride: self.stride.unwrap_or(1) }
    }

    /// Returns the block that has an ID.
    fn read(home: &dyn Branch, id: u64) -> Result<Option<StoredBlock>> {
        let has_id = |block: &StoredBlock| block.span().index_of(id).is_some();
        let likely: Option<StoredBlock> =
            persist::read(home, "block of transaction IDs", &block_key(block_start(id)), FORMAT)?;
        match likely.filter(has_id) {
            None if id >= FIRST_ID => Ok(StoredBlock::list(home)?.into_iter().find(has_id)),
            found => Ok(found),
        }
    }

    /// Returns all blocks in order.
    fn list(home: &dyn Branch) -> Result<Vec<StoredBlock>> {
        let mut blocks: Vec<StoredBlock> = persist::list(home, "block of transaction IDs", BLOCKS.as_bytes(), FORMAT)?;
        blocks.sort_unstable_by_key(|block| block.first);
        Ok(blocks)
    }

    /// Writes the block, and deletes the markers that it replaces.
    fn write(&self, home: &dyn Branch) -> Result<()> {
        persist::require_durable(home)?;
        remove_markers(home, self.span(), |id| self.outcome(id).is_some())?;
        persist::write(home, &block_key(self.first), FORMAT, self)
    }

    fn outcome(&self, id: u64) -> Option<Status> {
        let letter = *self.statuses.as_bytes().get(self.span().index_of(id)?)?;
        [Status::Committed, Status::Aborted].into_iter().find(|status| *status as u8 == letter)
    }

    /// Returns true if the transaction with this ID writes a marker before it commits.
    fn is_marked(&self, id: u64) -> bool {
        self.is_standalone && (!self.has_unmarked_ids || id.is_multiple_of(2))
    }
}

fn spans_of(blocks: &[StoredBlock]) -> Vec<Span> {
    blocks.iter().map(StoredBlock::span).collect()
}

fn offset(id: u64) -> usize {
    (id % BLOCK_SIZE as u64) as usize
}

fn block_start(id: u64) -> u64 {
    id - offset(id) as u64
}

fn block_key(first: u64) -> Vec<u8> {
    format!("{BLOCKS}{first}").into_bytes()
}

fn marker_prefix(id: u64) -> String {
    format!("outcome/{}/", block_start(id))
}

fn marker_key(id: u64) -> Vec<u8> {
    format!("{}{}", marker_prefix(id), offset(id)).into_bytes()
}

fn remove_markers(home: &dyn Branch, span: Span, is_obsolete: impl Fn(u64) -> bool) -> Result<()> {
    for start in (span.extent_start()..span.extent_end()).step_by(BLOCK_SIZE) {
        let markers: Vec<(u64, Status)> = persist::list(home, "outcome", marker_prefix(start).as_bytes(), FORMAT)?;
        for (id, _) in markers {
            if span.index_of(id).is_some() && is_obsolete(id) {
                persist::remove(home, &marker_key(id))?;
            }
        }
    }
    Ok(())
}

/// Writes a marker. The ID must have a stored block, with which the marker is deleted.
pub(crate) fn write_marker(home: &dyn Branch, id: u64, status: Status) -> Result<()> {
    persist::write(home, &marker_key(id), FORMAT, &(id, status))
}

pub(crate) fn has_block(home: &dyn Branch, id: u64) -> Result<bool> {
    Ok(StoredBlock::read(home, id)?.is_some())
}

/// Returns the first ID after all that have been reserved.
async fn reserved_end(home: &Home) -> Result<u64> {
    let blocks = StoredBlock::list(&*home.branch().await?)?;
    Ok(end_of(&spans_of(&blocks)))
}

/// Returns the ID through which all nodes must skip to move the cluster to another range.
pub(crate) async fn next_range(home: &Home) -> Result<u64> {
    let end = reserved_end(home).await?;
    Ok(choose_range(end, rand::random()))
}

fn is_member(term: &TermRecord, incarnation: Incarnation) -> bool {
    term.coordinator == Some(incarnation) || term.members.iter().any(|member| member.incarnation == incarnation)
}

fn future_error(id: u64) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("transaction ID {id} is in the future"))
}

/// Why a transaction has an ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Its client has asked for it, and may ask for its outcome.
    Requested,
    /// Its rows or a replication slot need it. The outcome is stored only with its block's last one.
    Implicit,
}

struct Block {
    span: Span,
    /// The statuses of the assigned and the skipped IDs.
    statuses: Vec<Status>,
    changes: u32,
    /// The value of `changes` after the last one to a requested ID.
    urgent_changes: u32,
    stored_changes: u32,
}

impl Block {
    fn is_finished(&self) -> bool {
        self.statuses.len() == BLOCK_SIZE
            && !self.statuses.iter().any(|status| matches!(status, Status::Open | Status::Committing))
    }

    fn needs_flush(&self) -> bool {
        self.urgent_changes > self.stored_changes || (self.changes > self.stored_changes && self.is_finished())
    }

    /// Opens the first unused ID above `after` that satisfies `accepts`, and skips those before it.
    fn assign(&mut self, after: u64, accepts: impl Fn(u64) -> bool) -> Option<u64> {
        let from = self.statuses.len().max(self.span.count_through(after));
        let index = (from..BLOCK_SIZE).find(|index| accepts(self.span.id(*index)));
        self.statuses.resize(index.unwrap_or(BLOCK_SIZE), Status::Unknown);
        let id = self.span.id(index?);
        self.statuses.push(Status::Open);
        Some(id)
    }
}

#[derive(Default)]
struct State {
    /// The blocks that can still change or are not stored yet, in order.
    blocks: Vec<Block>,
    /// The highest ID that has been assigned or skipped.
    last: u64,
    /// The members that responded and the last incarnation, when the blocks of all others ended with this ID.
    departed: Option<((Vec<Incarnation>, u32), u64)>,
}

impl State {
    fn find(&mut self, id: u64) -> Option<(usize, &mut Block)> {
        self.blocks.iter_mut().find_map(|block| Some((block.span.index_of(id)?, block)))
    }
}

/// The IDs of one incarnation.
pub(crate) struct TransactionStatuses {
    owner: Incarnation,
    is_standalone: bool,
    state: Mutex<State>,
    flush_lock: tokio::sync::Mutex<()>,
    /// Starts the job that calls [`TransactionStatuses::flush`].
    pub(crate) job: Once,
    /// Set once this node knows that the reserved IDs exceed the `xmin` values of earlier releases.
    pub(crate) has_passed_versions: tokio::sync::OnceCell<()>,
}

impl TransactionStatuses {
    pub(crate) fn new(owner: Incarnation, is_standalone: bool) -> Self {
        Self {
            owner,
            is_standalone,
            state: Mutex::default(),
            flush_lock: tokio::sync::Mutex::default(),
            job: Once::new(),
            has_passed_versions: tokio::sync::OnceCell::new(),
        }
    }

    /// Opens the next reserved ID, if there is one.
    pub(crate) fn assign(&self, purpose: Purpose) -> Option<u64> {
        let accepts = |id: u64| {
            let has_parity = !self.is_standalone || id.is_multiple_of(2) == (purpose == Purpose::Requested);
            has_parity && id as u32 >= FIRST_NORMAL_XID
        };
        let State { blocks, last, .. } = &mut *self.state.lock();
        let after = *last;
        *last = blocks.iter_mut().find_map(|block| block.assign(after, accepts))?;
        Some(*last)
    }

    /// Returns the highest ID that has been assigned or skipped, or 0.
    pub(crate) fn last(&self) -> u64 {
        self.state.lock().last
    }

    /// Returns the first ID of the current range. The node must have reserved a block.
    pub(crate) fn range_start(&self) -> u64 {
        let state = self.state.lock();
        range_start(state.blocks.last().map_or(0, |block| block.span.last()).max(state.last))
    }

    /// Makes all later IDs exceed `id`.
    pub(crate) fn skip_through(&self, id: u64) {
        let State { blocks, last, .. } = &mut *self.state.lock();
        *last = id.max(*last);
        for block in blocks {
            let count = block.span.count_through(id).max(block.statuses.len());
            block.statuses.resize(count, Status::Unknown);
        }
    }

    /// Returns the highest ID that an incarnation may have used which is neither this one nor among `asked`.
    pub(crate) async fn last_of_departed(&self, home: &Home, asked: Vec<Incarnation>) -> Result<u64> {
        let members = (asked, home.term.as_ref().map_or(0, |term| term.last_incarnation()));
        let known = self.state.lock().departed.clone();
        if let Some((_, last)) = known.filter(|(known, _)| *known == members) {
            return Ok(last);
        }
        let blocks = StoredBlock::list(&*home.branch().await?)?;
        let departed = blocks.iter().filter(|block| block.owner != self.owner && !members.0.contains(&block.owner));
        let last = departed.map(|block| block.span().last()).max().unwrap_or(0);
        self.state.lock().departed = Some((members, last));
        Ok(last)
    }

    /// Changes the status of an ID if it is `from`.
    pub(crate) fn change(&self, id: u64, purpose: Purpose, from: Status, to: Status) {
        let mut state = self.state.lock();
        let Some((index, block)) = state.find(id) else { return };
        if let Some(status) = block.statuses.get_mut(index).filter(|status| **status == from) {
            *status = to;
            block.changes += 1;
            if purpose == Purpose::Requested {
                block.urgent_changes = block.changes;
            }
        }
    }

    pub(crate) fn local_status(&self, id: u64) -> Status {
        let mut state = self.state.lock();
        let Some((index, block)) = state.find(id) else { return Status::Unknown };
        block.statuses.get(index).copied().unwrap_or(Status::Unassigned)
    }

    pub(crate) fn has_blocks(&self) -> bool {
        !self.state.lock().blocks.is_empty()
    }

    /// Returns true if a reserved ID above `after` is unused.
    pub(crate) fn has_id_after(&self, after: u64) -> bool {
        let state = self.state.lock();
        state.blocks.last().is_some_and(|block| block.statuses.len() < BLOCK_SIZE && block.span.last() > after)
    }

    /// Returns true if few reserved IDs are left, or none above `after`.
    pub(crate) fn needs_block(&self, after: u64) -> bool {
        let state = self.state.lock();
        state.blocks.last().is_none_or(|block| block.statuses.len() > BLOCK_SIZE / 2 || block.span.last() <= after)
    }

    fn stored_block(&self, span: Span, statuses: &[Status]) -> StoredBlock {
        StoredBlock {
            first: span.first,
            stride: Some(span.stride),
            owner: self.owner,
            is_standalone: self.is_standalone,
            has_unmarked_ids: true,
            statuses: statuses.iter().map(|status| char::from(*status as u8)).collect(),
        }
    }

    /// Reserves a block with an ID above `after`, and deletes old ones. The caller must hold the cluster-wide lock for
    /// this.
    pub(crate) async fn reserve(&self, home: &Home, after: u64) -> Result<()> {
        let branch = home.branch().await?;
        let blocks = StoredBlock::list(&*branch)?;
        let taken = spans_of(&blocks);
        let term = TermRecord::read(&*branch)?;
        let own: Vec<Span> = self.state.lock().blocks.iter().map(|block| block.span).collect();
        let has_other_owner = |block: &StoredBlock| block.owner != self.owner && is_member(&term, block.owner);
        let kept_from = oldest_kept(&taken);
        // Only a block's owner knows whether it is still in use.
        for old in blocks.iter().filter(|old| old.first < kept_from && !has_other_owner(old)) {
            if !own.contains(&old.span()) {
                remove_markers(&*branch, old.span(), |_| true)?;
                persist::remove(&*branch, &block_key(old.first))?;
            }
        }
        let others: BTreeSet<u32> =
            blocks.iter().filter(|block| has_other_owner(block)).map(|block| block.owner.number).collect();
        let interleaves = home.term.as_ref().is_some_and(|term| term.all_nodes_run(Release::V0_6));
        let stride = if interleaves { others.len() as u64 + 1 } else { 1 };
        let span = choose_block(&taken, own.last().copied(), after.max(self.last()), stride);
        self.stored_block(span, &[]).write(&*branch)?;
        branch.commit().await?;
        let mut state = self.state.lock();
        let statuses = vec![Status::Unknown; span.count_through(state.last)];
        state.blocks.push(Block { span, statuses, changes: 0, urgent_changes: 0, stored_changes: 0 });
        Ok(())
    }

    /// Stores the blocks that have changed, and forgets those that cannot change again.
    pub(crate) async fn flush(&self, home: &Home) -> Result<()> {
        let _lock = self.flush_lock.lock().await;
        let mut changed = vec![];
        for block in self.state.lock().blocks.iter().filter(|block| block.needs_flush()) {
            changed.push((self.stored_block(block.span, &block.statuses), block.changes));
        }
        for (stored, changes) in changed {
            let branch = home.site.begin(BranchOptions::default()).await?;
            stored.write(&*branch)?;
            branch.commit().await?;
            if let Some((_, block)) = self.state.lock().find(stored.first) {
                block.stored_changes = changes;
            }
        }
        self.state.lock().blocks.retain(|block| block.changes > block.stored_changes || !block.is_finished());
        Ok(())
    }

    /// Implements `pg_xact_status`. It reads the places of an outcome in the order in which the outcome moves.
    pub(crate) async fn look_up(&self, home: &Home, id: u64) -> Result<Option<&'static str>> {
        if id < FIRST_ID || !is_near(id, reserved_end(home).await?) {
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
            None if block.is_marked(id) && block.owner != self.owner => Status::Aborted,
            _ => reported,
        };
        Ok(block.outcome(id).unwrap_or(fallback).text())
    }

    async fn ask_owner(&self, home: &Home, id: u64) -> Result<Status> {
        let branch = home.branch().await?;
        let Some(block) = StoredBlock::read(&*branch, id)? else {
            let next = end_of(&spans_of(&StoredBlock::list(&*branch)?));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_share_an_extent_but_no_id() {
        let size = BLOCK_SIZE as u64;
        let first = choose_block(&[], None, 0, 1);
        assert_eq!(first, Span { first: FIRST_ID, stride: 1 });
        let second = choose_block(&[first], None, 0, 2);
        assert_eq!(second, Span { first: FIRST_ID + size, stride: 2 });
        let shared = choose_block(&[first, second], Some(first), 0, 2);
        assert_eq!(shared, Span { first: FIRST_ID + size + 1, stride: 2 });
        assert_eq!((second.index_of(shared.id(7)), shared.index_of(shared.id(7))), (None, Some(7)));
        assert_eq!((second.count_through(shared.id(7)), shared.count_through(second.first)), (8, 0));

        // Neither a new node nor one that has skipped the extent takes its free block.
        let end = FIRST_ID + 3 * size;
        assert_eq!(choose_block(&[first, second], None, 0, 3).first, end);
        assert_eq!(choose_block(&[first, second], Some(first), end - 1, 2).first, end);
        assert!(choose_block(&[first], Some(first), 2_000_000_123, 1).index_of(2_000_000_124).is_some());
    }

    #[test]
    fn another_range_keeps_the_low_half_and_leaves_all_earlier_ids_behind() {
        for end in [FIRST_ID, RANGE_SIZE - 1, 3 * RANGE_SIZE + (1 << 32), SHORT_MOVES_FROM] {
            for random in [0, 1, u64::MAX] {
                let moved = choose_range(end, random);
                assert_eq!(moved as u32, end as u32);
                assert!(moved > end && !is_near(end, moved));
            }
        }
        assert!(choose_range(FIRST_ID, u64::MAX) < 1 << f64::MANTISSA_DIGITS);
    }
}
