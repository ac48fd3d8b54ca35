//! DISTINCT, INTERSECT and EXCEPT, which keep or drop a row by the earlier rows with the same key.
//!
//! The keys are counted in a hash table. Once that is full, the counts and all further rows are sorted by key instead.
//!
//! Invariant: the rows that are kept have the order of the input. DISTINCT ON and ORDER BY depend on that.

use super::buffer::Usage;
use super::cursor::Cursor;
use super::key_table::KeyTable;
use super::machine::Machine;
use super::sorter::Sorter;
use crate::algebra::{ColumnId, Relation};
use crate::types::Datum;
use atoll_model::Result;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rule {
    /// Keeps the first row for each key.
    Distinct,
    /// Each counted row confirms one row.
    Intersect,
    /// Each counted row cancels one row.
    Except,
}

impl Rule {
    /// Returns true if a row is kept, and updates the count of its key.
    fn keeps(self, count: &mut usize) -> bool {
        let is_matched = *count > 0;
        *count = if self == Rule::Distinct { 1 } else { count.saturating_sub(1) };
        is_matched == (self == Rule::Intersect)
    }
}

pub(super) struct Matcher<'a> {
    rule: Rule,
    key: &'a [ColumnId],
    /// The relation that has the rows, if they can have columns beyond the key.
    input: Option<&'a Relation>,
    /// The key of the current row.
    current: Vec<u8>,
    keys: KeyTable,
    counts: Vec<usize>,
    usage: Usage,
    /// Replaces `counts` once that is full. The cursor must return these rows after its last one.
    pub deferred: Option<Box<Deferred>>,
}

impl<'a> Matcher<'a> {
    pub fn new(rule: Rule, key: &'a [ColumnId], input: Option<&'a Relation>, usage: Usage) -> Self {
        let (current, keys, counts) = Default::default();
        Matcher { rule, key, input, current, keys, counts, usage, deferred: None }
    }

    /// Counts the current row of a set operation's right input.
    pub async fn add(&mut self, m: &mut Machine<'_>) -> Result<()> {
        self.read_key(m)?;
        if let Some(deferred) = &mut self.deferred {
            return Box::pin(deferred.add_count(m, self.current.clone(), 1)).await;
        }
        self.count(m).await.map(drop)
    }

    /// Returns true if the current row is kept, and false if it is dropped or deferred.
    pub async fn keeps(&mut self, m: &mut Machine<'_>) -> Result<bool> {
        self.read_key(m)?;
        if let Some(deferred) = &mut self.deferred {
            return Box::pin(deferred.add_row(m, self.current.clone())).await.map(|()| false);
        }
        if self.rule == Rule::Distinct {
            return self.count(m).await;
        }
        Ok(match self.keys.find(&self.current) {
            Some(number) => self.rule.keeps(&mut self.counts[number]),
            None => self.rule.keeps(&mut 0),
        })
    }

    fn read_key(&mut self, m: &Machine<'_>) -> Result<()> {
        self.current.clear();
        self.key.iter().try_for_each(|column| m.get(*column).append_key(&mut self.current))
    }

    /// Counts the current key in the hash table. Returns true if it is new.
    async fn count(&mut self, m: &mut Machine<'_>) -> Result<bool> {
        if let (number, false) = self.keys.insert(&self.current) {
            self.counts[number] += 1;
            return Ok(false);
        }
        self.counts.push(1);
        let counted = self.usage.add(&self.current, &[]);
        if m.must_spill(&self.usage, counted)? {
            Box::pin(self.defer(m)).await?;
        }
        Ok(true)
    }

    async fn defer(&mut self, m: &mut Machine<'_>) -> Result<()> {
        let columns = self.input.map_or_else(|| self.key.to_vec(), Relation::columns);
        let mut deferred = Box::new(Deferred { rule: self.rule, columns, sorter: Sorter::new(m.usage()), rows: 0 });
        self.usage.clear();
        let keys = std::mem::take(&mut self.keys);
        for (number, count) in std::mem::take(&mut self.counts).into_iter().enumerate() {
            deferred.add_count(m, keys.key(number).to_vec(), count).await?;
        }
        self.deferred = Some(deferred);
        Ok(())
    }
}

/// The rows that are matched at the end of the input.
pub(super) struct Deferred {
    rule: Rule,
    columns: Vec<ColumnId>,
    /// The last value of an entry is a negated count, or else the number of the row that precedes it. All counts are
    /// added before the first row.
    sorter: Sorter,
    rows: i64,
}

impl Deferred {
    async fn add_count(&mut self, m: &mut Machine<'_>, key: Vec<u8>, count: usize) -> Result<()> {
        self.sorter.push(m, key, vec![Datum::Int8(-(count as i64))]).await
    }

    async fn add_row(&mut self, m: &mut Machine<'_>, key: Vec<u8>) -> Result<()> {
        let mut values = m.row(&self.columns);
        values.reserve_exact(1);
        values.push(Datum::Int8(self.rows));
        self.rows += 1;
        self.sorter.push(m, key, values).await
    }

    /// Returns the rows that are kept.
    pub async fn finish<'a>(self, m: &mut Machine<'a>) -> Result<Cursor<'a>> {
        let mut entries = self.sorter.finish(m).await?;
        let mut kept = Sorter::new(m.usage());
        let mut current = Vec::new();
        let mut count = 0_usize;
        while let Some((key, mut values)) = entries.next(m).await? {
            m.step().await?;
            if key != current {
                (current, count) = (key, 0);
            }
            let number = values.pop().unwrap_or_default().get::<i64>()?;
            if number < 0 {
                count += number.unsigned_abs() as usize;
            } else if self.rule.keeps(&mut count) {
                kept.push(m, number.to_be_bytes().to_vec(), values).await?;
            }
        }
        Ok(kept.finish(m).await?.into_cursor(self.columns))
    }
}
