//! Prepares a tree for annotation, and adds the annotations that do not depend on a query's scope.
//!
//! Invariant: each expression and each name has a label of its own, except that an operator has that of its expression.

use crate::bind::{Annotations, Context, FIRST_LABEL};
use crate::syntax::tree::{
    Expr, ExprKind, FromItem, JoinCondition, JoinKind, Name, Position, QualifiedName, Query, TypeName,
};
use crate::syntax::visit::{NameKind, Visitor, walk_expr, walk_query, walk_source};
use crate::syntax::{build, tree};
use std::collections::HashSet;

/// Replaces positions with labels, and collects the names that the tree declares.
#[derive(Default)]
pub(super) struct Labels {
    count: u32,
    /// The number of items in all FROM clauses.
    pub sources: usize,
    /// The names of these items and of common tables.
    pub items: HashSet<Name>,
    /// The labels of the operators that are written as symbols.
    pub operators: HashSet<u32>,
    /// The names of common tables.
    pub common_tables: HashSet<Name>,
    /// The column aliases, each after the alias of its item.
    pub column_aliases: HashSet<(Name, Name)>,
}

impl Labels {
    pub fn allocate(&mut self) -> Position {
        self.count += 1;
        self.last()
    }

    fn last(&self) -> Position {
        Position(FIRST_LABEL + self.count)
    }
}

impl Visitor for Labels {
    fn expr(&mut self, expr: &mut Expr) {
        expr.position = self.allocate();
        walk_expr(self, expr);
    }

    fn query(&mut self, query: &mut Query) {
        let tables = query.with.iter().flat_map(|with| &with.tables);
        self.common_tables.extend(tables.map(|table| table.name.name.clone()));
        walk_query(self, query);
    }

    fn source(&mut self, item: &mut FromItem) {
        self.sources += 1;
        let alias = match &*item {
            FromItem::Table { alias, .. } | FromItem::Subquery { alias, .. } => alias,
            FromItem::Functions(functions) => &functions.alias,
            FromItem::Join(join) => &join.alias,
        };
        if let Some(tree::Alias { name, columns }) = alias {
            self.items.insert(name.clone());
            self.column_aliases.extend(columns.iter().map(|column| (name.clone(), column.clone())));
        }
        walk_source(self, item);
    }

    fn type_name(&mut self, name: &mut TypeName) {
        name.name.position = self.allocate();
    }

    fn name(&mut self, kind: NameKind, name: &mut QualifiedName) {
        name.position = if kind == NameKind::Operator { self.last() } else { self.allocate() };
        self.operators.extend((kind == NameKind::Operator).then_some(name.position.0));
        if matches!(kind, NameKind::Table | NameKind::TargetTable) {
            self.items.insert(name.name.clone());
        }
    }
}

/// Resolves the names of types, parameters and target tables. Replaces NATURAL with the columns that it stands for, and
/// a call that is written as `t.f` with `f(t.*)`.
pub(super) struct Completion<'a> {
    pub context: Context<'a>,
    pub annotations: &'a mut Annotations,
    pub labels: &'a mut Labels,
}

impl Completion<'_> {
    fn parameter(&self, path: &[Name]) -> Option<u32> {
        let (routine, name) = match path {
            [name] if self.labels.sources > 0 => (None, name),
            [routine, name] => (Some(routine.as_str()), name),
            _ => return None,
        };
        let variables = self.context.schema.variables()?;
        let (index, _) = variables.find(routine, name)?;
        // The output parameters of a procedure have no number.
        (1..=index as u32 + 1)
            .find(|number| variables.find(None, &format!("${number}")).is_some_and(|own| own.0 == index))
    }

    fn functional_call(&mut self, path: &[Name], position: Position) -> Option<ExprKind> {
        let (name, item) = path.split_last().filter(|_| self.annotations.functions.contains_key(&position.0))?;
        let columns = self.annotations.columns.remove(&position.0)?;
        let row = Expr { kind: ExprKind::Star(item.to_vec()), position: self.labels.allocate() };
        self.annotations.columns.insert(row.position.0, columns);
        let ExprKind::Call(mut call) = build::call(name, [row]).kind else { return None };
        call.name.position = position;
        Some(ExprKind::Call(call))
    }
}

impl Visitor for Completion<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        let label = expr.position.0;
        match (&expr.kind, self.annotations.values.get(&label).map(|value| value.ty.clone())) {
            (ExprKind::Column(path), Some(_)) if !self.annotations.columns.contains_key(&label) => {
                let number = self.parameter(path);
                self.annotations.parameters.extend(number.map(|number| (label, number)));
            }
            (ExprKind::Column(path), Some(_)) if path.len() > 1 => {
                if let Some(call) = self.functional_call(path, expr.position) {
                    expr.kind = call;
                }
            }
            // A cast or the constructor of a range.
            (ExprKind::Call(call), Some(ty)) if ty.user.as_ref().is_some_and(|user| user.name == call.name.name) => {
                self.annotations.types.insert(call.name.position.0, ty);
            }
            _ => {}
        }
        walk_expr(self, expr);
    }

    fn source(&mut self, item: &mut FromItem) {
        if let FromItem::Join(join) = item
            && join.condition == JoinCondition::Natural
            && let Some(columns) = self.annotations.joins.remove(&std::ptr::from_ref::<tree::Join>(join).addr())
        {
            join.condition = match (columns.is_empty(), join.kind) {
                (false, _) => JoinCondition::Using { columns, alias: None },
                (true, JoinKind::Inner) => JoinCondition::Cross,
                (true, _) => JoinCondition::On(build::boolean(true)),
            };
        }
        walk_source(self, item);
    }

    fn type_name(&mut self, name: &mut TypeName) {
        if let Ok(ty) = self.context.type_name(name) {
            self.annotations.types.insert(name.name.position.0, ty);
        }
    }

    fn name(&mut self, kind: NameKind, name: &mut QualifiedName) {
        if kind == NameKind::TargetTable
            && let Ok(table) = self.context.table(name)
        {
            self.annotations.tables.insert(name.position.0, table);
        }
    }
}
