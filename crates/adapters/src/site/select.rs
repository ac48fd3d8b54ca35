//! Translates pushed-down queries to SELECT statements. The traversal is shared, and each SQL dialect writes the
//! individual constructs.
//!
//! Invariant: the statement contains every part of the query, or the whole query is rejected.

use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::query::{
    Aggregate, Arithmetic, Comparison, Output, SiteExpr, SiteQuery, SortKey, SourceJoin, WindowFunction,
};

/// Writes the constructs of a query in one engine's SQL dialect.
pub(super) trait SqlWriter {
    /// The clause that must precede OFFSET if there is no limit.
    const UNLIMITED: &'static str;

    /// Returns the table name of a source.
    fn relation(&self, source: usize) -> Result<&str>;

    /// Writes a column of a source for use in an expression.
    fn column(&self, source: usize, position: usize) -> Result<String>;

    /// Writes a constant.
    fn constant(&self, ty: &SqlType, value: &Value) -> Result<String>;

    /// Writes a comparison.
    fn compare(&self, operator: Comparison, left: &SiteExpr, right: &SiteExpr) -> Result<String>;

    /// Checks that the site evaluates an equality as Atoll does.
    ///
    /// # Errors
    /// `NotSupported` if the result could differ.
    fn check_equality(&self, _left: &SiteExpr, _right: &SiteExpr) -> Result<()> {
        Ok(())
    }

    /// Writes a case-sensitive `LIKE` with backslash as the escape character.
    fn like(&self, value: &SiteExpr, pattern: &SiteExpr) -> Result<String>;

    /// Writes exact arithmetic with the given result type.
    fn arithmetic(&self, operator: Arithmetic, left: &SiteExpr, right: &SiteExpr, ty: &SqlType) -> Result<String>;

    /// Writes a cast to a wider numeric type.
    fn widen(&self, value: &SiteExpr, ty: &SqlType) -> Result<String>;

    /// Writes an aggregate call.
    fn aggregate(&self, function: Aggregate, argument: Option<&SiteExpr>, distinct: bool) -> Result<String>;

    /// Writes a result column.
    fn output(&self, output: &Output) -> Result<String>;

    /// Writes a sort key.
    fn sort_key(&self, key: &SortKey) -> Result<String>;

    /// Returns the clause that makes all rows one group. It is empty if the aggregates already do so.
    fn one_group(&self, query: &SiteQuery) -> &'static str;

    /// Writes a GROUP BY or PARTITION BY key.
    fn group_key(&self, key: &SiteExpr) -> Result<String> {
        self.expr(key)
    }

    /// Writes a HAVING condition.
    fn having(&self, condition: &SiteExpr) -> Result<String> {
        self.expr(condition)
    }

    /// Writes an expression that is only tested for NULL.
    fn null_test_operand(&self, value: &SiteExpr) -> Result<String> {
        self.expr(value)
    }

    /// Returns the alias to use for an expression that cannot be written out in this position.
    fn alias(&self, _: &SiteExpr) -> Option<&str> {
        None
    }

    /// Writes the statement. `extra_columns` lists columns to add after the result columns, and `clause` is appended to
    /// the SELECT.
    fn select(&self, query: &SiteQuery, extra_columns: &[String], clause: &str) -> Result<String> {
        if query.outputs.is_empty() {
            // Only the row count is needed.
            let counted = SiteQuery { outputs: vec![constant_one_output()], order: vec![], ..query.clone() };
            return Ok(format!("SELECT count(*) FROM ({}) t", self.select(&counted, extra_columns, clause)?));
        }
        let mut outputs = query.outputs.iter().map(|output| self.output(output)).collect::<Result<Vec<_>>>()?;
        outputs.extend_from_slice(extra_columns);
        let mut sql = format!("SELECT {}", outputs.join(", "));
        sql += &self.from(query)?;
        sql += &clause_of(" WHERE ", " AND ", &self.expr_list(&query.filter)?);
        sql += &match query.group.as_deref() {
            None => String::new(),
            Some([]) => self.one_group(query).to_owned(),
            Some(keys) => self.keys(" GROUP BY ", keys)?,
        };
        let having = query.having.iter().map(|condition| self.having(condition)).collect::<Result<Vec<_>>>()?;
        sql += &clause_of(" HAVING ", " AND ", &having);
        sql += &self.order_by(&query.order)?;
        match (query.limit, query.offset) {
            (None, 0) => {}
            (Some(limit), 0) => sql += &format!(" LIMIT {limit}"),
            (Some(limit), offset) => sql += &format!(" LIMIT {limit} OFFSET {offset}"),
            (None, offset) => sql += &format!("{} OFFSET {offset}", Self::UNLIMITED),
        }
        Ok(sql + clause)
    }

    /// Writes the FROM clause, including joins.
    fn from(&self, query: &SiteQuery) -> Result<String> {
        let mut sql = String::from(" FROM ");
        for (index, source) in query.sources.iter().enumerate() {
            let relation = format!("{} s{index}", self.relation(index)?);
            let (keyword, on) = match &source.join {
                SourceJoin::First => {
                    sql += &relation;
                    continue;
                }
                SourceJoin::Inner(on) => ("JOIN", on),
                SourceJoin::Left(on) => ("LEFT JOIN", on),
            };
            let on = self.expr(&SiteExpr::And(on.clone()))?;
            sql += &format!(" {keyword} {relation} ON {on}");
        }
        Ok(sql)
    }

