//! Mutable traversal of expressions, queries and changes.
//!
//! Invariant: a `walk_` function passes each direct child of its node to the visitor once. The modifiers of a type
//! count as part of its name.

use super::tree::{
    Assignment, ColumnType, ConflictAction, ConflictTarget, Dml, Expr, ExprKind, FrameBound, FromItem, FunctionCall,
    GroupItem, Identifier, Insert, JoinCondition, JsonBehavior, JsonColumn, JsonHandling, Merge, MergeAction, Over,
    PathStep, QualifiedName, QuantifiedSource, Query, QueryBody, RowFilter, Select, SortKey, Target, TargetColumn,
    TargetTable, TypeName, Window, With,
};
use crate::stack::grow;

/// The kind of object that a name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameKind {
    /// A table, view or common table in FROM.
    Table,
    /// The table that a statement changes.
    TargetTable,
    /// A function or aggregate.
    Function,
    /// An operator.
    Operator,
    /// A collation.
    Collation,
}

/// Receives the nodes of a tree. By default, each method only continues with the node's children.
pub trait Visitor: Sized {
    /// Visits an expression.
    fn expr(&mut self, expr: &mut Expr) {
        walk_expr(self, expr);
    }
    /// Visits a query.
    fn query(&mut self, query: &mut Query) {
        walk_query(self, query);
    }
    /// Visits a select list or RETURNING.
    fn targets(&mut self, targets: &mut Vec<Target>) {
        targets.iter_mut().for_each(|target| self.expr(&mut target.expr));
    }
    /// Visits the values of a row constructor or of a row in VALUES, where `*` stands for several of them.
    fn row(&mut self, values: &mut Vec<Expr>) {
        exprs(self, values);
    }
    /// Visits an item of FROM.
    fn source(&mut self, item: &mut FromItem) {
        walk_source(self, item);
    }
    /// Visits a window definition.
    fn window(&mut self, window: &mut Window) {
        walk_window(self, window);
    }
    /// Visits the name of a type.
    fn type_name(&mut self, _: &mut TypeName) {}
    /// Visits the name of any other object.
    fn name(&mut self, _: NameKind, _: &mut QualifiedName) {}
    /// Visits the table of an INSERT that has no column list.
    fn implied_columns(&mut self, _: &TargetTable) {}
    /// Visits a column that receives a value.
    fn target_column(&mut self, _: &TargetTable, _: &mut Identifier) {}
}

fn exprs<'e>(v: &mut impl Visitor, exprs: impl IntoIterator<Item = &'e mut Expr>) {
    exprs.into_iter().for_each(|expr| v.expr(expr));
}

fn sort_keys(v: &mut impl Visitor, keys: &mut [SortKey]) {
    keys.iter_mut().for_each(|key| v.expr(&mut key.expr));
}

/// Visits the children of an expression.
pub fn walk_expr(v: &mut impl Visitor, expr: &mut Expr) {
    use ExprKind as K;
    grow(|| match &mut expr.kind {
        K::Literal(_) | K::Parameter(_) | K::Column(_) | K::Star(_) | K::SessionValue(..) | K::Default => {}
        K::Indirection { base, path } => {
            v.expr(base);
            steps(v, path);
        }
        K::Operator { name, left, right } => {
            v.name(NameKind::Operator, name);
            exprs(v, left.as_deref_mut());
            v.expr(right);
        }
        K::And(list) | K::Or(list) | K::Array(list) => exprs(v, list),
        K::Row { fields, .. } => v.row(fields),
        K::Coalesce(list) | K::Greatest(list) | K::Least(list) | K::Grouping(list) => exprs(v, list),
        K::Not(operand) | K::Is { operand, .. } => v.expr(operand),
        K::Distinct { left, right, .. } | K::NullIf(left, right) => exprs(v, [&mut **left, &mut **right]),
        K::Between { operand, low, high, .. } => exprs(v, [&mut **operand, &mut **low, &mut **high]),
        K::InList { operand, list, .. } => {
            v.expr(operand);
            exprs(v, list);
        }
        K::Like { operand, pattern, escape, .. } => {
            exprs(v, [&mut **operand, &mut **pattern]);
            exprs(v, escape.as_deref_mut());
        }
        K::Quantified { left, operator, right, .. } => {
            v.name(NameKind::Operator, operator);
            v.expr(left);
            match right {
                QuantifiedSource::Array(array) => v.expr(array),
                QuantifiedSource::Subquery(query) => v.query(query),
            }
        }
        K::Exists(query) | K::Subquery(query) | K::ArraySubquery(query) => v.query(query),
        K::Cast { operand, target } => {
            v.expr(operand);
            v.type_name(target);
        }
        K::Collate { operand, collation } => {
            v.expr(operand);
            v.name(NameKind::Collation, collation);
        }
        K::Case { operand, branches, otherwise } => {
            exprs(v, operand.as_deref_mut());
            branches.iter_mut().for_each(|(condition, result)| exprs(v, [condition, result]));
            exprs(v, otherwise.as_deref_mut());
        }
        K::Call(function) => call(v, function),
    });
}

