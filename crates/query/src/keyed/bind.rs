//! Recognizes and binds keyed statements.

use super::formula::Formula;
use super::{Action, KeyValueSource, Plan, Update};
use crate::dml::{self, params};
use crate::pg::parse::Statement;
use crate::rows;
use crate::session::{context, names};
use crate::syntax::fold;
use atoll_model::{Catalog, Column, Fragmentation, Result, SqlType, Table, Zone};
use atoll_ports::session::ResultColumn;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    AssignmentTarget, BinaryOperator, Expr, FromTable, GroupByExpr, Ident, SelectItem, SetExpr, Statement as Ast,
    TableFactor, TableWithJoins,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Plan {
    /// Binds a keyed statement. Returns `None` if the statement is not keyed. `inferred` holds the parameter types
    /// inferred so far.
    ///
    /// # Errors
    /// Any error from binding its expressions.
    pub(crate) fn of(
        state: &SessionState,
        catalog: &Arc<Catalog>,
        statement: &Statement,
        inferred: &mut BTreeMap<usize, SqlType>,
    ) -> Result<Option<Plan>> {
        let Statement::Sql(ast) = statement else { return Ok(None) };
        match ast.as_ref() {
            Ast::Query(query) => {
                let has_no_query_clauses = query.with.is_none()
                    && query.order_by.is_none()
                    && query.limit_clause.is_none()
                    && query.fetch.is_none()
                    && query.locks.is_empty();
                let SetExpr::Select(select) = query.body.as_ref() else { return Ok(None) };
                let has_no_select_clauses = select.distinct.is_none()
                    && select.top.is_none()
                    && select.having.is_none()
                    && select.qualify.is_none()
                    && select.into.is_none()
                    && select.named_window.is_empty()
                    && matches!(&select.group_by, GroupByExpr::Expressions(e, m) if e.is_empty() && m.is_empty());
                let [from] = select.from.as_slice() else { return Ok(None) };
                let Some((table, alias)) = single_table(catalog, from) else { return Ok(None) };
                if !has_no_query_clauses || !has_no_select_clauses {
                    return Ok(None);
                }
                let (mut positions, mut columns) = (vec![], vec![]);
                let mut select_column = |position: usize, name: Option<String>| {
                    let Column { name: column_name, ty, .. } = &table.columns[position];
                    positions.push(position);
                    columns.push(ResultColumn::new(name.unwrap_or_else(|| column_name.clone()), ty.clone()));
                };
                for item in &select.projection {
                    match item {
                        SelectItem::Wildcard(options) if options.to_string().is_empty() => {
                            let visible_positions = (0..table.columns.len()).filter(|p| !table.columns[*p].hidden);
                            visible_positions.for_each(|position| select_column(position, None));
                        }
                        SelectItem::UnnamedExpr(e) => {
                            let Some(position) = column(&table, &alias, e) else { return Ok(None) };
                            select_column(position, None);
                        }
                        SelectItem::ExprWithAlias { expr, alias: name } => {
                            let Some(position) = column(&table, &alias, expr) else { return Ok(None) };
                            select_column(position, Some(fold(name)));
                        }
                        _ => return Ok(None),
                    }
                }
                // Execution moves values out of the row, so a column cannot be selected twice.
                let mut distinct = positions.clone();
                distinct.sort_unstable();
                distinct.dedup();
                if distinct.len() != positions.len() {
                    return Ok(None);
                }
                let action = Action::Select { positions, columns };
                Ok(Self::with_key(catalog, table, &alias, select.selection.as_ref(), inferred, action))
            }
            Ast::Update(update) => {
                let Some((table, alias)) = single_table(catalog, &update.table) else { return Ok(None) };
                if update.from.is_some()
                    || update.returning.is_some()
                    || update.limit.is_some()
                    || !table.checks.is_empty()
                {
                    return Ok(None);
                }
                let Some(plan) =
                    Self::with_key(catalog, table.clone(), &alias, update.selection.as_ref(), inferred, Action::Delete)
                else {
                    return Ok(None);
                };
                let mut assignments = vec![];
                for a in &update.assignments {
                    let AssignmentTarget::ColumnName(name) = &a.target else { return Ok(None) };
                    let [part] = name.0.as_slice() else { return Ok(None) };
                    let Some(position) = part.as_ident().and_then(|i| table.position_of(&fold(i))) else {
                        return Ok(None);
                    };
                    let is_key_or_generated =
                        table.key.contains(&table.columns[position].id) || table.columns[position].generated.is_some();
                    if is_key_or_generated
                        || table.columns[position].hidden
                        || assignments.iter().any(|(b, _)| *b == position)
                        || !is_simple_expression(&a.value)
                    {
                        return Ok(None);
                    }
                    assignments.push((position, a.value.clone()));
                }
                let Some(update) = Update::bind(state, &table, &alias, assignments, inferred)? else { return Ok(None) };
                Ok(Some(Plan { action: Action::Update(update), ..plan }))
            }
            Ast::Delete(delete) => {
                let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
                let [from] = from.as_slice() else { return Ok(None) };
                let Some((table, alias)) = single_table(catalog, from) else { return Ok(None) };
                if delete.using.is_some() || delete.returning.is_some() || delete.limit.is_some() {
                    return Ok(None);
                }
                Ok(Self::with_key(catalog, table, &alias, delete.selection.as_ref(), inferred, Action::Delete))
            }
            _ => Ok(None),
        }
    }

    fn with_key(
        catalog: &Arc<Catalog>,
        table: Arc<Table>,
        alias: &str,
        selection: Option<&Expr>,
        inferred: &mut BTreeMap<usize, SqlType>,
        action: Action,
    ) -> Option<Plan> {
        let mut conditions: BTreeMap<usize, &Expr> = BTreeMap::new();
        if table.has_hidden_key() || !collect_equalities(&table, alias, selection?, &mut conditions) {
            return None;
        }
        let key_positions = table.key_positions();
        if conditions.len() != key_positions.len() {
            return None;
        }
        let mut key = vec![];
        for position in &key_positions {
            let expr = conditions.get(position)?;
            let ty = &table.columns[*position].ty.without_second_digits();
            key.push(match params::placeholder(expr) {
                Some(parameter_index) => {
                    let parameter_type = ty.parameter_type();
                    if *inferred.entry(parameter_index).or_insert_with(|| parameter_type.clone()) != parameter_type {
                        return None;
                    }
                    KeyValueSource::Parameter(parameter_index)
                }
                None => {
                    let (from, value) = params::plain_literal(expr)?;
                    // Use a literal as the key value only if it converts to the column's type without loss.
                    let exact = matches!(
                        (&from, ty),
                        (SqlType::Int8, SqlType::Int2 | SqlType::Int4 | SqlType::Int8) | (SqlType::Text, _)
                    );
                    if !exact || dml::assign::convert(value.clone(), &from, ty, &Zone::UTC).is_err() {
                        return None;
                    }
                    KeyValueSource::Literal(from, value)
                }
            });
        }
        let placement = match &table.fragmentation {
            Fragmentation::Derived { direct: false, .. } => None,
            _ => table.placement_positions().iter().map(|p| key_positions.iter().position(|k| k == p)).collect(),
        };
        Some(Plan { catalog: catalog.clone(), table, key, placement, action })
    }
}