    /// Writes the ORDER BY clause, if any.
    fn order_by(&self, order: &[SortKey]) -> Result<String> {
        let keys = order.iter().map(|key| self.sort_key(key)).collect::<Result<Vec<_>>>()?;
        Ok(clause_of(" ORDER BY ", ", ", &keys))
    }

    /// Writes a GROUP BY or PARTITION BY clause, if there are keys.
    fn keys(&self, keyword: &str, keys: &[SiteExpr]) -> Result<String> {
        let keys = keys.iter().map(|key| self.group_key(key)).collect::<Result<Vec<_>>>()?;
        Ok(clause_of(keyword, ", ", &keys))
    }

    /// Writes a window function call with SQL's default frame.
    fn window(&self, function: &WindowFunction, partition: &[SiteExpr], order: &[SortKey]) -> Result<String> {
        let call = match function {
            WindowFunction::RowNumber => "row_number()".to_owned(),
            WindowFunction::Rank => "rank()".to_owned(),
            WindowFunction::DenseRank => "dense_rank()".to_owned(),
            WindowFunction::Aggregate(function, argument) => self.aggregate(*function, argument.as_deref(), false)?,
        };
        Ok(format!("{call} OVER ({}{})", self.keys("PARTITION BY ", partition)?, self.order_by(order)?))
    }

    /// Writes each of the expressions.
    fn expr_list(&self, exprs: &[SiteExpr]) -> Result<Vec<String>> {
        exprs.iter().map(|e| self.expr(e)).collect()
    }

    /// Writes an expression, parenthesized as needed for any context.
    fn expr(&self, expr: &SiteExpr) -> Result<String> {
        if let Some(name) = self.alias(expr) {
            return Ok(name.to_owned());
        }
        Ok(match expr {
            SiteExpr::Column { source, position, .. } => self.column(*source, *position)?,
            SiteExpr::Value(ty, value) => self.constant(ty, value)?,
            SiteExpr::Compare(operator, left, right) => self.compare(*operator, left, right)?,
            SiteExpr::And(parts) => join_conditions(&self.expr_list(parts)?, " AND ", "true"),
            SiteExpr::Or(parts) => join_conditions(&self.expr_list(parts)?, " OR ", "false"),
            SiteExpr::Not(inner) => format!("(NOT {})", self.expr(inner)?),
            SiteExpr::IsNull(inner) => format!("({} IS NULL)", self.null_test_operand(inner)?),
            SiteExpr::In(_, list) if list.is_empty() => "false".into(),
            SiteExpr::In(left, list) => {
                list.iter().try_for_each(|value| self.check_equality(left, value))?;
                format!("({} IN ({}))", self.expr(left)?, self.expr_list(list)?.join(", "))
            }
            SiteExpr::Like(value, pattern) => self.like(value, pattern)?,
            SiteExpr::Arithmetic(operator, left, right, ty) => self.arithmetic(*operator, left, right, ty)?,
            SiteExpr::Case { branches, otherwise, .. } => {
                let mut sql = String::from("CASE");
                for (condition, value) in branches {
                    sql += &format!(" WHEN {} THEN {}", self.expr(condition)?, self.expr(value)?);
                }
                if let Some(otherwise) = otherwise {
                    sql += &format!(" ELSE {}", self.expr(otherwise)?);
                }
                sql + " END"
            }
            SiteExpr::Coalesce(parts, _) => format!("coalesce({})", self.expr_list(parts)?.join(", ")),
            SiteExpr::Widen(inner, ty) => self.widen(inner, ty)?,
            SiteExpr::Aggregate { function, argument, distinct, .. } => {
                self.aggregate(*function, argument.as_deref(), *distinct)?
            }
            SiteExpr::Window { function, partition, order, .. } => self.window(function, partition, order)?,
        })
    }
}

/// Rejects a query that reads several fragments of a table as one source, because each is a separate table in an
/// external database.
///
/// # Errors
/// `NotSupported` for such a query.
pub(super) fn check_single_replica_sources(query: &SiteQuery) -> Result<()> {
    let is_single_fragment = query.sources.iter().all(|source| source.extra_fragments.is_empty());
    if is_single_fragment {
        Ok(())
    } else {
        Err(Error::unsupported(
            "reading several fragments of a table in one query is not supported at an external database",
        ))
    }
}

fn clause_of(keyword: &str, separator: &str, parts: &[String]) -> String {
    if parts.is_empty() { String::new() } else { format!("{keyword}{}", parts.join(separator)) }
}

fn join_conditions(parts: &[String], separator: &str, empty: &str) -> String {
    if parts.is_empty() { empty.to_owned() } else { format!("({})", parts.join(separator)) }
}

fn constant_one_output() -> Output {
    let expr = SiteExpr::Value(SqlType::Int4, Value::Int4(1));
    Output { expr, name: "one".into(), ty: SqlType::Int4, nullable: false }
}

/// Returns the SQL operator for a comparison.
pub(super) fn comparison(operator: Comparison) -> &'static str {
    match operator {
        Comparison::Equal => "=",
        Comparison::NotEqual => "<>",
        Comparison::Less => "<",
        Comparison::LessOrEqual => "<=",
        Comparison::Greater => ">",
        Comparison::GreaterOrEqual => ">=",
    }
}

/// Returns the SQL operator for an arithmetic operation.
pub(super) fn operation(operator: Arithmetic) -> &'static str {
    match operator {
        Arithmetic::Add => "+",
        Arithmetic::Subtract => "-",
        Arithmetic::Multiply => "*",
    }
}
