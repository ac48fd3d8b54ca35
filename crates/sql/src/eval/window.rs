//! Window functions, and aggregates over window frames.
//!
//! Invariant: a result is computed when its row is requested, and is not kept. The results of a running `string_agg`
//! together have a quadratic size. The sort of the input and the current partition can spill.

use super::buffer;
use super::cursor::{Cursor, Operator};
use super::expression::{allows, evaluate};
use super::frame::{Frames, Partition};
use super::frame_aggregate::{Arguments, FrameAggregate};
use super::machine::Machine;
use super::operators::{self, Hints};
use super::sorter::{Sorted, Sorter};
use super::spool::RowBuffer;
use crate::algebra::{ColumnId, Relation, Window, WindowCall};
use crate::catalog::FunctionKind;
use crate::types::{Datum, KeyedRow};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use std::ops::Range;

const IGNORING_NULLS: &str = "_ignoring_nulls";
/// The greatest number of places in a partition from which one call reads rows in turn.
const READERS_PER_CALL: usize = 8;

pub(super) async fn open<'a>(m: &mut Machine<'a>, input: &'a Relation, window: &'a Window) -> Result<Cursor<'a>> {
    let columns = input.written_columns();
    let mut frames = Vec::<Frames<'a>>::new();
    let mut computations = Vec::new();
    let mut width = columns.len() + 2;
    for (_, call) in &window.calls {
        let frame = frames.iter().position(|own| *own.frame == call.frame).unwrap_or(frames.len());
        if frame == frames.len() {
            frames.push(Frames::new(m, &call.frame).await?);
        }
        let computation = Computation::new(m, call, frame, &columns, width);
        width = width.max(computation.arguments.positions.end);
        computations.push(computation);
    }
    let mut sorter = Sorter::new(m.usage());
    let mut key = Vec::new();
    let mut input = operators::open(m, input, Hints::default()).await?;
    while input.advance(m).await? {
        let mut values = Vec::with_capacity(columns.len() + 2);
        values.extend(columns.iter().map(|column| m.get(*column).clone()));
        values.extend(read_key(m, window, &mut key).await?);
        sorter.push(m, key.clone(), values).await?;
    }
    let sorted = sorter.finish(m).await?;
    let rows = RowBuffer::with_readers(m.usage(), READERS_PER_CALL * window.calls.len().max(1));
    let partition =
        Partition::new(rows, columns.len(), window.order_by.first().map(|key| key.order).unwrap_or_default());
    Ok(Cursor::new(Partitions { window, frames, columns, width, sorted, partition, computations }))
}

/// Returns the sorted rows with their results, one partition after another.
struct Partitions<'a> {
    window: &'a Window,
    frames: Vec<Frames<'a>>,
    columns: Vec<ColumnId>,
    /// The number of values in a row of `partition`: the columns, two for the order, and the computed arguments.
    width: usize,
    /// The rows of the later partitions. Each has the columns and the result of [`read_key`].
    sorted: Sorted,
    partition: Partition,
    computations: Vec<Computation<'a>>,
}

impl<'a> Partitions<'a> {
    /// Reads the next partition. Returns false if there is none.
    async fn start(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.partition.clear();
        let Some(first) = self.sorted.peek(m).await? else { return Ok(false) };
        let prefix = partition_key(first).to_vec();
        let mut previous = None::<Vec<u8>>;
        let mut group = 0_i64;
        self.frames.iter_mut().for_each(Frames::reset);
        self.computations.iter_mut().try_for_each(Computation::reset)?;
        while let Some((key, mut row)) = self.sorted.next_if(m, |row| partition_key(row) == prefix.as_slice()).await? {
            group += i64::from(previous.as_ref() != Some(&key));
            previous = Some(key);
            row[self.columns.len() + 1] = Datum::Int8(group);
            if row.len() < self.width {
                m.set_row(&self.columns, &row);
                row.reserve_exact(self.width - row.len());
                for computation in &mut self.computations {
                    computation.append_arguments(m, &mut row).await?;
                }
            }
            self.partition.rows.push(m, row).await?;
        }
        Ok(true)
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Partitions<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.partition.current == self.partition.rows.len() && !Box::pin(self.start(m)).await? {
            return Ok(false);
        }
        let partition = &mut self.partition;
        if partition.current == partition.peers.end {
            partition.start_group().await?;
        }
        for (computation, (column, _)) in self.computations.iter_mut().zip(&self.window.calls) {
            let frames = &mut self.frames[computation.frame];
            let result = computation.result(m, frames, partition).await?;
            m.set(*column, result);
        }
        let row = partition.rows.read(partition.current).await?;
        m.set_row(&self.columns, row);
        partition.current += 1;
        Ok(true)
    }
}

