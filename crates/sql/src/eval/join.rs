//! Joins, as nested loops. The right rows come from a lookup in their table, or from a hash table of all of them.
//! Where a lookup takes a round trip, the matches of several left rows are read into a hash table together.
//! A join that runs repeatedly keeps its hash table, if the right rows are the same each time.
//!
//! Invariant: lookups and hash tables only narrow the candidates. The whole condition is evaluated for each of them.

use super::backend::TableSize;
use super::buffer::{MAX_BUFFERED_BYTES, Usage};
use super::cursor::{Cursor, Operator, Step};
use super::expression::{evaluate, is_true};
use super::key_table::KeyTable;
use super::machine::Machine;
use super::merge_join::MergeJoin;
use super::operators::{self, Hints};
use super::rescan;
use crate::algebra::{self, ColumnId, Expr, ExprKind, Join, JoinKind, Relation, Scan};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The cost of one lookup, in rows that are read sequentially.
const ROWS_PER_LOOKUP: u64 = 16;
/// The number of lookups that are always made, because row counts can be outdated.
const MIN_LOOKUPS: u64 = 64;
/// The maximum number of left rows whose matches are looked up together.
const MAX_BATCH_ROWS: usize = 64;
/// The maximum size of those rows, and that of their matches.
const MAX_BATCH_BYTES: usize = 4 << 20;

pub(super) async fn open<'a>(m: &mut Machine<'a>, join: &'a Join, hints: Hints<'a>) -> Result<Cursor<'a>> {
    let keeps_order = matches!(join.kind, JoinKind::Inner | JoinKind::Left);
    let table = match m.hashed_inputs.get(&std::ptr::from_ref(join).addr()) {
        Some(HashedInput::Kept(table)) => Some(Arc::clone(table)),
        _ => None,
    };
    let batch =
        if keeps_order && table.is_none() && hints.expected_rows.is_none() { Batch::new(m, join) } else { None };
    let left = operators::open(m, &join.left, if keeps_order { hints.approximate() } else { Hints::default() }).await?;
    let sorted_keys = left.sorted_keys;
    let columns = join.right.written_columns();
    let scan = join.lookup.then(|| algebra::filtered_scan(&join.right)).flatten().map(|(scan, _)| scan);
    let (indexed, key) = match scan {
        Some(scan) => (Some(&*scan.table), None),
        None if join.lookup => algebra::lookup_key(join).map(|(table, column, value)| (table, (column, value))).unzip(),
        None => (None, None),
    };
    let joined = Joined {
        join,
        scan,
        indexed,
        key,
        left,
        columns,
        lookups: 0,
        size: None,
        batch,
        table,
        left_key: Vec::new(),
        candidates: Candidates::None,
        pads: false,
        spilled: None,
    };
    Ok(Cursor::new(joined).sorted_by(sorted_keys))
}

struct Joined<'a> {
    join: &'a Join,
    left: Cursor<'a>,
    /// The columns of the right input.
    columns: Vec<ColumnId>,
    /// The scan that looks up the right rows, if they need no other operators than filters.
    scan: Option<&'a Scan>,
    /// The table in which right rows can be looked up.
    indexed: Option<&'a algebra::Table>,
    /// If that table is within a view or a subquery, the right column and the value to look up.
    key: Option<(ColumnId, &'a Expr)>,
    lookups: u64,
    /// The size of `indexed`, once it has been needed.
    size: Option<TableSize>,
    batch: Option<Batch<'a>>,
    table: Option<Arc<HashTable<'a>>>,
    /// The buffer for the key that is looked up in `table`.
    left_key: Vec<u8>,
    candidates: Candidates<'a>,
    /// True if the current left row is returned with NULLs unless it finds a match.
    pads: bool,
    /// Present if the right rows do not fit in memory. It takes the left rows, and `table` is empty.
    spilled: Option<Box<MergeJoin<'a>>>,
}

/// The left rows that a join has read ahead.
struct Batch<'a> {
    /// The right column and the value to look up. `None` once the join starts no further batches.
    key: Option<(ColumnId, &'a Expr)>,
    columns: Vec<ColumnId>,
    rows: VecDeque<Vec<Datum>>,
    /// The error of the left input after these rows. The statement may end before it gets that far.
    error: Option<Error>,
}

