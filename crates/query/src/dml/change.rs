//! UPDATE and DELETE. One query finds the rows and computes their new values. The rows are then locked and written.

use super::assign::assign;
use super::insert::is_default;
use super::returning::Returning;
use super::{DmlResult, check_rows, column_position, defaults, quote, reject_generated_always, target_table};
use crate::session::context::{self, StatementContext};
use crate::session::locking;
use crate::syntax::fold;
use atoll_model::{Catalog, Error, ErrorKind, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::{FragmentRef, TableLock};
use atoll_ports::session::ResultColumn;
use atoll_ports::site::{LockMode, LockWait, RowChange};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    Assignment, AssignmentTarget, Delete, Expr, FromTable, FunctionArg, FunctionArgExpr, FunctionArguments, SelectItem,
    SetExpr, Statement as Ast, TableFactor, TableWithJoins, Update, UpdateTableFromKind, With,
};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Maximum number of retries after concurrent row changes before the statement fails with 40001. Each retry keeps its
/// locks, so the limit is reached only if additional rows keep starting to match the statement's condition.
const MAX_RETRIES: u32 = 100;

/// Runs an UPDATE. `with` is the enclosing WITH clause, if any.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub(crate) async fn update(cx: &StatementContext, statement: &Update, with: Option<&With>) -> Result<DmlResult> {
    let catalog = cx.txn.catalog();
    let (target_query, returning, assignments) = bind_update(&catalog, statement, with)?;
    let table = target_query.table.clone();
    let mut target_rows = target_query.run(cx).await?;

    let mut new_rows = Vec::with_capacity(target_rows.rows.len());
    let width = table.columns.len();
    for row in &target_rows.rows {
        let mut new = row[..width].to_vec();
        let mut new_values = row[width..].iter().zip(&target_rows.types[width..]);
        for (position, expr) in &assignments {
            new[*position] = match (expr, expr.as_ref().and_then(|_| new_values.next())) {
                (Some(_), Some((value, ty))) => assign(value.clone(), ty, &table.columns[*position], cx.zone())?,
                _ => Value::Null,
            };
        }
        new_rows.push(new);
    }
    let defaulted: Vec<usize> =
        assignments.iter().filter(|(_, e)| e.is_none()).map(|(position, _)| *position).collect();
    defaults::fill(cx, &table, &mut new_rows, &defaulted).await?;
    super::normalize_rows(&table, &mut new_rows);
    check_rows(cx, &table, &new_rows)?;
    let returning_values = target_rows.take_returning_values(width + target_query.values.len());
    let changes = target_rows
        .rows
        .into_iter()
        .zip(&new_rows)
        .map(|(mut old, new)| {
            old.truncate(width);
            RowChange::Update { old, new: new.clone() }
        })
        .collect();
    cx.txn.write(&table, changes).await?;
    let returning_output =
        project_returning(cx, &target_query, returning.as_ref(), &target_rows.schema, &new_rows, &returning_values)?;
    Ok(DmlResult { rows: new_rows.len() as u64, returning_output })
}

/// Runs a DELETE. `with` is the enclosing WITH clause, if any.
///
/// # Errors
/// Any error from evaluation, locking, foreign key checks or writing.
pub(crate) async fn delete(cx: &StatementContext, statement: &Delete, with: Option<&With>) -> Result<DmlResult> {
    let catalog = cx.txn.catalog();
    let (target_query, returning) = bind_delete(&catalog, statement, with)?;
    let mut target_rows = target_query.run(cx).await?;
    let returning_values = target_rows.take_returning_values(target_query.table.columns.len());
    let rows = target_rows.rows;
    cx.txn.write(&target_query.table, rows.iter().cloned().map(RowChange::Delete).collect()).await?;
    let returning_output =
        project_returning(cx, &target_query, returning.as_ref(), &target_rows.schema, &rows, &returning_values)?;
    Ok(DmlResult { rows: rows.len() as u64, returning_output })
}

type Assignments = Vec<(usize, Option<Expr>)>;

fn bind_update(
    catalog: &Catalog,
    statement: &Update,
    with: Option<&With>,
) -> Result<(TargetQuery, Option<Returning>, Assignments)> {
    if statement.limit.is_some() || !statement.order_by.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "ORDER BY and LIMIT are not allowed in UPDATE"));
    }
    let (table, alias) = target_of(catalog, &statement.table)?;
    let from = match &statement.from {
        None => &[][..],
        Some(UpdateTableFromKind::BeforeSet(from) | UpdateTableFromKind::AfterSet(from)) => from.as_slice(),
    };
    let assignments = bind_assignments(&table, &statement.assignments)?;
    let returning = Returning::of(statement.returning.as_deref(), &table, &alias, &from_item_names(from))?;
    let target_query = TargetQuery {
        with: with.map(ToString::to_string),
        table,
        alias,
        lock_mode: LockMode::NoKeyExclusive,
        from: from_items_sql(from),
        selection: statement.selection.clone(),
        values: assignments.iter().filter_map(|(_, e)| e.as_ref().map(|e| e.to_string())).collect(),
        returning_items: returning.as_ref().map(Returning::selected).unwrap_or_default(),
    };
    Ok((target_query, returning, assignments))
}

