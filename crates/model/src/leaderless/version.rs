//! The version of a row in a leaderless table: the set of its writes that no other write has superseded.
//!
//! Each write is identified by a *dot*: its time (stamp) and its site. It carries the whole row and a version vector of
//! the writes that it has seen, which it supersedes (a dotted version vector; Preguiça et al., 2010). Joining two
//! versions therefore works the same for every table. Only [conflict resolution](super::resolution) depends on the
//! table's policy.
//!
//! A write's stamp exceeds the wall clock and the stamps of all writes that it has seen. For a row without a version,
//! it also exceeds the stamps of all deletions that the replica has garbage-collected. Wall clocks therefore decide
//! only between concurrent writes.
//!
//! A counter is the sum of one *share* for each site, and only that site changes its share. An element of a set carries
//! the dot of the write that added it. It is removed when a write has seen that dot and lacks the element.
//!
//! Invariant: the writes of a version are mutually concurrent and sorted by dot.

use super::{Clock, Dot};
use crate::{Column, ColumnId, Conflict, Error, ErrorKind, LeaderlessOptions, Merge, Result, Row, SIBLINGS_COLUMN};
use crate::{SiteId, Table, Value};
use serde::{Deserialize, Serialize};

/// The maximum total size of the elements of a set, in bytes.
pub const MAX_SET_BYTES: usize = 64 << 10;

const MAX_RECORDS: usize = 64;

/// How long an undo record is retained in case a concurrent DELETE arrives, in microseconds. At most `MAX_RECORDS` are
/// retained per row.
const RECORD_TTL: u64 = 24 * 3600 * 1_000_000;

/// The concurrent writes of a row, usually just one. `R` is the representation of the row data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Version<R = Row>(pub(super) Vec<Write<R>>);

/// One immutable write.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Write<R = Row> {
    pub(super) dot: Dot,
    /// The writes of other sites that this write has seen. It has implicitly seen all earlier writes of its own site.
    /// The entry for the site of [`Dot::ZERO`] holds [`Writer::purged_stamp`].
    pub(super) saw: Clock,
    /// The dot of the INSERT that created the row. For a DELETE, its own dot.
    pub(super) insert_dot: Dot,
    /// The row, or `None` for a DELETE.
    pub(super) row: Option<R>,
    /// The write that last set each column, where that differs from `insert_dot`.
    cells: Vec<(ColumnId, Dot)>,
    pub(super) added: Vec<Share>,
    /// The counter shares that a DELETE removed, and the records of [undos](super::undo).
    pub(super) removed: Vec<Share>,
    pub(super) elements: Vec<Element>,
}

/// The total that one site has added to a counter. Only that site changes it, so a later share includes every earlier
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Share {
    pub(super) column: ColumnId,
    /// The site's first write to the counter. A new share starts after a tombstone is purged.
    pub(super) first_write: Dot,
    pub(super) stamp: u64,
    pub(super) sum: i128,
}

/// An element of a set and the write that added it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Element {
    pub(super) column: ColumnId,
    pub(super) text: String,
    pub(super) dot: Dot,
}

/// The change that a write made to a counter, with enough information to undo it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Increment {
    pub(super) column: ColumnId,
    first_write: Dot,
    pub(super) stamp: u64,
    pub(super) delta: i128,
}

/// The replica that performs a write.
#[derive(Clone, Copy, Debug)]
pub struct Writer {
    /// The replica's site.
    pub site: SiteId,
    /// The current time on the replica's clock.
    pub now: u64,
    /// The highest stamp of any tombstone that the replica has purged.
    pub purged_stamp: u64,
}

/// The table definition and options needed to interpret the row versions of a leaderless table.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    pub(super) table: &'a Table,
    pub(super) options: &'a LeaderlessOptions,
}

/// The way in which concurrent values of a column are resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnResolution {
    Key,
    Siblings,
    Replaced,
    Merged(Merge),
}

