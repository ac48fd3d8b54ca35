//! Window functions, and aggregates over window frames.

use super::aggregate::{self, Running};
use super::buffer;
use super::cursor::Cursor;
use super::expression::evaluate;
use super::frame::{Frames, Partition};
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{ColumnId, Order, Relation, Window, WindowCall};
use crate::catalog::FunctionKind;
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};
use std::ops::Range;

struct Row {
    partition_key: Vec<u8>,
    sort_key: Vec<u8>,
    first_sort_value: Datum,
    /// The input columns, to which the results are appended.
    values: Vec<Datum>,
}

pub(super) async fn open<'a>(m: &mut Machine<'a>, input: &'a Relation, window: &'a Window) -> Result<Cursor<'a>> {
    let mut frames = Vec::new();
    for (_, call) in &window.calls {
        frames.push(Frames::new(m, &call.frame).await?);
    }
    let (mut columns, mut rows, mut usage) = (input.columns(), Vec::new(), m.usage());
    let mut input = operators::open(m, input, Hints::default()).await?;
    while input.advance(m).await? {
        let row = read_row(m, window, &columns).await?;
        usage.add_row(&row.partition_key, &row.values)?;
        usage.add(&row.sort_key, std::slice::from_ref(&row.first_sort_value))?;
        rows.push(row);
    }
    rows.sort_by(|a, b| (&a.partition_key, &a.sort_key).cmp(&(&b.partition_key, &b.sort_key)));
    let partitions: Vec<&mut [Row]> = rows.chunk_by_mut(|a, b| a.partition_key == b.partition_key).collect();
    for rows in partitions {
        let partition = describe(rows, window.order_by.first().map(|key| key.order).unwrap_or_default());
        for ((_, call), frames) in window.calls.iter().zip(&frames) {
            let mut arguments = Vec::with_capacity(rows.len());
            for row in rows.iter() {
                m.set_row(&columns, &row.values);
                arguments.push(aggregate::filtered_arguments(m, &call.call, call.filter.as_ref()).await?);
            }
            let results = Computation { call, partition: &partition, frames: frames.clone(), arguments }.run(m).await?;
            usage.add_row(&[], &results)?;
            rows.iter_mut().zip(results).for_each(|(row, result)| row.values.push(result));
        }
    }
    columns.extend(window.calls.iter().map(|(column, _)| column));
    Ok(Cursor::over(columns, rows.into_iter().map(|row| row.values).collect()).holding(usage))
}

async fn read_row<'a>(m: &mut Machine<'a>, window: &'a Window, columns: &[ColumnId]) -> Result<Row> {
    let mut row =
        Row { partition_key: Vec::new(), sort_key: Vec::new(), first_sort_value: Datum::Null, values: m.row(columns) };
    for key in &window.partition_by {
        evaluate(m, key).await?.append_key(&mut row.partition_key)?;
    }
    for (index, key) in window.order_by.iter().enumerate() {
        let value = evaluate(m, &key.expr).await?;
        buffer::append_sort_key(&value, key.order, &mut row.sort_key)?;
        if index == 0 {
            row.first_sort_value = value;
        }
    }
    Ok(row)
}

fn describe(rows: &[Row], order: Order) -> Partition {
    let (mut group_of, mut group_starts) = (Vec::new(), vec![0]);
    for (group, peers) in rows.chunk_by(|a, b| a.sort_key == b.sort_key).enumerate() {
        group_of.resize(group_of.len() + peers.len(), group);
        group_starts.push(group_of.len());
    }
    Partition { group_of, group_starts, values: rows.iter().map(|row| row.first_sort_value.clone()).collect(), order }
}

/// One function over one partition.
struct Computation<'a, 'p> {
    call: &'a WindowCall,
    partition: &'p Partition,
    frames: Frames<'a>,
    /// The arguments for each row, or `None` if the filter rejects the row.
    arguments: Vec<Option<Vec<Datum>>>,
}