/// Sets `key` to the partition key followed by the sort key. Returns the first value to sort by, and the length of the
/// partition key.
async fn read_key<'a>(m: &mut Machine<'a>, window: &'a Window, key: &mut Vec<u8>) -> Result<[Datum; 2]> {
    key.clear();
    for expr in &window.partition_by {
        evaluate(m, expr).await?.append_key(key)?;
    }
    let length = key.len();
    let mut first_sort_value = Datum::Null;
    for (index, sort_key) in window.order_by.iter().enumerate() {
        let value = evaluate(m, &sort_key.expr).await?;
        buffer::append_sort_key(&value, sort_key.order, key)?;
        if index == 0 {
            first_sort_value = value;
        }
    }
    Ok([first_sort_value, Datum::Int8(length as i64)])
}

fn partition_key((key, values): &KeyedRow) -> &[u8] {
    let Some(Datum::Int8(length)) = values.last() else { unreachable!("a row ends with the length of its key") };
    &key[..*length as usize]
}

/// One call, with its state for the current partition.
struct Computation<'a> {
    call: &'a WindowCall,
    /// The index of the call's frame.
    frame: usize,
    arguments: Arguments,
    ignores_nulls: bool,
    /// With IGNORE NULLS, the first arguments that are not NULL. The marker of a row counts those before it.
    present: RowBuffer,
    /// For `ntile`, the first row whose argument is not NULL, and that argument.
    buckets: Option<(usize, i64)>,
    aggregate: Option<FrameAggregate<'a>>,
}

impl<'a> Computation<'a> {
    /// If the arguments must be computed, they are placed after the first `width` values of a row.
    fn new(m: &Machine<'_>, call: &'a WindowCall, frame: usize, columns: &[ColumnId], width: usize) -> Self {
        let exprs = call.call.arguments.as_slice();
        let ignores_nulls = call.call.function.name.ends_with(IGNORING_NULLS);
        let stored = match exprs {
            _ if call.filter.is_some() || ignores_nulls => None,
            [] => Some(0),
            [only] => columns.iter().position(|column| only.as_column() == Some(*column)),
            _ => None,
        };
        let first = stored.unwrap_or(width + 1);
        let arguments = Arguments { positions: first..first + exprs.len(), marker: stored.is_none().then_some(width) };
        let present = RowBuffer::new(m.usage());
        Computation { call, frame, arguments, ignores_nulls, present, buckets: None, aggregate: None }
    }

    fn reset(&mut self) -> Result<()> {
        self.present.clear();
        self.buckets = None;
        if self.call.call.function.kind != FunctionKind::Window {
            self.aggregate = Some(FrameAggregate::new(self.call)?);
        }
        Ok(())
    }

    async fn append_arguments(&mut self, m: &mut Machine<'a>, row: &mut Vec<Datum>) -> Result<()> {
        let (call, Some(marker)) = (self.call, self.arguments.marker) else { return Ok(()) };
        if !allows(m, call.filter.as_ref()).await? {
            row.resize(self.arguments.positions.end, Datum::Null);
            return Ok(());
        }
        row.push(Datum::Int8(self.present.len() as i64));
        for expr in &call.call.arguments {
            row.push(evaluate(m, expr).await?);
        }
        if self.ignores_nulls && !row[marker + 1].is_null() {
            self.present.push(m, vec![row[marker + 1].clone()]).await?;
        }
        Ok(())
    }

