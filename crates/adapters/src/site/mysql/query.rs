//! Translates pushed-down queries to SELECT statements. MySQL and MariaDB accept the same text.
//!
//! Where the server's semantics differ from Atoll's, the statement compensates or the query is rejected:
//!
//! * Text in tables that Atoll created, and in keys, has a binary collation (`types`). Other text may have any
//!   collation, so it is compared with `CAST(… AS BINARY)`. Padding and case folding never apply.
//! * The server sorts and groups by only the first [`MAX_SORT_LENGTH`] bytes. Text of unbounded length is therefore
//!   grouped by its SHA-256, and sorting by it is rejected.
//! * The server sorts NULLs first. Where they must come last, `x IS NULL` is added as a preceding sort key.
//! * The server uses 64-bit integer arithmetic. For a narrower type, a constant is added and subtracted again, so that
//!   an out-of-range result overflows 64 bits and the server reports an error.
//! * MariaDB finds a `min` or `max` in an index with a bound that it has converted to the column's type. A column is
//!   therefore compared directly only with bounds that it can hold.
//! * For `LIKE`, MariaDB reads too small a range of an index. The column is hidden from it, and the range is explicit.
//! * A decimal product with more digits than the server supports would be truncated, so it is rejected.
//! * A `TINYINT(1)` in an adopted table may hold a value other than 0 or 1. That raises an out-of-range error, as it
//!   does in a scan.
//! * An exact numeric is stored as sortable text ([`numeric`]), so it can only be compared, counted and returned.
//! * The server's type for a computed column may differ from Atoll's; see [`super::values::decode_computed`].
//!
//! The driver scans statements for named parameters and treats a backslash in a string as an escape. Strings that
//! contain one are therefore written in hexadecimal.
//!
//! Invariant: a query either returns the result that Atoll's executor would compute, or fails.

use super::connection::MAX_SORT_LENGTH;
use super::layout::{Layout, hexadecimal, literal};
use super::numeric::{self, is_exact_numeric};
use super::types::{self, index_length_limit};
use super::values::{encode, unstorable};
use crate::site::columns;
use crate::site::index_columns;
use crate::site::predicate::{has_more_digits, truncate_to_precision};
use crate::site::select::{SqlWriter, check_single_replica_sources, comparison, operation};
use arrow_schema::SchemaRef;
use atoll_model::{Error, Result, SqlType, UNCONSTRAINED_SCALE, Value, text};
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, Output, SiteExpr, SiteQuery, SortKey, SourceJoin};
use atoll_ports::site::Replica;
use mysql_async::Value as Wire;
use std::sync::Arc;

/// The maximum size in bytes of a character or its sort weight.
const MAX_CHARACTER_BYTES: usize = 4;

/// The maximum scale of a decimal.
const MAX_SCALE: i32 = 30;

/// The maximum number of tables in a join.
const MAX_TABLES: usize = 61;

/// The number of nine-digit words in the server's decimal arithmetic. The integer and fractional parts use separate
/// words.
const MAX_DECIMAL_WORDS: i32 = 9;
const DIGITS_PER_WORD: i32 = 9;

/// A pushed-down query and the layouts of its tables.
#[derive(Clone)]
pub(super) struct Statement {
    pub(super) layouts: Vec<Arc<Layout>>,
    query: SiteQuery,
    /// The types of the result columns.
    pub(super) types: Vec<SqlType>,
    pub(super) schema: SchemaRef,
}

impl Statement {
    /// Creates a statement for a query. `layout` returns the layout of each replica.
    pub(super) fn new(query: &SiteQuery, layout: impl Fn(&Replica) -> Result<Arc<Layout>>) -> Result<Self> {
        check_single_replica_sources(query)?;
        let layouts = query.sources.iter().map(|source| layout(&source.replica)).collect::<Result<Vec<_>>>()?;
        if layouts.is_empty() {
            return Err(Error::internal("query has no source table"));
        }
        if layouts.len() > MAX_TABLES {
            return not_pushable(format!("a join of more than {MAX_TABLES} tables"));
        }
        let outputs = query.outputs.iter();
        Ok(Statement {
            types: outputs.clone().map(|output| output.ty.clone()).collect(),
            schema: columns::schema(outputs.map(|output| (output.name.as_str(), &output.ty, output.nullable))),
            layouts,
            query: query.clone(),
        })
    }

