//! The version of a row: those of its writes that no other has seen.
//!
//! A write carries the whole row and a version vector of what it saw (a dotted version vector: Preguiça et al., 2010), and takes the place of all that. Joining two
//! versions is then the same for every table; [what is shown](super::shown) of several writes is the table's rule.
//!
//! Invariant: no write of a version has seen another one of it, and they are in the order of their dots.

use super::undo::prune_records;
use super::{Clock, Dot};
use crate::{Column, ColumnId, Conflict, Error, ErrorKind, Leaderless, Merge, Result, Row, SIBLINGS_COLUMN};
use crate::{SiteId, Table, Value};
use serde::{Deserialize, Serialize};

/// Bytes of the elements of one set at most.
pub const MAX_SET_BYTES: usize = 64 << 10;

/// The writes of a row that are concurrent; mostly there is one. `R` is the form in which they carry the row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Version<R = Row>(pub(super) Vec<Write<R>>);

/// One write, which never changes once it is made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Write<R = Row> {
    pub(super) dot: Dot,
    /// Of other sites: it saw all earlier writes of its own. For the site of [`Dot::ZERO`]: [`Writer::forgotten`].
    pub(super) saw: Clock,
    /// The INSERT that it goes back to; of a DELETE its own dot.
    pub(super) life: Dot,
    /// `None`: it is a DELETE.
    pub(super) row: Option<R>,
    /// The writes from which values are, where that is not `life`.
    cells: Vec<(ColumnId, Dot)>,
    pub(super) counted: Vec<Share>,
    /// Shares as a DELETE has found them, and the records of [undos](super::undo).
    pub(super) taken: Vec<Share>,
    pub(super) elements: Vec<Element>,
}

/// What one site has added to a counter. Only that site changes it, so the later of two has all of the earlier.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Share {
    pub(super) column: ColumnId,
    /// With which write the site began to count. After a deletion is forgotten it begins again.
    pub(super) began: Dot,
    pub(super) stamp: u64,
    pub(super) sum: i128,
}

/// An element of a set, and a write that has added it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Element {
    pub(super) column: ColumnId,
    pub(super) text: String,
    pub(super) dot: Dot,
}

/// What a write has added to a counter: enough to take it back.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Increment {
    pub(super) column: ColumnId,
    began: Dot,
    pub(super) stamp: u64,
    pub(super) by: i128,
}

/// A copy that writes.
#[derive(Clone, Copy, Debug)]
pub struct Writer {
    /// Its site.
    pub site: SiteId,
    /// What its clock shows.
    pub now: u64,
    /// The highest stamp among the deletions that it has forgotten.
    pub forgotten: u64,
}

/// A leaderless table, as its rows' versions need it.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    pub(super) table: &'a Table,
    pub(super) options: &'a Leaderless,
}

/// What becomes of a column's values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    Key,
    Siblings,
    Replaced,
    Merged(Merge),
}

impl<'a> Rules<'a> {
    /// Those of a table, if it is leaderless.
    pub fn of(table: &'a Table) -> Option<Rules<'a>> {
        Some(Rules { table, options: table.leaderless()? })
    }

    /// Has a row be as it is stored: sets in order and without repetitions, and no siblings.
    pub fn normalise(self, row: &mut Row) {
        for (at, _, treatment) in self.columns() {
            match (treatment, &mut row[at]) {
                (Treatment::Siblings, siblings) => *siblings = Value::Null,
                (Treatment::Merged(Merge::Set), Value::Array(items)) => {
                    items.sort_by(|a, b| text(a).cmp(&text(b)));
                    items.dedup();
                }
                _ => {}
            }
        }
    }

    pub(super) fn columns(self) -> impl Iterator<Item = (usize, ColumnId, Treatment)> + 'a {
        let treatment = move |column: &Column| match self.options.merge_of(column.id) {
            Some(merge) => Treatment::Merged(merge),
            None if self.table.key.contains(&column.id) => Treatment::Key,
            None if self.options.conflict == Conflict::Vector && column.name == SIBLINGS_COLUMN => Treatment::Siblings,
            None => Treatment::Replaced,
        };
        self.table.columns.iter().enumerate().map(move |(at, column)| (at, column.id, treatment(column)))
    }

    pub(super) fn treated(self, wanted: Treatment) -> impl Iterator<Item = (usize, ColumnId)> + 'a {
        self.columns().filter(move |(.., treatment)| *treatment == wanted).map(|(at, id, _)| (at, id))
    }
}

impl<R> Write<R> {
    pub(super) fn saw(&self, dot: Dot) -> bool {
        dot.stamp <= if dot.site == self.dot.site { self.dot.stamp } else { self.saw.get(dot.site) }
    }

    /// Whether it was made where a deletion was forgotten already.
    pub(super) fn follows_forgotten(&self, deletion: Dot) -> bool {
        deletion.stamp <= self.saw.get(Dot::ZERO.site)
    }

