//! COPY FROM with WHERE or DEFAULT, or into a table with triggers, disabled foreign keys or a default that depends on
//! the order of the rows. It runs as `INSERT … SELECT` over the copied rows.
//!
//! Invariant: if the table has statement or AFTER triggers, all rows form one statement.

use crate::access::TransitionTable;
use crate::object_names::{self, ObjectNames};
use crate::row::authorized::{AuthorizedPlan, Principal, authorize};
use crate::row::bound::effects;
use crate::row::bound::plan::{BindOptions, RowPlan};
use crate::row::bound::rules::insert_of;
use crate::row::execution::attempts;
use crate::row::routing::route::{self, Purpose};
use crate::row::state::context::RunContext;
use crate::row_spool::RowSpool;
use crate::{rows, schema};
use arrow::array::RecordBatch;
use atoll_macros::dyn_async;
use atoll_model::{Column, Error, Result, SqlType, Table, TriggerEvent, TriggerTiming, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::progress::ProgressState;
use atoll_ports::session::RowSink;
use atoll_sql::algebra;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::{build, tree};
use atoll_sql::types::Datum;
use std::sync::Arc;

const INPUT: &str = "copied";

/// Inserts the rows of COPY FROM through the row executor.
pub struct TriggeredCopy {
    cx: RunContext,
    plan: Arc<RowPlan>,
    table: Arc<Table>,
    input: Arc<algebra::Table>,
    /// The stored form of each column of `input`, apart from the default markers at its end.
    columns: Vec<Column>,
    is_one_statement: bool,
    rows: RowSpool,
    count: u64,
    /// The number of rows that were not inserted, if there is a WHERE clause.
    excluded: Option<u64>,
}

impl TriggeredCopy {
    /// Returns true if [`BulkInsert`](crate::row::BulkInsert) cannot take the place of an INSERT into this table, for
    /// rows that have the columns at `positions`.
    pub fn is_needed(insert: &RowPlan, table: &Table, positions: &[usize]) -> bool {
        let is_given = |name: &str| positions.iter().any(|position| table.columns[*position].name.as_str() == name);
        // A bulk insert evaluates one default for many rows before the next default, and before it writes any of them.
        let needs_row_order = insert_of(insert).is_ok_and(|(modify, defaults)| {
            let mut columns = modify.table.columns.iter().zip(defaults);
            columns.any(|(column, default)| !is_given(column.name.as_str()) && effects::needs_row_order(default))
        });
        needs_row_order || !insert.summary.triggered.is_empty() || insert.summary.rules.skips_foreign_keys(table.id)
    }

    /// Returns true if a column of an INSERT's target has a default, which may be that of its domain.
    pub fn has_default(insert: &RowPlan, name: &str) -> bool {
        let mut columns = insert.accesses().first().into_iter().flat_map(|access| &access.table.columns);
        columns.find(|column| column.name == name).is_some_and(|column| {
            column.default.is_some() || column.ty.domain().is_some_and(|domain| domain.default.is_some())
        })
    }

    /// Locks the target of an INSERT, for rows that have the columns at `positions`, and then a default
    /// marker for each of their indexes in `defaulted`.
    ///
    /// # Errors
    /// Those of locking the table, and of binding `filter`, and checking it for `principal`.
    pub async fn new(
        cx: RunContext,
        insert: AuthorizedPlan<'_>,
        principal: Principal<'_>,
        positions: &[usize],
        filter: Option<&tree::Expr>,
        defaulted: &[usize],
    ) -> Result<Self> {
        let missing = || Error::internal("COPY FROM has no target");
        let table = insert.targets.first().ok_or_else(missing)?;
        cx.txn.lock_table(table, TableLock::Write).await?;
        // The statement may name a single fragment of the table.
        let target = &insert.accesses().first().ok_or_else(missing)?.table;
        let columns: Vec<Column> = positions.iter().map(|position| table.columns[*position].clone()).collect();
        let names = || columns.iter().map(|column| column.name.as_str());
        let typed = names().filter_map(|name| target.column_index(name)).map(|index| target.columns[index].clone());
        let markers = defaulted.iter().map(|index| algebra::Column {
            name: format!("default marker {index}").into(),
            ty: TypeId::BOOL.into(),
            not_null: true,
            default: None,
            collation: None,
        });
        // A column is NULL where it has the marker, and constraints have yet to be checked.
        let typed = typed.map(|column| algebra::Column { not_null: false, ..column });
        let input = schema::transition_table(INPUT, typed.chain(markers).collect());

        let source = build::select([build::star()], build::table(build::name(INPUT)), None);
        let statement = build::insert(build::qualified_name(&target.schema, &target.name), names(), source);
        let statement = tree::Insert { overriding: Some(tree::Overriding::SystemValue), ..statement };
        let transition_tables = &[TransitionTable { table: input.clone(), rows: Arc::default() }];
        let options = BindOptions { transition_tables, is_replicated: insert.is_replicated, ..BindOptions::default() };
        let definitions = &insert.definitions;
        let identity = &insert.identity;
        let plan = RowPlan::new(definitions, identity, options, &|context, _| {
            context.copy_from(&statement, filter, defaulted)
        })
        .map(Arc::new)
        .map_err(Error::without_position)?;
        // Unlike `insert`, this statement may read columns.
        authorize(&plan, principal)?;

        let mut triggers = insert.summary.rules.triggers(table.id).filter(|t| t.events.contains(&TriggerEvent::Insert));
        let is_one_statement = triggers.any(|trigger| !trigger.for_each_row || trigger.timing == TriggerTiming::After);
        let rows = RowSpool::default();
        if !is_one_statement {
            cx.txn.postpone_self_references(table);
        }
        let table = table.clone();
        let excluded = filter.map(|_| 0);
        Ok(TriggeredCopy { cx, plan, table, input, columns, is_one_statement, rows, count: 0, excluded })
    }

    async fn insert(&mut self) -> Result<()> {
        let given = self.rows.len() as u64;
        let rows = Arc::new(std::mem::take(&mut self.rows));
        self.cx.transition_tables = vec![TransitionTable { table: self.input.clone(), rows }];
        let route = route::begin_operators(&self.plan, &self.cx, &[], Purpose::Command).await?;
        let inserted = attempts::run(&self.plan, route, &self.cx, &[]).await?.count;
        self.count += inserted;
        self.excluded = self.excluded.map(|earlier| earlier + given.saturating_sub(inserted));
        Ok(())
    }
}

#[dyn_async]
impl RowSink for TriggeredCopy {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let mut types: Vec<SqlType> = self.columns.iter().map(|column| column.ty.clone()).collect();
        types.resize(self.input.columns.len(), SqlType::Bool);
        let names = ObjectNames::for_columns(&self.columns, &self.plan.definitions, &self.plan.identity);
        for mut row in rows::from_batch(&batch, &types)? {
            let markers = row.split_off(self.columns.len());
            let markers = markers.iter().map(|marker| Ok(Datum::Bool(matches!(marker, Value::Bool(true)))));
            let values = row.into_iter().zip(&self.columns).zip(&self.input.columns);
            let values = values
                .map(|((value, stored), typed)| object_names::from_column(names.as_ref(), value, stored, &typed.ty));
            self.rows.push(values.chain(markers).collect::<Result<Vec<Datum>>>()?, &self.cx)?;
        }
        if self.is_one_statement { Ok(()) } else { self.insert().await }
    }

    fn report(&self, state: &mut ProgressState) {
        state.rows = self.count + self.rows.len() as u64;
        state.excluded_rows = self.excluded.unwrap_or(0);
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        let mut copy = self;
        copy.insert().await?;
        let checked = copy.cx.txn.check_self_references(&copy.table).await;
        checked.map(|()| copy.count).map_err(|error| copy.plan.redact(error, &*copy.cx.txn))
    }
}
