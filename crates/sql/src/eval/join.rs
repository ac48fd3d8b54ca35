//! Joins, as nested loops. As the plan says, the right rows come from a lookup or from a hash table of all of them.
//! On other nodes and in a recursion, the matches of several left rows are looked up together, into a hash table.
//! [`read_ahead`] does the same for joins that have more than one equality, and for lateral ones.
//! A join that runs repeatedly keeps its hash table, if the right rows are the same each time.
//!
//! Invariant: lookups and hash tables only narrow the candidates. The whole condition is evaluated for each of them.

use super::buffer::Usage;
use super::cursor::{Cursor, Operator};
use super::expression::{evaluate, is_true, is_true_now};
use super::key_table::KeyTable;
use super::machine::Machine;
use super::merge_join::MergeJoin;
use super::operators::{self, Hints};
use super::row_batch::{MAX_BATCH_BYTES, RowBatch};
use super::{read_ahead, scalar};
use crate::algebra::{self, ColumnId, Expr, Join, JoinKind, Order, Relation};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) async fn open<'a>(m: &mut Machine<'a>, join: &'a Join, mut hints: Hints<'a>) -> Result<Cursor<'a>> {
    if join.kind == JoinKind::Inner && !hints.order.is_empty() && join.left.estimate().sorted_keys > 0 {
        use_left_columns(join, &mut hints.order);
    }
    let keeps_order = matches!(join.kind, JoinKind::Inner | JoinKind::Left);
    let expected_rows = hints.expected_rows;
    let left = operators::open(m, &join.left, if keeps_order { hints.approximate() } else { Hints::default() }).await?;
    let sorted_keys = left.sorted_keys;
    let is_approximate = left.is_approximate;
    let is_indirect = join.lookup && algebra::filtered_scan(&join.right).is_none();
    let key = is_indirect.then(|| algebra::lookup_key(&join.right, &join.condition)).flatten();
    let batch = Batch::new(m, join, expected_rows);
    let left = if batch.is_none() { read_ahead::for_join(m, left, join, expected_rows) } else { left };
    let joined = Joined {
        join,
        left,
        right: Cursor::default(),
        columns: join.right.written_columns(),
        key,
        expected_rows,
        batch,
        table: kept_table(m, join),
        left_key: Vec::new(),
        candidates: Candidates::None,
        pads: false,
        spilled: None,
        error: None,
    };
    Ok(Cursor::new(joined).sorted_by(sorted_keys).approximate(is_approximate))
}

/// Replaces the right columns in an order with the left ones that equal them in each row of an inner join.
fn use_left_columns(join: &Join, order: &mut [(ColumnId, Order)]) {
    let (left, right) = join.hash_keys();
    for (column, _) in order {
        let mut pairs = left.iter().zip(&right);
        let equal = pairs.find_map(|(left, right)| left.as_column().filter(|_| right.as_column() == Some(*column)));
        *column = equal.unwrap_or(*column);
    }
}

struct Joined<'a> {
    join: &'a Join,
    left: Cursor<'a>,
    /// The matches that the last lookup has found.
    right: Cursor<'a>,
    /// The columns of the right input.
    columns: Vec<ColumnId>,
    /// For lookups in a table within a view or a subquery, the right column and the value to look up.
    key: Option<(ColumnId, &'a Expr)>,
    /// The number of rows that will probably be read in a run.
    expected_rows: Option<usize>,
    batch: Option<Batch<'a>>,
    table: Option<Arc<HashTable<'a>>>,
    /// The buffer for the key that is looked up in `table`.
    left_key: Vec<u8>,
    candidates: Candidates<'a>,
    /// True if the current left row is returned with NULLs unless it finds a match.
    pads: bool,
    /// Present if the right rows do not fit in memory. It takes the left rows, and `table` is empty.
    spilled: Option<Box<MergeJoin<'a>>>,
    /// The error that [`Operator::try_next`] has left for [`Operator::next`].
    error: Option<Box<Error>>,
}

/// The left rows that a join has read ahead.
struct Batch<'a> {
    /// The right column and the value to look up. `None` once the join starts no further batches.
    key: Option<(ColumnId, &'a Expr)>,
    rows: RowBatch,
}

