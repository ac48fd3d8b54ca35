//! The session in which a subscription writes rows.
//!
//! Invariants:
//! - Its `session_replication_role` is `replica`, so ordinary triggers and foreign keys are off.
//! - Values pass through the text input of their types, as those of a client do.
//! - A change needs no privilege and ignores policies, but the code that it causes to run has only the privileges of
//!   the table's owner, unless the subscription has `run_as_owner`.

use super::worker::Worker;
use crate::jobs::internal;
use crate::session::SqlSession;
use crate::settings::Settings;
use crate::statement::StatementContext;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, SqlType, Value, Zone, text};
use atoll_ports::cluster::{TableLock, Transaction};
use atoll_ports::progress::{Command, Progress};
use atoll_ports::publisher::{Field, Tuple};
use atoll_ports::session::{Execution, ResultColumn, RowSink, Session as _};
use atoll_query::row::{self, BindOptions, Principal, RowPlan, TriggeredCopy};
use atoll_query::{object_names, rows};
use atoll_sql::syntax::tree::{Dml, Name, Statement};
use atoll_sql::syntax::{self, build};
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of plans. All are discarded when it is reached.
const MAX_PLANS: usize = 256;
/// Maximum number of times that a statement begins again because its table has changed.
const MAX_RESTARTS: u32 = 10;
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
        self.rows += 1;
        self.bytes += tuple_bytes(tuple);
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows >= MAX_BATCH_ROWS || self.bytes >= MAX_BATCH_BYTES
    }
}

/// Returns the memory that a row takes.
pub(super) fn tuple_bytes(tuple: &[Field]) -> usize {
    let size = |field: &Field| size_of::<Field>() + if let Field::Text(text) = field { text.len() } else { 0 };
    tuple.iter().map(size).sum()
}

/// Runs one transaction of a subscription. Dropping it rolls the transaction back.
pub(super) struct Writer {
    session: SqlSession,
    /// The plans, by their text.
    plans: HashMap<Arc<str>, Arc<RowPlan>>,
    /// The tables that the transaction has locked, each with the settings under which it is changed.
    locked: HashMap<RelationId, Arc<Settings>>,
}

impl Writer {
    /// Opens a session. Concurrent writers need different values of `relation`, which becomes their process ID.
    pub(super) fn new(worker: &Worker, relation: RelationId) -> Result<Writer> {
        let engine = worker.engine()?;
        let catalog = engine.cluster.catalog();
        let name = format!("subscription {}", worker.name);
        let session =
            SqlSession::internal_with(&engine, catalog.security().owner_of(worker.id), relation, &name, |settings| {
                settings.set_database(worker.subscription.database);
                if !worker.subscription.run_as_owner {
                    settings.isolate_owners();
                }
                // The slot advances after a commit, which therefore must be durable.
                settings.set("synchronous_commit", Some("on"))?;
                // This fails unless the owner is still a superuser.
                settings.set("session_replication_role", Some("replica"))
            })?;
        Ok(Writer { session, plans: HashMap::new(), locked: HashMap::new() })
    }

    /// Returns the open transaction, or begins one. Call it before any change: after a failover, a session may repeat a
    /// statement that has begun its transaction, and would commit it without the progress.
    pub(super) async fn transaction(&mut self) -> Result<Arc<dyn Transaction>> {
        Ok(self.session.begin_statement().await?.txn)
    }

    pub(super) async fn commit(mut self) -> Result<()> {
        self.session.sync(false).await
    }

    /// Runs INSERT, UPDATE or DELETE on a table or one of its partitions, and returns the number of changed rows.
    pub(super) async fn run(&mut self, table: RelationId, sql: &str, parameters: Vec<Field>) -> Result<u64> {
        let values = parameters.into_iter().map(parameter).collect::<Result<Vec<_>>>()?;
        let sql = Arc::<str>::from(sql);
        let mut restarts = 0;
        loop {
            match self.attempt(table, &sql, &values).await {
                Err(error) if error.is_before_any_effect() && restarts < MAX_RESTARTS => restarts += 1,
                result => return result,
            }
        }
    }

    /// Runs TRUNCATE, which fires the triggers of each table as its owner. `tables` has their names in SQL.
    pub(super) async fn truncate(&mut self, tables: &[&str]) -> Result<()> {
        let statement = parse(&format!("TRUNCATE {}", tables.join(", ")))?;
        internal::run_statement(&mut self.session, statement, &[]).await.map(drop)
    }

