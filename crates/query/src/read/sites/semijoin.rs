//! Semijoin reduction: the values that a join collected from its build side become a condition of the site's statement,
//! so rows without a match are not shipped (Bernstein and Chiu, *Using semi-joins to solve relational queries*, JACM
//! 1981).
//!
//! Invariant: the condition is true for every row that passes the filter. Parts that a site cannot evaluate are
//! omitted, which is safe because the join discards those rows anyway.

use super::expr::{build_in_list, compare, constant, is_text};
use atoll_ports::query::{Comparison, Output, SiteExpr, SiteQuery};
use datafusion_expr::Operator;
use datafusion_physical_expr::expressions::{BinaryExpr, Column, DynamicFilterPhysicalExpr, InListExpr, Literal};
use datafusion_physical_expr::{PhysicalExpr, split_conjunction};
use std::sync::Arc;

/// Limits on the number and total size of the build-side values that are passed to the probe side. Beyond these limits,
/// sending the values may cost more than shipping the rows that they would eliminate.
pub(in crate::read) const MAX_SEMIJOIN_VALUES: usize = atoll_sql::planner::MAX_SENT_KEYS;
pub(in crate::read) const MAX_SEMIJOIN_BYTES: usize = 256 << 10;

/// Returns true if a condition on the query's outputs can be applied to its input rows.
pub(super) fn accepts_semijoin(query: &SiteQuery) -> bool {
    let has_limit = query.limit.is_some() || query.offset > 0;
    query.group.is_none() && query.having.is_empty() && !has_limit && !query.outputs.iter().any(|o| o.expr.has_window())
}

/// Returns the query with the current values of the dynamic filters added as conditions, or `None` if they add none.
pub(super) fn with_semijoin_conditions(query: &SiteQuery, filters: &[Arc<dyn PhysicalExpr>]) -> Option<SiteQuery> {
    let snapshot: Vec<Arc<dyn PhysicalExpr>> = filters.iter().filter_map(current_filter).collect();
    let conditions: Vec<SiteExpr> = snapshot
        .iter()
        .flat_map(|filter| split_conjunction(filter))
        .filter_map(|part| condition(&query.outputs, part))
        .collect();
    if conditions.is_empty() {
        return None;
    }
    let mut query = query.clone();
    query.filter.extend(conditions);
    Some(query)
}

/// Returns the current value of a dynamic filter.
fn current_filter(filter: &Arc<dyn PhysicalExpr>) -> Option<Arc<dyn PhysicalExpr>> {
    match filter.downcast_ref::<DynamicFilterPhysicalExpr>() {
        Some(dynamic) => dynamic.current().ok(),
        None => Some(filter.clone()),
    }
}

fn condition(outputs: &[Output], part: &Arc<dyn PhysicalExpr>) -> Option<SiteExpr> {
    if let Some(list) = part.downcast_ref::<InListExpr>() {
        let column = column(outputs, list.expr())?;
        if list.negated() || list.len() > MAX_SEMIJOIN_VALUES {
            return None;
        }
        let values = list.list().iter().map(|value| constant_for_column(&column, value)).collect::<Option<Vec<_>>>()?;
        return build_in_list(column, values).ok();
    }
    let comparison = part.downcast_ref::<BinaryExpr>()?;
    let op = match comparison.op() {
        Operator::Eq => Comparison::Equal,
        Operator::Lt => Comparison::Less,
        Operator::LtEq => Comparison::LessOrEqual,
        Operator::Gt => Comparison::Greater,
        Operator::GtEq => Comparison::GreaterOrEqual,
        _ => return None,
    };
    let column = column(outputs, comparison.left())?;
    // Skip range conditions on text. They eliminate few rows, and they compare by bytes, which is not the order of the
    // site's indexes.
    if is_text(&column.ty()) && op != Comparison::Equal {
        return None;
    }
    let value = constant_for_column(&column, comparison.right())?;
    compare(op, column, value).ok()
}