impl<'a> Batch<'a> {
    /// Returns `None` unless the join's condition is one equality, and reading ahead only reads tables.
    fn new(m: &Machine<'a>, join: &'a Join) -> Option<Self> {
        let (scan, _) = (join.lookup && !join.lateral).then(|| algebra::filtered_scan(&join.right))??;
        let is_plain = |operator: &Relation| {
            matches!(operator, Relation::Scan(_) | Relation::Filter(..) | Relation::Project(..) | Relation::Join(_))
        };
        if !m.backend.batches_lookups(&scan.table)
            || join.condition.conjuncts().len() != 1
            || !join.left.operators().into_iter().all(is_plain)
        {
            return None;
        }
        let (values, keys) = equalities(join, &scan.columns);
        let key = (keys.first()?.as_column()?, *values.first()?);
        Some(Batch { key: Some(key), columns: join.left.written_columns(), rows: VecDeque::new(), error: None })
    }

    /// Reads the next left rows, and returns the values to look up.
    async fn fill(&mut self, m: &mut Machine<'a>, left: &mut Cursor<'a>, value: &'a Expr) -> Result<Vec<Datum>> {
        let mut values = Vec::new();
        let mut bytes = 0;
        while values.len() < MAX_BATCH_ROWS && bytes < MAX_BATCH_BYTES && left.advance(m).await? {
            let row = m.row(&self.columns);
            bytes += row.iter().map(Datum::memory_size).sum::<usize>();
            values.push(evaluate(m, value).await?);
            self.rows.push_back(row);
        }
        Ok(values)
    }
}

/// Returns true if the values of a row have caused an error, and not a cancel request, a limit or a site.
pub(super) fn is_data_error(error: &Error) -> bool {
    matches!(error.sqlstate().get(..2), Some("21" | "22" | "23" | "42"))
}