    /// Returns the number of rows per batch.
    pub(super) fn batch_size(&self) -> usize {
        self.query.batch_size.max(1)
    }

    /// Returns true if each result row corresponds to table rows, not to a group or a count.
    pub(super) fn returns_table_rows(&self) -> bool {
        self.query.group.is_none() && !self.types.is_empty()
    }

    /// Returns true if the query only selects columns from all rows of one replica.
    pub(super) fn is_scan(&self) -> bool {
        let SiteQuery { sources, filter, group, having: _, outputs, order, offset, limit, batch_size: _ } = &self.query;
        let has_only_columns = outputs.iter().all(|output| matches!(output.expr, SiteExpr::Column { .. }));
        let has_limit_or_offset = limit.is_some() || *offset > 0;
        sources.len() == 1
            && filter.is_empty()
            && group.is_none()
            && order.is_empty()
            && !has_limit_or_offset
            && has_only_columns
    }

    /// Returns the SQL text. If `with_all_columns` is true, all columns of the tables follow the result columns.
    /// `clause` is the locking clause.
    pub(super) fn sql(&self, with_all_columns: bool, clause: &str) -> Result<String> {
        let mut writer = Writer { layouts: &self.layouts, query: &self.query, keys: vec![], use_aliases: false };
        let mut extra_columns = vec![];
        if with_all_columns {
            for (source, layout) in self.layouts.iter().enumerate() {
                extra_columns.extend(
                    (0..layout.table.columns.len()).map(|position| format!("s{source}.{}", layout.column(position))),
                );
            }
        }
        match self.query.group.as_deref() {
            // Add an aggregate, so that the server treats all rows as one group.
            Some([]) => extra_columns.push("count(*)".into()),
            // HAVING may refer to grouping columns and select-list aliases, but not to expressions over other columns.
            // Therefore add each grouping key to the select list under an alias.
            Some(keys) if !self.query.having.is_empty() => {
                for (position, key) in keys.iter().enumerate() {
                    let name = format!("atoll_k{position}");
                    extra_columns.push(format!("{} AS {name}", writer.expr(key)?));
                    writer.keys.push((key.clone(), name));
                }
            }
            _ => {}
        }
        let clause = if clause.is_empty() { String::new() } else { format!(" {clause}") };
        writer.select(&self.query, &extra_columns, &clause)
    }
}

/// Returns the error for a construct that cannot be pushed down and is left to Atoll's executor.
fn not_pushable<T>(construct: impl std::fmt::Display) -> Result<T> {
    Err(Error::unsupported(format!("{construct} is not supported at a MySQL site")))
}

struct Writer<'a> {
    layouts: &'a [Arc<Layout>],
    query: &'a SiteQuery,
    /// The grouping expressions and their aliases for use in HAVING.
    keys: Vec<(SiteExpr, String)>,
    /// True if grouping expressions are written as their aliases.
    use_aliases: bool,
}

