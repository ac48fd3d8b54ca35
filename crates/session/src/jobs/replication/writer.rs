//! The session in which a subscription writes rows.
//!
//! Invariants:
//! - Its `session_replication_role` is `replica`, so ordinary triggers and foreign keys are off.
//! - Values pass through the text input of their types, as those of a client do.

use super::worker::Worker;
use crate::jobs::internal;
use crate::session::{SqlSession, generated};
use atoll_model::{Error, RelationId, Result, Row, SqlType, Value, Zone, text};
use atoll_ports::cluster::Transaction;
use atoll_ports::publisher::{Field, Tuple};
use atoll_ports::session::{CopyIn, Execution, Prepared, ResultColumn, Session as _};
use atoll_query::rows;
use atoll_sql::syntax::{self, quote_identifier};
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of prepared statements. All are discarded when it is reached.
const MAX_STATEMENTS: usize = 256;
/// The number of rows or changes, and their size, at which a batch is written.
const MAX_BATCH_ROWS: usize = 4096;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The size of the rows that wait to be written.
#[derive(Default)]
pub(super) struct BatchSize {
    rows: usize,
    bytes: usize,
}

impl BatchSize {
    pub(super) fn add(&mut self, tuple: &[Field]) {
        let size = |field: &Field| size_of::<Field>() + if let Field::Text(text) = field { text.len() } else { 0 };
        self.rows += 1;
        self.bytes += tuple.iter().map(size).sum::<usize>();
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows >= MAX_BATCH_ROWS || self.bytes >= MAX_BATCH_BYTES
    }
}

/// Runs a subscription's transactions. Dropping it rolls back the open one.
pub(super) struct Writer {
    session: SqlSession,
    statements: HashMap<String, Arc<Prepared>>,
}

impl Writer {
    /// Opens a session. Concurrent writers need different values of `relation`, which becomes their process ID.
    pub(super) fn new(worker: &Worker, relation: RelationId) -> Result<Writer> {
        let engine = worker.engine()?;
        let (catalog, name) = (engine.cluster.catalog(), format!("subscription {}", worker.name));
        let session =
            SqlSession::internal_with(&engine, catalog.security().owner_of(worker.id), relation, &name, |settings| {
                settings.set_database(worker.subscription.database);
                // The slot advances after a commit, which therefore must be durable.
                settings.set("synchronous_commit", Some("on"))?;
                // This fails unless the owner is still a superuser.
                settings.set("session_replication_role", Some("replica"))
            })?;
        Ok(Writer { session, statements: HashMap::new() })
    }

    /// Returns the open transaction, or begins one. Call it before [`Writer::run`]: after a failover, a session may
    /// repeat a statement that has begun its transaction, and would commit it without the progress.
    pub(super) async fn transaction(&mut self) -> Result<Arc<dyn Transaction>> {
        Ok(self.session.begin_statement().await?.txn)
    }

    pub(super) async fn commit(&mut self) -> Result<()> {
        self.session.sync(false).await
    }

    /// Runs a statement, and returns the number of rows that it has changed or returned.
    pub(super) async fn run(&mut self, sql: &str, parameters: Vec<Field>) -> Result<u64> {
        let values = parameters.into_iter().map(parameter).collect::<Result<Vec<_>>>()?;
        let prepared = self.prepare(sql).await?;
        Ok(internal::execute(&mut self.session, &prepared, values).await?.count)
    }

    /// Starts a COPY into a table.
    pub(super) async fn copy(&mut self, table: &str, columns: &[String]) -> Result<RowCopy> {
        let sql = format!("COPY {table} ({}) FROM STDIN", columns.join(", "));
        let prepared = self.prepare(&sql).await?;
        match self.session.execute(&prepared, vec![]).await? {
            Execution::CopyIn(copy) => Ok(RowCopy(copy)),
            _ => Err(Error::internal("COPY has an unexpected result")),
        }
    }

    async fn prepare(&mut self, sql: &str) -> Result<Arc<Prepared>> {
        if let Some(prepared) = self.statements.get(sql) {
            return Ok(prepared.clone());
        }
        let parsed = syntax::parse(sql)?.pop().ok_or_else(|| Error::internal("generated statement is empty"))?;
        let prepared = self.session.prepare(generated(parsed.statement), &[]).await?;
        if self.statements.len() >= MAX_STATEMENTS {
            self.statements.clear();
        }
        self.statements.insert(sql.to_owned(), prepared.clone());
        Ok(prepared)
    }
}

/// A running COPY.
pub(super) struct RowCopy(Box<CopyIn>);

impl RowCopy {
    pub(super) async fn push(&mut self, tuples: Vec<Tuple>) -> Result<()> {
        let CopyIn { columns, schema, sink, progress, .. } = &mut *self.0;
        let mut stored = Vec::with_capacity(tuples.len());
        for tuple in tuples {
            stored.push(stored_row(tuple, columns)?);
        }
        let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
        let batch = rows::to_batch(schema, &types, &stored)?;
        sink.push(batch).await?;
        progress.update(|state| sink.report(state));
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<()> {
        let CopyIn { sink, .. } = *self.0;
        sink.finish().await.map(drop)
    }
}

/// Returns the name of a table in SQL.
pub(super) fn quoted_table(schema: &str, name: &str) -> String {
    format!("{}.{}", quote_identifier(schema), quote_identifier(name))
}

/// Returns the names of columns in SQL.
pub(super) fn quoted_columns(columns: &[String]) -> Vec<String> {
    columns.iter().map(|name| quote_identifier(name).into_owned()).collect()
}

fn text_of(field: Field) -> Result<Option<String>> {
    match field {
        Field::Null => Ok(None),
        Field::Text(text) => Ok(Some(text)),
        Field::Unchanged => Err(Error::unsupported("the publisher has omitted a large value that the change needs")
            .hint("Set the table's REPLICA IDENTITY to FULL on the publisher, and subscribe again.")),
    }
}

fn parameter(field: Field) -> Result<Value> {
    Ok(text_of(field)?.map_or(Value::Null, Value::Text))
}

fn stored_row(tuple: Tuple, columns: &[ResultColumn]) -> Result<Row> {
    if tuple.len() != columns.len() {
        return Err(Error::internal("replicated row has the wrong number of columns"));
    }
    let stored = |(field, column): (Field, &ResultColumn)| -> Result<Value> {
        let value = match (text_of(field)?, &column.codec) {
            (None, _) => Ok(Value::Null),
            (Some(input), Some(codec)) => codec.to_stored(&input, &column.ty, &Zone::UTC),
            (Some(input), None) => text::parse(&column.ty, &input),
        };
        value.map_err(|error| error.context(format!("column \"{}\"", column.name)))
    };
    tuple.into_iter().zip(columns).map(stored).collect()
}
