//! INSERT … ON CONFLICT.
//!
//! Rows are processed one at a time. The key values are locked across all fragments before the lookup, so no other
//! transaction can create a conflict between the lookup and the write.

use super::assign::assign;
use super::{check_rows, column_position, evaluate, params, row_types_and_schema};
use crate::rows;
use crate::session::context::StatementContext;
use crate::syntax::fold;
use atoll_model::{ColumnId, Error, ErrorKind, IndexId, Result, Row, SqlType, Table, Value, Zone};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::sql::sqlparser::ast::{ConflictTarget, OnConflict, OnConflictAction};
use std::sync::Arc;

/// A bound ON CONFLICT clause.
pub(super) struct OnConflictPlan {
    /// The arbiter keys: the unique keys that are checked for conflicts. An index ID of `None` means the primary key.
    arbiters: Vec<(Option<IndexId>, Vec<ColumnId>)>,
    action: Action,
}

enum Action {
    Nothing,
    Update(Update),
}

/// A bound DO UPDATE. Its expressions are evaluated over the existing row followed by the proposed row (`excluded`).
struct Update {
    positions: Vec<usize>,
    values: Vec<Arc<dyn PhysicalExpr>>,
    /// Columns set to their default.
    defaulted: Vec<usize>,
    condition: Option<Arc<dyn PhysicalExpr>>,
    schema: SchemaRef,
    types: Vec<SqlType>,
}

impl OnConflictPlan {
    /// Binds the clause of an INSERT into `table`.
    ///
    /// # Errors
    /// `InvalidColumnReference` when no unique key matches the target.
    pub(super) fn bind(
        cx: &StatementContext,
        table: &Table,
        clause: &OnConflict,
        alias: &str,
    ) -> Result<OnConflictPlan> {
        let mut keys: Vec<(Option<IndexId>, &str, Vec<ColumnId>)> = vec![];
        if let Some(name) = &table.primary_key {
            keys.push((None, name, table.key.clone()));
        }
        keys.extend(
            table.indexes.iter().filter(|i| i.unique).map(|i| (Some(i.id), i.name.as_str(), i.columns.clone())),
        );
        let arbiters: Vec<_> = match &clause.conflict_target {
            None => keys,
            Some(ConflictTarget::Columns(names)) => {
                let mut target_columns = names
                    .iter()
                    .map(|n| column_position(table, n).map(|p| table.columns[p].id))
                    .collect::<Result<Vec<_>>>()?;
                target_columns.sort_unstable();
                keys.retain(|(_, _, columns)| {
                    let mut columns = columns.clone();
                    columns.sort_unstable();
                    columns == target_columns
                });
                keys
            }
            Some(ConflictTarget::OnConstraint(name)) => {
                let name = crate::session::names::relation(name)?;
                if !keys.iter().any(|(_, n, _)| *n == name) {
                    return Err(Error::new(
                        ErrorKind::UndefinedObject,
                        format!("constraint \"{name}\" for table \"{}\" does not exist", table.name),
                    ));
                }
                keys.retain(|(_, n, _)| *n == name);
                keys
            }
        };
        if clause.conflict_target.is_some() && arbiters.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidColumnReference,
                "there is no unique or exclusion constraint matching the ON CONFLICT specification",
            ));
        }
        let action = match &clause.action {
            OnConflictAction::DoNothing => Action::Nothing,
            OnConflictAction::DoUpdate(_) if clause.conflict_target.is_none() => {
                return Err(Error::new(
                    ErrorKind::Syntax,
                    "ON CONFLICT DO UPDATE requires inference specification or constraint name",
                )
                .hint("For example, ON CONFLICT (column_name)."));
            }
            OnConflictAction::DoUpdate(update) => Action::Update(Update::bind(cx, table, update, alias)?),
        };
        Ok(OnConflictPlan { arbiters: arbiters.into_iter().map(|(id, _, columns)| (id, columns)).collect(), action })
    }

    /// Inserts each row or applies the conflict action. Returns the rows that were inserted or updated.
    ///
    /// # Errors
    /// Any error from constraint checks or writing. `Cardinality` if the command would update a row twice.
    pub(super) async fn run(&self, cx: &StatementContext, table: &Arc<Table>, rows: Vec<Row>) -> Result<Vec<Row>> {
        let mut affected: Vec<Row> = vec![];
        for row in rows {
            check_rows(cx, table, std::slice::from_ref(&row))?;
            match self.find_conflicting_row(cx, table, &row).await? {
                None => {
                    cx.txn.write(table, vec![RowChange::Insert(row.clone())]).await?;
                    affected.push(row);
                }
                Some(old) => {
                    if let Action::Update(update) = &self.action {
                        if !cx.allows_repeated_upserts && affected.iter().any(|a| table.key_of(a) == table.key_of(&old))
                        {
                            return Err(Error::new(
                                ErrorKind::Cardinality,
                                "ON CONFLICT DO UPDATE command cannot affect row a second time",
                            )
                            .hint(
                                "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
                            ));
                        }
                        if let Some(mut new) = update.apply(table, &old, &row, cx.zone())? {
                            super::defaults::fill(cx, table, std::slice::from_mut(&mut new), &update.defaulted).await?;
                            super::normalize_rows(table, std::slice::from_mut(&mut new));
                            check_rows(cx, table, std::slice::from_ref(&new))?;
                            cx.txn.write(table, vec![RowChange::Update { old, new: new.clone() }]).await?;
                            affected.push(new);
                        }
                    }
                }
            }
        }
        Ok(affected)
    }

    async fn find_conflicting_row(&self, cx: &StatementContext, table: &Arc<Table>, row: &Row) -> Result<Option<Row>> {
        for (index, columns) in &self.arbiters {
            let values: Vec<Value> =
                columns.iter().filter_map(|c| table.position(*c)).map(|p| row[p].clone()).collect();
            if values.iter().any(Value::is_null) {
                continue;
            }
            let updates = matches!(self.action, Action::Update(_));
            if let Some((_, old)) = find_conflict(&*cx.txn, table, *index, &values, updates).await? {
                return Ok(Some(old));
            }
        }
        Ok(None)
    }
}