impl Writer<'_> {
    fn layout(&self, source: usize) -> Result<&Layout> {
        let layout = self
            .layouts
            .get(source)
            .ok_or_else(|| Error::internal("column refers to an unknown source of the query"))?;
        Ok(layout)
    }

    fn qualified_column(&self, source: usize, position: usize) -> Result<String> {
        Ok(format!("s{source}.{}", self.layout(source)?.column(position)))
    }

    /// Returns true if the server compares the column as Atoll does.
    fn has_exact_comparison(&self, source: usize, position: usize) -> Result<bool> {
        let layout = self.layout(source)?;
        // The collations of an adopted table's key and index columns were verified at adoption.
        Ok(!layout.has_unknown_collation(position)
            || index_columns::all_indexes(&layout.table)?.concat().contains(&position))
    }

    /// Returns true if the server treats the expression as a character string in Atoll's collation, not as a binary
    /// string.
    fn is_character_string(&self, expr: &SiteExpr) -> Result<bool> {
        match expr {
            SiteExpr::Column { source, position, .. } => self.has_exact_comparison(*source, *position),
            SiteExpr::Value(_, Value::Text(text)) => Ok(is_quotable(text)),
            _ => alternatives(expr).into_iter().try_fold(true, |all, e| Ok(all && self.is_character_string(e)?)),
        }
    }

    /// Returns the maximum size in bytes of the expression's sort key, if it is known.
    fn max_sort_key_bytes(&self, expr: &SiteExpr) -> Result<Option<usize>> {
        Ok(match expr {
            SiteExpr::Column { source, position, ty } => {
                let layout = self.layout(*source)?;
                let length_limit = if layout.adopted { None } else { index_length_limit(&layout.table, *position)? };
                match (ty, length_limit) {
                    (SqlType::Varchar(Some(n)), _) => Some(*n as usize * MAX_CHARACTER_BYTES),
                    (SqlType::Text | SqlType::Varchar(None), Some(n)) => Some(n * MAX_CHARACTER_BYTES),
                    (SqlType::Bytea, Some(n)) => Some(n),
                    (SqlType::Text | SqlType::Varchar(None) | SqlType::Bytea, None) => None,
                    _ => Some(0),
                }
            }
            SiteExpr::Value(_, Value::Text(text)) => Some(text.chars().count() * MAX_CHARACTER_BYTES),
            SiteExpr::Value(_, Value::Bytea(bytes)) => Some(bytes.len()),
            _ => {
                let mut largest = Some(0);
                for part in alternatives(expr) {
                    largest = largest.zip(self.max_sort_key_bytes(part)?).map(|(a, b): (usize, usize)| a.max(b));
                }
                largest
            }
        })
    }

    /// Returns true if the server uses the entire value for sorting and grouping.
    fn sorts_by_entire_value(&self, expr: &SiteExpr) -> Result<bool> {
        check_not_encoded(expr)?;
        Ok(self.max_sort_key_bytes(expr)?.is_some_and(|bytes| bytes <= MAX_SORT_LENGTH))
    }

    fn may_be_null(&self, expr: &SiteExpr) -> Result<bool> {
        let SiteExpr::Column { source, position, .. } = expr else { return Ok(true) };
        let layout = self.layout(*source)?;
        let outer = matches!(self.query.sources.get(*source).map(|s| &s.join), Some(SourceJoin::Left(_)));
        Ok(outer || !layout.table.columns[*position].not_null && !layout.key.contains(position))
    }

    /// Writes comparisons that are true for every value that begins with `prefix`.
    fn prefix_range(&self, value: &SiteExpr, prefix: &str) -> Result<Vec<String>> {
        let mut characters = prefix.chars();
        let Some(last) = characters.next_back() else { return Ok(vec![]) };
        let bound = |operator: Comparison, text: String| {
            self.compare(operator, value, &SiteExpr::Value(SqlType::Text, Value::Text(text)))
        };
        let mut conditions = vec![bound(Comparison::GreaterOrEqual, prefix.to_owned())?];
        if let Some(next) = char::from_u32(u32::from(last) + 1) {
            conditions.push(bound(Comparison::Less, format!("{}{next}", characters.as_str()))?);
        }
        Ok(conditions)
    }

    /// Writes a text expression as a character string, so that it is matched character by character.
    fn as_character_string(&self, expr: &SiteExpr) -> Result<String> {
        let sql = self.expr(expr)?;
        // Both MySQL and MariaDB have the `utf8mb4_bin` collation. Its padding does not affect LIKE.
        let exact = self.is_character_string(expr)?;
        Ok(if exact { sql } else { format!("CONVERT({sql} USING utf8mb4) COLLATE utf8mb4_bin") })
    }
}