impl<'a> Batch<'a> {
    /// Returns `None` unless the join has one equality, and its lookups either are costly or are those of one iteration
    /// of a recursion. Its rows are at hand, and their keys are often adjacent.
    fn new(m: &Machine<'a>, join: &'a Join, expected_rows: Option<usize>) -> Option<Self> {
        let (scan, _) = join.lookup.then(|| algebra::filtered_scan(&join.right))??;
        let is_recursive = is_iteration(&join.left) && m.backend.may_read_ahead(&scan.table);
        let is_possible = is_recursive || m.backend.batches_lookups(&scan.table);
        if !is_possible || join.condition.conjuncts().len() != 1 || join.left.has_effects() {
            return None;
        }
        let (values, keys) = join.hash_keys();
        let column = keys.first()?.as_column()?;
        if !is_recursive && !read_ahead::pays_off(m, scan, |index| scan.columns.get(index) == Some(&column)) {
            return None;
        }
        Some(Batch {
            key: Some((column, *values.first()?)),
            rows: RowBatch::for_lookups(join.left.written_columns(), expected_rows),
        })
    }

    /// Reads the next left rows, and returns the values to look up. A data error is left to the row that raises it.
    async fn fill(&mut self, m: &mut Machine<'a>, left: &mut Cursor<'a>, value: &'a Expr) -> Result<Vec<Datum>> {
        self.rows.fill(m, left).await?;
        let mut values = Vec::with_capacity(self.rows.row_count());
        for index in 0..self.rows.row_count() {
            self.rows.peek(m, index);
            match evaluate(m, value).await {
                Err(error) if is_data_error(&error) => {}
                result => values.push(result?),
            }
        }
        Ok(values)
    }
}

/// Returns true for the rows of a recursion's previous iteration, with or without filters.
fn is_iteration(mut relation: &Relation) -> bool {
    while let Relation::Filter(input, _) = relation {
        relation = input;
    }
    matches!(relation, Relation::CommonTableScan { correlated: true, .. })
}

/// Returns true if the values of a row have caused an error, and not a cancel request, a limit or a site.
pub(super) fn is_data_error(error: &Error) -> bool {
    matches!(error.sqlstate().get(..2), Some("21" | "22" | "23" | "42"))
}

/// The right rows that remain for the current left row.
enum Candidates<'a> {
    None,
    /// Those of [`Joined::right`].
    LookedUp,
    /// The index of the next row in a chain of the hash table.
    Hashed(Option<usize>),
    /// After the last left row, the right rows that have had no match.
    Unmatched(Cursor<'a>),
}

#[dyn_async]
impl<'a> Operator<'a> for Joined<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if let Some(error) = self.error.take() {
            return Err(*error);
        }
        loop {
            let found = match (&mut self.candidates, &self.table) {
                (Candidates::Unmatched(rows), _) => return rows.advance(m).await,
                (Candidates::LookedUp, _) => self.right.advance(m).await?,
                (Candidates::Hashed(next), Some(table)) => table.find(m, next, self.join, &self.columns).await?,
                _ => false,
            };
            if self.has_row(m, found) {
                return Ok(true);
            }
            let has_left_row = match self.batch.take() {
                Some(batch) => Box::pin(self.advance_in_batch(m, batch)).await?,
                None => self.left.advance(m).await?,
            };
            self.candidates = if has_left_row {
                self.pads = matches!(self.join.kind, JoinKind::Left | JoinKind::Full);
                self.candidates(m).await?
            } else {
                Candidates::Unmatched(self.unmatched(m).await?)
            };
        }
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        if self.error.is_some() {
            return None;
        }
        self.next_now(m).unwrap_or_else(|error| {
            self.error = Some(Box::new(error));
            None
        })
    }

    fn end_run(&mut self) -> bool {
        self.batch = None;
        self.table = None;
        self.candidates = Candidates::None;
        self.pads = false;
        self.spilled = None;
        self.error = None;
        self.right.end_run();
        self.left.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.batch = Batch::new(m, self.join, self.expected_rows);
        self.table = kept_table(m, self.join);
        self.left.rebind(m)
    }
}