    /// The write from which its value of a column is.
    pub(super) fn cell(&self, column: ColumnId) -> Dot {
        self.cells.iter().find(|(id, _)| *id == column).map_or(self.life, |(_, dot)| *dot)
    }
}

impl<R> Default for Version<R> {
    fn default() -> Self {
        Version(vec![])
    }
}

impl<R> Version<R> {
    /// Of a row that has none, as all copies have had it from the beginning.
    pub fn initial(row: R) -> Self {
        let (dot, life, saw) = (Dot::ZERO, Dot::ZERO, Clock::default());
        let (cells, counted, taken, elements) = (vec![], vec![], vec![], vec![]);
        Version(vec![Write { dot, saw, life, row: Some(row), cells, counted, taken, elements }])
    }

    /// The same with its rows in another form.
    ///
    /// # Errors
    /// Those of `convert`.
    pub fn map<S>(&self, mut convert: impl FnMut(&R) -> Result<S>) -> Result<Version<S>> {
        let write = |write: &Write<R>| {
            Ok(Write {
                dot: write.dot,
                saw: write.saw.clone(),
                life: write.life,
                row: write.row.as_ref().map(&mut convert).transpose()?,
                cells: write.cells.clone(),
                counted: write.counted.clone(),
                taken: write.taken.clone(),
                elements: write.elements.clone(),
            })
        };
        self.0.iter().map(write).collect::<Result<_>>().map(Version)
    }

    /// Whether it has writes that did not know of each other. Otherwise what is shown is the row of its one write.
    pub fn has_conflict(&self) -> bool {
        self.0.len() > 1
    }

    /// The highest stamp in it.
    pub fn stamp(&self) -> u64 {
        self.0.last().map_or(0, |write| write.dot.stamp)
    }

    /// Takes in another version of the same row. Whether that has changed it.
    pub fn join(&mut self, other: Version<R>) -> bool {
        let mut has_changed = false;
        for write in other.0 {
            if self.0.iter().any(|known| known.saw(write.dot)) {
                continue;
            }
            self.0.retain(|known| !write.saw(known.dot));
            self.0.push(write);
            has_changed = true;
        }
        self.0.sort_by_key(|write| write.dot);
        has_changed
    }
}

impl Version {
    /// Accounts for values of counters and sets that no write has made: of rows and columns that were there from the beginning.
    #[must_use]
    pub fn completed(mut self, rules: Rules<'_>) -> Version {
        for write in &mut self.0 {
            let Some(row) = &write.row else { continue };
            for (at, column) in rules.treated(Treatment::Merged(Merge::Counter)) {
                let sum = i128::from(row[at].as_i64().unwrap_or(0));
                if sum != 0 && !write.counted.iter().any(|share| share.column == column) {
                    write.counted.push(Share { column, began: Dot::ZERO, stamp: 0, sum });
                }
            }
            for (at, column) in rules.treated(Treatment::Merged(Merge::Set)) {
                if !write.elements.iter().any(|element| element.column == column) {
                    let element = |text: &str| Element { column, text: text.to_owned(), dot: Dot::ZERO };
                    write.elements.extend(texts(&row[at]).flatten().map(element));
                }
            }
        }
        self
    }

    /// Has a site write the row, or delete it. The answer is the write's dot, and what it adds to counters.
    ///
    /// # Errors
    /// `NotNullViolation`, `ProgramLimit`: of a set.
    pub fn write(&mut self, rules: Rules<'_>, writer: Writer, row: Option<Row>) -> Result<(Dot, Vec<Increment>)> {
        let Writer { site, now, forgotten } = writer;
        // A row without a version may have had one: the write must win over its deletion, which other copies may still have.
        let forgotten = if self.0.is_empty() { forgotten } else { 0 };
        let dot = Dot { stamp: now.max(self.stamp().max(forgotten) + 1), site };
        let mut saw = seen_by(&self.0, site);
        saw.raise(Dot::ZERO.site, forgotten);
        let (counted, mut taken) = (self.shares(|write| &write.counted), self.shares(|write| &write.taken));
        prune_records(&mut taken, dot.stamp);
        let mut write = Write { dot, saw, life: dot, row: None, cells: vec![], counted, taken, elements: vec![] };
        let mut increments = vec![];
        match row {
            None => write.taken.clone_from(&write.counted),
            Some(mut row) => {
                rules.normalise(&mut row);
                let before = self.shown(rules);
                if let Some(before) = &before {
                    write.life = self.candidates(rules).map(|write| write.life).max().unwrap_or(dot);
                    write.cells = self.cells_after(rules, dot, before, &row);
                    write.cells.retain(|(_, cell)| *cell != write.life);
                }
                increments = count(rules, &mut write, before.as_ref(), &row);
                write.elements = self.elements_after(rules, dot, &row)?;
                write.row = Some(row);
            }
        }
        self.0 = vec![write];
        Ok((dot, increments))
    }

