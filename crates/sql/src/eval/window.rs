//! Window functions, and aggregates over window frames.
//!
//! Invariant: a result is computed when its row is requested, and is not kept. The results of a running `string_agg`
//! together have a quadratic size. The sort of the input can spill, but the current partition is in memory.

use super::aggregate;
use super::buffer::{self, Usage};
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::frame::{Frames, Partition};
use super::frame_aggregate::{Arguments, FrameAggregate};
use super::machine::Machine;
use super::operators::{self, Hints};
use super::sorter::{Sorted, Sorter};
use crate::algebra::{ColumnId, Order, Relation, Window, WindowCall};
use crate::catalog::FunctionKind;
use crate::types::{Datum, KeyedRow};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};

const IGNORING_NULLS: &str = "_ignoring_nulls";

pub(super) async fn open<'a>(m: &mut Machine<'a>, input: &'a Relation, window: &'a Window) -> Result<Cursor<'a>> {
    let mut frames = Vec::new();
    for (_, call) in &window.calls {
        frames.push(Frames::new(m, &call.frame).await?);
    }
    let (columns, mut sorter) = (input.written_columns(), Sorter::new(m.usage()));
    let mut input = operators::open(m, input, Hints::default()).await?;
    while input.advance(m).await? {
        let (key, values) = read_row(m, window, &columns).await?;
        sorter.push(m, key, values).await?;
    }
    let sorted = sorter.finish(m).await?;
    Ok(Cursor::new(Partitions {
        window,
        frames,
        columns,
        sorted,
        rows: Vec::new().into_iter(),
        partition: Partition::default(),
        position: 0,
        computations: Vec::new(),
        usage: m.usage(),
    }))
}

/// Returns the sorted rows with their results, one partition after another.
struct Partitions<'a> {
    window: &'a Window,
    frames: Vec<Frames<'a>>,
    columns: Vec<ColumnId>,
    /// The rows of the later partitions.
    sorted: Sorted,
    /// The remaining rows of the current partition.
    rows: std::vec::IntoIter<KeyedRow>,
    partition: Partition,
    /// The index of the next row in `partition`.
    position: usize,
    computations: Vec<Computation<'a>>,
    /// The memory of the arguments in `computations`, and of `rows` if they were spilled.
    usage: Usage,
}

impl<'a> Partitions<'a> {
    /// Starts the next partition. Returns false if there is none.
    async fn start(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.computations.clear();
        self.usage.clear();
        let (rows, window) = (self.read_partition(m).await?, self.window);
        if rows.is_empty() {
            return Ok(false);
        }
        self.partition =
            describe(&rows, self.columns.len(), window.order_by.first().map(|key| key.order).unwrap_or_default());
        self.position = 0;
        for ((_, call), frames) in window.calls.iter().zip(&self.frames) {
            let mut arguments = Arguments::new(call.call.arguments.len(), rows.len());
            let positions = argument_positions(call, &self.columns);
            for (_, values) in &rows {
                if let Some(positions) = &positions {
                    arguments.push_columns(values, positions);
                } else {
                    m.set_row(&self.columns, values);
                    arguments.push(aggregate::filtered_arguments(m, &call.call, call.filter.as_ref()).await?);
                }
            }
            count_memory(&mut self.usage, call, &arguments, rows.len())?;
            self.computations.push(Computation::new(m, call, frames.clone(), arguments, rows.len())?);
        }
        self.rows = rows.into_iter();
        Ok(true)
    }

    async fn read_partition(&mut self, m: &mut Machine<'a>) -> Result<Vec<KeyedRow>> {
        let Some(first) = self.sorted.peek(m).await? else { return Ok(Vec::new()) };
        let (key, mut rows) = (partition_key(first).to_vec(), Vec::new());
        while let Some(row) = self.sorted.next_if(m, |row| partition_key(row) == key.as_slice()).await? {
            if self.sorted.is_spilled() {
                let counted = self.usage.add_row(&row.0, &row.1);
                counted.map_err(|error| error.detail("The rows of one window partition must fit in memory."))?;
            }
            rows.push(row);
        }
        Ok(rows)
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Partitions<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.position == self.partition.len() && !Box::pin(self.start(m)).await? {
            return Ok(false);
        }
        for (computation, (column, _)) in self.computations.iter_mut().zip(&self.window.calls) {
            let result = computation.result(m, &self.partition, self.position).await?;
            m.set(*column, result);
        }
        self.position += 1;
        let Some((_, values)) = self.rows.next() else { return Ok(false) };
        for (column, value) in self.columns.iter().zip(values) {
            m.set(*column, value);
        }
        Ok(true)
    }
}

