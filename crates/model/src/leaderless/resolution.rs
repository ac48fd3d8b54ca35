//! Conflict resolution: computes the visible row from concurrent writes and reports the values that are discarded.
//!
//! Invariant: every visible value was written to that column, or is a sum or union of such values. The row therefore
//! satisfies NOT NULL and single-column CHECK constraints.

use super::version::{ColumnResolution, Element, Share, Write, counter_value, saturated};
use super::{Dot, Rules, Version, json};
use crate::{ColumnId, Conflict, Merge, Row, Value};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A write whose values were partly or fully discarded in favor of a concurrent write. Rows and values are JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardedWrite {
    /// The discarded write.
    pub dot: Dot,
    /// The write's operation.
    pub operation: Operation,
    /// The row's key.
    pub key: String,
    /// The discarded values by column name, or `None` for a DELETE.
    pub lost: Option<BTreeMap<String, String>>,
    /// The visible row.
    pub kept: Option<String>,
}

impl DiscardedWrite {
    /// Merges in further discarded values of the same write.
    pub fn join(&mut self, other: DiscardedWrite) {
        if let Some((lost, other_values)) = self.lost.as_mut().zip(other.lost) {
            lost.extend(other_values);
        }
    }

    /// Returns the discarded values as a JSON object.
    pub fn lost_values(&self) -> Option<String> {
        self.lost.as_ref().map(json::object)
    }
}

/// The operation that a write performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// The write created the row.
    Insert,
    /// The write changed the row.
    Update,
    /// The write deleted the row.
    Delete,
}

impl Operation {
    /// Returns the operation's SQL keyword.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Insert => "INSERT",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
        }
    }
}

impl Version {
    /// Returns the row that readers see, or `None` if it is deleted.
    pub fn visible_row(&self, rules: Rules<'_>) -> Option<Row> {
        let mut row = self.candidates(rules).last()?.row.clone()?;
        if !self.has_conflict() {
            return Some(row);
        }
        if self.stays_deleted(rules) {
            return None;
        }
        let added = self.shares(|write| &write.added);
        let removed = self.shares(|write| &write.removed);
        for (position, column, resolution) in rules.columns() {
            row[position] = match resolution {
                ColumnResolution::Key => continue,
                ColumnResolution::Replaced => self.winning_write(rules, column)?.row.as_ref()?[position].clone(),
                ColumnResolution::Siblings => self.siblings(rules),
                ColumnResolution::Merged(Merge::Counter) => saturated(counter_value(column, &added, &removed)),
                ColumnResolution::Merged(Merge::Set) => {
                    let mut texts: Vec<&String> = self.elements(column).iter().map(|element| &element.text).collect();
                    texts.dedup();
                    Value::Array(texts.into_iter().cloned().map(Value::Text).collect())
                }
            };
        }
        Some(row)
    }

    /// Returns the writes that contribute to the visible row. Empty if the row is deleted.
    pub(super) fn candidates(&self, rules: Rules<'_>) -> impl Iterator<Item = &Write> {
        let live_writes = || self.0.iter().filter(|write| write.row.is_some());
        let insert_dot = self.0.iter().map(|write| write.insert_dot).max();
        let last = live_writes().next_back().map(|write| write.dot);
        let conflict = rules.options.conflict;
        live_writes().filter(move |write| match conflict {
            Conflict::Lww => Some(write.insert_dot) == insert_dot,
            Conflict::Vector => Some(write.dot) == last,
            Conflict::Crdt => true,
        })
    }

    /// Returns the write that provides the visible value of `column`.
    pub(super) fn winning_write(&self, rules: Rules<'_>, column: ColumnId) -> Option<&Write> {
        self.candidates(rules).max_by_key(|write| write.cell(column))
    }

    /// Returns each site's latest share in each counter. A share is the total that one site has contributed to the
    /// counter.
    pub(super) fn shares(&self, select: fn(&Write) -> &Vec<Share>) -> Vec<Share> {
        let mut shares: Vec<Share> = self.0.iter().flat_map(select).copied().collect();
        // A site has one ordinary share per counter. It also has a separate record for each undo of an increment that
        // was executed twice.
        let id = |share: &Share| {
            (share.column, share.first_write.site, share.is_record().then_some(share.first_write.stamp))
        };
        shares.sort_by_key(|share| (id(share), std::cmp::Reverse(share.stamp)));
        shares.dedup_by_key(|share| id(share));
        shares
    }