fn bind_delete(catalog: &Catalog, statement: &Delete, with: Option<&With>) -> Result<(TargetQuery, Option<Returning>)> {
    let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &statement.from;
    let [from] = from.as_slice() else {
        return Err(Error::new(
            ErrorKind::Syntax,
            "DELETE must have exactly one target table; list other tables in USING",
        ));
    };
    if statement.limit.is_some() || !statement.order_by.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "ORDER BY and LIMIT are not allowed in DELETE"));
    }
    let (table, alias) = target_of(catalog, from)?;
    let using = statement.using.as_deref().unwrap_or_default();
    let returning = Returning::of(statement.returning.as_deref(), &table, &alias, &from_item_names(using))?;
    let target_query = TargetQuery {
        with: with.map(ToString::to_string),
        table,
        alias,
        lock_mode: LockMode::Exclusive,
        from: from_items_sql(using),
        selection: statement.selection.clone(),
        values: vec![],
        returning_items: returning.as_ref().map(Returning::selected).unwrap_or_default(),
    };
    Ok((target_query, returning))
}

/// Returns the SQL that finds the target rows of an UPDATE or DELETE, and the table name. Used by EXPLAIN.
///
/// # Errors
/// Any error from resolving names.
pub(crate) fn target_query_sql(
    catalog: &Catalog,
    statement: &Ast,
    with: Option<&With>,
) -> Result<Option<(String, String)>> {
    let target_query = match statement {
        Ast::Update(statement) => bind_update(catalog, statement, with)?.0,
        Ast::Delete(statement) => bind_delete(catalog, statement, with)?.0,
        _ => return Ok(None),
    };
    Ok(Some((target_query.sql(), target_query.table.name.clone())))
}

/// Returns the RETURNING columns of an UPDATE or DELETE.
///
/// # Errors
/// Any error from resolving names and types.
pub(crate) async fn returned_columns(
    state: &SessionState,
    catalog: &Catalog,
    statement: &Ast,
    with: Option<&With>,
) -> Result<Vec<ResultColumn>> {
    let (target_query, returning) = match statement {
        Ast::Update(statement) => {
            let (target_query, returning, _) = bind_update(catalog, statement, with)?;
            (target_query, returning)
        }
        Ast::Delete(statement) => bind_delete(catalog, statement, with)?,
        _ => return Ok(vec![]),
    };
    let Some(returning) = returning else { return Ok(vec![]) };
    if target_query.returning_items.is_empty() {
        return returning.columns(state, &target_query.table, None);
    }
    let sql = format!(
        "{} SELECT {} FROM {} AS {}{}",
        target_query.with.as_deref().unwrap_or_default(),
        target_query.returning_items.join(", "),
        quote(&target_query.table.name),
        quote(&target_query.alias),
        target_query.from
    );
    let plan = context::plan(state, crate::session::sql::parse_one(&sql)?).await?;
    let returning_inputs = returning.carried(plan.schema().as_arrow(), 0)?;
    returning.columns(state, &target_query.table, Some(&returning_inputs))
}

type ReturningOutput = Option<(Vec<ResultColumn>, Vec<Row>)>;

fn project_returning(
    cx: &StatementContext,
    target_query: &TargetQuery,
    returning: Option<&Returning>,
    schema: &SchemaRef,
    rows: &[Row],
    returning_values: &[Vec<Value>],
) -> Result<ReturningOutput> {
    let Some(returning) = returning else { return Ok(None) };
    if target_query.returning_items.is_empty() {
        return returning.project(cx, &target_query.table, rows, None).map(Some);
    }
    let returning_inputs = returning.carried(schema, target_query.table.columns.len() + target_query.values.len())?;
    returning.project(cx, &target_query.table, rows, Some((&returning_inputs, returning_values))).map(Some)
}