/// Returns the positions of a call's arguments in `columns`, if they are all there and the call has no filter.
fn argument_positions(call: &WindowCall, columns: &[ColumnId]) -> Option<Vec<usize>> {
    if call.filter.is_some() {
        return None;
    }
    let arguments = call.call.arguments.iter();
    arguments.map(|argument| columns.iter().position(|column| argument.as_column() == Some(*column))).collect()
}

/// Counts the memory of a call's arguments. The contents of a column have been counted with their row.
fn count_memory(usage: &mut Usage, call: &WindowCall, arguments: &Arguments, rows: usize) -> Result<()> {
    let (exprs, placeholder) = (&call.call.arguments, Datum::Null);
    let values = (0..rows).flat_map(|row| exprs.iter().enumerate().map(move |(index, expr)| (row, index, expr)));
    let values = values.map(|(row, index, expr)| match arguments.of(row) {
        Some(values) if expr.as_column().is_none() => &values[index],
        _ => &placeholder,
    });
    usage.add_row(&[], values)
}

/// Returns the partition key followed by the sort key. The values are the input columns, the first value to sort by, and
/// the length of the partition key.
async fn read_row<'a>(m: &mut Machine<'a>, window: &'a Window, columns: &[ColumnId]) -> Result<KeyedRow> {
    let (mut key, mut values) = (Vec::new(), Vec::with_capacity(columns.len() + 2));
    values.extend(columns.iter().map(|column| m.get(*column).clone()));
    for expr in &window.partition_by {
        evaluate(m, expr).await?.append_key(&mut key)?;
    }
    let (length, mut first_sort_value) = (key.len(), Datum::Null);
    for (index, sort_key) in window.order_by.iter().enumerate() {
        let value = evaluate(m, &sort_key.expr).await?;
        buffer::append_sort_key(&value, sort_key.order, &mut key)?;
        if index == 0 {
            first_sort_value = value;
        }
    }
    values.extend([first_sort_value, Datum::Int8(length as i64)]);
    Ok((key, values))
}

fn partition_key((key, values): &KeyedRow) -> &[u8] {
    let Some(Datum::Int8(length)) = values.last() else { unreachable!("a row ends with the length of its key") };
    &key[..*length as usize]
}

/// Describes a partition whose rows have `columns` input columns.
fn describe(rows: &[KeyedRow], columns: usize, order: Order) -> Partition {
    let (mut group_of, mut group_starts) = (Vec::new(), vec![0]);
    for (group, peers) in rows.chunk_by(|a, b| a.0 == b.0).enumerate() {
        group_of.resize(group_of.len() + peers.len(), group);
        group_starts.push(group_of.len());
    }
    Partition { group_of, group_starts, values: rows.iter().map(|(_, row)| row[columns].clone()).collect(), order }
}

/// One function over one partition.
struct Computation<'a> {
    call: &'a WindowCall,
    frames: Frames<'a>,
    arguments: Arguments,
    /// For `ntile` and IGNORE NULLS, the rows whose first argument is not NULL.
    present: Vec<usize>,
    aggregate: Option<FrameAggregate<'a>>,
}

impl<'a> Computation<'a> {
    fn new(
        m: &Machine<'_>,
        call: &'a WindowCall,
        frames: Frames<'a>,
        arguments: Arguments,
        rows: usize,
    ) -> Result<Self> {
        let mut computation = Computation { call, frames, arguments, present: Vec::new(), aggregate: None };
        let function = &call.call.function;
        if function.kind != FunctionKind::Window {
            computation.aggregate = Some(FrameAggregate::new(call, m.usage())?);
        } else if function.name == "ntile" || function.name.ends_with(IGNORING_NULLS) {
            let is_present = |row: &usize| computation.argument(*row, 0).is_some_and(|value| !value.is_null());
            computation.present = (0..rows).filter(is_present).collect();
        }
        Ok(computation)
    }

    /// Returns the result for a row. The rows must be requested in order.
    async fn result(&mut self, m: &mut Machine<'a>, partition: &Partition, row: usize) -> Result<Datum> {
        if let Some(aggregate) = &mut self.aggregate {
            let frame = self.frames.of(m, partition, row)?;
            return aggregate.next(m, &self.arguments, frame).await;
        }
        match self.call.call.function.name.strip_suffix(IGNORING_NULLS) {
            Some(name) => self.ignoring_nulls(m, name, partition, row),
            None => self.function(m, partition, row),
        }
    }

