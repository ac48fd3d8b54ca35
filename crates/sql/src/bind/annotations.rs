//! Records what the nodes of a syntax tree resolve to, for [`crate::definition`].
//!
//! Invariant: an annotated tree has a unique [label](FIRST_LABEL) in place of each position. No byte offset is that
//! large, so the views and defaults that the binder expands leave no annotations.

use super::Context;
use super::binder::Binder;
use super::changes::dml;
use super::clause::{self, Clause};
use super::expressions::column_name;
use super::queries::from;
use super::scope::Item;
use super::typing::coerce;
use crate::algebra::{ColumnId, Expr, ExprKind, FunctionCall, Table};
use crate::catalog::CastContext;
use crate::syntax::tree::{self, Name, Position};
use crate::types::Type;
use atoll_model::Result;
use std::collections::HashMap;
use std::sync::Arc;

/// The smallest position that identifies a node.
pub(crate) const FIRST_LABEL: u32 = 1 << 31;

/// What the binder has found out, by label.
#[derive(Default)]
pub(crate) struct Annotations {
    pub values: HashMap<u32, Value>,
    /// The types as which a string literal is read.
    pub literals: HashMap<u32, Vec<Type>>,
    /// The columns that a column reference or `*` stands for.
    pub columns: HashMap<u32, Vec<ColumnReference>>,
    pub tables: HashMap<u32, Arc<Table>>,
    pub types: HashMap<u32, Type>,
    /// The OID of the function behind a call or an operator.
    pub functions: HashMap<u32, u32>,
    /// The OIDs of the user-defined operators, each with its label, and those of the user-defined casts.
    pub user_operators: Vec<(Option<u32>, u32)>,
    /// The number of a routine's parameter, where its name could come to mean something else.
    pub parameters: HashMap<u32, u32>,
    /// The table columns that USING or NATURAL merges.
    pub merged: Vec<(Arc<Table>, usize)>,
    /// The tables whose primary key determines a column that is not in GROUP BY.
    pub keys: Vec<Arc<Table>>,
    /// The merged names of each join, by the address of its node, because a join has no position.
    pub joins: HashMap<usize, Vec<Name>>,
    /// The alias that names an item of functions in FROM and all its columns, by the label of its first call.
    pub function_aliases: HashMap<u32, tree::Alias>,
    /// The composite type and the field behind each column of a function in FROM.
    fields: HashMap<ColumnId, (Type, usize)>,
}

/// A bound expression.
pub(crate) struct Value {
    pub ty: Type,
    /// The other type that its context requires.
    pub converted: Option<Type>,
    /// Its default name as a result column.
    pub name: Name,
}

/// A column as the query sees it.
#[derive(Clone)]
pub(crate) struct ColumnReference {
    /// The name that can qualify the column at this place.
    pub item: Option<Name>,
    /// True if `item` is the name of the table, and not an alias.
    pub is_unaliased: bool,
    /// `None` if the column cannot be named unambiguously.
    pub name: Option<Name>,
    /// The table and the column's index, unless a subquery is in between.
    pub origin: Option<(Arc<Table>, usize)>,
    /// The composite type and the field's index, for a column of a function in FROM.
    pub field: Option<(Type, usize)>,
}

impl Annotations {
    /// Binds a statement.
    pub fn of_statement(context: Context<'_>, statement: &tree::Dml) -> Result<Annotations> {
        Annotations::record(context, |b| dml::statement(b, statement)?.project(b).map(drop))
    }

    /// Binds an expression over `rows`, whose value is assigned to the type `target`.
    pub fn of_expression(
        context: Context<'_>,
        expr: &tree::Expr,
        rows: &[Arc<Table>],
        target: Option<&Type>,
    ) -> Result<Annotations> {
        Annotations::record(context, |b| {
            b.in_query(|b| {
                for table in rows {
                    let access = b.new_access(table);
                    let columns = from::new_row(b, table);
                    let item = from::table_item(b, table, Some(access), &columns);
                    b.scopes.current().items.push(item);
                }
                let mut value = clause::bind_in(b, Clause::SelectList, expr)?;
                match target {
                    Some(target) => coerce::convert(b, value, target, CastContext::Assignment).map(drop),
                    None => coerce::resolve_unknown(b, &mut value),
                }
            })
        })
    }

