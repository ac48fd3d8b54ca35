//! Translates pushed-down queries to PostgreSQL SELECT statements.
//!
//! Invariant: a statement has the same meaning as its query. Text is compared and sorted by bytes regardless of the
//! site's collations, NULL ordering is explicit, and every computed column has the type that the executor expects. A
//! query that cannot be translated this way is rejected.

use super::layout::{Layout, literal, quote};
use super::types::is_text;
use crate::site::select::{SqlWriter, check_single_replica_sources, comparison, operation};
use atoll_model::{Error, Result, SqlType, Table, Value, text};
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, Output, SiteExpr, SiteQuery, SortKey};
use atoll_ports::site::Replica;
use std::sync::Arc;

/// The SQL for a pushed-down query.
pub(super) struct Statement {
    /// The layout of the first source, for error messages.
    pub(super) first_layout: Arc<Layout>,
    /// The SQL text, which has no parameters.
    pub(super) sql: String,
    /// The variant to use if adopted columns have different collations, which PostgreSQL cannot resolve.
    pub(super) collated: Option<CollatedStatement>,
}

/// A statement with an explicit collation on each adopted text column. This prevents the use of their indexes, so it is
/// used only when necessary.
pub(super) struct CollatedStatement {
    pub(super) sources: Vec<Arc<Layout>>,
    pub(super) sql: String,
}

impl Statement {
    /// Translates a query. `layout` returns the layout of each replica.
    pub(super) fn new(query: &SiteQuery, layout: impl Fn(&Replica) -> Result<Arc<Layout>>) -> Result<Self> {
        let layouts = query.sources.iter().map(|source| layout(&source.replica)).collect::<Result<Vec<_>>>()?;
        check_single_replica_sources(query)?;
        let first_layout = layouts.first().cloned().ok_or_else(|| Error::internal("query has no source table"))?;
        let select = |explicit_collations: bool| {
            let source = |layout: &Arc<Layout>| Source {
                relation: layout.relation.clone(),
                table: layout.table.clone(),
                explicit_collations: explicit_collations && layout.adopted,
            };
            Writer(layouts.iter().map(source).collect()).select(query, &[], "")
        };
        let text_columns = layouts.iter().flat_map(|layout| &layout.table.columns).filter(|column| is_text(&column.ty));
        let may_mix_collations = text_columns.count() > 1 && layouts.iter().any(|layout| layout.adopted);
        let sql = select(false)?;
        let collated_sql = if may_mix_collations { Some(select(true)?).filter(|other| *other != sql) } else { None };
        Ok(Statement {
            first_layout,
            sql,
            collated: collated_sql.map(|sql| CollatedStatement { sources: layouts, sql }),
        })
    }
}

/// Formats a query as PostgreSQL SQL for display, using the user's table names.
///
/// # Errors
/// `Internal` if the query is malformed.
pub(in crate::site) fn display_query(query: &SiteQuery) -> Result<String> {
    let source =
        |table: &Arc<Table>| Source { relation: quote(&table.name), table: table.clone(), explicit_collations: false };
    Writer(query.sources.iter().map(|s| source(&s.replica.table)).collect()).select(query, &[], "")
}

struct Source {
    relation: String,
    table: Arc<Table>,
    /// True if each text column is written with an explicit collation.
    explicit_collations: bool,
}

/// Writes the SQL for a query over these sources.
struct Writer(Vec<Source>);

impl Writer {
    fn source(&self, source: usize) -> Result<&Source> {
        self.0.get(source).ok_or_else(|| Error::internal("column refers to an unknown source of the query"))
    }

    /// Writes an expression for use in an ordering comparison. Text gets the `C` collation.
    fn bytewise_expr(&self, expr: &SiteExpr) -> Result<String> {
        let sql = self.expr(expr)?;
        Ok(if is_text(&expr.ty()) { format!("{sql} COLLATE \"C\"") } else { sql })
    }
}

impl SqlWriter for Writer {
    const UNLIMITED: &'static str = "";

    fn relation(&self, source: usize) -> Result<&str> {
        Ok(&self.source(source)?.relation)
    }