    /// Returns the sorted elements of a set, excluding those that a write has seen and removed.
    pub(super) fn elements(&self, column: ColumnId) -> Vec<&Element> {
        let mut all: Vec<&Element> = self.0.iter().flat_map(|w| &w.elements).filter(|e| e.column == column).collect();
        if self.0.iter().any(|write| write.row.is_none()) {
            // One of the writes is a DELETE, so omit the elements that were added by undone duplicate writes. The
            // result after a new INSERT must match that of a replica that has already purged the tombstone.
            all.retain(|element| !self.is_undone(element.dot));
        }
        all.sort_unstable();
        let is_kept = |duplicates: &&[&Element]| {
            duplicates.len() >= self.0.iter().filter(|write| write.saw(duplicates[0].dot)).count()
        };
        all.chunk_by(|a, b| a == b).filter(is_kept).map(|duplicates| duplicates[0]).collect()
    }

    fn siblings(&self, rules: Rules<'_>) -> Value {
        let others: Vec<String> = self
            .0
            .iter()
            .rev()
            .filter_map(|write| write.row.as_ref())
            .skip(1)
            .map(|row| json::row(rules, row))
            .collect();
        if others.is_empty() { Value::Null } else { Value::Text(json::array(&others)) }
    }

    /// Returns the writes that conflict resolution has discarded. A write that was overwritten by a causally later one
    /// does not count.
    pub fn losses(&self, rules: Rules<'_>) -> Vec<DiscardedWrite> {
        let any_row = self.0.iter().find_map(|write| write.row.as_ref());
        let Some(any_row) = any_row.filter(|_| self.has_conflict()) else { return vec![] };
        let visible = self.visible_row(rules);
        let key = json::key(rules, any_row);
        let kept = visible.as_ref().map(|row| json::row(rules, row));
        let loss = |dot, operation, lost| DiscardedWrite { dot, operation, key: key.clone(), lost, kept: kept.clone() };
        let mut losses = BTreeMap::new();
        for write in &self.0 {
            let Some(row) = &write.row else {
                let is_hidden =
                    visible.is_some() && !self.0.iter().any(|other| other.follows_purged_tombstone(write.dot));
                losses.extend(is_hidden.then(|| (write.dot, loss(write.dot, Operation::Delete, None))));
                continue;
            };
            // An undo only reverts a duplicate counter increment. If the row was deleted, no value written by a client
            // is lost, so report nothing.
            if write.is_undo()
                && (visible.is_none() || self.0.iter().any(|other| other.follows_purged_tombstone(write.dot)))
            {
                continue;
            }
            for (dot, columns) in self.discarded_columns(rules, write, visible.as_ref()) {
                let operation = if dot == write.insert_dot { Operation::Insert } else { Operation::Update };
                losses.insert(dot, loss(dot, operation, Some(json::members(rules, row, columns))));
            }
        }
        losses.into_values().collect()
    }

    /// Returns the positions of the discarded columns of `write`, grouped by the write that set them.
    fn discarded_columns(&self, rules: Rules<'_>, write: &Write, visible: Option<&Row>) -> BTreeMap<Dot, Vec<usize>> {
        let mut discarded: BTreeMap<Dot, Vec<usize>> = BTreeMap::new();
        let Some(row) = write.row.as_ref().filter(|_| rules.options.conflict != Conflict::Vector) else {
            return discarded;
        };
        let deletion = self.0.iter().max_by_key(|write| write.insert_dot).filter(|_| visible.is_none());
        if deletion.is_some_and(|deletion| !deletion.saw(write.insert_dot)) {
            discarded.insert(write.insert_dot, vec![]);
        }
        for (position, column) in rules.columns_with(ColumnResolution::Replaced) {
            let cell = write.cell(column);
            let winner = self.winning_write(rules, column).or(deletion);
            if winner.is_some_and(|winner| !winner.saw(cell))
                && visible.is_none_or(|visible| !visible[position].is_same_as(&row[position]))
            {
                discarded.entry(cell).or_default().push(position);
            }
        }
        discarded
    }

    /// Reports the last write as lost, for use when the only replica that has it is abandoned. A deleted row is
    /// identified by `key`, its storage key, because none of its column values remain.
    pub fn discard_last_write(&self, rules: Rules<'_>, key: &[u8]) -> Option<DiscardedWrite> {
        let Write { dot, insert_dot, .. } = *self.0.last()?;
        let Some(row) = self.visible_row(rules) else {
            return Some(DiscardedWrite {
                dot,
                operation: Operation::Delete,
                key: json::bytes(key),
                lost: None,
                kept: None,
            });
        };
        let operation = if dot == insert_dot { Operation::Insert } else { Operation::Update };
        let lost = Some(json::members(rules, &row, 0..row.len()));
        Some(DiscardedWrite { dot, operation, key: json::key(rules, &row), lost, kept: None })
    }
}
