//! Subqueries in expressions.

use super::comparison::{self, Operand};
use super::{constructor, indirection};
use crate::algebra::{ColumnId, Expr, ExprKind, Relation, Subquery, SubqueryKind};
use crate::bind::binder::{Binder, error_at};
use crate::bind::queries::query::{self, Output};
use crate::bind::queries::recursion;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Position, QualifiedName};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};
use sha2::{Digest, Sha256};
use std::collections::HashSet;

/// A bound subquery before its rows are turned into a value.
struct Rows {
    relation: Relation,
    columns: Vec<Expr>,
    position: Position,
}

impl Rows {
    fn bind(b: &mut Binder<'_>, query: &tree::Query, position: Position) -> Result<Rows> {
        Rows::project(b, query, position, |_| {})
    }

    fn project(b: &mut Binder<'_>, query: &tree::Query, position: Position, adjust: fn(&mut Output)) -> Result<Rows> {
        let clause = b.scopes.current().clause;
        if !clause.allows_subqueries() {
            return Err(error_at(
                position,
                ErrorKind::NotSupported,
                format!("cannot use subquery in {}", clause.name()),
            ));
        }
        let projection = recursion::behind_barrier(b, Some("a subquery"), |b| {
            let mut output = query::bind(b, query, None)?;
            adjust(&mut output);
            output.project(b)
        })?;
        let columns = projection.columns.iter().map(|(_, column)| b.columns.reference(*column, position)).collect();
        Ok(Rows { relation: projection.relation, columns, position })
    }

    fn only_column(&mut self) -> Result<Expr> {
        let column = self.columns.pop().filter(|_| self.columns.is_empty());
        column.ok_or_else(|| error_at(self.position, ErrorKind::Syntax, "subquery must return only one column"))
    }

    /// Compares `fields` with the columns of the subquery.
    fn compare(&mut self, b: &mut Binder<'_>, operator: &QualifiedName, fields: Vec<Expr>) -> Result<Expr> {
        if fields.len() != self.columns.len() {
            let amount = if fields.len() < self.columns.len() { "many" } else { "few" };
            return Err(error_at(self.position, ErrorKind::Syntax, format!("subquery has too {amount} columns")));
        }
        comparison::rows(b, operator, fields, std::mem::take(&mut self.columns))
    }

    fn finish(
        self,
        b: &mut Binder<'_>,
        kind: SubqueryKind,
        value: Expr,
        ty: Type,
        syntax: Option<&tree::Expr>,
    ) -> Expr {
        let outer_columns = outer_columns(b, &self.relation);
        let correlated = !outer_columns.is_empty() || reads_correlated_table(&self.relation);
        let syntax = syntax.filter(|_| b.scopes.current().matches_expressions);
        let digest = syntax.map(|syntax| Sha256::digest(syntax.to_string()).into());
        let subquery = Subquery { kind, relation: self.relation.into(), value, outer_columns, correlated, digest };
        Expr::new(ExprKind::Subquery(Box::new(subquery)), ty, self.position)
    }
}

/// Returns the columns of the current and enclosing queries that a nested query reads.
pub(crate) fn outer_columns(b: &Binder<'_>, relation: &Relation) -> Vec<ColumnId> {
    let mut outer = Vec::new();
    relation.walk_exprs(&mut |expr| expr.for_each_column(&mut |column| outer.push(column)));
    outer.retain(|column| b.columns.info(*column).level <= b.scopes.level());
    outer.sort_unstable();
    outer.dedup();
    outer
}

/// Returns true if the relation scans a correlated common table that it does not define itself.
pub(crate) fn reads_correlated_table(relation: &Relation) -> bool {
    let mut scanned = Vec::new();
    let mut defined = HashSet::new();
    let mut pending = vec![relation];
    while let Some(relation) = pending.pop() {
        match relation {
            Relation::CommonTableScan { id, correlated: true, .. } => scanned.push(*id),
            Relation::With(_, tables) => defined.extend(tables.iter().map(|table| table.id)),
            Relation::Recursion(recursion) => defined.extend([recursion.id]),
            _ => {}
        }
        relation.for_each_input(&mut |input| pending.push(input));
        relation.for_each_expr(&mut |expr| {
            expr.walk(&mut |expr| match &expr.kind {
                ExprKind::Subquery(subquery) if subquery.correlated => pending.push(&subquery.relation),
                _ => {}
            });
        });
    }
    scanned.iter().any(|id| !defined.contains(id))
}