impl<'a> Computation<'a, '_> {
    /// Returns the result for each row.
    async fn run(mut self, m: &mut Machine<'a>) -> Result<Vec<Datum>> {
        if self.call.call.function.kind == FunctionKind::Window {
            if let Some(name) = self.call.call.function.name.strip_suffix("_ignoring_nulls") {
                return self.ignoring_nulls(m, name);
            }
            return (0..self.partition.len()).map(|row| self.function(m, row)).collect();
        }
        let (call, ty) = (&self.call.call, &self.call.ty);
        let (mut running, mut added) = (Running::new(call)?, [0..0, 0..0, 0..0]);
        let mut results: Vec<Datum> = Vec::with_capacity(self.partition.len());
        for row in 0..self.partition.len() {
            let frame = self.frames.of(m, self.partition, row)?;
            if let Some(previous) = results.last().filter(|_| frame == added) {
                results.push(previous.clone());
                continue;
            }
            // A frame that has only grown at its end continues the previous aggregate.
            let mut missing = frame.clone();
            if frame[0].start == added[0].start
                && added[1..].iter().all(Range::is_empty)
                && frame[0].end >= added[0].end
            {
                missing[0].start = added[0].end.max(added[0].start);
            } else {
                running = Running::new(call)?;
            }
            for index in missing.into_iter().flatten() {
                m.step().await?;
                if let Some(arguments) = &self.arguments[index] {
                    running.add(m, call, arguments, ty)?;
                }
            }
            added = frame;
            results.push(running.finish(m, call, &[], ty).await?);
        }
        Ok(results)
    }

    fn argument(&self, row: usize, index: usize) -> Option<&Datum> {
        self.arguments.get(row)?.as_ref()?.get(index)
    }

    /// Returns an `integer` argument of `row`, which is `default` if the call omits it.
    fn count(&self, row: usize, index: usize, default: i64) -> Result<Option<i64>> {
        self.argument(row, index).map_or(Ok(Some(default)), Datum::get)
    }

    fn function(&mut self, m: &Machine<'_>, row: usize) -> Result<Datum> {
        let (peers, rows) = (self.partition.peers(row), self.partition.len());
        Ok(match self.call.call.function.name {
            "row_number" => Datum::Int8(row as i64 + 1),
            "rank" => Datum::Int8(peers.start as i64 + 1),
            "dense_rank" => Datum::Int8(self.partition.group_of[row] as i64 + 1),
            "percent_rank" => Datum::Float8(peers.start as f64 / (rows - 1).max(1) as f64),
            "cume_dist" => Datum::Float8(peers.end as f64 / rows as f64),
            "ntile" => self.ntile(row)?.into(),
            "lag" => self.shifted(row, -1)?,
            "lead" => self.shifted(row, 1)?,
            "last_value" => {
                let last = self.frames.of(m, self.partition, row)?.into_iter().flatten().next_back();
                last.and_then(|last| self.argument(last, 0)).cloned().into()
            }
            "first_value" | "nth_value" => {
                let Some(number) = self.count(row, 1, 1)? else { return Ok(Datum::Null) };
                let skipped = usize::try_from(number - 1).map_err(|_| {
                    Error::new(ErrorKind::InvalidNthValue, "argument of nth_value must be greater than zero")
                })?;
                let nth = self.frames.of(m, self.partition, row)?.into_iter().flatten().nth(skipped);
                nth.and_then(|nth| self.argument(nth, 0)).cloned().into()
            }
            other => return Err(Error::internal(format!("unknown window function {other}"))),
        })
    }

    /// Computes a function with IGNORE NULLS for each row.
    fn ignoring_nulls(&mut self, m: &Machine<'_>, name: &str) -> Result<Vec<Datum>> {
        let rows = 0..self.partition.len();
        let present: Vec<_> =
            rows.clone().filter(|row| self.argument(*row, 0).is_some_and(|it| !it.is_null())).collect();
        let rank = |row: usize| present.partition_point(|other| *other < row);
        let mut results = Vec::with_capacity(rows.len());
        for row in rows {
            let frame = self.frames.of(m, self.partition, row)?;
            let mut in_frame = frame.into_iter().flat_map(|part| rank(part.start)..rank(part.end));
            let count = self.count(row, 1, 1)?.and_then(|count| usize::try_from(count - 1).ok());
            let skipped = count.ok_or_else(|| Error::unsupported("IGNORE NULLS requires a positive offset"))?;
            let chosen = match name {
                "lag" => rank(row).checked_sub(skipped + 1),
                "lead" => Some(rank(row + 1) + skipped),
                "last_value" => in_frame.next_back(),
                _ => in_frame.nth(skipped),
            };
            let value = chosen.and_then(|chosen| self.argument(*present.get(chosen)?, 0));
            results.push(Datum::from(value.or(self.argument(row, 2)).cloned()));
        }
        Ok(results)
    }

    /// Returns the value of the row at a distance in `direction`, or the default if there is no such row.
    fn shifted(&self, row: usize, direction: i64) -> Result<Datum> {
        let Some(distance) = self.count(row, 1, 1)? else { return Ok(Datum::Null) };
        let other = usize::try_from(row as i64 + direction * distance).ok();
        Ok(other.and_then(|other| self.argument(other, 0)).or(self.argument(row, 2)).cloned().into())
    }

    /// The number of buckets comes from the first row in which it is not NULL, and the numbering starts there.
    fn ntile(&self, row: usize) -> Result<Option<i32>> {
        let first = (0..=row).find(|first| self.argument(*first, 0).is_some_and(|count| !count.is_null()));
        let Some(first) = first else { return Ok(None) };
        let buckets = self.count(first, 0, 1)?.and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
        let buckets = buckets
            .ok_or_else(|| Error::new(ErrorKind::InvalidNtile, "argument of ntile must be greater than zero"))?;
        let (size, larger, row) = (self.partition.len() / buckets, self.partition.len() % buckets, row - first);
        let bucket = if row < larger * (size + 1) { row / (size + 1) } else { (row - larger) / size };
        Ok(Some(bucket as i32 + 1))
    }
}
