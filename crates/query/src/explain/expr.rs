//! Writes expressions as PostgreSQL's EXPLAIN does, with parentheses around each operation.
//!
//! Invariant: the text is for people. It stays proportional to the expression, but need not parse.

use atoll_sql::algebra::{
    ColumnId, Conversion, Expr, ExprKind, FunctionCall, Order, Subquery, Subscripts, Test, addressed_row,
};
use atoll_sql::catalog::{self, CastMethod};
use atoll_sql::stack;
use atoll_sql::syntax::{quote_identifier, quote_literal};
use atoll_sql::types::{Datum, Settings};
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::LazyLock;

/// The length at which the expression of a computed column is cut. It is repeated wherever the column is read.
const MAX_NAME_CHARS: usize = 300;

/// The symbol of each function that implements an operator, by the function's object ID.
static SYMBOLS: LazyLock<HashMap<u32, &'static str>> = LazyLock::new(|| {
    let of_extensions = catalog::extensions().iter().flat_map(|extension| extension.operators());
    // Where a function has several symbols, the oldest is the usual one.
    let operators = catalog::operators().iter().rev().chain(of_extensions);
    operators.map(|operator| (operator.function.oid, operator.name)).collect()
});

/// Returns the name of a column, with the alias of its table if one is given.
pub(crate) fn column_name(alias: Option<&str>, column: &str) -> String {
    match alias {
        Some(alias) => format!("{}.{}", quote_identifier(alias), quote_identifier(column)),
        None => quote_identifier(column).into_owned(),
    }
}

/// Removes an alias from a [`column_name`]. The conditions of a scan name its own columns in this way.
pub(crate) fn without_alias<'n>(name: &'n str, alias: Option<&str>) -> &'n str {
    alias.and_then(|alias| name.strip_prefix(&*quote_identifier(alias))?.strip_prefix('.')).unwrap_or(name)
}