impl<'a> Rules<'a> {
    /// Returns the rules of a table, or `None` if it is not leaderless.
    pub fn of(table: &'a Table) -> Option<Rules<'a>> {
        Some(Rules { table, options: table.leaderless()? })
    }

    /// Converts a row to its stored form by sorting and deduplicating sets and clearing the siblings column.
    pub fn normalise(self, row: &mut Row) {
        for (position, _, resolution) in self.columns() {
            match (resolution, &mut row[position]) {
                (ColumnResolution::Siblings, siblings) => *siblings = Value::Null,
                (ColumnResolution::Merged(Merge::Set), Value::Array(items)) => {
                    items.sort_by(|a, b| text(a).cmp(&text(b)));
                    items.dedup();
                }
                _ => {}
            }
        }
    }

    pub(super) fn columns(self) -> impl Iterator<Item = (usize, ColumnId, ColumnResolution)> + 'a {
        let resolution = move |column: &Column| match self.options.merge_of(column.id) {
            Some(merge) => ColumnResolution::Merged(merge),
            None if self.table.key.contains(&column.id) => ColumnResolution::Key,
            None if self.options.conflict == Conflict::Vector && column.name == SIBLINGS_COLUMN => {
                ColumnResolution::Siblings
            }
            None => ColumnResolution::Replaced,
        };
        self.table.columns.iter().enumerate().map(move |(position, column)| (position, column.id, resolution(column)))
    }

    pub(super) fn columns_with(self, kind: ColumnResolution) -> impl Iterator<Item = (usize, ColumnId)> + 'a {
        self.columns().filter(move |(.., resolution)| *resolution == kind).map(|(position, id, _)| (position, id))
    }
}

impl<R> Write<R> {
    pub(super) fn saw(&self, dot: Dot) -> bool {
        dot.stamp <= if dot.site == self.dot.site { self.dot.stamp } else { self.saw.get(dot.site) }
    }

    /// Returns true if this write was made on a replica that had already purged the tombstone of `deletion`.
    pub(super) fn follows_purged_tombstone(&self, deletion: Dot) -> bool {
        deletion.stamp <= self.saw.get(Dot::ZERO.site)
    }

    /// Returns the dot of the write that last set `column`.
    pub(super) fn cell(&self, column: ColumnId) -> Dot {
        self.cells.iter().find(|(id, _)| *id == column).map_or(self.insert_dot, |(_, dot)| *dot)
    }
}

impl<R> Default for Version<R> {
    fn default() -> Self {
        Version(vec![])
    }
}

impl<R> Version<R> {
    /// Returns the version of an unversioned row, which all replicas have had from the start.
    pub fn initial(row: R) -> Self {
        let dot = Dot::ZERO;
        let insert_dot = Dot::ZERO;
        let saw = Clock::default();
        let cells = vec![];
        let added_shares = vec![];
        let removed_shares = vec![];
        let elements = vec![];
        Version(vec![Write {
            dot,
            saw,
            insert_dot,
            row: Some(row),
            cells,
            added: added_shares,
            removed: removed_shares,
            elements,
        }])
    }

    /// Converts the row data of every write with `convert`.
    ///
    /// # Errors
    /// Returns the first error from `convert`.
    pub fn map<S>(&self, mut convert: impl FnMut(&R) -> Result<S>) -> Result<Version<S>> {
        let write = |write: &Write<R>| {
            Ok(Write {
                dot: write.dot,
                saw: write.saw.clone(),
                insert_dot: write.insert_dot,
                row: write.row.as_ref().map(&mut convert).transpose()?,
                cells: write.cells.clone(),
                added: write.added.clone(),
                removed: write.removed.clone(),
                elements: write.elements.clone(),
            })
        };
        self.0.iter().map(write).collect::<Result<_>>().map(Version)
    }

    /// Returns true if there are concurrent writes. Otherwise the visible row is that of the only write.
    pub fn has_conflict(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the highest stamp of any write.
    pub fn stamp(&self) -> u64 {
        self.0.last().map_or(0, |write| write.dot.stamp)
    }

    /// Merges another version of the same row into this one. Returns true if this version changed.
    pub fn join(&mut self, other: Version<R>) -> bool {
        let mut has_changed = false;
        for write in other.0 {
            if self.0.iter().any(|existing| existing.saw(write.dot)) {
                continue;
            }
            self.0.retain(|existing| !write.saw(existing.dot));
            self.0.push(write);
            has_changed = true;
        }
        self.0.sort_by_key(|write| write.dot);
        has_changed
    }
}

impl Version {
    /// Adds CRDT state for counter and set values that no write produced, such as initial rows and column defaults.
    #[must_use]
    pub fn with_initial_crdt_state(mut self, rules: Rules<'_>) -> Version {
        for write in &mut self.0 {
            let Some(row) = &write.row else { continue };
            for (position, column) in rules.columns_with(ColumnResolution::Merged(Merge::Counter)) {
                let sum = i128::from(row[position].as_i64().unwrap_or(0));
                if sum != 0 && !write.added.iter().any(|share| share.column == column) {
                    write.added.push(Share { column, first_write: Dot::ZERO, stamp: 0, sum });
                }
            }
            for (position, column) in rules.columns_with(ColumnResolution::Merged(Merge::Set)) {
                if !write.elements.iter().any(|element| element.column == column) {
                    let element = |text: &str| Element { column, text: text.to_owned(), dot: Dot::ZERO };
                    write.elements.extend(texts(&row[position]).flatten().map(element));
                }
            }
        }
        self
    }