    fn record(context: Context<'_>, bind: impl Fn(&mut Binder<'_>) -> Result<()>) -> Result<Annotations> {
        let mut b = Binder::new(context.schema, context.settings, &[]);
        b.annotations = Some(Box::default());
        b.with_row_versions(&[], bind).map_err(atoll_model::Error::without_position)?;
        Ok(*b.annotations.unwrap_or_default())
    }
}

fn at<'b>(b: &'b mut Binder<'_>, position: Position) -> Option<&'b mut Annotations> {
    b.annotations.as_deref_mut().filter(|_| position.0 >= FIRST_LABEL)
}

/// Records a bound expression, and gives it the label of its syntax.
pub(super) fn value(b: &mut Binder<'_>, syntax: &tree::Expr, mut bound: Expr) -> Expr {
    let position = syntax.position;
    let name = (position.0 >= FIRST_LABEL).then(|| column_name::of(b, syntax, &bound));
    if let (Some(name), Some(annotations)) = (name, at(b, position)) {
        annotations.values.insert(position.0, Value { ty: bound.ty.clone(), converted: None, name });
        if let ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) = &bound.kind {
            annotations.functions.insert(position.0, function_oid(call));
        }
        bound.position = position;
    }
    bound
}

/// Records that an expression is converted to `target`. An expression that is built around it can have the same label.
pub(super) fn conversion(b: &mut Binder<'_>, expr: &Expr, target: &Type) {
    if let Some(value) = at(b, expr.position).and_then(|annotations| annotations.values.get_mut(&expr.position.0))
        && value.ty.is_same(&expr.ty)
        && !value.ty.is_same(target)
    {
        value.converted.get_or_insert_with(|| target.clone());
    }
}

/// Records that the COLLATE clause at `position` has got its type through a conversion of its operand.
pub(super) fn operand_typed(b: &mut Binder<'_>, position: Position, ty: &Type) {
    if let Some(value) = at(b, position).and_then(|annotations| annotations.values.get_mut(&position.0)) {
        value.converted = value.converted.take().filter(|target| !target.is_same(ty));
        value.ty = ty.clone();
    }
}

/// Records that the string literal at `position` is read as a value of type `ty`.
pub(super) fn literal(b: &mut Binder<'_>, position: Position, ty: &Type) {
    if let Some(annotations) = at(b, position) {
        let types = annotations.literals.entry(position.0).or_default();
        if !types.contains(ty) {
            types.push(ty.clone());
        }
    }
}

/// Records the function that the name at `position` refers to.
pub(super) fn function(b: &mut Binder<'_>, position: Position, call: &FunctionCall) {
    if let Some(annotations) = at(b, position) {
        annotations.functions.insert(position.0, function_oid(call));
    }
}

fn function_oid(call: &FunctionCall) -> u32 {
    call.routine.as_ref().map_or(call.function.oid, |call| call.routine.oid)
}

/// Records the use of a user-defined operator or cast.
pub(super) fn user_operator(b: &mut Binder<'_>, position: Position, oid: u32, is_operator: bool) {
    if let Some(annotations) = at(b, position) {
        annotations.user_operators.push((is_operator.then_some(position.0), oid));
    } else if let Some(annotations) = b.annotations.as_deref_mut().filter(|_| position.0 == 0) {
        // An operator that USING or CYCLE implies has no syntax of its own.
        annotations.user_operators.push((None, oid));
    }
}

/// Records the table that the name at `position` refers to.
pub(super) fn table(b: &mut Binder<'_>, position: Position, table: &Arc<Table>) {
    if let Some(annotations) = at(b, position) {
        annotations.tables.insert(position.0, Arc::clone(table));
    }
}

