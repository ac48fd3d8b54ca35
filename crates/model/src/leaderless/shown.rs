//! What a table's rule shows of a row's concurrent writes, and what it discards.
//!
//! Invariant: every value that is shown was written to that column, or is a sum or a union of such; so a row keeps NOT NULL and each CHECK of one column.

use super::version::{Element, Share, Treatment, Write, is_same, saturated, total};
use super::{Dot, Rules, Version, json};
use crate::{ColumnId, Conflict, Merge, Row, Value};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A write that was hidden, or some values of it, by one that did not know of it. Rows and values are JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The write.
    pub dot: Dot,
    /// What it was.
    pub operation: Operation,
    /// The row's key.
    pub key: String,
    /// The values that are discarded, by their columns' names; `None`: it was a DELETE.
    pub lost: Option<BTreeMap<String, String>>,
    /// The row that is shown.
    pub kept: Option<String>,
}

impl Loss {
    /// Takes in what else is known to be lost of the same write.
    pub fn join(&mut self, other: Loss) {
        if let Some((lost, more)) = self.lost.as_mut().zip(other.lost) {
            lost.extend(more);
        }
    }

    /// The values that are discarded, as an object.
    pub fn lost_values(&self) -> Option<String> {
        self.lost.as_ref().map(json::object)
    }
}

/// What a write did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// It made the row.
    Insert,
    /// It changed it.
    Update,
    /// It deleted it.
    Delete,
}

impl Operation {
    /// Its name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Insert => "INSERT",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
        }
    }
}

impl Version {
    /// The row that readers get.
    pub fn shown(&self, rules: Rules<'_>) -> Option<Row> {
        let mut row = self.candidates(rules).last()?.row.clone()?;
        if !self.has_conflict() {
            return Some(row);
        }
        if self.stays_deleted(rules) {
            return None;
        }
        let (counted, taken) = (self.shares(|write| &write.counted), self.shares(|write| &write.taken));
        for (at, column, treatment) in rules.columns() {
            row[at] = match treatment {
                Treatment::Key => continue,
                Treatment::Replaced => self.source(rules, column)?.row.as_ref()?[at].clone(),
                Treatment::Siblings => self.siblings(rules),
                Treatment::Merged(Merge::Counter) => saturated(total(column, &counted, &taken)),
                Treatment::Merged(Merge::Set) => {
                    let mut texts: Vec<&String> = self.elements(column).iter().map(|element| &element.text).collect();
                    texts.dedup();
                    Value::Array(texts.into_iter().cloned().map(Value::Text).collect())
                }
            };
        }
        Some(row)
    }

    /// The writes from which the row that is shown is made; none if it is deleted.
    pub(super) fn candidates(&self, rules: Rules<'_>) -> impl Iterator<Item = &Write> {
        let living = || self.0.iter().filter(|write| write.row.is_some());
        let (life, last) = (self.0.iter().map(|write| write.life).max(), living().next_back().map(|write| write.dot));
        let conflict = rules.options.conflict;
        living().filter(move |write| match conflict {
            Conflict::Lww => Some(write.life) == life,
            Conflict::Vector => Some(write.dot) == last,
            Conflict::Crdt => true,
        })
    }

    /// The write whose value of a column is shown.
    pub(super) fn source(&self, rules: Rules<'_>, column: ColumnId) -> Option<&Write> {
        self.candidates(rules).max_by_key(|write| write.cell(column))
    }

    /// The latest share of each site in each counter.
    pub(super) fn shares(&self, of: impl Fn(&Write) -> &Vec<Share>) -> Vec<Share> {
        let mut shares: Vec<Share> = self.0.iter().flat_map(of).copied().collect();
        // A site has one share in a counter, but a record for each of its undos.
        let id = |share: &Share| (share.column, share.began.site, share.is_record().then_some(share.began.stamp));
        shares.sort_by_key(|share| (id(share), std::cmp::Reverse(share.stamp)));
        shares.dedup_by_key(|share| id(share));
        shares
    }