/// The right rows that remain for the current left row.
enum Candidates<'a> {
    None,
    Matching(Cursor<'a>),
    /// The index of the next row in a chain of the hash table.
    Hashed(Option<usize>),
    /// After the last left row, the right rows that have had no match.
    Unmatched(Cursor<'a>),
}

#[dyn_async]
impl<'a> Operator<'a> for Joined<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            let found = match (&mut self.candidates, &self.table) {
                (Candidates::Unmatched(rows), _) => return rows.advance(m).await,
                (Candidates::Matching(rows), _) => rows.advance(m).await?,
                (Candidates::Hashed(next), Some(table)) => table.find(m, next, self.join, &self.columns).await?,
                _ => false,
            };
            if found | std::mem::take(&mut self.pads) {
                if !found {
                    m.set_row(&self.columns, &[]);
                }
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
}

impl<'a> Joined<'a> {
    /// Moves to the next left row. At the start of a batch, replaces the hash table with the matches of its rows.
    async fn advance_in_batch(&mut self, m: &mut Machine<'a>, mut batch: Batch<'a>) -> Result<bool> {
        if batch.rows.is_empty() && batch.error.is_none() {
            if self.spilled.is_some() {
                return self.left.advance(m).await;
            }
            self.table = None;
            let Some((column, value)) = batch.key.filter(|_| self.prefers_lookup(m)) else {
                return self.left.advance(m).await;
            };
            match batch.fill(m, &mut self.left, value).await {
                Ok(values) if values.len() > 1 => {
                    self.lookups += values.len() as u64;
                    let hints = Hints { keys: vec![(column, values)], ..Hints::default() };
                    match HashTable::build(m, self.join, &self.columns, hints, Some(MAX_BATCH_BYTES), &mut None).await {
                        Ok(table) if table.is_complete => self.table = Some(Arc::new(table)),
                        // With so many matches, the round trips do not matter.
                        Ok(_) => batch.key = None,
                        // Single lookups raise the error again if the statement needs its row.
                        Err(error) if is_data_error(&error) => {
                            self.lookups -= batch.rows.len() as u64;
                            batch.key = None;
                        }
                        Err(error) => return Err(error),
                    }
                }
                Ok(_) => {}
                Err(error) if is_data_error(&error) => batch.error = Some(error),
                Err(error) => return Err(error),
            }
        }
        // The last row leaves the registers as the left input expects them.
        let Some(row) = batch.rows.pop_front() else { return batch.error.map_or(Ok(false), Err) };
        m.set_row(&batch.columns, &row);
        self.batch = (!batch.rows.is_empty() || batch.key.is_some()).then_some(batch);
        Ok(true)
    }

    async fn candidates(&mut self, m: &mut Machine<'a>) -> Result<Candidates<'a>> {
        let join = self.join;
        if join.lateral || (self.table.is_none() && self.prefers_lookup(m)) {
            self.lookups += 1;
            let mut hints = Hints { conditions: vec![&join.condition], ..Hints::default() };
            if let Some((column, value)) = self.key {
                hints.keys.push((column, vec![evaluate(m, value).await?]));
            }
            let rows = operators::open(m, &join.right, hints).await?;
            return Ok(Candidates::Matching(rows.then(Step::Filter(&join.condition))));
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
        let chain = if has_key { table.keys.find(&self.left_key) } else { None };
        Ok(Candidates::Hashed(chain.map(|chain| table.chains[chain].0)))
    }

    /// Returns true until the lookups have cost as much as reading the table, or if the table is too large for memory.
    fn prefers_lookup(&mut self, m: &Machine<'_>) -> bool {
        let Some(table) = self.indexed else { return false };
        self.lookups < MIN_LOOKUPS || {
            let TableSize { rows, bytes } = *self.size.get_or_insert_with(|| m.backend.size(table));
            let in_memory =
                bytes.saturating_add(rows.saturating_mul(((self.columns.len() + 4) * size_of::<Datum>()) as u64));
            self.lookups < rows / ROWS_PER_LOOKUP
                || in_memory > MAX_BUFFERED_BYTES as u64 / 4
                // A lookup in a temporary index costs about as much as hashing one row.
                || self.scan.is_some_and(|scan| self.lookups < rescan::indexed_rows(m, scan))
        }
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
        Some(HashedInput::Once) if table.is_complete && can_keep_table(join, columns) => {
            HashedInput::Kept(Arc::clone(&table))
        }
        Some(_) => HashedInput::Varying,
    };
    m.hashed_inputs.insert(address, state);
    Ok(table)
}

/// Returns true if all runs of a join have the same right rows and keys, and none asks which of them have matched.
fn can_keep_table(join: &Join, columns: &[ColumnId]) -> bool {
    let operators = join.right.operators();
    let defined: HashSet<ColumnId> = operators.iter().flat_map(|operator| operator.columns()).collect();
    let mut exprs = equalities(join, columns).1;
    for operator in operators {
        match operator {
            Relation::Scan(scan) if scan.sample.is_some() => return false,
            Relation::CommonTableScan { correlated: true, .. } | Relation::Lock(..) | Relation::Modify(..) => {
                return false;
            }
            _ => operator.for_each_expr(&mut |expr| exprs.push(expr)),
        }
    }
    let varies = |expr: &Expr| {
        expr.is_volatile()
            || expr.reads(|column| !defined.contains(&column))
            || expr.any(&mut |part| match &part.kind {
                // A function of the session can read a setting that the statement changes.
                ExprKind::Call(call) => call.code.is_none(),
                ExprKind::Subquery(subquery) => subquery.correlated,
                kind => matches!(kind, ExprKind::Operand),
            })
    };
    matches!(join.kind, JoinKind::Inner | JoinKind::Left) && !exprs.into_iter().any(varies)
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
        let (left_keys, right_keys) = equalities(join, columns);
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

/// Returns the left and the right operands of the equalities between the inputs.
pub(super) fn equalities<'a>(join: &'a Join, right: &[ColumnId]) -> (Vec<&'a Expr>, Vec<&'a Expr>) {
    let left = join.left.columns();
    let is_key = |expr: &Expr, own: &[ColumnId], other: &[ColumnId]| {
        expr.reads(|column| own.contains(&column))
            && !expr.reads(|column| other.contains(&column))
            && !expr.is_volatile()
    };
    let pairs = join.condition.conjuncts().into_iter().filter_map(Expr::as_equality);
    pairs
        .flat_map(|(a, b)| [(a, b), (b, a)])
        .filter(|(a, b)| is_key(a, &left, right) && is_key(b, right, &left))
        .unzip()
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