impl<'a> Joined<'a> {
    /// Returns true if the search for a further match yields a row. Pads a left row that an outer join keeps.
    fn has_row(&mut self, m: &mut Machine<'a>, found: bool) -> bool {
        let is_padded = std::mem::take(&mut self.pads) && !found;
        if is_padded {
            m.set_row(&self.columns, &[]);
        }
        found || is_padded
    }

    /// Like [`Operator::next`], as long as the rows are at hand. Returns `None` if that function must continue.
    fn next_now(&mut self, m: &mut Machine<'a>) -> Result<Option<bool>> {
        loop {
            let found = match (&mut self.candidates, &self.table) {
                (Candidates::Unmatched(rows), _) => return Ok(rows.try_advance(m)),
                (Candidates::LookedUp, _) => self.right.try_advance(m),
                (Candidates::Hashed(next), Some(table)) => table.find_now(m, next, self.join, &self.columns)?,
                _ => None,
            };
            let Some(found) = found else { return Ok(None) };
            if self.has_row(m, found) {
                return Ok(Some(true));
            }
            if !self.probe_now(m)? {
                return Ok(None);
            }
        }
    }

    /// Moves to the next left row and finds its chain in the hash table. Returns false if no such row is at hand.
    fn probe_now(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let (Candidates::Hashed(next), Some(table)) = (&mut self.candidates, &self.table) else { return Ok(false) };
        let has_left_row = match &mut self.batch {
            Some(batch) => batch.rows.pop(m),
            None => self.left.try_advance(m) == Some(true),
        };
        if has_left_row {
            self.pads = matches!(self.join.kind, JoinKind::Left | JoinKind::Full);
            let has_key = read_key_now(m, &table.left_keys, &mut self.left_key)?;
            *next = if has_key { table.first_row(&self.left_key) } else { None };
        }
        Ok(has_left_row)
    }

    /// Moves to the next left row. At the start of a batch, replaces the hash table with the matches of its rows.
    async fn advance_in_batch(&mut self, m: &mut Machine<'a>, mut batch: Batch<'a>) -> Result<bool> {
        if batch.rows.is_consumed() {
            self.table = None;
            let Some((column, value)) = batch.key else {
                return self.left.advance(m).await;
            };
            let values = batch.fill(m, &mut self.left, value).await?;
            if values.len() > 1 {
                let hints = Hints { keys: vec![(column, values)], ..Hints::default() };
                match HashTable::build(m, self.join, &self.columns, hints, Some(MAX_BATCH_BYTES), &mut None).await {
                    Ok(table) if table.is_complete => self.table = Some(Arc::new(table)),
                    // With so many matches, the round trips do not matter.
                    Ok(_) => batch.key = None,
                    // Single lookups raise the error again if the statement needs its row.
                    Err(error) if is_data_error(&error) => batch.key = None,
                    Err(error) => return Err(error),
                }
            }
        }
        let has_row = batch.rows.advance(m)?;
        self.batch = (has_row && (batch.key.is_some() || !batch.rows.is_consumed())).then_some(batch);
        Ok(has_row)
    }

