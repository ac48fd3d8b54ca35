//! Constructors of syntax trees, for statements that the server generates.
//!
//! Invariant: names and values are used as given. They are never folded, truncated or parsed, so they need no quoting.

use super::tree::{
    Alias, Argument, Assignment, Delete, Dml, Expr, ExprKind, FromItem, FunctionCall, Identifier, Insert, IsTest,
    Literal, Position, QualifiedName, Query, QueryBody, RowAliases, RowFilter, Select, TableReference, Target,
    TargetColumn, TargetTable, Update,
};

impl From<ExprKind> for Expr {
    fn from(kind: ExprKind) -> Self {
        Expr { kind, position: Position::default() }
    }
}

impl From<QueryBody> for Query {
    fn from(body: QueryBody) -> Self {
        Query { with: None, body, order_by: vec![], limit: None, with_ties: false, offset: None, locking: vec![] }
    }
}

impl From<Select> for Query {
    fn from(select: Select) -> Self {
        QueryBody::Select(Box::new(select)).into()
    }
}

/// Implements the conversion of each kind of statement to [`Dml`].
macro_rules! into_dml {
    ($($kind:ident),+) => {$(
        impl From<$kind> for Dml {
            fn from(statement: $kind) -> Self {
                Dml::$kind(Box::new(statement))
            }
        }
    )+};
}

into_dml!(Query, Insert, Update, Delete);

/// Builds an identifier.
pub fn identifier(name: &str) -> Identifier {
    Identifier { name: name.into(), position: Position::default() }
}

/// Builds a name without a schema.
pub fn name(name: &str) -> QualifiedName {
    QualifiedName { qualifiers: vec![], name: name.into(), position: Position::default() }
}

/// Builds `schema.name`.
pub fn qualified_name(schema: &str, name: &str) -> QualifiedName {
    QualifiedName { qualifiers: vec![schema.into()], name: name.into(), position: Position::default() }
}

/// Builds a reference to a column.
pub fn column(name: &str) -> Expr {
    ExprKind::Column(vec![name.into()]).into()
}

/// Builds `table.name`.
pub fn qualified_column(table: &str, name: &str) -> Expr {
    ExprKind::Column(vec![table.into(), name.into()]).into()
}

/// Builds `*`.
pub fn star() -> Expr {
    ExprKind::Star(vec![]).into()
}

/// Builds `$number`.
pub fn parameter(number: u32) -> Expr {
    ExprKind::Parameter(number).into()
}

/// Builds a string literal, whose type depends on its context.
pub fn string(value: &str) -> Expr {
    ExprKind::Literal(Literal::String(value.into())).into()
}

/// Builds an integer literal.
pub fn integer(value: impl Into<i128>) -> Expr {
    let value: i128 = value.into();
    let literal = i32::try_from(value).map_or_else(|_| Literal::Number(value.to_string().into()), Literal::Integer);
    ExprKind::Literal(literal).into()
}

/// Builds TRUE or FALSE.
pub fn boolean(value: bool) -> Expr {
    ExprKind::Literal(Literal::Bool(value)).into()
}

/// Builds `left operator right`.
pub fn binary(left: Expr, operator: &str, right: Expr) -> Expr {
    ExprKind::Operator { name: Box::new(name(operator)), left: Some(Box::new(left)), right: Box::new(right) }.into()
}

/// Builds the conjunction of `conditions`, which is TRUE if there are none.
pub fn and(conditions: impl IntoIterator<Item = Expr>) -> Expr {
    let mut conditions: Vec<Expr> = conditions.into_iter().collect();
    if conditions.len() > 1 {
        return ExprKind::And(conditions).into();
    }
    conditions.pop().unwrap_or_else(|| boolean(true))
}

/// Builds `NOT operand`.
pub fn not(operand: Expr) -> Expr {
    ExprKind::Not(Box::new(operand)).into()
}

/// Builds `operand IS NULL`.
pub fn is_null(operand: Expr) -> Expr {
    ExprKind::Is { operand: Box::new(operand), test: IsTest::Null, negated: false }.into()
}

/// Builds `operand IS NOT NULL`.
pub fn is_not_null(operand: Expr) -> Expr {
    ExprKind::Is { operand: Box::new(operand), test: IsTest::Null, negated: true }.into()
}

/// Builds `EXISTS (query)`.
pub fn exists(query: Query) -> Expr {
    ExprKind::Exists(Box::new(query)).into()
}

/// Builds a call of a function or aggregate.
pub fn call(function: &str, arguments: impl IntoIterator<Item = Expr>) -> Expr {
    let arguments = arguments.into_iter().map(|value| Argument { name: None, value }).collect();
    ExprKind::Call(Box::new(FunctionCall::new(name(function), arguments))).into()
}

/// Builds a select list or a RETURNING list.
pub fn targets(exprs: impl IntoIterator<Item = Expr>) -> Vec<Target> {
    exprs.into_iter().map(|expr| Target { expr, alias: None }).collect()
}

/// Builds a table in FROM.
pub fn table(name: QualifiedName) -> FromItem {
    FromItem::Table { table: TableReference { name, only: false }, alias: None, sample: None }
}

/// Builds `name AS alias` in FROM.
pub fn aliased_table(name: QualifiedName, alias: &str) -> FromItem {
    let alias = Some(Alias { name: alias.into(), columns: vec![] });
    FromItem::Table { table: TableReference { name, only: false }, alias, sample: None }
}

/// Builds `SELECT exprs FROM from [WHERE filter]`.
pub fn select(exprs: impl IntoIterator<Item = Expr>, from: FromItem, filter: Option<Expr>) -> Query {
    Select { targets: targets(exprs), from: vec![from], filter, ..Select::default() }.into()
}

/// Builds a column that receives a value.
pub fn target_column(name: &str) -> TargetColumn {
    TargetColumn { name: identifier(name), path: vec![] }
}

/// Builds `column = value` in SET.
pub fn assignment(column: &str, value: Expr) -> Assignment {
    Assignment::Single(target_column(column), value)
}

/// Builds the table that a statement changes.
pub fn target_table(name: QualifiedName) -> TargetTable {
    TargetTable { table: TableReference { name, only: false }, alias: None }
}

/// Builds `INSERT INTO table [(columns)] source`.
pub fn insert<'a>(table: QualifiedName, columns: impl IntoIterator<Item = &'a str>, source: Query) -> Insert {
    Insert {
        with: None,
        target: target_table(table),
        columns: columns.into_iter().map(target_column).collect(),
        overriding: None,
        source: Some(source),
        on_conflict: None,
        row_aliases: RowAliases::default(),
        returning: vec![],
    }
}

/// Builds `UPDATE table SET assignments [WHERE filter]`.
pub fn update(table: QualifiedName, assignments: Vec<Assignment>, filter: Option<Expr>) -> Update {
    let filter = filter.map(RowFilter::Condition);
    Update {
        with: None,
        target: target_table(table),
        assignments,
        from: vec![],
        filter,
        row_aliases: RowAliases::default(),
        returning: vec![],
    }
}

/// Builds `DELETE FROM table [WHERE filter]`.
pub fn delete(table: QualifiedName, filter: Option<Expr>) -> Delete {
    let filter = filter.map(RowFilter::Condition);
    Delete {
        with: None,
        target: target_table(table),
        using: vec![],
        filter,
        row_aliases: RowAliases::default(),
        returning: vec![],
    }
}