fn steps(v: &mut impl Visitor, path: &mut [PathStep]) {
    for step in path {
        match step {
            PathStep::Index(index) => v.expr(index),
            PathStep::Slice(lower, upper) => exprs(v, lower.iter_mut().chain(upper)),
            PathStep::Field(_) | PathStep::Star => {}
        }
    }
}

fn call(v: &mut impl Visitor, call: &mut FunctionCall) {
    v.name(NameKind::Function, &mut call.name);
    call.arguments.iter_mut().for_each(|argument| v.expr(&mut argument.value));
    sort_keys(v, &mut call.order_by);
    exprs(v, call.filter.as_mut());
    if let Some(Over::Window(window)) = &mut call.over {
        v.window(window);
    }
    if let Some(json) = &mut call.json {
        json.passing.iter_mut().for_each(|variable| v.expr(&mut variable.value));
        json_columns(v, &mut json.columns);
        json.returning.iter_mut().for_each(|ty| v.type_name(ty));
        json_defaults(v, &mut json.handling);
    }
}

fn json_columns(v: &mut impl Visitor, columns: &mut [JsonColumn]) {
    for column in columns {
        match column {
            JsonColumn::Ordinality(_) => {}
            JsonColumn::Typed { ty, handling, .. } => {
                v.type_name(ty);
                json_defaults(v, handling);
            }
            JsonColumn::Nested { columns, .. } => grow(|| json_columns(v, columns)),
        }
    }
}

fn json_defaults(v: &mut impl Visitor, handling: &mut JsonHandling) {
    for behavior in [&mut handling.on_empty, &mut handling.on_error] {
        if let Some(JsonBehavior::Default(value)) = behavior {
            v.expr(value);
        }
    }
}

/// Visits the children of a window definition.
pub fn walk_window(v: &mut impl Visitor, window: &mut Window) {
    exprs(v, &mut window.partition_by);
    sort_keys(v, &mut window.order_by);
    for bound in window.frame.iter_mut().flat_map(|frame| [&mut frame.start, &mut frame.end]) {
        if let FrameBound::Preceding(offset) | FrameBound::Following(offset) = bound {
            v.expr(offset);
        }
    }
}

/// Visits the children of a query.
pub fn walk_query(v: &mut impl Visitor, query: &mut Query) {
    grow(|| {
        with(v, query.with.as_mut());
        match &mut query.body {
            QueryBody::Select(body) => select(v, body),
            QueryBody::Values(rows) => rows.iter_mut().for_each(|row| v.row(row)),
            QueryBody::SetOperation { left, right, .. } => {
                v.query(left);
                v.query(right);
            }
        }
        sort_keys(v, &mut query.order_by);
        exprs(v, query.limit.iter_mut().chain(&mut query.offset));
    });
}

fn with(v: &mut impl Visitor, with: Option<&mut With>) {
    with.into_iter().flat_map(|with| &mut with.tables).for_each(|table| walk_statement(v, &mut table.statement));
}

fn select(v: &mut impl Visitor, select: &mut Select) {
    select.distinct.iter_mut().for_each(|keys| exprs(v, keys));
    v.targets(&mut select.targets);
    select.from.iter_mut().for_each(|item| v.source(item));
    exprs(v, select.system_time.as_deref_mut());
    exprs(v, select.filter.as_mut());
    groups(v, &mut select.group_by);
    exprs(v, select.having.as_mut());
    exprs(v, select.qualify.as_mut());
    select.windows.iter_mut().for_each(|(_, window)| v.window(window));
}

fn groups(v: &mut impl Visitor, items: &mut [GroupItem]) {
    for item in items {
        match item {
            GroupItem::Expr(expr) => v.expr(expr),
            GroupItem::Empty => {}
            GroupItem::Rollup(list) | GroupItem::Cube(list) => exprs(v, list),
            GroupItem::Sets(sets) => grow(|| groups(v, sets)),
        }
    }
}