    /// Records a write of `row`, or a DELETE if it is `None`. Returns the write's dot and its counter increments.
    ///
    /// # Errors
    /// `NotNullViolation` if a set contains NULL. `ProgramLimit` if a set is too large.
    pub fn write(&mut self, rules: Rules<'_>, writer: Writer, row: Option<Row>) -> Result<(Dot, Vec<Increment>)> {
        let Writer { site, now, purged_stamp } = writer;
        // A row without a version may have been deleted earlier, with its tombstone since purged here. The write must
        // win over that tombstone, because other replicas may still have it.
        let purged_stamp = if self.0.is_empty() { purged_stamp } else { 0 };
        let dot = Dot { stamp: now.max(self.stamp().max(purged_stamp) + 1), site };
        let mut saw = seen_by(&self.0, site);
        saw.raise(Dot::ZERO.site, purged_stamp);
        let added_shares = self.shares(|write| &write.added);
        let mut removed_shares = self.shares(|write| &write.removed);
        prune_records(&mut removed_shares, dot.stamp);
        let mut write = Write {
            dot,
            saw,
            insert_dot: dot,
            row: None,
            cells: vec![],
            added: added_shares,
            removed: removed_shares,
            elements: vec![],
        };
        let mut increments = vec![];
        match row {
            None => write.removed.clone_from(&write.added),
            Some(mut row) => {
                rules.normalise(&mut row);
                let before = self.visible_row(rules);
                if let Some(before) = &before {
                    write.insert_dot = self.candidates(rules).map(|write| write.insert_dot).max().unwrap_or(dot);
                    write.cells = self.cells_after(rules, dot, before, &row);
                    write.cells.retain(|(_, cell)| *cell != write.insert_dot);
                }
                increments = update_counters(rules, &mut write, before.as_ref(), &row);
                write.elements = self.elements_after(rules, dot, &row)?;
                write.row = Some(row);
            }
        }
        self.0 = vec![write];
        Ok((dot, increments))
    }

    /// Returns the visible row with `increment` subtracted, or `None` if the increment no longer contributes to it.
    pub(super) fn row_without(&self, rules: Rules<'_>, increment: &Increment) -> Option<Row> {
        let is_same_share =
            |share: &&Share| share.column == increment.column && share.first_write == increment.first_write;
        self.shares(|write| &write.added).iter().find(is_same_share)?;
        if self
            .shares(|write| &write.removed)
            .iter()
            .find(is_same_share)
            .is_some_and(|share| share.stamp >= increment.stamp)
        {
            return None;
        }
        let mut row = self.visible_row(rules)?;
        let position = rules.table.position(increment.column)?;
        row[position] = saturated(i128::from(row[position].as_i64()?) - increment.delta);
        Some(row)
    }

    /// Returns the write that last set each column after a write of `row`. Unchanged columns keep their previous dot,
    /// except that an UPDATE which changes nothing counts as writing all columns.
    fn cells_after(&self, rules: Rules<'_>, dot: Dot, before: &Row, row: &Row) -> Vec<(ColumnId, Dot)> {
        let is_unchanged = before.iter().zip(row).all(|(old, new)| old.is_same_as(new));
        let cell = |(position, column): (usize, ColumnId)| match self.winning_write(rules, column) {
            Some(source) if !is_unchanged && before[position].is_same_as(&row[position]) => {
                (column, source.cell(column))
            }
            _ => (column, dot),
        };
        rules.columns_with(ColumnResolution::Replaced).map(cell).collect()
    }