impl SqlWriter for Writer<'_> {
    const UNLIMITED: &'static str = " LIMIT 18446744073709551615";

    fn relation(&self, source: usize) -> Result<&str> {
        Ok(&self.layout(source)?.relation)
    }

    fn column(&self, source: usize, position: usize) -> Result<String> {
        let column_sql = self.qualified_column(source, position)?;
        let layout = self.layout(source)?;
        Ok(match layout.ty(position) {
            ty if is_exact_numeric(ty) && !layout.adopted => match index_length_limit(&layout.table, position)? {
                Some(_) => column_sql,
                None => format!("TRIM(TRAILING '{}' FROM {column_sql})", numeric::LONG_PADDING),
            },
            ty if !supports_expressions(ty) => return not_pushable(format!("an expression on type {ty}")),
            // Force an overflow error for any value other than 0 or 1.
            SqlType::Bool if layout.adopted => {
                format!(
                    "(CASE WHEN {column_sql} IN (0, 1) OR {column_sql} IS NULL THEN {column_sql} \
                     ELSE {} + {column_sql} * {column_sql} END)",
                    i64::MAX
                )
            }
            ty if types::is_text(ty) && !self.has_exact_comparison(source, position)? => {
                format!("CAST({column_sql} AS BINARY)")
            }
            _ => column_sql,
        })
    }

    fn constant(&self, ty: &SqlType, value: &Value) -> Result<String> {
        if !supports_expressions(ty) && !is_exact_numeric(ty) {
            return not_pushable(format!("a constant of type {ty}"));
        }
        Ok(match value {
            Value::Null => "NULL".into(),
            Value::Exact(number) => literal(&numeric::sort_key(number.text())),
            _ if is_exact_numeric(ty) || unstorable(ty, value, false).is_some() => {
                return not_pushable(format!("this constant of type {ty}"));
            }
            Value::Bool(b) => b.to_string(),
            Value::Int2(n) => n.to_string(),
            Value::Int4(n) => n.to_string(),
            // As a literal, this number would be parsed as a decimal.
            Value::Int8(i64::MIN) => format!("({} - 1)", -i64::MAX),
            Value::Int8(n) => n.to_string(),
            Value::Float4(v) if v.is_finite() => format!("{:e}", f64::from(*v)),
            Value::Float8(v) if v.is_finite() => format!("{v:e}"),
            Value::Float4(_) | Value::Float8(_) => return not_pushable("infinity"),
            Value::Numeric(unscaled, scale) => decimal(*unscaled, *scale)?,
            Value::Text(text) if *ty == SqlType::Uuid => literal(&text::parse_uuid(text)?),
            Value::Text(text) if is_quotable(text) => literal(text),
            Value::Text(text) => hexadecimal(text.as_bytes()),
            Value::Bytea(bytes) => hexadecimal(bytes),
            Value::Date(_) | Value::Time(_) | Value::Timestamp(_) | Value::TimestampTz(_) => {
                temporal_literal(ty, value)?
            }
            Value::Array(_) => return not_pushable("an array constant"),
            Value::Unread(unread) => return Err(unread.error()),
        })
    }

    fn check_equality(&self, left: &SiteExpr, right: &SiteExpr) -> Result<()> {
        check_same_encoding(left, right)?;
        match (left, right) {
            (SiteExpr::Column { ty, .. }, SiteExpr::Value(_, value))
            | (SiteExpr::Value(_, value), SiteExpr::Column { ty, .. })
                if has_more_digits(ty, value) =>
            {
                not_pushable("a time value with more fractional digits than its column")
            }
            _ => Ok(()),
        }
    }

    fn compare(&self, operator: Comparison, left: &SiteExpr, right: &SiteExpr) -> Result<String> {
        check_same_encoding(left, right)?;
        if operator == Comparison::Equal {
            self.check_equality(left, right)?;
        }
        let is_ordering = !matches!(operator, Comparison::Equal | Comparison::NotEqual);
        let is_less = matches!(operator, Comparison::Less | Comparison::LessOrEqual);
        // No value of the column lies between a bound and its truncated form.
        if is_ordering && let Some(bound) = truncated_bound(left, right) {
            return self.compare(if is_less { Comparison::LessOrEqual } else { Comparison::Greater }, left, &bound);
        }
        if is_ordering && let Some(bound) = truncated_bound(right, left) {
            return self.compare(if is_less { Comparison::Less } else { Comparison::GreaterOrEqual }, &bound, right);
        }
        let operand = |own: &SiteExpr, other: &SiteExpr| -> Result<String> {
            let sql = self.expr(own)?;
            // COALESCE hides the column from the server's search for an index.
            Ok(if is_ordering && may_exceed_column(own, other) { format!("coalesce({sql})") } else { sql })
        };
        Ok(format!("({} {} {})", operand(left, right)?, comparison(operator), operand(right, left)?))
    }

    fn like(&self, value: &SiteExpr, pattern: &SiteExpr) -> Result<String> {
        let prefix = match pattern {
            SiteExpr::Value(_, Value::Null) => "",
            SiteExpr::Value(_, Value::Text(text)) if ends_with_escape(text) => {
                return not_pushable("a pattern that ends with a backslash");
            }
            SiteExpr::Value(_, Value::Text(text)) => text.split(['%', '_', '\\']).next().unwrap_or_default(),
            _ => return not_pushable("LIKE with a pattern that is not a constant"),
        };
        let mut text = self.as_character_string(value)?;
        let mut conditions = vec![];
        if matches!(value, SiteExpr::Column { .. }) && self.is_character_string(value)? {
            // MariaDB's own range ends at the prefix and U+FFFF. In a join, it can use another column's index.
            text = format!("concat({text})");
            conditions = self.prefix_range(value, prefix)?;
        }
        conditions.push(format!("{text} LIKE {} ESCAPE X'5C'", self.as_character_string(pattern)?));
        Ok(format!("({})", conditions.join(" AND ")))
    }

    fn arithmetic(&self, operator: Arithmetic, left: &SiteExpr, right: &SiteExpr, ty: &SqlType) -> Result<String> {
        let sql = format!("({} {} {})", self.expr(left)?, operation(operator), self.expr(right)?);
        Ok(match ty {
            SqlType::Int2 => with_overflow_check(&sql, i64::from(i16::MAX)),
            SqlType::Int4 => with_overflow_check(&sql, i64::from(i32::MAX)),
            SqlType::Int8 => sql,
            SqlType::Numeric(_) => {
                if operator == Arithmetic::Multiply {
                    check_product(&left.ty(), &right.ty())?;
                }
                sql
            }
            ty => return not_pushable(format!("arithmetic on type {ty}")),
        })
    }

    fn widen(&self, value: &SiteExpr, ty: &SqlType) -> Result<String> {
        check_not_encoded(value)?;
        let sql = self.expr(value)?;
        Ok(match ty {
            // As a sort key or a grouping key, a bare integer would be the position of a result column.
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 if matches!(value, SiteExpr::Value(..)) => {
                format!("({sql} + 0)")
            }
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 => sql,
            SqlType::Float8 => format!("CAST({sql} AS DOUBLE)"),
            SqlType::Numeric(_) => {
                let (precision, scale) = precision_and_scale(ty);
                if !(0..=MAX_SCALE).contains(&scale) {
                    return not_pushable(format!("a value of type {ty}"));
                }
                format!("CAST({sql} AS DECIMAL({precision},{scale}))")
            }
            ty => return not_pushable(format!("a cast to {ty}")),
        })
    }

    fn aggregate(&self, function: Aggregate, argument: Option<&SiteExpr>, distinct: bool) -> Result<String> {
        // Select-list aliases are not visible inside an aggregate.
        let inner = Writer { keys: vec![], use_aliases: false, ..*self };
        let Some(argument) = argument else { return Ok("count(*)".into()) };
        if !matches!(function, Aggregate::Count) {
            check_not_encoded(argument)?;
        }
        Ok(match function {
            Aggregate::Count if distinct => format!("count(DISTINCT {})", inner.group_key(argument)?),
            Aggregate::Count => format!("count({})", inner.null_test_operand(argument)?),
            Aggregate::Sum if distinct => return not_pushable("sum(DISTINCT ...)"),
            Aggregate::Sum => format!("sum({})", inner.expr(argument)?),
            Aggregate::Min | Aggregate::Every => format!("min({})", inner.expr(argument)?),
            Aggregate::Max | Aggregate::Any => format!("max({})", inner.expr(argument)?),
        })
    }

    fn output(&self, output: &Output) -> Result<String> {
        if let SiteExpr::Column { source, position, .. } = &output.expr {
            return self.qualified_column(*source, *position);
        }
        check_not_encoded(&output.expr)?;
        let sql = self.expr(&output.expr)?;
        Ok(match output.ty {
            SqlType::Date => format!("CAST({sql} AS DATE)"),
            SqlType::Time(_) => format!("CAST({sql} AS TIME(6))"),
            SqlType::Timestamp(_) | SqlType::TimestampTz(_) => format!("CAST({sql} AS DATETIME(6))"),
            _ => sql,
        })
    }

    fn sort_key(&self, key: &SortKey) -> Result<String> {
        if !self.sorts_by_entire_value(&key.expr)? {
            return not_pushable(format!("sorting by {} values of unbounded length", key.expr.ty()));
        }
        let sql = self.expr(&key.expr)?;
        let direction = if key.descending { " DESC" } else { "" };
        // The server sorts NULLs first in ascending order and last in descending order.
        Ok(if key.nulls_first == key.descending && self.may_be_null(&key.expr)? {
            format!("{sql} IS NULL{direction}, {sql}{direction}")
        } else {
            format!("{sql}{direction}")
        })
    }

    fn one_group(&self, _: &SiteQuery) -> &'static str {
        ""
    }

    fn group_key(&self, key: &SiteExpr) -> Result<String> {
        if matches!(key.ty(), SqlType::Float4 | SqlType::Float8) {
            return not_pushable("grouping by floating-point values");
        }
        let sql = self.expr(key)?;
        Ok(if self.sorts_by_entire_value(key)? { sql } else { format!("sha2({sql}, 256)") })
    }

    fn having(&self, condition: &SiteExpr) -> Result<String> {
        Writer { keys: self.keys.clone(), use_aliases: true, ..*self }.expr(condition)
    }

    fn null_test_operand(&self, value: &SiteExpr) -> Result<String> {
        match value {
            SiteExpr::Column { source, position, .. } if !self.use_aliases => self.qualified_column(*source, *position),
            value => self.expr(value),
        }
    }

    fn alias(&self, expr: &SiteExpr) -> Option<&str> {
        self.keys.iter().filter(|_| self.use_aliases).find(|(key, _)| key == expr).map(|(_, name)| name.as_str())
    }
}