    /// Starts a COPY into a table, or into its partition `name`.
    pub(super) async fn copy(
        &mut self,
        table: RelationId,
        schema: &str,
        name: &str,
        columns: &[String],
    ) -> Result<RowCopy> {
        let sql = Arc::<str>::from(format!("COPY {schema}.{name} FROM STDIN"));
        let cx = self.begin_change(table, &sql).await?;
        let names: Vec<Name> = columns.iter().map(|name| Name::from(name.as_str())).collect();
        let plan = bind(&cx, table, &row::insert_statement(build::qualified_name(schema, name), &names))?;
        let stored = plan.targets.first().ok_or_else(replaced)?;
        let positions: Vec<usize> = columns.iter().filter_map(|name| stored.position_of(name)).collect();
        let mut columns = Vec::with_capacity(positions.len());
        for position in &positions {
            columns.push(object_names::input_column(&plan.definitions, cx.identity(), &stored.columns[*position])?);
        }
        let insert = row::authorize(&plan, Principal::Server)?;
        let sink = TriggeredCopy::new(cx.run_context(), insert, Principal::Server, &positions, None, &[]).await?;
        let oid = plan.accesses().first().map_or(table.0, |access| access.table.oid);
        let progress = cx.view.session.commands.start(Command::Copy { is_from: true, is_file: false }, oid);
        Ok(RowCopy { columns, sink: Box::new(sink), progress })
    }

    async fn attempt(&mut self, table: RelationId, sql: &Arc<str>, values: &[Value]) -> Result<u64> {
        let cx = self.begin_change(table, sql).await?;
        let plan = self.plan(&cx, table, sql)?;
        let parameters = plan.parameters(values, &plan.parameter_types, cx.view.transaction_start)?;
        let plan = row::authorize(&plan, Principal::Server)?;
        match cx.execute(plan, parameters).await? {
            Execution::Done { rows, .. } => Ok(rows.unwrap_or_default()),
            _ => Err(Error::internal("replicated change has an unexpected result")),
        }
    }

    /// Begins a statement, and returns the context in which it changes a table. The table is locked before its owner is
    /// read, so that a later owner cannot add code to it.
    async fn begin_change(&mut self, table: RelationId, sql: &Arc<str>) -> Result<StatementContext> {
        let mut restarts = 0;
        loop {
            let cx = self.session.begin_next_statement(sql).await?;
            if let Some(settings) = self.locked.get(&table) {
                return Ok(cx.with_settings(settings.clone()));
            }
            let stored = cx.catalog().tables().get(&table).cloned().ok_or_else(replaced)?;
            match cx.txn.lock_table(&stored, TableLock::Write).await {
                Ok(()) => {
                    let cx = self.session.begin_statement().await?.for_table(table);
                    self.locked.insert(table, cx.settings().clone());
                    return Ok(cx);
                }
                Err(error) if error.is_before_any_effect() && restarts < MAX_RESTARTS => restarts += 1,
                Err(error) => return Err(error),
            }
        }
    }

    fn plan(&mut self, cx: &StatementContext, table: RelationId, sql: &Arc<str>) -> Result<Arc<RowPlan>> {
        if let Some(plan) = self.plans.get(sql).filter(|plan| plan.is_valid_for(&cx.catalog(), cx.identity())) {
            return Ok(plan.clone());
        }
        let Statement::Dml(statement) = parse(sql)? else { return Err(Error::internal("statement is not a change")) };
        let plan = bind(cx, table, &statement)?;
        if self.plans.len() >= MAX_PLANS {
            self.plans.clear();
        }
        self.plans.insert(sql.clone(), plan.clone());
        Ok(plan)
    }
}

fn parse(sql: &str) -> Result<Statement> {
    Ok(syntax::parse(sql)?.pop().ok_or_else(|| Error::internal("generated statement is empty"))?.statement)
}

/// Binds a change, and checks that its name still refers to `table`.
fn bind(cx: &StatementContext, table: RelationId, statement: &Dml) -> Result<Arc<RowPlan>> {
    let options = BindOptions { is_replicated: true, built_ins_only: true, ..BindOptions::default() };
    let plan = cx.bind(statement, options).map_err(Error::without_position)?;
    if matches!(plan.targets.as_slice(), [target] if target.id == table) { Ok(plan) } else { Err(replaced()) }
}

fn replaced() -> Error {
    Error::new(ErrorKind::SerializationFailure, "table was dropped or replaced concurrently")
}

/// A running COPY.
pub(super) struct RowCopy {
    columns: Vec<ResultColumn>,
    sink: Box<dyn RowSink>,
    progress: Progress,
}

impl RowCopy {
    pub(super) async fn push(&mut self, tuples: Vec<Tuple>) -> Result<()> {
        let RowCopy { columns, sink, progress } = self;
        let mut stored = Vec::with_capacity(tuples.len());
        for tuple in tuples {
            stored.push(stored_row(tuple, columns)?);
        }
        let schema = rows::schema_of(columns.iter().map(|column| (column.name.as_str(), &column.ty)));
        let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
        let batch = rows::to_batch(&schema, &types, &stored)?;
        sink.push(batch).await?;
        progress.update(|state| sink.report(state));
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<()> {
        self.sink.finish().await.map(drop)
    }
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
        return Err(Error::new(ErrorKind::ProtocolViolation, "replicated row has the wrong number of columns"));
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