    /// Returns the result for the current row. The rows must be requested in order.
    async fn result(
        &mut self,
        m: &mut Machine<'a>,
        frames: &mut Frames<'a>,
        partition: &mut Partition,
    ) -> Result<Datum> {
        if let Some(aggregate) = &mut self.aggregate {
            let frame = frames.of(m, partition).await?;
            return aggregate.next(m, &self.arguments, &mut partition.rows, frame).await;
        }
        let row = partition.current;
        let peers = partition.peers.clone();
        let rows = partition.rows.len();
        let name = self.call.call.function.name;
        match name {
            "row_number" => return Ok(Datum::Int8(row as i64 + 1)),
            "rank" => return Ok(Datum::Int8(peers.start as i64 + 1)),
            "dense_rank" => return Ok(Datum::Int8(partition.group)),
            "percent_rank" => return Ok(Datum::Float8(peers.start as f64 / (rows - 1).max(1) as f64)),
            "cume_dist" => return Ok(Datum::Float8(peers.end as f64 / rows as f64)),
            _ => {}
        }
        let arguments = &partition.rows.read(row).await?[self.arguments.positions.clone()];
        if name == "ntile" {
            return self.ntile(arguments[0].get()?, row, rows).map(Datum::from);
        }
        let count = arguments.get(1).map_or(Ok(Some(1)), Datum::get::<Option<i64>>)?;
        let default = arguments.get(2).cloned().unwrap_or_default();
        if let Some(name) = name.strip_suffix(IGNORING_NULLS) {
            let frame = frames.of(m, partition).await?;
            return Ok(Box::pin(self.ignoring_nulls(name, count, frame, partition)).await?.unwrap_or(default));
        }
        let Some(count) = count else { return Ok(Datum::Null) };
        let chosen = match name {
            "lag" => usize::try_from(row as i64 - count).ok(),
            "lead" => usize::try_from(row as i64 + count).ok(),
            "last_value" => frames.of(m, partition).await?.into_iter().flatten().next_back(),
            "first_value" | "nth_value" => {
                let skipped = usize::try_from(count - 1).map_err(|_| {
                    Error::new(ErrorKind::InvalidNthValue, "argument of nth_value must be greater than zero")
                })?;
                frames.of(m, partition).await?.into_iter().flatten().nth(skipped)
            }
            other => return Err(Error::internal(format!("unknown window function {other}"))),
        };
        let Some(chosen) = chosen.filter(|chosen| *chosen < rows) else { return Ok(default) };
        Ok(partition.rows.read(chosen).await?[self.arguments.positions.start].clone())
    }

    /// Computes a function with IGNORE NULLS. Returns `None` if there is no such row.
    async fn ignoring_nulls(
        &mut self,
        name: &str,
        count: Option<i64>,
        mut frame: [Range<usize>; 3],
        partition: &mut Partition,
    ) -> Result<Option<Datum>> {
        let skipped = count.and_then(|count| usize::try_from(count - 1).ok());
        let skipped = skipped.ok_or_else(|| Error::unsupported("IGNORE NULLS requires a positive offset"))?;
        let row = partition.current;
        let rows = &mut partition.rows;
        for part in &mut frame {
            *part = self.present_before(part.start, rows).await?..self.present_before(part.end, rows).await?;
        }
        let chosen = match name {
            "lag" => self.present_before(row, rows).await?.checked_sub(skipped + 1),
            "lead" => Some(self.present_before(row + 1, rows).await? + skipped),
            "last_value" => frame.into_iter().flatten().next_back(),
            _ => frame.into_iter().flatten().nth(skipped),
        };
        let Some(chosen) = chosen.filter(|chosen| *chosen < self.present.len()) else { return Ok(None) };
        Ok(self.present.read(chosen).await?.first().cloned())
    }

    /// Returns the number of values in `present` that precede a row.
    async fn present_before(&mut self, row: usize, rows: &mut RowBuffer) -> Result<usize> {
        match self.arguments.marker {
            Some(marker) if row < rows.len() => Ok(rows.read(row).await?[marker].get::<i64>()? as usize),
            _ => Ok(self.present.len()),
        }
    }

    /// The number of buckets comes from the first row in which it is not NULL, and the numbering starts there.
    fn ntile(&mut self, argument: Option<i64>, row: usize, rows: usize) -> Result<Option<i32>> {
        self.buckets = self.buckets.or(argument.map(|buckets| (row, buckets)));
        let Some((first, buckets)) = self.buckets else { return Ok(None) };
        if buckets <= 0 {
            return Err(Error::new(ErrorKind::InvalidNtile, "argument of ntile must be greater than zero"));
        }
        Ok(Some(ntile(buckets as usize, row - first, rows) as i32))
    }
}

/// Returns the result of `ntile` for one of `rows` rows, which are counted from 0.
pub fn ntile(buckets: usize, row: usize, rows: usize) -> usize {
    let size = rows / buckets;
    let larger = rows % buckets;
    1 + if row < larger * (size + 1) { row / (size + 1) } else { (row - larger) / size }
}