fn target_of(catalog: &Catalog, from: &TableWithJoins) -> Result<(Arc<Table>, String)> {
    let TableFactor::Table { name, alias, .. } = &from.relation else {
        return Err(Error::new(ErrorKind::Syntax, "target of UPDATE or DELETE must be a table name"));
    };
    if !from.joins.is_empty() {
        return Err(Error::new(
            ErrorKind::Syntax,
            "target table cannot be a join; use FROM in UPDATE or USING in DELETE",
        ));
    }
    let table = target_table(catalog, name)?;
    if catalog.broker_topic(table.id).is_some() {
        let message =
            format!("cannot update or delete events of topic \"{}\" because it is stored at a broker", table.name);
        return Err(Error::new(ErrorKind::WrongObjectType, message));
    }
    let alias = alias.as_ref().map_or_else(|| table.name.clone(), |a| fold(&a.name));
    Ok((table, alias))
}

/// Returns the names or aliases of the tables in FROM or USING.
fn from_item_names(from: &[TableWithJoins]) -> Vec<String> {
    let mut factors = vec![];
    from.iter().for_each(|f| locking::collect_from_items(f, &mut factors));
    factors.into_iter().filter_map(locking::alias_of).collect()
}

fn from_items_sql(from: &[TableWithJoins]) -> String {
    from.iter().map(|t| format!(", {t}")).collect()
}

/// Binds the SET clause to column positions and values. A value of `None` means DEFAULT.
///
/// # Errors
/// `UndefinedColumn`, `Syntax` for a column that is set twice, or `GeneratedAlways`.
pub(super) fn bind_assignments(table: &Table, assignments: &[Assignment]) -> Result<Assignments> {
    let mut bound: Vec<(usize, Option<Expr>)> = vec![];
    let mut bind = |name: &datafusion::sql::sqlparser::ast::ObjectName, value: &Expr| -> Result<()> {
        let [part] = name.0.as_slice() else {
            return Err(Error::unsupported(format!("assignment to {name} is not supported"))
                .hint("Use an unqualified column name."));
        };
        let ident = part
            .as_ident()
            .ok_or_else(|| Error::new(ErrorKind::Syntax, format!("invalid assignment target {name}")))?;
        let position = column_position(table, ident)?;
        if bound.iter().any(|(b, _)| *b == position) {
            return Err(Error::new(
                ErrorKind::Syntax,
                format!("multiple assignments to same column \"{}\"", table.columns[position].name),
            ));
        }
        let default = is_default(value);
        if !default {
            reject_generated_always(&table.columns[position])?;
        }
        bound.push((position, (!default).then(|| value.clone())));
        Ok(())
    };
    for assignment in assignments {
        match (&assignment.target, &assignment.value) {
            (AssignmentTarget::ColumnName(name), value) => bind(name, value)?,
            (AssignmentTarget::Tuple(names), Expr::Tuple(values)) if names.len() == values.len() => {
                for (name, value) in names.iter().zip(values) {
                    bind(name, value)?;
                }
            }
            (AssignmentTarget::Tuple(_), Expr::Tuple(_)) => {
                return Err(Error::new(ErrorKind::Syntax, "number of columns does not match number of values"));
            }
            (AssignmentTarget::Tuple(names), value) => {
                for (position, name) in names.iter().enumerate() {
                    bind(name, &nth_assigned_value(value, position, names.len())?)?;
                }
            }
        }
    }
    Ok(bound)
}

/// Extracts the value of the target column at the given index from `(…) = ROW (…)` or `(…) = (SELECT …)`.
fn nth_assigned_value(value: &Expr, index: usize, count: usize) -> Result<Expr> {
    let count_mismatch = || Error::new(ErrorKind::Syntax, "number of columns does not match number of values");
    match value {
        Expr::Nested(inner) if count == 1 => Ok(inner.as_ref().clone()),
        Expr::Function(f) if f.name.to_string().eq_ignore_ascii_case("row") => match &f.args {
            FunctionArguments::List(list) if list.args.len() == count => match &list.args[index] {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(e)) => Ok(e.clone()),
                other => Err(Error::new(ErrorKind::Syntax, format!("invalid ROW element {other}"))),
            },
            _ => Err(count_mismatch()),
        },
        Expr::Subquery(query) => {
            let mut query = query.clone();
            let may_order_by_position =
                matches!(&query.order_by, Some(order) if order.to_string().contains(|c: char| c.is_ascii_digit()));
            match query.body.as_mut() {
                SetExpr::Select(select) if select.distinct.is_none() && !may_order_by_position => {
                    if select
                        .projection
                        .iter()
                        .any(|i| matches!(i, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..)))
                    {
                        return Err(Error::unsupported("assignment of * to several columns is not supported")
                            .hint("List the columns explicitly."));
                    }
                    if select.projection.len() != count {
                        return Err(count_mismatch());
                    }
                    select.projection = vec![select.projection.swap_remove(index)];
                    Ok(Expr::Subquery(query))
                }
                _ => Err(Error::unsupported("assignment of this subquery to several columns is not supported")
                    .hint("Write one subquery for each column, or use UPDATE … FROM.")),
            }
        }
        _ => Err(Error::new(
            ErrorKind::NotSupported,
            "source for a multiple-column UPDATE item must be a sub-SELECT or ROW() expression",
        )),
    }
}