impl Update {
    fn bind(
        state: &SessionState,
        table: &Table,
        alias: &str,
        assignments: Vec<(usize, Expr)>,
        inferred: &BTreeMap<usize, SqlType>,
    ) -> Result<Option<Update>> {
        // Parameters are appended to the row as extra columns, so all their types must be known.
        let count = inferred.keys().last().map_or(0, |n| n + 1);
        let Some(parameters) = (0..count).map(|n| inferred.get(&n).cloned()).collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };
        let mut input_columns: Vec<(String, SqlType)> =
            table.columns.iter().map(|c| (c.name.clone(), c.ty.clone())).collect();
        input_columns.extend(parameters.iter().enumerate().map(|(n, ty)| (format!("${}", n + 1), ty.clone())));
        let schema = rows::schema_of(input_columns.iter().map(|(n, ty)| (n.as_str(), ty)));
        let df_schema = rows::qualified_schema(alias, &schema)?;
        let (mut positions, mut values) = (vec![], vec![]);
        let resolve_column = |e: &Expr| column(table, alias, e);
        let formulas = assignments
            .iter()
            .map(|(position, expr)| {
                Formula::of(expr, &table.columns[*position].ty, table, &parameters, &resolve_column)
            })
            .collect();
        for (position, mut expr) in assignments {
            let mut has_untyped_parameter = false;
            crate::syntax::change_expressions(&mut expr, |e| {
                if let Some(n) = params::placeholder(e) {
                    has_untyped_parameter |= n >= count;
                    *e = Expr::Identifier(Ident::with_quote('"', format!("${}", n + 1)));
                }
            });
            if has_untyped_parameter {
                return Ok(None);
            }
            positions.push(position);
            values.push(context::compile(state, &expr.to_string(), &df_schema)?);
        }
        let types = input_columns.into_iter().map(|(_, ty)| ty).collect();
        Ok(Some(Update { positions, values, schema, types, parameters, formulas }))
    }
}