    /// Returns the elements of the sets in `row`, each tagged with the write that added it.
    fn elements_after(&self, rules: Rules<'_>, dot: Dot, row: &Row) -> Result<Vec<Element>> {
        let mut after = vec![];
        for (position, column) in rules.columns_with(ColumnResolution::Merged(Merge::Set)) {
            let name = &rules.table.columns[position].name;
            let null = || Error::new(ErrorKind::NotNullViolation, format!("set \"{name}\" cannot contain NULL"));
            let new_elements: Vec<&str> = texts(&row[position]).collect::<Option<_>>().ok_or_else(null)?;
            let before = self.elements(column);
            let find_existing = |text: &str| before.binary_search_by(|element| element.text.as_str().cmp(text)).ok();
            // Merging concurrent writes can make a set exceed the limit, so a write that only removes elements is
            // always allowed.
            if new_elements.iter().map(|text| text.len() + 1).sum::<usize>() > MAX_SET_BYTES
                && new_elements.iter().any(|text| find_existing(text).is_none())
            {
                let message = format!("set \"{name}\" would exceed {MAX_SET_BYTES} bytes");
                return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Store each element in a separate row."));
            }
            let added = new_elements.iter().filter(|text| find_existing(text).is_none());
            after.extend(added.map(|text| Element { column, text: (*text).to_owned(), dot }));
            after.extend(
                before.iter().filter(|e| new_elements.binary_search(&e.text.as_str()).is_ok()).map(|e| (*e).clone()),
            );
        }
        Ok(after)
    }
}

/// Returns the version vector of a write at `site` that supersedes `replaced`.
pub(super) fn seen_by(replaced: &[Write], site: SiteId) -> Clock {
    let seen = replaced.iter().flat_map(|write| write.saw.iter().chain([(write.dot.site, write.dot.stamp)]));
    seen.filter(|(other, _)| *other != site).collect()
}

/// Adjusts the writing site's shares so that each counter has its value in `row`. Returns the increments.
fn update_counters(rules: Rules<'_>, write: &mut Write, before: Option<&Row>, row: &Row) -> Vec<Increment> {
    let dot = write.dot;
    let mut increments = vec![];
    for (position, column) in rules.columns_with(ColumnResolution::Merged(Merge::Counter)) {
        let delta =
            i128::from(row[position].as_i64().unwrap_or(0)) - counter_value(column, &write.added, &write.removed);
        if delta == 0 || before.is_some_and(|before| before[position] == row[position]) {
            continue;
        }
        let share_index =
            write.added.iter().position(|share| share.column == column && share.first_write.site == dot.site);
        let share_index = share_index.unwrap_or_else(|| {
            write.added.push(Share { column, first_write: dot, stamp: 0, sum: 0 });
            write.added.len() - 1
        });
        let share = &mut write.added[share_index];
        (share.stamp, share.sum) = (dot.stamp, share.sum + delta);
        increments.push(Increment { column, first_write: share.first_write, stamp: dot.stamp, delta });
    }
    increments
}

/// Computes the value of a counter.
pub(super) fn counter_value(column: ColumnId, added_shares: &[Share], removed_shares: &[Share]) -> i128 {
    let undone =
        |deleted: &Share| removed_shares.iter().filter(|t| t.undoes_part_of(deleted)).map(|t| t.sum).sum::<i128>();
    let removed_amount = |share: &Share| {
        removed_shares
            .iter()
            .find(|t| t.column == column && t.first_write == share.first_write)
            .map_or(0, |t| t.sum - undone(t))
    };
    added_shares.iter().filter(|share| share.column == column).map(|share| share.sum - removed_amount(share)).sum()
}

pub(super) fn saturated(sum: i128) -> Value {
    Value::Int8(i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX }))
}

/// Iterates over the elements of a text array, yielding `None` for NULL.
fn texts(value: &Value) -> impl Iterator<Item = Option<&str>> {
    let items = if let Value::Array(items) = value { items.as_slice() } else { &[] };
    items.iter().map(text)
}

fn text(value: &Value) -> Option<&str> {
    if let Value::Text(text) = value { Some(text) } else { None }
}

/// Drops old records, except those on which a counter's value depends.
pub(super) fn prune_records(removed: &mut Vec<Share>, now: u64) {
    let is_unreferenced =
        |record: &&Share| record.is_record() && !removed.iter().any(|share| record.undoes_part_of(share));
    let mut unreferenced: Vec<Share> = removed.iter().filter(is_unreferenced).copied().collect();
    unreferenced.sort_by_key(|record| std::cmp::Reverse(record.stamp));
    let retained = unreferenced.iter().take(MAX_RECORDS).take_while(|record| record.stamp + RECORD_TTL >= now).count();
    removed.retain(|share| !unreferenced[retained..].contains(share));
}