/// Returns the subexpressions from which the expression selects its value.
fn alternatives(expr: &SiteExpr) -> Vec<&SiteExpr> {
    match expr {
        SiteExpr::Case { branches, otherwise, .. } => {
            branches.iter().map(|(_, value)| value).chain(otherwise.as_deref()).collect()
        }
        SiteExpr::Coalesce(parts, _) => parts.iter().collect(),
        SiteExpr::Aggregate { function: Aggregate::Min | Aggregate::Max, argument: Some(argument), .. } => {
            vec![argument]
        }
        _ => vec![],
    }
}

/// Returns a time constant without the fractional digits that a column lacks, if it has any.
fn truncated_bound(column: &SiteExpr, bound: &SiteExpr) -> Option<SiteExpr> {
    let (SiteExpr::Column { ty, .. }, SiteExpr::Value(bound_type, value)) = (column, bound) else { return None };
    Some(SiteExpr::Value(bound_type.clone(), truncate_to_precision(ty, value)?))
}

/// Returns true if the server sees a column and a constant bound that the column might be unable to hold.
fn may_exceed_column(operand: &SiteExpr, bound: &SiteExpr) -> bool {
    let may_not_fit = match operand {
        SiteExpr::Widen(_, SqlType::Int4 | SqlType::Int8) => true,
        SiteExpr::Column { ty, .. } => ty.second_digits().is_some() && !matches!(bound, SiteExpr::Value(..)),
        _ => false,
    };
    may_not_fit && is_constant(bound)
}

