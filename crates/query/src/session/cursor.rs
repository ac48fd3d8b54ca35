//! Cursors: DECLARE, FETCH and CLOSE.
//!
//! Invariant: a cursor sees the database as of its declaration. As long as only FETCH follows, rows are streamed from
//! the query. Any other statement may write or take a newer snapshot, so the remaining rows are first materialized, up
//! to a size limit.

use super::bound::{self, Bound, Kind};
use super::{SqlSession, transaction};
use crate::pg::parse::Statement;
use crate::syntax::fold;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use atoll_ports::session::{BatchStream, Execution, ResultColumn};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::sql::sqlparser::ast::{
    Declare, DeclareType, FetchDirection, Ident, Statement as Ast, Value as Literal, ValueWithSpan,
};
use futures::{StreamExt, TryStreamExt};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Maximum number of open cursors in one session.
const MAX_CURSORS: usize = 256;

/// Maximum bytes that one cursor may materialize when other statements run.
const MAX_MATERIALIZED_BYTES: usize = 256 << 20;

/// A session's cursors, by name.
pub(crate) type Cursors = HashMap<String, Cursor>;

/// An open cursor.
pub(crate) struct Cursor {
    /// The text of the DECLARE statement.
    pub(super) sql: Arc<str>,
    /// The declaration time in microseconds since the Unix epoch.
    pub(super) declared_at: i64,
    /// True for a BINARY cursor, whose values are sent in binary format.
    pub(super) binary: bool,
    columns: Vec<ResultColumn>,
    schema: SchemaRef,
    /// Rows that were read but not yet fetched.
    buffered: VecDeque<RecordBatch>,
    /// The stream of unread rows, or `None` if it is exhausted.
    unread: Option<BatchStream>,
    /// True for WITH HOLD, which lets the cursor outlive its transaction.
    pub(super) hold: bool,
    /// True once the declaring transaction has committed.
    is_committed: bool,
    /// The number of savepoints that existed when the cursor was declared. Rolling back to one of them closes the
    /// cursor.
    savepoint_depth: usize,
    /// True if the query locks its rows as they are fetched, and has read them all once it has produced one.
    locks_lazily: bool,
    /// True once the query has produced a row.
    has_started: bool,
}

impl Cursor {
    /// Returns the cursor's result columns.
    pub(super) fn columns(&self) -> &[ResultColumn] {
        &self.columns
    }

    /// Returns up to `count` further rows.
    async fn fetch(&mut self, mut count: usize) -> Result<Vec<RecordBatch>> {
        let mut out = vec![];
        while count > 0 {
            let batch = match self.buffered.pop_front() {
                Some(batch) => batch,
                None => match self.next().await? {
                    Some(batch) => batch,
                    None => break,
                },
            };
            let taken = batch.num_rows().min(count);
            count -= taken;
            if taken < batch.num_rows() {
                self.buffered.push_front(batch.slice(taken, batch.num_rows() - taken));
            }
            out.push(batch.slice(0, taken));
        }
        Ok(out)
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let Some(unread) = &mut self.unread else { return Ok(None) };
        let batch = unread.try_next().await?;
        self.has_started = true;
        if batch.is_none() {
            self.unread = None;
        }
        Ok(batch)
    }

    /// Reads all remaining rows into memory, so that later changes are not visible.
    async fn materialize(&mut self) -> Result<()> {
        let mut bytes: usize = self.buffered.iter().map(RecordBatch::get_array_memory_size).sum();
        while !(self.locks_lazily && self.has_started)
            && let Some(batch) = self.next().await?
        {
            bytes += batch.get_array_memory_size();
            if bytes > MAX_MATERIALIZED_BYTES {
                return Err(Error::new(
                    ErrorKind::ProgramLimit,
                    "cannot run another statement while a cursor has too many unfetched rows",
                )
                .hint("Fetch the cursor's rows first, or read and write in different sessions."));
            }
            self.buffered.push_back(batch);
        }
        Ok(())
    }
}

