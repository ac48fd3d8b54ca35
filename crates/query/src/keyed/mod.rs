//! Keyed statements: single-table `SELECT columns`, `UPDATE` and `DELETE` whose `WHERE` equates every key column to a
//! literal or parameter. They run directly against storage, without the planner or optimizer.
//!
//! Invariant: the result is the same as with the full planner. A statement that is not certainly of this form falls
//! back to the planner. Under READ COMMITTED the latest version of the locked row can be modified directly, because the
//! key alone determines whether the row matches.

mod bind;
mod formula;

use crate::dml::{self, assign};
use crate::rows;
use atoll_model::{Catalog, Error, Result, Row, SqlType, Table, Value, Zone};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction};
use atoll_ports::query::SiteExpr;
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExpr;
use formula::Formula;
use std::sync::Arc;

/// A bound keyed statement.
pub(crate) struct Plan {
    /// The catalog against which the plan was bound.
    catalog: Arc<Catalog>,
    table: Arc<Table>,
    /// The source of each key column's value, in key order.
    key: Vec<KeyValueSource>,
    /// Positions of the fragmentation columns within the key. `None` if the key does not determine the fragment.
    placement: Option<Vec<usize>>,
    action: Action,
}

enum KeyValueSource {
    Parameter(usize),
    Literal(SqlType, Value),
}

enum Action {
    Select { positions: Vec<usize>, columns: Vec<ResultColumn> },
    Update(Update),
    Delete,
}

/// The SET expressions, evaluated over the row's columns followed by the parameters.
struct Update {
    positions: Vec<usize>,
    values: Vec<Arc<dyn PhysicalExpr>>,
    schema: SchemaRef,
    types: Vec<SqlType>,
    /// The parameter types at the end of `types`. Supplied values are converted to them.
    parameters: Vec<SqlType>,
    /// The same expressions in a form that sites can evaluate, if all of them have one.
    formulas: Option<Vec<Formula>>,
}

/// Runs a keyed statement in the session time zone `zone`. Returns `None` if the catalog has changed since it was
/// bound.
///
/// # Errors
/// Any error from storage, locking, constraint checks or parameter conversion.
pub(crate) async fn run(
    plan: &Plan,
    txn: &Arc<dyn Transaction>,
    param_types: &[SqlType],
    params: &[Value],
    zone: &Zone,
) -> Result<Option<Execution>> {
    if !Arc::ptr_eq(&txn.catalog(), &plan.catalog) {
        return Ok(None);
    }
    let key = plan.key(param_types, params, zone)?;
    let fragment_range = match key {
        // No row can match, for example because the value is NULL.
        None => 0..0,
        Some(ref key) => plan.candidate_fragments(key),
    };
    let key = key.unwrap_or_default();
    crate::metrics::record_statement(fragment_range.len());
    match &plan.action {
        Action::Select { positions, columns } => {
            let mut out = vec![];
            let is_single_fragment = fragment_range.len() == 1;
            for fragment_index in fragment_range {
                let fragment = plan.fragment(fragment_index);
                let found = if is_single_fragment {
                    txn.get_single_row(&fragment, &key, positions).await?
                } else {
                    txn.get(&fragment, &key).await?
                };
                if let Some(mut row) = found {
                    out.push(positions.iter().map(|p| std::mem::replace(&mut row[*p], Value::Null)).collect());
                    break;
                }
            }
            Ok(Some(Execution::Rows { columns: columns.clone(), rows: out, tag: "SELECT" }))
        }
        Action::Update(update) => {
            if fragment_range.len() == 1
                && let Some(set) = update.site_expressions(param_types, params, zone)?
                && let Some(found) = txn.update_row(&plan.fragment(fragment_range.start), &key, &set).await?
            {
                return Ok(Some(command_result("UPDATE", u64::from(found))));
            }
            txn.lock_table(&plan.table, TableLock::Write).await?;
            let Some(old) = plan.lock(txn, fragment_range, key).await? else {
                return Ok(Some(command_result("UPDATE", 0)));
            };
            let new = update.apply(&plan.table, &old, (param_types, params), zone)?;
            dml::check_not_null(&plan.table, std::slice::from_ref(&new))?;
            txn.write(&plan.table, vec![RowChange::Update { old, new }]).await?;
            Ok(Some(command_result("UPDATE", 1)))
        }
        Action::Delete => {
            txn.lock_table(&plan.table, TableLock::Write).await?;
            let Some(old) = plan.lock(txn, fragment_range, key).await? else {
                return Ok(Some(command_result("DELETE", 0)));
            };
            txn.write(&plan.table, vec![RowChange::Delete(old)]).await?;
            Ok(Some(command_result("DELETE", 1)))
        }
    }
}

fn command_result(tag: &'static str, rows: u64) -> Execution {
    Execution::Done { tag, rows: Some(rows) }
}

impl Plan {
    /// Returns the result columns.
    pub(crate) fn columns(&self) -> &[ResultColumn] {
        match &self.action {
            Action::Select { columns, .. } => columns,
            Action::Update(_) | Action::Delete => &[],
        }
    }