/// The query that finds the rows to change and the values to set.
struct TargetQuery {
    with: Option<String>,
    table: Arc<Table>,
    alias: String,
    lock_mode: LockMode,
    from: String,
    selection: Option<Expr>,
    values: Vec<String>,
    /// Extra select-list items that RETURNING needs from other tables.
    returning_items: Vec<String>,
}

/// The result of a [`TargetQuery`]: complete rows of the table, each followed by the new values and the extra RETURNING
/// values, and the type of every column.
struct TargetRows {
    schema: SchemaRef,
    types: Vec<SqlType>,
    rows: Vec<Row>,
}

impl TargetRows {
    /// Splits off the values that only RETURNING needs.
    fn take_returning_values(&mut self, from: usize) -> Vec<Vec<Value>> {
        if self.types.len() == from {
            return vec![];
        }
        self.rows.iter_mut().map(|row| row.split_off(from)).collect()
    }
}

impl TargetQuery {
    /// Finds and locks the target rows. The result reflects their latest committed versions, which no other transaction
    /// can then change.
    async fn run(&self, cx: &StatementContext) -> Result<TargetRows> {
        cx.txn.lock_table(&self.table, TableLock::Write).await?;
        let sql = self.sql();
        for _ in 0..MAX_RETRIES {
            let (schema, rows) = cx.query_rows_with_hidden(&sql).await?;
            let rows = self.distinct(rows);
            if !self.lock(cx, &rows).await? {
                let types = context::types_of(&schema)?;
                return Ok(TargetRows { schema, types, rows });
            }
            cx.txn.begin_statement().await?;
        }
        Err(Error::new(
            ErrorKind::SerializationFailure,
            "could not serialize access due to repeated concurrent updates",
        )
        .hint("Retry the statement."))
    }

    fn sql(&self) -> String {
        let alias = quote(&self.alias);
        let columns =
            self.table.columns.iter().enumerate().map(|(i, c)| format!("{alias}.{} AS \"o{i}\"", quote(&c.name)));
        let values = self.values.iter().enumerate().map(|(i, v)| format!("{v} AS \"n{i}\""));
        let items: Vec<String> = columns.chain(values).chain(self.returning_items.iter().cloned()).collect();
        let selection = self.selection.as_ref().map(|s| format!(" WHERE {s}")).unwrap_or_default();
        let with = self.with.as_ref().map(|w| format!("{w} ")).unwrap_or_default();
        let items = items.join(", ");
        format!("{with}SELECT {items} FROM {} AS {alias}{}{selection}", quote(&self.table.name), self.from)
    }

    /// Removes duplicate target rows, which a FROM clause can produce. As in PostgreSQL, an arbitrary match is used.
    fn distinct(&self, rows: Vec<Row>) -> Vec<Row> {
        if self.from.is_empty() {
            return rows;
        }
        let positions = self.table.key_positions();
        let mut seen = HashSet::new();
        rows.into_iter()
            .filter(|row| seen.insert(positions.iter().map(|p| format!("{:?}", row[*p])).collect::<Vec<_>>()))
            .collect()
    }

    /// Locks the rows. Returns true if any of them has changed since the query read it.
    async fn lock(&self, cx: &StatementContext, rows: &[Row]) -> Result<bool> {
        let mut keys: BTreeMap<usize, Vec<Vec<Value>>> = BTreeMap::new();
        for row in rows {
            let fragment_index = cx.txn.place(&self.table, &row[..self.table.columns.len()]).await?;
            keys.entry(fragment_index).or_default().push(self.table.key_of(row));
        }
        let mut changed = false;
        for (fragment_index, mut keys) in keys {
            // Lock in key order, so that two statements on the same rows do not deadlock.
            keys.sort_by(|a, b| {
                let mut pairs = a.iter().zip(b);
                pairs.find_map(|(x, y)| x.compare(y).filter(|o| o.is_ne())).unwrap_or(std::cmp::Ordering::Equal)
            });
            let fragment = FragmentRef { table: self.table.clone(), position: fragment_index };
            let locked = cx.txn.lock(&fragment, &keys, self.lock_mode, LockWait::Wait).await?;
            changed |= locked.iter().any(|l| l.changed);
        }
        Ok(changed)
    }
}