fn undefined_cursor(name: &str) -> Error {
    Error::new(ErrorKind::InvalidCursorName, format!("cursor \"{name}\" does not exist"))
}

impl SqlSession {
    pub(super) async fn declare(
        &mut self,
        declares: &[Declare],
        declaration: &Bound,
        sql: &Arc<str>,
        params: &[Value],
    ) -> Result<Execution> {
        let [
            Declare {
                names,
                declare_type: Some(DeclareType::Cursor),
                binary,
                scroll,
                hold,
                for_query: Some(query),
                ..
            },
        ] = declares
        else {
            return Err(Error::new(ErrorKind::Syntax, "DECLARE must specify exactly one cursor and a query"));
        };
        let hold = *hold == Some(true);
        if !hold && !self.is_in_block() {
            return Err(Error::new(
                ErrorKind::NoActiveTransaction,
                "DECLARE CURSOR can only be used in transaction blocks",
            ));
        }
        if *scroll == Some(true) {
            return Err(Error::unsupported("SCROLL cursors are not supported")
                .hint("Run the query again, or buffer the rows in the client."));
        }
        let name = names.first().map(fold).unwrap_or_default();
        if self.cursors.contains_key(&name) {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already exists")));
        }
        if self.cursors.len() >= MAX_CURSORS {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("session cannot have more than {MAX_CURSORS} cursors"),
            ));
        }
        self.materialize_cursors().await?;
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        self.authorize(declaration, txn.catalog())?;
        let tree = Arc::new(Statement::Sql(Box::new(Ast::Query(query.clone()))));
        let declared: Vec<Option<SqlType>> = declaration.param_types.iter().cloned().map(Some).collect();
        let text = crate::pg::parse::inner_statement(sql).unwrap_or_else(|| query.to_string());
        let prepared = self.bind(text.into(), tree, &declared).await?;
        let bound = prepared
            .plan
            .clone()
            .downcast::<Bound>()
            .map_err(|_| Error::internal("statement was prepared by a different engine"))?;
        self.authorize(&bound, txn.catalog())?;
        let (execution, locks_lazily) = match &bound.kind {
            Kind::Rows(plan) => {
                let (columns, stream) =
                    (prepared.columns.clone(), self.open_row_cursor(&txn, plan, &prepared, params).await?);
                (
                    Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag: "SELECT" },
                    !hold && plan.reads_before_locking(),
                )
            }
            _ => (self.query(&txn, &bound, &prepared, params.to_vec()).await?, false),
        };
        let (schema, stream) = match execution {
            Execution::Batches { schema, stream, .. } => (schema, stream),
            Execution::Rows { columns, rows, .. } => {
                let types: Vec<_> = columns.iter().map(|c| c.ty.clone()).collect();
                let schema = crate::rows::schema_of(columns.iter().map(|c| (c.name.as_str(), &c.ty)));
                let batch = crate::rows::to_batch(&schema, &types, &rows)?;
                (schema, futures::stream::iter([Ok(batch)]).boxed())
            }
            _ => return Err(Error::internal("cursor query did not return a result set")),
        };
        let columns = match bound.kind {
            Kind::Rows(_) => prepared.columns.clone(),
            _ => bound::columns_of(&schema)?,
        };
        let savepoint_depth = self.current.savepoints();
        let (sql, declared_at, binary) = (sql.clone(), crate::clock::now(), *binary == Some(true));
        let cursor = Cursor {
            sql,
            declared_at,
            binary,
            columns,
            schema,
            buffered: VecDeque::new(),
            unread: Some(stream),
            hold,
            is_committed: false,
            savepoint_depth,
            locks_lazily,
            has_started: false,
        };
        self.cursors.insert(name, cursor);
        if hold && !self.current.is_explicit() {
            // The cursor's transaction ends with this statement.
            self.materialize_cursors().await?;
        }
        Ok(Execution::Done { tag: "DECLARE CURSOR", rows: None })
    }

    pub(super) async fn fetch(&mut self, name: &Ident, direction: &FetchDirection) -> Result<Execution> {
        let name = fold(name);
        let cursor = self.cursors.get_mut(&name).ok_or_else(|| undefined_cursor(&name))?;
        let count = match direction {
            FetchDirection::Next | FetchDirection::Forward { limit: None } => 1,
            FetchDirection::All | FetchDirection::ForwardAll => usize::MAX,
            FetchDirection::Count { limit } | FetchDirection::Forward { limit: Some(limit) } => parse_row_count(limit)?,
            FetchDirection::Relative { limit } if parse_row_count(limit)? == 1 => 1,
            _ => {
                return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
                    .hint("All cursors in Atoll are NO SCROLL."));
            }
        };
        let columns = cursor.columns.clone();
        let schema = cursor.schema.clone();
        let stream = if count == usize::MAX {
            let buffered: Vec<Result<RecordBatch>> = cursor.buffered.drain(..).map(Ok).collect();
            let buffered = futures::stream::iter(buffered);
            match cursor.unread.take() {
                Some(unread) => buffered.chain(unread).boxed(),
                None => buffered.boxed(),
            }
        } else {
            futures::stream::iter(cursor.fetch(count).await?.into_iter().map(Ok)).boxed()
        };
        Ok(Execution::Batches { columns, schema, stream: self.make_cancellable(stream), tag: "FETCH" })
    }

    /// Executes CLOSE. `None` closes all cursors.
    pub(super) fn close(&mut self, name: Option<&Ident>) -> Result<Execution> {
        match name.map(fold) {
            None => self.cursors.clear(),
            Some(name) => {
                self.cursors.remove(&name).ok_or_else(|| undefined_cursor(&name))?;
            }
        }
        Ok(Execution::Done { tag: if name.is_none() { "CLOSE CURSOR ALL" } else { "CLOSE CURSOR" }, rows: None })
    }

    /// Returns the columns of a FETCH, for clients that describe it before executing it.
    pub(super) fn cursor_columns(&self, name: &Ident) -> Vec<ResultColumn> {
        self.cursors.get(&fold(name)).map(|c| c.columns.clone()).unwrap_or_default()
    }

    /// Materializes all open cursors, so that later statements cannot affect them.
    pub(super) async fn materialize_cursors(&mut self) -> Result<()> {
        for cursor in self.cursors.values_mut().filter(|c| c.unread.is_some()) {
            cursor.materialize().await?;
        }
        Ok(())
    }

    /// Closes cursors at the end of a transaction. Cursors declared WITH HOLD survive a commit.
    pub(super) fn end_cursors(&mut self, committed: bool) {
        self.cursors.retain(|_, c| c.is_committed || (committed && c.hold));
        for cursor in self.cursors.values_mut() {
            cursor.is_committed = true;
        }
    }

    /// Closes the cursors that were declared after the savepoint with the given index.
    pub(super) fn end_cursors_since(&mut self, savepoint_index: usize) {
        self.cursors.retain(|_, c| c.is_committed || c.savepoint_depth <= savepoint_index);
    }

    /// Returns an error if the current transaction has failed.
    pub(super) fn check_not_failed(&self) -> Result<()> {
        if self.current.is_failed() { Err(transaction::failed()) } else { Ok(()) }
    }
}

fn parse_row_count(value: &ValueWithSpan) -> Result<usize> {
    match &value.value {
        Literal::Number(n, _) => n
            .parse()
            .map_err(|_| Error::new(ErrorKind::NumericOutOfRange, format!("row count \"{n}\" is out of range"))),
        other => Err(Error::new(ErrorKind::Syntax, format!("invalid row count: {other}"))),
    }
}