    /// The row as it would be without an increment, if that still counts.
    pub(super) fn without(&self, rules: Rules<'_>, increment: &Increment) -> Option<Row> {
        let is_its = |share: &&Share| share.column == increment.column && share.began == increment.began;
        self.shares(|write| &write.counted).iter().find(is_its)?;
        if self.shares(|write| &write.taken).iter().find(is_its).is_some_and(|share| share.stamp >= increment.stamp) {
            return None;
        }
        let (mut row, at) = (self.shown(rules)?, rules.table.position(increment.column)?);
        row[at] = saturated(i128::from(row[at].as_i64()?) - increment.by);
        Some(row)
    }

    /// A value that stays was not written. But an UPDATE that changes nothing is meant to say what the row is.
    fn cells_after(&self, rules: Rules<'_>, dot: Dot, before: &Row, row: &Row) -> Vec<(ColumnId, Dot)> {
        let restates = before.iter().zip(row).all(|(old, new)| is_same(old, new));
        let cell = |(at, column): (usize, ColumnId)| match self.source(rules, column) {
            Some(source) if !restates && is_same(&before[at], &row[at]) => (column, source.cell(column)),
            _ => (column, dot),
        };
        rules.treated(Treatment::Replaced).map(cell).collect()
    }

    /// From which writes the elements of a row's sets are.
    fn elements_after(&self, rules: Rules<'_>, dot: Dot, row: &Row) -> Result<Vec<Element>> {
        let mut after = vec![];
        for (at, column) in rules.treated(Treatment::Merged(Merge::Set)) {
            let name = &rules.table.columns[at].name;
            let null =
                || Error::new(ErrorKind::NotNullViolation, format!("set \"{name}\" cannot have NULL as an element"));
            let wanted: Vec<&str> = texts(&row[at]).collect::<Option<_>>().ok_or_else(null)?;
            let before = self.elements(column);
            let had = |text: &str| before.binary_search_by(|element| element.text.as_str().cmp(text)).ok();
            // Sets that were united may be larger, and can still be made smaller.
            if wanted.iter().map(|text| text.len() + 1).sum::<usize>() > MAX_SET_BYTES
                && wanted.iter().any(|text| had(text).is_none())
            {
                let message = format!("set \"{name}\" would have more than {MAX_SET_BYTES} bytes");
                return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Make each element a row."));
            }
            let added = wanted.iter().filter(|text| had(text).is_none());
            after.extend(added.map(|text| Element { column, text: (*text).to_owned(), dot }));
            after
                .extend(before.iter().filter(|e| wanted.binary_search(&e.text.as_str()).is_ok()).map(|e| (*e).clone()));
        }
        Ok(after)
    }
}

/// The version vector of a write at `site` that replaces these writes.
pub(super) fn seen_by(replaced: &[Write], site: SiteId) -> Clock {
    let seen = replaced.iter().flat_map(|write| write.saw.iter().chain([(write.dot.site, write.dot.stamp)]));
    seen.filter(|(other, _)| *other != site).collect()
}

/// Adds to the writing site's shares what it takes for the counters to have the row's values.
fn count(rules: Rules<'_>, write: &mut Write, before: Option<&Row>, row: &Row) -> Vec<Increment> {
    let (dot, mut increments) = (write.dot, vec![]);
    for (at, column) in rules.treated(Treatment::Merged(Merge::Counter)) {
        let by = i128::from(row[at].as_i64().unwrap_or(0)) - total(column, &write.counted, &write.taken);
        if by == 0 || before.is_some_and(|before| before[at] == row[at]) {
            continue;
        }
        let own = write.counted.iter().position(|share| share.column == column && share.began.site == dot.site);
        let own = own.unwrap_or_else(|| {
            write.counted.push(Share { column, began: dot, stamp: 0, sum: 0 });
            write.counted.len() - 1
        });
        let share = &mut write.counted[own];
        (share.stamp, share.sum) = (dot.stamp, share.sum + by);
        increments.push(Increment { column, began: share.began, stamp: dot.stamp, by });
    }
    increments
}

/// The value of a counter.
pub(super) fn total(column: ColumnId, counted: &[Share], taken: &[Share]) -> i128 {
    let undone = |deleted: &Share| taken.iter().filter(|t| t.undoes_part_of(deleted)).map(|t| t.sum).sum::<i128>();
    let gone = |share: &Share| {
        taken.iter().find(|t| t.column == column && t.began == share.began).map_or(0, |t| t.sum - undone(t))
    };
    counted.iter().filter(|share| share.column == column).map(|share| share.sum - gone(share)).sum()
}

pub(super) fn saturated(sum: i128) -> Value {
    Value::Int8(i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX }))
}

/// Equality under which NaN is itself.
pub(super) fn is_same(a: &Value, b: &Value) -> bool {
    a == b || a.matches(b)
}

/// The elements of an array; `None` for each that is NULL.
fn texts(value: &Value) -> impl Iterator<Item = Option<&str>> {
    let items = if let Value::Array(items) = value { items.as_slice() } else { &[] };
    items.iter().map(text)
}

fn text(value: &Value) -> Option<&str> {
    if let Value::Text(text) = value { Some(text) } else { None }
}
