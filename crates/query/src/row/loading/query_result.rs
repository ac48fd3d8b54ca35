//! The result of a query that fills a table, as for `CREATE TABLE AS` or a refresh.
//!
//! The result is complete before its first row is written, because its size decides the table's layout, and a view is
//! locked only for the write. If the batch executor computes the whole query, the result stays in its arrays until then.
//!
//! Invariant: the stored rows do not depend on the executor.

use super::bulk::BulkInsert;
use super::conversion::Conversion;
use crate::lower::PartColumn;
use crate::read::{self, ArrowBatches};
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::buffers::change::{max_chunk_bytes, row_bytes};
use crate::row::execution::batch::{Parts, WholeQuery};
use crate::row::execution::progress::{QueryProgress, count};
use crate::row::execution::query::{begin_command, read_rows, with_parts};
use crate::row::state::context::RunContext;
use crate::row_spool::{DatumRows, RowSpool};
use crate::rows;
use arrow::array::{ArrayRef, RecordBatch};
use atoll_model::{Result, Row, SqlType, Value};
use atoll_ports::progress::Progress;
use atoll_ports::scheduler::{self, BulkThread};
use atoll_ports::spool::{IntoIter, Spool};
use atoll_ports::task::join_error;
use atoll_sql::algebra::OutputColumn;
use atoll_sql::types::{Datum, Settings};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use std::sync::Arc;

/// The most rows that are converted and written at a time.
const CHUNK_ROWS: usize = 4096;

/// The stored size of a value, without the contents of a long one.
const VALUE_BYTES: usize = 8;

/// All rows of a query. They need not fit in memory.
pub struct QueryResult {
    contents: Contents,
    row_count: u64,
    stored_bytes: u64,
}

enum Contents {
    Rows(RowSpool),
    Batches(Spool<ArrowBatches>, Box<Decoder>),
}

/// Reads the arrays of a part.
struct Decoder {
    columns: Vec<PartColumn>,
    settings: Settings,
}

impl QueryResult {
    /// Returns a result without rows.
    pub fn empty() -> QueryResult {
        QueryResult::of_rows(RowSpool::default())
    }

    /// Runs a query that neither writes nor locks.
    ///
    /// # Errors
    /// Those of the query and of spill files.
    pub fn compute<'a>(
        plan: AuthorizedPlan<'a>,
        cx: &'a RunContext,
        parameters: &'a [Datum],
    ) -> BoxFuture<'a, Result<QueryResult>> {
        let plan = plan.as_arc();
        Box::pin(async move {
            let (route, past) = begin_command(plan, cx, parameters).await?;
            let cx = past.as_ref().unwrap_or(cx);
            let run = move |program, parts| QueryResult::read(plan, program, cx, parameters, parts).boxed();
            let reading = QueryProgress::start(plan, &route.program, cx);
            count(reading.as_deref(), with_parts(plan, route, cx, parameters, run).boxed()).await
        })
    }

    async fn read(
        plan: &RowPlan,
        program: Arc<Program>,
        cx: &RunContext,
        parameters: &[Datum],
        mut parts: Parts,
    ) -> Result<QueryResult> {
        let Some(WholeQuery { mut batches, columns, settings }) = parts.start_whole_query(&program, cx) else {
            return read_rows(plan, program, cx, parameters, parts, None).await.map(QueryResult::of_rows);
        };
        let mut spool = Spool::<ArrowBatches>::default();
        let mut row_count = 0;
        let mut stored_bytes = 0;
        while let Some(batch) = batches.try_next().await? {
            let bytes = read::batch_bytes(&batch);
            row_count += batch.num_rows() as u64;
            // An array already has about half of the fixed size of each value.
            stored_bytes += (bytes + batch.num_rows() * columns.len() * VALUE_BYTES / 2) as u64;
            let slice_rows = (max_chunk_bytes() * batch.num_rows() / bytes.max(1)).clamp(1, CHUNK_ROWS);
            for offset in (0..batch.num_rows()).step_by(slice_rows) {
                spool.push(batch.slice(offset, slice_rows.min(batch.num_rows() - offset)), cx)?;
            }
            cx.interrupt.check()?;
            scheduler::yield_now().await;
        }
        let contents = Contents::Batches(spool, Box::new(Decoder { columns, settings }));
        Ok(QueryResult { contents, row_count, stored_bytes })
    }

    fn of_rows(rows: RowSpool) -> QueryResult {
        // The rows in memory stand for the others.
        let sample = rows.head();
        let sizes = sample.iter().flatten().map(|value| value.memory_size() - size_of::<Datum>() + VALUE_BYTES);
        let bytes = sizes.sum::<usize>() as u128 * rows.len() as u128 / sample.len().max(1) as u128;
        let stored_bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        QueryResult { row_count: rows.len() as u64, stored_bytes, contents: Contents::Rows(rows) }
    }

    /// Returns the number of rows.
    pub fn row_count(&self) -> u64 {
        self.row_count
    }

    /// Returns the approximate size that the rows will have in a table.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Converts the rows, which have these `columns`, and writes them.
    ///
    /// # Errors
    /// Any error from a conversion, a spill file, constraint checks or writing.
    pub fn write<'a>(
        self,
        columns: &'a [OutputColumn],
        settings: Settings,
        insert: &'a mut BulkInsert,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (table, positions) = insert.target();
            let mut conversions = Vec::with_capacity(columns.len());
            for (column, position) in columns.iter().zip(positions) {
                conversions.push(Conversion::new(&column.ty, table, *position)?);
            }
            let converter = Converter { conversions, width: table.columns.len(), settings };
            let (has_spilled, input) = match self.contents {
                Contents::Rows(rows) => (rows.has_spilled(), Input::Rows(rows.into_iter())),
                Contents::Batches(spool, decoder) => (spool.has_spilled(), Input::Batches(spool.into_iter(), decoder)),
            };
            let mut reader = ChunkReader { input, converter };
            let mut chunk = reader.next_chunk()?;
            while !chunk.is_empty() {
                progress.add_rows(chunk.len() as u64);
                if !has_spilled {
                    insert.write_chunk(chunk).await?;
                    chunk = reader.next_chunk()?;
                    continue;
                }
                // Read and convert the next rows while these are being written.
                let reading = BulkThread::spawn(move || (reader.next_chunk(), reader));
                insert.write_chunk(chunk).await?;
                let (next, returned) = reading.await.map_err(join_error)?;
                chunk = next?;
                reader = returned;
                scheduler::yield_now().await;
            }
            Ok(())
        })
    }
}