/// Returns the single table in `from`, and the name by which the statement refers to it.
fn single_table(catalog: &Catalog, from: &TableWithJoins) -> Option<(Arc<Table>, String)> {
    let TableFactor::Table { name, alias, args: None, with_hints, version: None, sample: None, .. } = &from.relation
    else {
        return None;
    };
    if !from.joins.is_empty() || !with_hints.is_empty() || alias.as_ref().is_some_and(|a| !a.columns.is_empty()) {
        return None;
    }
    let table = catalog.table(&names::relation(name).ok()?)?.clone();
    let alias = alias.as_ref().map_or_else(|| table.name.clone(), |a| fold(&a.name));
    Some((table, alias))
}

/// Returns the position of the visible column that `expr` references, if it is a plain column reference.
fn column(table: &Table, alias: &str, expr: &Expr) -> Option<usize> {
    let ident = match expr {
        Expr::Identifier(i) => i,
        Expr::CompoundIdentifier(parts) => match parts.as_slice() {
            [qualifier, name] if fold(qualifier) == alias => name,
            _ => return None,
        },
        _ => return None,
    };
    table.position_of(&fold(ident)).filter(|p| !table.columns[*p].hidden)
}

/// Collects `column = literal or parameter` conditions joined by AND. Returns false for any other condition, or if a
/// column appears twice.
fn collect_equalities<'a>(
    table: &Table,
    alias: &str,
    expr: &'a Expr,
    conditions: &mut BTreeMap<usize, &'a Expr>,
) -> bool {
    match expr {
        Expr::Nested(inner) => collect_equalities(table, alias, inner, conditions),
        Expr::BinaryOp { left, op: BinaryOperator::And, right } => {
            collect_equalities(table, alias, left, conditions) && collect_equalities(table, alias, right, conditions)
        }
        Expr::BinaryOp { left, op: BinaryOperator::Eq, right } => {
            let (position, value) = match (column(table, alias, left), column(table, alias, right)) {
                (Some(position), None) => (position, right.as_ref()),
                (None, Some(position)) => (position, left.as_ref()),
                _ => return false,
            };
            conditions.insert(position, value).is_none()
        }
        _ => false,
    }
}

/// Returns true if an expression consists only of columns, literals, parameters and arithmetic, without subqueries or
/// function calls.
fn is_simple_expression(expr: &Expr) -> bool {
    match expr {
        Expr::Identifier(i) => i.quote_style.is_some() || !i.value.eq_ignore_ascii_case("default"),
        Expr::CompoundIdentifier(_) | Expr::Value(_) => true,
        Expr::Nested(e) => is_simple_expression(e),
        Expr::UnaryOp { expr, .. } => is_simple_expression(expr),
        Expr::BinaryOp { left, right, op } => {
            use BinaryOperator::{Divide, Minus, Modulo, Multiply, Plus, StringConcat};
            matches!(op, Plus | Minus | Multiply | Divide | Modulo | StringConcat)
                && is_simple_expression(left)
                && is_simple_expression(right)
        }
        _ => false,
    }
}
