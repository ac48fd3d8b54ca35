//! Tables that are populated by a query: CREATE TABLE … AS and materialized views.

use super::SqlSession;
use super::bound::Bound;
use super::context::{self, StatementContext};
use super::utility::apply_as_owner;
use crate::clock;
use crate::ddl::DdlStep;
use crate::dml;
use crate::privileges;
use atoll_model::{CatalogCommand, Error, ErrorKind, NewColumn, RefreshSettings, Result, Row, SqlType, Value};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction};
use atoll_ports::session::Execution;
use datafusion::arrow::datatypes::{DataType, Schema};
use std::sync::Arc;

impl SqlSession {
    /// Executes REFRESH MATERIALIZED VIEW. Readers see the old rows until it commits. DDL is blocked only while the new
    /// rows are written.
    pub(super) async fn refresh(
        &mut self,
        cx: &StatementContext,
        bound: &Bound,
        name: &str,
        with_data: bool,
    ) -> Result<Execution> {
        let catalog = cx.txn.catalog();
        let (Some(table), Some(view)) = (catalog.table(name), catalog.materialized(name)) else {
            return Err(match catalog.names.contains_key(name) {
                true => Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a materialized view")),
                false => Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")),
            });
        };
        let command = CatalogCommand::Refresh { name: name.to_owned(), as_of: with_data.then(clock::now) };
        privileges::check_steps(&[DdlStep::Apply(command.clone())], &catalog, self.identity())?;
        let query_result = if with_data {
            let owner = catalog.owner_of(table.id);
            privileges::check_read_access(&view.query, &self.authorization_context(catalog.clone()), owner)?;
            // A view with automatic refresh uses its stored settings, so that manual and automatic refreshes produce
            // the same rows. Other views use the session's settings, as in PostgreSQL.
            let stored = view.settings.as_ref().filter(|_| view.refresh.is_some());
            let cx = self.context_as_role(&cx.txn, bound, owner, stored)?;
            self.rows_of_view(&cx, &view.query).await?
        } else {
            (vec![], vec![])
        };
        apply_as_owner(&cx.txn, command, &self.identity().current_user).await?;
        populate_table(cx, name, query_result).await?;
        Ok(Execution::Done { tag: "REFRESH MATERIALIZED VIEW", rows: None })
    }

    /// Runs a view's query. Aggregates only read the fragments that have changed since the last refresh.
    async fn rows_of_view(&mut self, cx: &StatementContext, query: &str) -> Result<(Vec<SqlType>, Vec<Row>)> {
        let (catalog, ast) = (cx.txn.catalog(), super::sql::parse_one(query)?);
        let Some(dependencies) = self.query_dependencies(&catalog, &ast)? else { return cx.query_rows(query).await };
        // Take the snapshots of all fragments now, at the same time, even though the fragments are then read one after
        // another.
        for table in dependencies.tables.iter().filter_map(|id| catalog.tables.get(id)) {
            (0..table.fragments.len()).for_each(|fragment_index| {
                _ = cx.txn.site_for_read(&FragmentRef { table: table.clone(), position: fragment_index })
            });
        }
        let plan = cx.engine.optimize(&cx.state, &context::plan(&cx.state, ast).await?)?;
        let (schema, rows) =
            cx.rows_of_plan(&cx.state, &self.engine.partial_aggregates.substitute_partials(cx, plan).await?).await?;
        Ok((context::types_of(&schema)?, rows))
    }

    /// Creates a statement context that runs as `role`, including in functions and views, so that a view's query never
    /// gains the privileges of the role that refreshes it. If `stored` is given, it replaces the session's time zone
    /// and date style.
    fn context_as_role(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Bound,
        role: &str,
        stored: Option<&RefreshSettings>,
    ) -> Result<StatementContext> {
        let mut settings = (*self.settings).clone();
        settings.set_role(Some(role), txn.catalog().is_superuser(role), false);
        if let Some(stored) = stored {
            settings.set("TimeZone", Some(stored.time_zone.as_str()))?;
            settings.set("DateStyle", Some(stored.date_style.as_str()))?;
        }
        let session_settings = std::mem::replace(&mut self.settings, Arc::new(settings));
        let context = self.context(txn, bound, vec![]);
        self.settings = session_settings;
        context
    }
}

/// Widens the scale of a view's columns to hold all digits of averages and quotients. Otherwise a refresh could fail
/// depending on the data.
pub(super) fn widen_numeric_scales(columns: &mut [NewColumn], computed: &Schema) {
    for (column, field) in columns.iter_mut().zip(computed.fields()) {
        if let (DataType::Decimal128(precision, column_scale), DataType::Decimal128(_, scale)) =
            (column.ty.arrow(), field.data_type())
            && *scale > column_scale
        {
            column.ty = SqlType::Numeric(Some((precision, *scale)));
        }
    }
}

/// Inserts a query's result into a table that this transaction has created or emptied. Returns the number of rows.
pub(super) async fn populate_table(
    cx: &StatementContext,
    name: &str,
    query_result: (Vec<SqlType>, Vec<Row>),
) -> Result<u64> {
    let (types, rows) = query_result;
    let catalog = cx.txn.catalog();
    let table = catalog.table(name).ok_or_else(|| Error::internal("new table is missing from the catalog"))?;
    cx.txn.lock_table(table, TableLock::Write).await?;
    let mut table_rows = Vec::with_capacity(rows.len());
    for row in rows {
        let mut out = vec![Value::Null; table.columns.len()];
        for (position, (value, ty)) in row.into_iter().zip(&types).enumerate() {
            out[position] = dml::assign::assign(value, ty, &table.columns[position], cx.zone())?;
        }
        table_rows.push(out);
    }
    let missing: Vec<usize> = (types.len()..table.columns.len()).collect();
    dml::fill_defaults(cx, table, &mut table_rows, &missing).await?;
    dml::insert_rows(cx, table, &table_rows).await?;
    Ok(table_rows.len() as u64)
}