/// Records the columns that a join merges.
pub(super) fn join(b: &mut Binder<'_>, join: &tree::Join, merged: &[(Name, ColumnId)]) {
    if let Some(annotations) = &mut b.annotations {
        let names = merged.iter().map(|(name, _)| name.clone()).collect();
        annotations.joins.insert(std::ptr::from_ref(join).addr(), names);
    }
}

/// Records the columns into which the result of a function in FROM is expanded.
pub(super) fn fields(b: &mut Binder<'_>, ty: &Type, columns: &[(Name, ColumnId)]) {
    if let (Some(annotations), Some(_)) = (&mut b.annotations, &ty.row) {
        annotations.fields.extend(columns.iter().enumerate().map(|(index, (_, id))| (*id, (ty.base().clone(), index))));
    }
}

/// Records the names of an item of functions in FROM and of its columns.
pub(super) fn function_alias(b: &mut Binder<'_>, syntax: &tree::FromFunctions, item: &Item) {
    if let (Some((first, _)), Some(name)) = (syntax.calls.first(), &item.name)
        && let Some(annotations) = at(b, first.position)
    {
        let columns = item.star_columns().iter().map(|(column, _)| column.clone()).collect();
        annotations.function_aliases.insert(first.position.0, tree::Alias { name: name.clone(), columns });
    }
}

/// Starts to record the columns of `*`. Parts of a recursive query are bound more than once.
pub(super) fn star(b: &mut Binder<'_>, position: Position) {
    if let Some(annotations) = at(b, position) {
        annotations.columns.remove(&position.0);
    }
}

/// Records that an ungrouped column is valid because of its table's primary key.
pub(super) fn dependent_column(b: &mut Binder<'_>, column: ColumnId) {
    if let (Some(annotations), None, Some((table, _))) = (&mut b.annotations, &b.view, &b.columns.info(column).origin) {
        annotations.keys.push(Arc::clone(table));
    }
}

/// Records that a column is read. Only a join reads a table's column without a position.
pub(super) fn column(b: &mut Binder<'_>, position: Position, column: ColumnId) {
    if b.annotations.is_none() || b.view.is_some() {
        return;
    }
    let reference = describe(b, position, column);
    match (&mut b.annotations, position.0) {
        (Some(annotations), 0) => annotations.merged.extend(reference.origin),
        (Some(annotations), FIRST_LABEL..) => annotations.columns.entry(position.0).or_default().push(reference),
        _ => {}
    }
}

fn describe(b: &Binder<'_>, position: Position, column: ColumnId) -> ColumnReference {
    let info = b.columns.info(column);
    let origin = info.access.and(info.origin.clone());
    let field = b.annotations.as_ref().and_then(|annotations| annotations.fields.get(&column)).cloned();
    let is_found = |found: Result<Option<ColumnId>>| found.is_ok_and(|found| found == Some(column));
    let mut unqualified = None;
    for item in b.scopes.outwards().flat_map(|(_, scope)| scope.visible_items()) {
        if item.row_version == Some(column) {
            let name = Some("xmin".into());
            let is_unaliased = item.table.is_some();
            return ColumnReference { item: item.name.clone(), is_unaliased, name, origin, field };
        }
        let Some((name, _)) = item.columns.iter().find(|(_, id)| *id == column) else { continue };
        if let Some(qualifier) = item.name.as_ref().filter(|name| !name.is_empty())
            && let Ok(Some(named)) = b.scopes.item(None, qualifier, position)
            && is_found(named.column(name, position))
        {
            let is_unaliased = item.table.is_some();
            return ColumnReference {
                item: Some(qualifier.clone()),
                is_unaliased,
                name: Some(name.clone()),
                origin,
                field,
            };
        }
        if is_found(b.scopes.column(name, position)) {
            unqualified = Some(name.clone());
        }
    }
    ColumnReference { item: None, is_unaliased: false, name: unqualified, origin, field }
}
