//! Verifies the journals of a store, and collects what they show about its trees.
//!
//! A journal is synced before the next one is started, so only the newest can have a torn tail.
//!
//! Invariant: a tail counts as torn only if nothing shows that it was synced.
//! Tests: `truncates_tail_torn_at_any_offset`, `rejects_corruption_before_complete_commits`,
//! `truncates_at_a_gap_among_unsynced_commits`, `rejects_damage_to_the_last_acknowledged_commit`.

use crate::error::damage_error;
use crate::kv::inventory::Inventory;
use crate::kv::journal_end::JournalEnd;
use crate::kv::journal_file::{Batch, JournalFile, journal_path, list_journals};
use crate::paced_reader::PacedReader;
use atoll_model::{Error, Result, probes};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// What was found in the journals.
#[derive(Default)]
pub(crate) struct Journals {
    /// One error for each damaged or missing journal.
    pub(crate) errors: Vec<Error>,
    pub(crate) last_batch: Option<u64>,
    /// The trees that the batches write or have marks for, each with the least version that it can have.
    pub(super) trees: BTreeMap<u64, u64>,
    /// The newest journal and the offset of its torn tail, if it has one.
    pub(super) torn_tail: Option<(PathBuf, u64)>,
    /// The number of each journal, with its first batch if it has one.
    first_batches: Vec<(u64, Option<u64>)>,
    /// The batches that the inventory names, and that were not found.
    absent_batches: BTreeSet<u64>,
    has_synced_batch: bool,
    /// The number of batches that were found among those that `journal.end` counts.
    counted_batches: u64,
}

impl Journals {
    /// Reads the journals. `end` must have been read before this call.
    pub(super) fn read(lsm: &Path, inventory: &Inventory, end: &JournalEnd, reader: &mut PacedReader<'_>) -> Self {
        let synced = &end.batch;
        let absent_batches = inventory.trees.values().filter_map(|tree| tree.oldest_unflushed).collect();
        let mut journals = Journals { absent_batches, ..Journals::default() };
        let numbers = match list_journals(lsm) {
            Ok(numbers) => numbers,
            Err(error) => return Journals { errors: vec![error], ..journals },
        };
        let oldest = numbers.first().copied().unwrap_or(inventory.active_journal);
        let newest = numbers.last().copied().unwrap_or_default().max(inventory.active_journal);
        // A running store may delete journals while others are being read, so all are opened first. Of several missing
        // journals in a row, only the last is reported.
        let expected: BTreeSet<u64> =
            numbers.iter().flat_map(|number| [oldest.max(number.saturating_sub(1)), *number]).chain([newest]).collect();
        let files: Vec<_> = expected.into_iter().map(|number| JournalFile::open(lsm, number)).collect();
        for file in files {
            let read = file.and_then(|file| {
                let sealed_length = inventory.sealed_journals.get(&file.number).copied();
                journals.read_file(&file, file.number == newest, sealed_length, end, reader)
            });
            if let Err(error) = read {
                journals.errors.push(error);
                // The last number may be the damaged one.
                journals.last_batch = None;
            }
        }
        // The engine deletes a journal only when all of its batches are flushed, and deletes the oldest first.
        let first_batch = journals.first_batches.iter().find_map(|(_, batch)| *batch);
        let is_undeleted = first_batch.is_some_and(|first| first < synced.end)
            || (oldest <= inventory.active_journal && synced.start >= inventory.active_since);
        if journals.errors.is_empty() && !synced.is_empty() && is_undeleted && !journals.has_synced_batch {
            let path = journal_path(lsm, newest);
            journals
                .errors
                .push(damage_error(&path, "lacks commits that were durable, or the next journal is missing"));
        }
        journals.require_count(lsm, end);
        journals
    }

    /// Reports the journal that the store has recovered if batches are missing. Once it is deleted, so may they be.
    fn require_count(&mut self, lsm: &Path, end: &JournalEnd) {
        let recovered =
            self.first_batches.iter().rfind(|(_, first)| first.is_some_and(|first| first < end.counted_from));
        if let Some((number, _)) = recovered
            && self.errors.is_empty()
            && self.counted_batches < end.count
        {
            self.errors.push(damage_error(&journal_path(lsm, *number), "lacks commits that were durable"));
        }
    }

    fn read_file(
        &mut self,
        file: &JournalFile,
        is_newest: bool,
        sealed_length: Option<u64>,
        end: &JournalEnd,
        reader: &mut PacedReader<'_>,
    ) -> Result<()> {
        let synced = &end.batch;
        let mut first_batch = None;
        let tail = file.read(reader, |offset, batch| {
            if !batch.follows(self.last_batch) {
                return Err(damage_error(&file.path, format_args!("has commits out of order at byte {offset}")));
            }
            first_batch.get_or_insert(batch.number);
            self.has_synced_batch |= synced.contains(&batch.number);
            self.counted_batches += u64::from((end.counted_from..synced.end).contains(&batch.number));
            self.add(batch);
            Ok(())
        })?;
        self.first_batches.push((file.number, first_batch));
        let is_torn = !tail.bytes.is_empty();
        let is_short = sealed_length.is_some_and(|length| length != file.length);
        let lacks_synced_batch = || !self.has_synced_batch && self.last_batch.is_some_and(|last| last < synced.start);
        if is_short || (is_torn && (!is_newest || lacks_synced_batch() || tail.was_synced(self.last_batch))) {
            let offset = tail.offset;
            return Err(damage_error(&file.path, format_args!("is damaged at byte {offset}, in a durable commit")));
        }
        if is_torn {
            probes::rare("store: the journal has a torn tail");
        }
        self.torn_tail = is_torn.then(|| (file.path.clone(), tail.offset));
        Ok(())
    }

    fn add(&mut self, batch: &Batch<'_>) {
        self.last_batch = Some(batch.number);
        self.absent_batches.remove(&batch.number);
        for items in batch.items.chunk_by(|a, b| a.tree == b.tree) {
            self.trees.entry(items[0].tree).or_default();
        }
        for mark in batch.load_marks() {
            self.trees.insert(mark.tree, mark.version);
        }
    }

    /// Reports the journal that should have a batch which the inventory names, unless the batch was found.
    pub(super) fn require_batch(&mut self, lsm: &Path, inventory: &Inventory, batch: u64) {
        if !self.errors.is_empty() || !self.absent_batches.contains(&batch) {
            return;
        }
        let oldest = self.first_batches.first().map_or(0, |(number, _)| *number);
        let oldest_listed = inventory.sealed_journals.keys().next().copied().unwrap_or(inventory.active_journal);
        let holder = self.first_batches.iter().rfind(|(_, first)| first.is_some_and(|first| first <= batch));
        let (number, problem) = match holder {
            None if oldest_listed < oldest => (oldest - 1, "is missing"),
            _ => (holder.map_or(oldest, |(number, _)| *number), "lacks commits that were durable"),
        };
        self.errors.push(damage_error(&journal_path(lsm, number), problem));
    }
}