/// Returns the latest row with the given values in a unique key, and the position of its fragment. If `updates`, no
/// other transaction can change the row afterwards.
pub(crate) async fn find_conflict(
    txn: &dyn Transaction,
    table: &Arc<Table>,
    index: Option<IndexId>,
    values: &[Value],
    updates: bool,
) -> Result<Option<(usize, Row)>> {
    match txn.find_unique(table, index, values).await? {
        // The lock on the value of an index keeps the row in its place, but does not protect its other columns.
        Some((position, row)) if updates && index.is_some() => {
            let fragment = FragmentRef { table: table.clone(), position };
            let locked =
                txn.lock(&fragment, &[table.key_of(&row)], LockMode::NoKeyExclusive, LockWait::Wait).await?.pop();
            Ok(locked.and_then(|locked| Some((position, locked.row?))))
        }
        found => Ok(found),
    }
}

impl Update {
    fn bind(
        cx: &StatementContext,
        table: &Table,
        update: &datafusion::sql::sqlparser::ast::DoUpdate,
        alias: &str,
    ) -> Result<Update> {
        let (types, row_schema) = row_types_and_schema(table);
        let old = alias;
        let (existing, proposed) =
            (rows::qualified_schema(old, &row_schema)?, rows::qualified_schema("excluded", &row_schema)?);
        let df_schema = existing.join(&proposed).map_err(crate::read::map_error)?;
        // An unqualified column refers to the existing row, so qualify it before binding.
        let bind = |expr: &datafusion::sql::sqlparser::ast::Expr| {
            let mut expr = qualify(expr.clone(), table, old);
            params::substitute(&mut expr, &cx.param_types, &cx.params)?;
            cx.compile(&expr.to_string(), &df_schema)
        };
        let mut positions = vec![];
        let mut values = vec![];
        let mut defaulted = vec![];
        for (position, value) in super::change::bind_assignments(table, &update.assignments)? {
            match value {
                Some(value) => {
                    positions.push(position);
                    values.push(bind(&value)?);
                }
                None => defaulted.push(position),
            }
        }
        let condition = update.selection.as_ref().map(bind).transpose()?;
        Ok(Update {
            positions,
            values,
            defaulted,
            condition,
            schema: Arc::new(df_schema.as_arrow().clone()),
            types: types.iter().chain(&types).cloned().collect(),
        })
    }

    /// Computes the updated row. Returns `None` if the WHERE condition is not true.
    fn apply(&self, table: &Table, old: &Row, excluded: &Row, zone: &Zone) -> Result<Option<Row>> {
        let combined_rows: Vec<Row> = vec![old.iter().chain(excluded).cloned().collect()];
        if let Some(condition) = &self.condition {
            let (_, out) = evaluate(std::slice::from_ref(condition), &self.schema, &self.types, &combined_rows)?;
            if out[0][0] != Value::Bool(true) {
                return Ok(None);
            }
        }
        let (types, mut out) = evaluate(&self.values, &self.schema, &self.types, &combined_rows)?;
        let mut new = old.clone();
        for position in &self.defaulted {
            new[*position] = Value::Null;
        }
        for ((position, value), ty) in self.positions.iter().zip(out.remove(0)).zip(&types) {
            new[*position] = assign(value, ty, &table.columns[*position], zone)?;
        }
        Ok(Some(new))
    }
}

fn qualify(
    mut expr: datafusion::sql::sqlparser::ast::Expr,
    table: &Table,
    qualifier: &str,
) -> datafusion::sql::sqlparser::ast::Expr {
    use datafusion::sql::sqlparser::ast::{Expr, Ident};
    crate::syntax::change_expressions(&mut expr, |e| {
        if let Expr::Identifier(ident) = e
            && table.position_of(&fold(ident)).is_some()
        {
            *e = Expr::CompoundIdentifier(vec![Ident::with_quote('"', qualifier), ident.clone()]);
        }
    });
    expr
}