/// Visits the children of an item of FROM.
pub fn walk_source(v: &mut impl Visitor, item: &mut FromItem) {
    grow(|| match item {
        FromItem::Table { table, sample, .. } => {
            v.name(NameKind::Table, &mut table.name);
            if let Some(sample) = sample {
                exprs(v, &mut sample.arguments);
                exprs(v, sample.repeatable.as_mut());
            }
        }
        FromItem::Subquery { query, .. } => v.query(query),
        FromItem::Functions(functions) => {
            for (call, columns) in &mut functions.calls {
                v.expr(call);
                column_types(v, columns);
            }
            column_types(v, &mut functions.column_types);
        }
        FromItem::Join(join) => {
            v.source(&mut join.left);
            v.source(&mut join.right);
            if let JoinCondition::On(condition) = &mut join.condition {
                v.expr(condition);
            }
        }
    });
}

fn column_types(v: &mut impl Visitor, columns: &mut [ColumnType]) {
    for column in columns {
        v.type_name(&mut column.ty);
        column.collation.iter_mut().for_each(|collation| v.name(NameKind::Collation, collation));
    }
}

/// Visits a query, or the children of a change.
pub fn walk_statement(v: &mut impl Visitor, statement: &mut Dml) {
    grow(|| match statement {
        Dml::Query(query) => v.query(query),
        Dml::Insert(statement) => insert(v, statement),
        Dml::Update(update) => {
            head(v, update.with.as_mut(), &mut update.target);
            assignments(v, &update.target, &mut update.assignments);
            rows(v, &mut update.from, update.filter.as_mut());
            v.targets(&mut update.returning);
        }
        Dml::Delete(delete) => {
            head(v, delete.with.as_mut(), &mut delete.target);
            rows(v, &mut delete.using, delete.filter.as_mut());
            v.targets(&mut delete.returning);
        }
        Dml::Merge(statement) => merge(v, statement),
    });
}

fn head(v: &mut impl Visitor, clause: Option<&mut With>, target: &mut TargetTable) {
    with(v, clause);
    v.name(NameKind::TargetTable, &mut target.table.name);
}

fn rows(v: &mut impl Visitor, from: &mut [FromItem], filter: Option<&mut RowFilter>) {
    from.iter_mut().for_each(|item| v.source(item));
    if let Some(RowFilter::Condition(condition)) = filter {
        v.expr(condition);
    }
}

fn target_columns(v: &mut impl Visitor, table: &TargetTable, columns: &mut [TargetColumn]) {
    if columns.is_empty() {
        v.implied_columns(table);
    }
    for column in columns {
        v.target_column(table, &mut column.name);
        steps(v, &mut column.path);
    }
}

fn assignments(v: &mut impl Visitor, table: &TargetTable, list: &mut [Assignment]) {
    for assignment in list {
        let (columns, value) = match assignment {
            Assignment::Single(column, value) => (std::slice::from_mut(column), value),
            Assignment::Multiple(columns, value) => (columns.as_mut_slice(), value),
        };
        target_columns(v, table, columns);
        v.expr(value);
    }
}

fn insert(v: &mut impl Visitor, insert: &mut Insert) {
    head(v, insert.with.as_mut(), &mut insert.target);
    target_columns(v, &insert.target, &mut insert.columns);
    insert.source.iter_mut().for_each(|source| v.query(source));
    if let Some(conflict) = &mut insert.on_conflict {
        if let Some(ConflictTarget::Index { elements, filter }) = &mut conflict.target {
            exprs(v, elements.iter_mut().map(|element| &mut element.expr).chain(filter));
        }
        if let ConflictAction::Update { assignments: list, filter } = &mut conflict.action {
            assignments(v, &insert.target, list);
            exprs(v, filter.as_mut());
        }
    }
    v.targets(&mut insert.returning);
}

fn merge(v: &mut impl Visitor, merge: &mut Merge) {
    head(v, merge.with.as_mut(), &mut merge.target);
    v.source(&mut merge.source);
    v.expr(&mut merge.condition);
    for clause in &mut merge.clauses {
        exprs(v, clause.condition.as_mut());
        match &mut clause.action {
            MergeAction::Nothing | MergeAction::Delete => {}
            MergeAction::Update(list) => assignments(v, &merge.target, list),
            MergeAction::Insert { columns, values, .. } => {
                target_columns(v, &merge.target, columns);
                v.row(values);
            }
        }
    }
    v.targets(&mut merge.returning);
}