    /// Returns true if the statement computes nothing beyond sums and products.
    pub(crate) fn is_simple(&self) -> bool {
        !matches!(&self.action, Action::Update(update) if update.formulas.is_none())
    }

    /// Returns true if a parameter of the SET clause is converted to `smallint`, whatever its declared type.
    pub(crate) fn narrows_integers(&self) -> bool {
        matches!(&self.action, Action::Update(update) if update.parameters.contains(&SqlType::Int2))
    }

    /// Returns true if the statement is read-only.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.action, Action::Select { .. })
    }

    /// Returns true if the plan was bound against `catalog` and can run without rebinding.
    pub(crate) fn is_bound_to(&self, catalog: &Arc<Catalog>) -> bool {
        Arc::ptr_eq(catalog, &self.catalog)
    }

    fn fragment(&self, fragment_index: usize) -> FragmentRef {
        FragmentRef { table: self.table.clone(), position: fragment_index }
    }

    /// Evaluates the key. Returns `None` if no row can have it.
    fn key(&self, types: &[SqlType], params: &[Value], zone: &Zone) -> Result<Option<Vec<Value>>> {
        let mut key = Vec::with_capacity(self.key.len());
        for (source, id) in self.key.iter().zip(&self.table.key) {
            let column = self.table.position(*id).map(|p| &self.table.columns[p]);
            let column = column.ok_or_else(|| Error::internal("key column is missing from the table"))?;
            let (ty, value) = match source {
                KeyValueSource::Parameter(parameter_index) => {
                    (types.get(*parameter_index), params.get(*parameter_index))
                }
                KeyValueSource::Literal(ty, value) => (Some(ty), Some(value)),
            };
            let (Some(ty), Some(value)) = (ty, value) else { return Err(dml::params::undefined(0)) };
            if value.is_null() {
                return Ok(None);
            }
            match assign::convert_exact(value, ty, &column.ty, zone)? {
                Some(value) => key.push(value),
                None => return Ok(None),
            }
        }
        Ok(Some(key))
    }

    fn candidate_fragments(&self, key: &[Value]) -> std::ops::Range<usize> {
        match &self.placement {
            Some(positions) => {
                let values: Vec<&Value> = positions.iter().map(|p| &key[*p]).collect();
                self.table.place_key(&values).map_or(0..0, |fragment_index| fragment_index..fragment_index + 1)
            }
            None => 0..self.table.fragments.len(),
        }
    }

    async fn lock(
        &self,
        txn: &Arc<dyn Transaction>,
        candidates: std::ops::Range<usize>,
        key: Vec<Value>,
    ) -> Result<Option<Row>> {
        let keys = [key];
        let mode = if matches!(self.action, Action::Delete) { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        for fragment_index in candidates {
            let mut locked = txn.lock(&self.fragment(fragment_index), &keys, mode, LockWait::Wait).await?;
            if let Some(row) = locked.pop().and_then(|l| l.row) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

impl Update {
    /// Binds the parameters into expressions for the site to evaluate, if the update can be pushed down.
    fn site_expressions(
        &self,
        types: &[SqlType],
        params: &[Value],
        zone: &Zone,
    ) -> Result<Option<Vec<(usize, SiteExpr)>>> {
        let Some(formulas) = &self.formulas else { return Ok(None) };
        let parameter_value = |index: usize| match (types.get(index), params.get(index), self.parameters.get(index)) {
            (Some(from), Some(value), Some(to)) => assign::convert(value.clone(), from, to, zone),
            _ => Err(dml::params::undefined(index)),
        };
        let set = self
            .positions
            .iter()
            .zip(formulas)
            .map(|(index, formula)| Ok((*index, formula.bind_parameters(&parameter_value)?)));
        set.collect::<Result<_>>().map(Some)
    }

    fn apply(
        &self,
        table: &Table,
        old: &Row,
        (param_types, params): (&[SqlType], &[Value]),
        zone: &Zone,
    ) -> Result<Row> {
        let mut input = old.clone();
        for ((value, from), to) in params.iter().zip(param_types).zip(&self.parameters) {
            input.push(assign::convert(value.clone(), from, to, zone)?);
        }
        let batch = rows::to_batch(&self.schema, &self.types, std::slice::from_ref(&input))?;
        let mut new = old.clone();
        for (position, expr) in self.positions.iter().zip(&self.values) {
            let column = &table.columns[*position];
            let field = expr.return_field(&self.schema).map_err(crate::read::map_error)?;
            let ty = SqlType::of_field(&field).ok_or_else(|| {
                Error::unsupported(format!("values of Arrow type {} are not supported", field.data_type()))
            })?;
            let array = expr.evaluate(&batch).and_then(|v| v.into_array(1)).map_err(crate::read::map_error)?;
            let value = rows::value_at(&array, 0, &ty)?;
            new[*position] = assign::assign(value, &ty, column, zone)?;
        }
        Ok(new)
    }
}