enum Input {
    Rows(IntoIter<DatumRows>),
    Batches(IntoIter<ArrowBatches>, Box<Decoder>),
}

/// Reads a result as rows with all columns of the table.
struct ChunkReader {
    input: Input,
    converter: Converter,
}

impl ChunkReader {
    /// Returns no rows only at the end.
    fn next_chunk(&mut self) -> Result<Vec<Row>> {
        let max_bytes = max_chunk_bytes();
        let mut chunk = Vec::new();
        let mut bytes = 0;
        match &mut self.input {
            Input::Rows(rows) => {
                while chunk.len() < CHUNK_ROWS
                    && bytes < max_bytes
                    && let Some(values) = rows.next().transpose()?
                {
                    let row = self.converter.convert_row(values)?;
                    bytes += row_bytes(&row);
                    chunk.push(row);
                }
            }
            Input::Batches(batches, decoder) => {
                // The next batch may be a whole chunk.
                while chunk.len() < CHUNK_ROWS / 4
                    && bytes < max_bytes / 4
                    && let Some(batch) = batches.next().transpose()?
                {
                    bytes += read::batch_bytes(&batch);
                    chunk.append(&mut self.converter.convert_batch(&batch, decoder)?);
                }
            }
        }
        Ok(chunk)
    }
}

struct Converter {
    /// One for each column of the result.
    conversions: Vec<Conversion>,
    /// The number of the table's columns.
    width: usize,
    settings: Settings,
}

impl Converter {
    fn convert_row(&self, values: Vec<Datum>) -> Result<Row> {
        let mut row = vec![Value::Null; self.width];
        for (value, conversion) in values.into_iter().zip(&self.conversions) {
            row[conversion.position] = conversion.apply(value, &self.settings)?;
        }
        Ok(row)
    }

    fn convert_batch(&self, batch: &RecordBatch, decoder: &Decoder) -> Result<Vec<Row>> {
        let mut stored: Vec<Option<(&ArrayRef, &SqlType)>> = vec![None; self.width];
        let mut others = Vec::new();
        for (column, conversion) in decoder.columns.iter().zip(&self.conversions) {
            match conversion.stored_type_of(column) {
                Some(ty) => stored[conversion.position] = Some((batch.column(column.arrays[0]), ty)),
                None => others.push((column, conversion)),
            }
        }
        let mut converted = rows::from_columns(stored.into_iter(), batch.num_rows())?;
        for (column, conversion) in others {
            let values =
                column.codec.decode(&mut column.arrays.iter().map(|at| batch.column(*at)), &decoder.settings)?;
            for (row, value) in converted.iter_mut().zip(values) {
                row[conversion.position] = conversion.apply(value, &self.settings)?;
            }
        }
        Ok(converted)
    }
}