    async fn candidates(&mut self, m: &mut Machine<'a>) -> Result<Candidates<'a>> {
        if self.table.is_none() && (self.join.lookup || self.join.lateral) {
            if self.key.is_some() || !self.right.rebind(m)? {
                Box::pin(self.open_right(m)).await?;
            }
            return Ok(Candidates::LookedUp);
        }
        if self.table.is_none() {
            self.table(m).await?;
        }
        if let Some(spilled) = &mut self.spilled {
            Box::pin(spilled.add_left(m)).await?;
            self.pads = false;
            return Ok(Candidates::None);
        }
        let table = self.table.as_deref().expect("the table has been built");
        let has_key = read_key(m, &table.left_keys, &mut self.left_key).await?;
        Ok(Candidates::Hashed(if has_key { table.first_row(&self.left_key) } else { None }))
    }

    async fn open_right(&mut self, m: &mut Machine<'a>) -> Result<()> {
        let join = self.join;
        let mut hints = Hints { conditions: vec![&join.condition], ..Hints::default() };
        if let Some((column, value)) = self.key {
            hints.keys.push((column, vec![evaluate(m, value).await?]));
        }
        self.right = operators::open(m, &join.right, hints).await?.keep_if(&join.condition);
        Ok(())
    }

    async fn table(&mut self, m: &mut Machine<'a>) -> Result<&HashTable<'a>> {
        let table = match self.table.take() {
            Some(table) => table,
            None => Box::pin(hash_right_input(m, self.join, &self.columns, &mut self.spilled)).await?,
        };
        Ok(&**self.table.insert(table))
    }

    /// Returns the right rows that an outer join keeps, with NULL in the left columns, or all rows of a spilled join.
    async fn unmatched(&mut self, m: &mut Machine<'a>) -> Result<Cursor<'a>> {
        let keeps_right = !matches!(self.join.kind, JoinKind::Inner | JoinKind::Left);
        if keeps_right {
            self.table(m).await?;
        }
        if let Some(spilled) = self.spilled.take() {
            return Box::pin(spilled.finish(m)).await;
        }
        if !keeps_right {
            return Ok(Cursor::default());
        }
        let columns = [self.columns.clone(), self.join.left.columns()].concat();
        let table = self.table(m).await?;
        let rows = (0..table.rows.len()).filter(|index| !table.rows[*index].matched.load(Ordering::Relaxed));
        Ok(Cursor::over(columns, rows.map(|index| table.row(index).to_vec()).collect()))
    }
}

/// What a statement remembers of a join that has hashed its whole right input.
pub(super) enum HashedInput<'a> {
    /// The join may never run again, so its table ends with its run.
    Once,
    /// Each run needs a table of its own.
    Varying,
    Kept(Arc<HashTable<'a>>),
}

fn kept_table<'a>(m: &Machine<'a>, join: &Join) -> Option<Arc<HashTable<'a>>> {
    match m.hashed_inputs.get(&std::ptr::from_ref(join).addr())? {
        HashedInput::Kept(table) => Some(Arc::clone(table)),
        HashedInput::Once | HashedInput::Varying => None,
    }
}

/// Hashes all right rows. The second table of a join is kept for its later runs, if they can use it.
async fn hash_right_input<'a>(
    m: &mut Machine<'a>,
    join: &'a Join,
    columns: &[ColumnId],
    spilled: &mut Option<Box<MergeJoin<'a>>>,
) -> Result<Arc<HashTable<'a>>> {
    let table = Arc::new(HashTable::build(m, join, columns, Hints::default(), None, spilled).await?);
    let address = std::ptr::from_ref(join).addr();
    let state = match m.hashed_inputs.get(&address) {
        None => HashedInput::Once,
        Some(HashedInput::Once) if table.is_complete && can_keep_table(join) => HashedInput::Kept(Arc::clone(&table)),
        Some(_) => HashedInput::Varying,
    };
    m.hashed_inputs.insert(address, state);
    Ok(table)
}

/// Returns true if all runs of a join have the same right rows and keys, and none asks which of them have matched.
fn can_keep_table(join: &Join) -> bool {
    matches!(join.kind, JoinKind::Inner | JoinKind::Left) && join.right.is_invariant(&join.hash_keys().1)
}

/// The right rows, by the operands of the equalities that compare the left input with the right one.
#[derive(Default)]
pub(super) struct HashTable<'a> {
    left_keys: Vec<&'a Expr>,
    /// The number of values in a row, and the values of all rows.
    width: usize,
    values: Vec<Datum>,
    rows: Vec<HashedRow>,
    keys: KeyTable,
    /// The indexes of the first and last row for each key.
    chains: Vec<(usize, usize)>,
    usage: Usage,
    /// False if the rows have exceeded the requested size, or have spilled.
    is_complete: bool,
}

struct HashedRow {
    matched: AtomicBool,
    /// The index of the next row with the same key.
    next: Option<usize>,
}