/// Cuts a long expression that stands for a column.
pub(crate) fn abbreviated(text: String) -> String {
    let end = text.char_indices().nth(MAX_NAME_CHARS).map(|(end, _)| end);
    match end {
        Some(end) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Writes conditions that must all hold.
pub(crate) fn conjunction(conditions: &[String]) -> String {
    match conditions {
        [only] => only.clone(),
        _ => format!("({})", conditions.join(" AND ")),
    }
}

/// Writes a sort key, without the words for the defaults.
pub(crate) fn sort_key(key: &str, Order { descending, nulls_first }: Order) -> String {
    let suffix = match (descending, nulls_first) {
        (false, false) => "",
        (false, true) => " NULLS FIRST",
        (true, true) => " DESC",
        (true, false) => " DESC NULLS LAST",
    };
    format!("{key}{suffix}")
}

/// Writes a constant other than NULL or a Boolean. Only a finite number needs no quotes and no type.
pub(crate) fn literal(text: String, is_number: bool, ty: &dyn Display) -> String {
    let is_finite = text.ends_with(|last: char| last.is_ascii_digit());
    if is_number && is_finite { text } else { format!("{}::{ty}", quote_literal(&text)) }
}

fn is_number(value: &Datum) -> bool {
    use Datum::{Float4, Float8, Int2, Int4, Int8, Numeric};
    matches!(value, Int2(_) | Int4(_) | Int8(_) | Float4(_) | Float8(_) | Numeric(_))
}

/// Writes the expressions of the algebra.
pub(crate) struct Printer<'a> {
    /// The values that are shown in place of parameters.
    pub parameters: &'a [Datum],
    pub settings: &'a Settings,
    pub column: &'a dyn Fn(ColumnId) -> String,
    pub subquery: &'a dyn Fn(&Subquery) -> String,
}

impl Printer<'_> {
    pub(crate) fn print(&self, expr: &Expr) -> String {
        self.within(expr, "")
    }

    /// Returns the name of the function that a call runs.
    pub(crate) fn function_name(call: &FunctionCall) -> &str {
        call.routine.as_ref().map_or(call.function.name, |defined| defined.routine.name.as_str())
    }

    /// Writes an expression in which [`ExprKind::Operand`] stands for `operand`.
    fn within(&self, expr: &Expr, operand: &str) -> String {
        let one = |inner: &Expr| stack::grow(|| self.within(inner, operand));
        let list = |exprs: &[Expr], separator: &str| exprs.iter().map(one).collect::<Vec<_>>().join(separator);
        match &expr.kind {
            ExprKind::Constant(value) => self.constant(value, expr),
            ExprKind::Parameter(index) => match self.parameters.get(*index) {
                Some(value) => self.constant(value, expr),
                None => format!("${}", index + 1),
            },
            ExprKind::Column(column) => (self.column)(*column),
            ExprKind::Operand => operand.to_owned(),
            ExprKind::Let(value, body) => stack::grow(|| self.within(body, &abbreviated(one(value)))),
            ExprKind::Call(call) => self.call(expr, call, call.arguments.iter().map(one).collect()),
            ExprKind::Convert(Conversion::Relabel | Conversion::NullOnError, value) => one(value),
            ExprKind::Convert(_, value) | ExprKind::MapArray(value, _) => format!("({})::{}", one(value), expr.ty),
            ExprKind::And(operands) => format!("({})", list(operands, " AND ")),
            ExprKind::Or(operands) => format!("({})", list(operands, " OR ")),
            ExprKind::Not(inner) => match &inner.kind {
                ExprKind::Test(Test::Null, value) => format!("({} IS NOT NULL)", one(value)),
                _ => format!("(NOT {})", one(inner)),
            },
            ExprKind::Test(Test::Null | Test::AllFieldsNull, value) => format!("({} IS NULL)", one(value)),
            ExprKind::Test(Test::NoFieldNull, value) => format!("({} IS NOT NULL)", one(value)),
            ExprKind::Test(Test::True, value) => format!("({} IS TRUE)", one(value)),
            ExprKind::Test(Test::False, value) => format!("({} IS FALSE)", one(value)),
            ExprKind::Distinct(call) => format!("({})", list(&call.arguments, " IS DISTINCT FROM ")),
            ExprKind::NullIf(call) => format!("NULLIF({})", list(&call.arguments, ", ")),
            ExprKind::Any(call) => format!("({}))", list(&call.arguments, &format!(" {} ANY (", symbol(call)))),
            ExprKind::All(call) => format!("({}))", list(&call.arguments, &format!(" {} ALL (", symbol(call)))),
            ExprKind::CompareRows(calls) => {
                let [left, right] = [0, 1].map(|side: usize| {
                    let fields = calls.iter().filter_map(|call| call.arguments.get(side));
                    fields.map(one).collect::<Vec<_>>().join(", ")
                });
                format!("(ROW({left}) {} ROW({right}))", calls.last().map_or("=", symbol))
            }
            ExprKind::Case(branches, otherwise) => {
                let branches = branches.iter().map(|(when, then)| format!("WHEN {} THEN {}", one(when), one(then)));
                format!("CASE {} ELSE {} END", branches.collect::<Vec<_>>().join(" "), one(otherwise))
            }
            ExprKind::Coalesce(operands) => format!("COALESCE({})", list(operands, ", ")),
            ExprKind::Greatest(operands) => format!("GREATEST({})", list(operands, ", ")),
            ExprKind::Least(operands) => format!("LEAST({})", list(operands, ", ")),
            ExprKind::Array(elements) => format!("ARRAY[{}]", list(elements, ", ")),
            ExprKind::Row(fields) => format!("ROW({})", list(fields, ", ")),
            ExprKind::Field(row, index) => match row.ty.row.as_ref().and_then(|ty| ty.fields.get(*index)) {
                Some(field) => format!("({}).{}", one(row), quote_identifier(&field.name)),
                None => format!("({}).f{}", one(row), index + 1),
            },
            ExprKind::Subscript(base, indexes) => format!("{}{}", one(base), subscripts(indexes, &one)),
            ExprKind::Assign(base, indexes, value) => {
                format!("{}{} := {}", one(base), subscripts(indexes, &one), one(value))
            }
            ExprKind::Subquery(subquery) => format!("({})", (self.subquery)(subquery)),
            ExprKind::NextIdentity(sequence) => format!("nextval({sequence})"),
        }
    }

    fn constant(&self, value: &Datum, expr: &Expr) -> String {
        match value {
            Datum::Null => "NULL".to_owned(),
            Datum::Bool(value) => value.to_string(),
            _ => literal(value.to_text(self.settings), is_number(value), &expr.ty),
        }
    }

    fn call(&self, expr: &Expr, call: &FunctionCall, arguments: Vec<String>) -> String {
        let converted = call.arguments.first().filter(|first| {
            let method = catalog::cast(first.ty.id, expr.ty.id).map(|cast| &cast.method);
            matches!(method, Some(CastMethod::Function(function)) if function.oid == call.function.oid)
        });
        let converts_number = converted.is_some_and(|first| match &first.kind {
            ExprKind::Constant(value) => is_number(value),
            ExprKind::Parameter(index) => self.parameters.get(*index).is_some_and(is_number),
            _ => false,
        });
        let operator = SYMBOLS.get(&call.function.oid).filter(|_| call.routine.is_none());
        match (operator, arguments.as_slice()) {
            (_, [first, ..]) if converts_number || addressed_row(expr).is_some() => first.clone(),
            (_, [first, ..]) if converted.is_some() => format!("({first})::{}", expr.ty),
            (Some(operator), [only]) => format!("({operator} {only})"),
            (Some(operator), [left, right]) => format!("({left} {operator} {right})"),
            _ => format!("{}({})", Printer::function_name(call), arguments.join(", ")),
        }
    }
}

fn symbol(call: &FunctionCall) -> &str {
    SYMBOLS.get(&call.function.oid).copied().unwrap_or(Printer::function_name(call))
}

fn subscripts(subscripts: &Subscripts, print: &dyn Fn(&Expr) -> String) -> String {
    let bound = |bound: &Option<Expr>| bound.as_ref().map(print).unwrap_or_default();
    let parts: Vec<String> = match subscripts {
        Subscripts::Element(indexes) => indexes.iter().map(print).collect(),
        Subscripts::Slice(bounds) => {
            bounds.iter().map(|(low, high)| format!("{}:{}", bound(low), bound(high))).collect()
        }
    };
    format!("[{}]", parts.join("]["))
}