    /// The elements of a set that no write has seen and left out, in order.
    pub(super) fn elements(&self, column: ColumnId) -> Vec<&Element> {
        let mut all: Vec<&Element> = self.0.iter().flat_map(|w| &w.elements).filter(|e| e.column == column).collect();
        if self.0.iter().any(|write| write.row.is_none()) {
            // A replica that has forgotten the deleted row must show the same after a new INSERT.
            all.retain(|element| !self.is_undone(element.dot));
        }
        all.sort_unstable();
        let is_kept = |same: &&[&Element]| same.len() >= self.0.iter().filter(|write| write.saw(same[0].dot)).count();
        all.chunk_by(|a, b| a == b).filter(is_kept).map(|same| same[0]).collect()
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

    /// What is hidden of its writes. One of them that was overwritten by a write which saw it is no loss.
    pub fn losses(&self, rules: Rules<'_>) -> Vec<Loss> {
        let any = self.0.iter().find_map(|write| write.row.as_ref());
        let Some(any) = any.filter(|_| self.has_conflict()) else { return vec![] };
        let shown = self.shown(rules);
        let (key, kept) = (json::key(rules, any), shown.as_ref().map(|row| json::row(rules, row)));
        let loss = |dot, operation, lost| Loss { dot, operation, key: key.clone(), lost, kept: kept.clone() };
        let mut losses = BTreeMap::new();
        for write in &self.0 {
            let Some(row) = &write.row else {
                let is_hidden = shown.is_some() && !self.0.iter().any(|other| other.follows_forgotten(write.dot));
                losses.extend(is_hidden.then(|| (write.dot, loss(write.dot, Operation::Delete, None))));
                continue;
            };
            // An undo of a deleted row carries no value that a client could miss.
            if write.is_undo() && (shown.is_none() || self.0.iter().any(|other| other.follows_forgotten(write.dot))) {
                continue;
            }
            for (dot, columns) in self.hidden(rules, write, shown.as_ref()) {
                let operation = if dot == write.life { Operation::Insert } else { Operation::Update };
                losses.insert(dot, loss(dot, operation, Some(json::members(rules, row, columns))));
            }
        }
        losses.into_values().collect()
    }

    /// The values of a write that are not shown, by the writes from which they are.
    fn hidden(&self, rules: Rules<'_>, write: &Write, shown: Option<&Row>) -> BTreeMap<Dot, Vec<usize>> {
        let mut hidden: BTreeMap<Dot, Vec<usize>> = BTreeMap::new();
        let Some(row) = write.row.as_ref().filter(|_| rules.options.conflict != Conflict::Vector) else {
            return hidden;
        };
        let deletion = self.0.iter().max_by_key(|write| write.life).filter(|_| shown.is_none());
        if deletion.is_some_and(|deletion| !deletion.saw(write.life)) {
            hidden.insert(write.life, vec![]);
        }
        for (at, column) in rules.treated(Treatment::Replaced) {
            let (cell, winner) = (write.cell(column), self.source(rules, column).or(deletion));
            if winner.is_some_and(|winner| !winner.saw(cell))
                && shown.is_none_or(|shown| !is_same(&shown[at], &row[at]))
            {
                hidden.entry(cell).or_default().push(at);
            }
        }
        hidden
    }

    /// The loss of its last write, when the only copy that has it is given up. Of a row that is deleted nothing is left but `key`, the stored form of its key.
    pub fn given_up(&self, rules: Rules<'_>, key: &[u8]) -> Option<Loss> {
        let Write { dot, life, .. } = *self.0.last()?;
        let Some(row) = self.shown(rules) else {
            return Some(Loss { dot, operation: Operation::Delete, key: json::bytes(key), lost: None, kept: None });
        };
        let operation = if dot == life { Operation::Insert } else { Operation::Update };
        let lost = Some(json::members(rules, &row, 0..row.len()));
        Some(Loss { dot, operation, key: json::key(rules, &row), lost, kept: None })
    }
}