pub(super) fn exists(b: &mut Binder<'_>, syntax: &tree::Expr, query: &tree::Query) -> Result<Expr> {
    // The select list is not evaluated. Its parameters stay, because they get their types from it.
    let rows = Rows::project(b, query, syntax.position, |output| {
        output.targets.retain(|target| matches!(target.expr.kind, ExprKind::Parameter(_)));
    })?;
    Ok(rows.finish(b, SubqueryKind::Exists, Expr::constant(true, TypeId::BOOL), TypeId::BOOL.into(), Some(syntax)))
}

pub(super) fn scalar(b: &mut Binder<'_>, syntax: &tree::Expr, query: &tree::Query) -> Result<Expr> {
    let mut rows = Rows::bind(b, query, syntax.position)?;
    let value = rows.only_column()?;
    let ty = value.ty.clone();
    Ok(rows.finish(b, SubqueryKind::Single, value, ty, Some(syntax)))
}

pub(super) fn array(b: &mut Binder<'_>, syntax: &tree::Expr, query: &tree::Query) -> Result<Expr> {
    let mut rows = Rows::bind(b, query, syntax.position)?;
    let value = rows.only_column()?;
    let ty =
        if value.ty.id.element().is_some() { value.ty.clone() } else { coerce::array_type(&value.ty, rows.position)? };
    Ok(rows.finish(b, SubqueryKind::Array, value, ty, Some(syntax)))
}

/// Binds `left operator ANY (query)` or `ALL (query)`.
pub(super) fn quantified(
    b: &mut Binder<'_>,
    syntax: &tree::Expr,
    left: &tree::Expr,
    operator: &QualifiedName,
    all: bool,
    query: &tree::Query,
) -> Result<Expr> {
    let mut rows = Rows::bind(b, query, syntax.position)?;
    let mut fields = Operand::bind(b, left)?.into_fields();
    let once = extract_volatile(&mut fields, syntax.position)?;
    let condition = rows.compare(b, operator, fields)?;
    let kind = if all { SubqueryKind::All } else { SubqueryKind::Any };
    let test = rows.finish(b, kind, condition, TypeId::BOOL.into(), Some(syntax));
    Ok(match once {
        Some(row) => Expr::new(ExprKind::Let(Box::new(row), Box::new(test)), TypeId::BOOL, syntax.position),
        None => test,
    })
}

/// Moves the volatile fields into a row value, so that they are evaluated once instead of for each row of a subquery.
fn extract_volatile(fields: &mut [Expr], position: Position) -> Result<Option<Expr>> {
    let mut volatile: Vec<&mut Expr> = fields.iter_mut().filter(|field| field.is_volatile()).collect();
    if volatile.is_empty() {
        return Ok(None);
    }
    let row = constructor::row_of(volatile.iter_mut().map(|field| std::mem::take(*field)).collect(), position)?;
    for (index, field) in volatile.into_iter().enumerate() {
        *field = indirection::field(Expr::new(ExprKind::Operand, row.ty.clone(), position), index);
    }
    Ok(Some(row))
}

/// Binds `(fields) operator (query)`.
pub(super) fn compare_row(
    b: &mut Binder<'_>,
    operator: &QualifiedName,
    fields: Vec<Expr>,
    query: &tree::Query,
) -> Result<Expr> {
    let mut rows = Rows::bind(b, query, operator.position)?;
    let condition = rows.compare(b, operator, fields)?;
    Ok(rows.finish(b, SubqueryKind::Single, condition, TypeId::BOOL.into(), None))
}

/// Binds a subquery whose only row becomes a row value, as in `SET (a, b) = (SELECT …)`.
pub(crate) fn row(b: &mut Binder<'_>, query: &tree::Query, position: Position) -> Result<Expr> {
    let mut rows = Rows::bind(b, query, position)?;
    let value = constructor::row_of(std::mem::take(&mut rows.columns), position)?;
    let ty = value.ty.clone();
    Ok(rows.finish(b, SubqueryKind::Single, value, ty, None))
}