/// Returns the source column that an output refers to, if the output is a plain column.
fn column(outputs: &[Output], expr: &Arc<dyn PhysicalExpr>) -> Option<SiteExpr> {
    let output = outputs.get(expr.downcast_ref::<Column>()?.index())?;
    matches!(output.expr, SiteExpr::Column { .. }).then(|| output.expr.clone())
}

fn constant_for_column(column: &SiteExpr, expr: &Arc<dyn PhysicalExpr>) -> Option<SiteExpr> {
    let value = expr.downcast_ref::<Literal>()?.value();
    constant(value, Some(column.ty())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow::datatypes::{DataType, Field, Schema};
    use atoll_model::{SqlType, Value};
    use atoll_ports::query::WindowFunction;
    use datafusion_physical_expr::expressions::{binary, col, in_list, lit};

    fn query() -> SiteQuery {
        let output = |position: usize, ty: SqlType| Output {
            expr: SiteExpr::Column { source: 0, position, ty: ty.clone() },
            name: format!("c{position}"),
            ty,
            nullable: true,
        };
        SiteQuery {
            sources: vec![],
            filter: vec![],
            group: None,
            having: vec![],
            outputs: vec![output(0, SqlType::Text), output(1, SqlType::Int4)],
            order: vec![],
            offset: 0,
            limit: None,
            batch_size: 1,
        }
    }

    #[test]
    fn dynamic_filter_values_become_conditions() -> datafusion_common::Result<()> {
        let schema = Schema::new(vec![Field::new("c0", DataType::Utf8, true), Field::new("c1", DataType::Int32, true)]);
        let column = |name: &str| col(name, &schema);
        let texts = in_list(column("c0")?, vec![lit("a"), lit("it's")], &false, &schema)?;
        let int_lower_bound = binary(column("c1")?, Operator::GtEq, lit(5i32), &schema)?;
        let text_lower_bound = binary(column("c0")?, Operator::GtEq, lit("a"), &schema)?;
        let snapshot =
            binary(binary(text_lower_bound, Operator::And, int_lower_bound, &schema)?, Operator::And, texts, &schema)?;
        let dynamic = Arc::new(DynamicFilterPhysicalExpr::new(vec![column("c0")?, column("c1")?], lit(true)));
        let filter = dynamic.clone() as Arc<dyn PhysicalExpr>;
        assert!(with_semijoin_conditions(&query(), std::slice::from_ref(&filter)).is_none());
        dynamic.update(snapshot)?;
        let narrowed = with_semijoin_conditions(&query(), &[filter]).map(|query| query.filter);
        let outputs = query().outputs;
        let text = |t: &str| SiteExpr::Value(SqlType::Text, Value::Text(t.into()));
        let five = SiteExpr::Value(SqlType::Int4, Value::Int4(5));
        let expected = vec![
            SiteExpr::Compare(Comparison::GreaterOrEqual, Box::new(outputs[1].expr.clone()), Box::new(five)),
            SiteExpr::In(Box::new(outputs[0].expr.clone()), vec![text("a"), text("it's")]),
        ];
        assert_eq!(narrowed, Some(expected));
        Ok(())
    }

    #[test]
    fn grouped_limited_and_windowed_queries_accept_no_semijoin() {
        let query = query();
        assert!(accepts_semijoin(&query));
        let function = WindowFunction::RowNumber;
        let expr = SiteExpr::Window { function, partition: vec![], order: vec![], ty: SqlType::Int8 };
        let number = Output { expr, ..query.outputs[1].clone() };
        assert!(!accepts_semijoin(&SiteQuery { outputs: vec![number], ..query.clone() }));
        assert!(!accepts_semijoin(&SiteQuery { limit: Some(1), ..query.clone() }));
        assert!(!accepts_semijoin(&SiteQuery { group: Some(vec![]), ..query }));
    }
}