    fn column(&self, source: usize, position: usize) -> Result<String> {
        let Source { table, explicit_collations, .. } = self.source(source)?;
        let column = &table.columns[position];
        let sql = format!("s{source}.{}", quote(&column.name));
        Ok(if *explicit_collations && is_text(&column.ty) { format!("({sql} COLLATE \"C\")") } else { sql })
    }

    fn constant(&self, ty: &SqlType, value: &Value) -> Result<String> {
        Ok(match value {
            Value::Null => format!("NULL::{ty}"),
            Value::Bool(b) => b.to_string(),
            Value::Int4(n) if *n >= 0 => n.to_string(),
            value if matches!(ty.base(), SqlType::Numeric(_)) => {
                format!("{}::numeric", literal(&text::to_text(ty, value)))
            }
            // Omit the type's fractional second precision, which would round the value.
            value => format!("{}::{}", literal(&text::to_text(ty, value)), ty.without_second_digits()),
        })
    }

    fn compare(&self, operator: Comparison, left: &SiteExpr, right: &SiteExpr) -> Result<String> {
        let (left, right) = match operator {
            Comparison::Equal | Comparison::NotEqual => (self.expr(left)?, self.expr(right)?),
            _ => (self.bytewise_expr(left)?, self.bytewise_expr(right)?),
        };
        Ok(format!("({left} {} {right})", comparison(operator)))
    }

    fn like(&self, value: &SiteExpr, pattern: &SiteExpr) -> Result<String> {
        Ok(format!("({} LIKE {})", self.expr(value)?, self.expr(pattern)?))
    }

    fn arithmetic(&self, operator: Arithmetic, left: &SiteExpr, right: &SiteExpr, _: &SqlType) -> Result<String> {
        Ok(format!("({} {} {})", self.expr(left)?, operation(operator), self.expr(right)?))
    }

    fn widen(&self, value: &SiteExpr, ty: &SqlType) -> Result<String> {
        Ok(match ty.base() {
            SqlType::Numeric(_) => format!("({})::numeric", self.expr(value)?),
            ty => format!("({})::{ty}", self.expr(value)?),
        })
    }

    fn aggregate(&self, function: Aggregate, argument: Option<&SiteExpr>, distinct: bool) -> Result<String> {
        let argument = match argument {
            None => "*".to_owned(),
            Some(argument) if matches!(function, Aggregate::Min | Aggregate::Max) => self.bytewise_expr(argument)?,
            Some(argument) => self.expr(argument)?,
        };
        let name = match function {
            Aggregate::Count => "count",
            Aggregate::Sum => "sum",
            Aggregate::Min => "min",
            Aggregate::Max => "max",
            Aggregate::Every => "bool_and",
            Aggregate::Any => "bool_or",
        };
        let distinct = if distinct { "DISTINCT " } else { "" };
        Ok(format!("{name}({distinct}{argument})"))
    }

    /// Writes a column unchanged, and casts any other expression, for which PostgreSQL may infer a different type.
    fn output(&self, output: &Output) -> Result<String> {
        let sql = self.expr(&output.expr)?;
        Ok(match &output.expr {
            SiteExpr::Column { .. } => sql,
            // The required scale is applied when the value is decoded.
            _ if matches!(output.ty.base(), SqlType::Numeric(_)) => format!("({sql})::numeric"),
            _ => format!("({sql})::{}", output.ty.without_second_digits()),
        })
    }

    fn sort_key(&self, key: &SortKey) -> Result<String> {
        let direction = if key.descending { " DESC" } else { "" };
        let nulls = if key.nulls_first { "FIRST" } else { "LAST" };
        Ok(format!("{}{direction} NULLS {nulls}", self.bytewise_expr(&key.expr)?))
    }

    fn one_group(&self, query: &SiteQuery) -> &'static str {
        let has_aggregates = query.outputs.iter().any(|output| matches!(output.expr, SiteExpr::Aggregate { .. }));
        if has_aggregates && query.having.is_empty() { "" } else { " GROUP BY ()" }
    }
}