impl<'a> HashTable<'a> {
    async fn build(
        m: &mut Machine<'a>,
        join: &'a Join,
        columns: &[ColumnId],
        hints: Hints<'a>,
        mut max_bytes: Option<usize>,
        spilled: &mut Option<Box<MergeJoin<'a>>>,
    ) -> Result<HashTable<'a>> {
        let (left_keys, right_keys) = join.hash_keys();
        let mut table =
            HashTable { left_keys, width: columns.len(), usage: m.usage(), is_complete: true, ..HashTable::default() };
        let mut key = Vec::new();
        let mut input = operators::open(m, &join.right, hints).await?;
        while table.is_complete && input.advance(m).await? {
            let index = table.rows.len();
            let has_key = read_key(m, &right_keys, &mut key).await?;
            table.values.extend(columns.iter().map(|column| m.get(*column).clone()));
            let counted = table.usage.add_row(&key, &table.values[index * table.width..]);
            if max_bytes.is_some() {
                counted?;
            } else if m.must_spill(&table.usage, counted)? {
                let rows: Vec<_> = (0..=index).map(|index| table.row(index).to_vec()).collect();
                table = HashTable::default();
                *spilled = Some(Box::new(Box::pin(MergeJoin::new(m, join, rows, input)).await?));
                break;
            }
            if let Some(remaining) = &mut max_bytes {
                *remaining = remaining.saturating_sub(table.row(index).iter().map(Datum::memory_size).sum());
                table.is_complete = *remaining > 0;
            }
            match has_key.then(|| table.keys.insert(&key)) {
                Some((_, true)) => table.chains.push((index, index)),
                Some((chain, false)) => {
                    let last = std::mem::replace(&mut table.chains[chain].1, index);
                    table.rows[last].next = Some(index);
                }
                None => {}
            }
            table.rows.push(HashedRow { matched: AtomicBool::new(false), next: None });
        }
        Ok(table)
    }

    fn row(&self, index: usize) -> &[Datum] {
        &self.values[index * self.width..][..self.width]
    }

    /// Returns the index of the first row with a key.
    fn first_row(&self, key: &[u8]) -> Option<usize> {
        self.keys.find(key).map(|chain| self.chains[chain].0)
    }

    /// Like [`HashTable::find`], but returns `None` if that function must continue.
    fn find_now(
        &self,
        m: &mut Machine<'a>,
        next: &mut Option<usize>,
        join: &'a Join,
        columns: &[ColumnId],
    ) -> Result<Option<bool>> {
        while !join.condition.may_wait() && !m.must_yield() {
            let Some(index) = *next else { return Ok(Some(false)) };
            let row = &self.rows[index];
            *next = row.next;
            m.count_step();
            m.set_row(columns, self.row(index));
            if is_true_now(m, &join.condition)? {
                row.matched.store(true, Ordering::Relaxed);
                return Ok(Some(true));
            }
        }
        Ok(None)
    }

    /// Writes the next row of a chain that satisfies the join's condition. Returns false if there is none.
    async fn find(
        &self,
        m: &mut Machine<'a>,
        next: &mut Option<usize>,
        join: &'a Join,
        columns: &[ColumnId],
    ) -> Result<bool> {
        while let Some(index) = *next {
            let row = &self.rows[index];
            *next = row.next;
            m.step().await?;
            m.set_row(columns, self.row(index));
            if is_true(m, &join.condition).await? {
                row.matched.store(true, Ordering::Relaxed);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Sets `key` to that of the current row. Returns false if a part is NULL.
pub(super) async fn read_key<'a>(m: &mut Machine<'a>, parts: &[&'a Expr], key: &mut Vec<u8>) -> Result<bool> {
    key.clear();
    for part in parts {
        match evaluate(m, part).await? {
            Datum::Null => return Ok(false),
            value => value.append_key(key)?,
        }
    }
    Ok(true)
}

/// Like [`read_key`], for parts that do not wait.
fn read_key_now(m: &mut Machine<'_>, parts: &[&Expr], key: &mut Vec<u8>) -> Result<bool> {
    key.clear();
    for part in parts {
        match scalar::evaluate(m, part)? {
            Datum::Null => return Ok(false),
            value => value.append_key(key)?,
        }
    }
    Ok(true)
}