    fn argument(&self, row: usize, index: usize) -> Option<&Datum> {
        self.arguments.of(row)?.get(index)
    }

    /// Returns an `integer` argument of `row`, which is `default` if the call omits it.
    fn count(&self, row: usize, index: usize, default: i64) -> Result<Option<i64>> {
        self.argument(row, index).map_or(Ok(Some(default)), Datum::get)
    }

    fn function(&mut self, m: &Machine<'_>, partition: &Partition, row: usize) -> Result<Datum> {
        let (peers, rows) = (partition.peers(row), partition.len());
        Ok(match self.call.call.function.name {
            "row_number" => Datum::Int8(row as i64 + 1),
            "rank" => Datum::Int8(peers.start as i64 + 1),
            "dense_rank" => Datum::Int8(partition.group_of[row] as i64 + 1),
            "percent_rank" => Datum::Float8(peers.start as f64 / (rows - 1).max(1) as f64),
            "cume_dist" => Datum::Float8(peers.end as f64 / rows as f64),
            "ntile" => self.ntile(row, rows)?.into(),
            "lag" => self.shifted(row, -1)?,
            "lead" => self.shifted(row, 1)?,
            "last_value" => {
                let last = self.frames.of(m, partition, row)?.into_iter().flatten().next_back();
                last.and_then(|last| self.argument(last, 0)).cloned().into()
            }
            "first_value" | "nth_value" => {
                let Some(number) = self.count(row, 1, 1)? else { return Ok(Datum::Null) };
                let skipped = usize::try_from(number - 1).map_err(|_| {
                    Error::new(ErrorKind::InvalidNthValue, "argument of nth_value must be greater than zero")
                })?;
                let nth = self.frames.of(m, partition, row)?.into_iter().flatten().nth(skipped);
                nth.and_then(|nth| self.argument(nth, 0)).cloned().into()
            }
            other => return Err(Error::internal(format!("unknown window function {other}"))),
        })
    }

    /// Computes a function with IGNORE NULLS.
    fn ignoring_nulls(&mut self, m: &Machine<'_>, name: &str, partition: &Partition, row: usize) -> Result<Datum> {
        let frame = self.frames.of(m, partition, row)?;
        let rank = |row: usize| self.present.partition_point(|other| *other < row);
        let mut in_frame = frame.into_iter().flat_map(|part| rank(part.start)..rank(part.end));
        let count = self.count(row, 1, 1)?.and_then(|count| usize::try_from(count - 1).ok());
        let skipped = count.ok_or_else(|| Error::unsupported("IGNORE NULLS requires a positive offset"))?;
        let chosen = match name {
            "lag" => rank(row).checked_sub(skipped + 1),
            "lead" => Some(rank(row + 1) + skipped),
            "last_value" => in_frame.next_back(),
            _ => in_frame.nth(skipped),
        };
        let value = chosen.and_then(|chosen| self.argument(*self.present.get(chosen)?, 0));
        Ok(Datum::from(value.or(self.argument(row, 2)).cloned()))
    }

    /// Returns the value of the row at a distance in `direction`, or the default if there is no such row.
    fn shifted(&self, row: usize, direction: i64) -> Result<Datum> {
        let Some(distance) = self.count(row, 1, 1)? else { return Ok(Datum::Null) };
        let other = usize::try_from(row as i64 + direction * distance).ok();
        Ok(other.and_then(|other| self.argument(other, 0)).or(self.argument(row, 2)).cloned().into())
    }

    /// The number of buckets comes from the first row in which it is not NULL, and the numbering starts there.
    fn ntile(&self, row: usize, rows: usize) -> Result<Option<i32>> {
        let Some(first) = self.present.first().copied().filter(|first| *first <= row) else { return Ok(None) };
        let buckets = self.count(first, 0, 1)?.and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
        let buckets = buckets
            .ok_or_else(|| Error::new(ErrorKind::InvalidNtile, "argument of ntile must be greater than zero"))?;
        let (size, larger, row) = (rows / buckets, rows % buckets, row - first);
        let bucket = if row < larger * (size + 1) { row / (size + 1) } else { (row - larger) / size };
        Ok(Some(bucket as i32 + 1))
    }
}