fn is_constant(expr: &SiteExpr) -> bool {
    !matches!(expr, SiteExpr::Column { .. }) && expr.children().into_iter().all(is_constant)
}

/// Returns true if the server can compute with the type as Atoll does, and does not merely store it.
fn supports_expressions(ty: &SqlType) -> bool {
    !matches!(
        ty,
        SqlType::Char(_)
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Array(_)
            | SqlType::Interval
            | SqlType::Inet
            | SqlType::Exact(_)
    )
}

fn check_not_encoded(expr: &SiteExpr) -> Result<()> {
    if is_exact_numeric(&expr.ty()) { not_pushable("computing with an exact numeric") } else { Ok(()) }
}

fn check_same_encoding(left: &SiteExpr, right: &SiteExpr) -> Result<()> {
    if is_exact_numeric(&left.ty()) == is_exact_numeric(&right.ty()) {
        return Ok(());
    }
    not_pushable("comparing an exact numeric with another type")
}

/// Returns true if the text can be written as a quoted literal.
fn is_quotable(text: &str) -> bool {
    !text.contains(['\\', '\0'])
}

/// Returns true if the pattern ends with an unpaired backslash.
fn ends_with_escape(pattern: &str) -> bool {
    (pattern.len() - pattern.trim_end_matches('\\').len()) % 2 == 1
}

/// Formats a decimal literal. It always has a decimal point, so that the server does not parse it as an integer.
fn decimal(unscaled: i128, scale: i8) -> Result<String> {
    if !(0..=MAX_SCALE).contains(&i32::from(scale)) {
        return not_pushable(format!("a number of scale {scale}"));
    }
    let mut sql = Vec::new();
    text::write_numeric(unscaled, scale, Some(scale), &mut sql);
    let sql = String::from_utf8_lossy(&sql).into_owned();
    Ok(if scale == 0 { format!("{sql}.0") } else { sql })
}

fn temporal_literal(ty: &SqlType, value: &Value) -> Result<String> {
    Ok(match encode(ty, value)? {
        Wire::Date(year, month, day, ..) if *ty == SqlType::Date => format!("DATE'{year:04}-{month:02}-{day:02}'"),
        Wire::Date(year, month, day, hour, minute, second, micros) => {
            format!("TIMESTAMP'{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{micros:06}'")
        }
        Wire::Time(_, days, hour, minute, second, micros) => {
            format!("TIME'{:02}:{minute:02}:{second:02}.{micros:06}'", days * 24 + u32::from(hour))
        }
        _ => return not_pushable(format!("a constant of type {ty}")),
    })
}

/// Wraps a 64-bit expression so that the server raises an overflow error if its value is outside `-max - 1..=max`.
fn with_overflow_check(sql: &str, max: i64) -> String {
    let shift = i64::MAX - max;
    format!("({sql} + {shift} - {shift} - {shift} + {shift})")
}

/// Returns the precision and scale of a numeric type.
fn precision_and_scale(ty: &SqlType) -> (i32, i32) {
    match ty {
        SqlType::Int2 => (5, 0),
        SqlType::Int4 => (10, 0),
        SqlType::Int8 => (19, 0),
        SqlType::Numeric(Some((precision, scale))) => (i32::from(*precision), i32::from(*scale)),
        _ => (38, i32::from(UNCONSTRAINED_SCALE)),
    }
}

/// Checks that the server can compute the product exactly.
fn check_product(left: &SqlType, right: &SqlType) -> Result<()> {
    let words = |digits: i32| (digits + DIGITS_PER_WORD - 1) / DIGITS_PER_WORD;
    let words_needed = |(precision, scale): (i32, i32)| words(precision - scale) + words(scale);
    let left = precision_and_scale(left);
    let right = precision_and_scale(right);
    let is_scale_supported = left.1.min(right.1) >= 0 && left.1 + right.1 <= MAX_SCALE;
    if is_scale_supported && words_needed(left) + words_needed(right) <= MAX_DECIMAL_WORDS {
        return Ok(());
    }
    not_pushable("multiplication at this precision")
}
