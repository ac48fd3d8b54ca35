//! Chooses the scales of the `numeric` columns of a table that is created from a query.
//!
//! This matters only during a rolling upgrade, while the cluster cannot create columns of exact types. A column without
//! a declared scale then stores [`UNCONSTRAINED_SCALE`] fractional digits, too few for averages and quotients.
//!
//! Invariant: a materialized view's column types depend only on its query, because later refreshes have other rows.

use atoll_model::{NewColumn, SqlType, UNCONSTRAINED_SCALE};
use atoll_query::datums::{self, MAX_PRECISION};
use atoll_sql::algebra::{ColumnId, CommonTableId, Expr, ExprKind, FunctionCall, Plan, Relation};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Type};
use std::collections::HashMap;

const MAX_SCALE: i8 = MAX_PRECISION.cast_signed();
/// The scales of results that can have any number of digits.
const QUOTIENT_SCALE: i8 = 20;
const AVERAGE_SCALE: i8 = 18;
const POWER_SCALE: i8 = 16;
/// The number of digits that an average has beyond those of its argument.
const AVERAGE_EXTRA_DIGITS: i8 = 4;

/// Declares a scale for each unconstrained `numeric` column in which `plan` can compute more digits than it stores. If
/// `rows` are all that the plan will produce, the scale is the one that they need.
pub(super) fn widen(columns: &mut [NewColumn], plan: &Plan, rows: Option<&[Vec<Datum>]>) {
    let mut scales = Scales { plan, columns: HashMap::new(), common_tables: HashMap::new() };
    scales.visit(&plan.root);
    for (index, (column, id)) in columns.iter_mut().zip(plan.root.columns()).enumerate() {
        let computed = scales.column(id);
        if *datums::element_type(&column.ty) == SqlType::Numeric(None) && computed > UNCONSTRAINED_SCALE {
            let scale = rows.map_or(computed, |rows| rows.iter().map(|row| needed_scale(&row[index])).fold(0, i8::max));
            if scale > UNCONSTRAINED_SCALE {
                column.ty = with_scale(&column.ty, scale.min(MAX_SCALE));
            }
        }
    }
}

/// Returns the type with the scale that its column stores, if it is an unconstrained `numeric` or an array of those.
pub(super) fn with_declared_scale(ty: &SqlType) -> SqlType {
    with_scale(ty, UNCONSTRAINED_SCALE)
}

fn with_scale(ty: &SqlType, scale: i8) -> SqlType {
    match ty {
        SqlType::Numeric(None) => SqlType::Numeric(Some((MAX_PRECISION, scale))),
        SqlType::Array(element) => SqlType::Array(Box::new(with_scale(element, scale))),
        other => other.clone(),
    }
}

/// Returns the number of fractional digits of a value, without trailing zeros.
fn needed_scale(value: &Datum) -> i8 {
    match value {
        Datum::Numeric(number) => {
            let mut text = String::new();
            number.write(&mut text);
            let digits = text.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len());
            i8::try_from(digits).unwrap_or(i8::MAX)
        }
        Datum::Array(array) => array.elements().iter().map(needed_scale).fold(0, i8::max),
        _ => 0,
    }
}

/// Returns the scale that values of a type have as a `numeric`, or `None` if that depends on how they are computed.
fn scale_of_type(ty: &Type) -> Option<i8> {
    match ty.id.element().unwrap_or(ty.id) {
        TypeId::INT2 | TypeId::INT4 | TypeId::INT8 | TypeId::BOOL => Some(0),
        TypeId::NUMERIC => match datums::element_type(&datums::stored_type(ty)?) {
            SqlType::Numeric(Some((_, scale))) => Some(*scale),
            _ => None,
        },
        _ => Some(UNCONSTRAINED_SCALE),
    }
}

/// The number of fractional digits that the computed columns of a plan need.
struct Scales<'a> {
    plan: &'a Plan,
    columns: HashMap<ColumnId, i8>,
    common_tables: HashMap<CommonTableId, &'a Relation>,
}

impl<'a> Scales<'a> {
    /// Records the columns that an operator and its inputs define.
    fn visit(&mut self, relation: &'a Relation) {
        match relation {
            Relation::With(_, tables) => {
                self.common_tables.extend(tables.iter().map(|table| (table.id, &table.relation)))
            }
            Relation::Recursion(recursion) => _ = self.common_tables.entry(recursion.id).or_insert(&recursion.initial),
            _ => {}
        }
        atoll_sql::stack::grow(|| {
            relation.for_each_input(&mut |input| self.visit(input));
            relation.for_each_subquery(&mut |subquery| self.visit(&subquery.relation));
        });
        match relation {
            Relation::Map(_, columns) => columns.iter().for_each(|(id, expr)| self.raise(*id, self.expr(expr))),
            Relation::Aggregate(_, aggregate) => {
                aggregate.keys.iter().for_each(|(id, expr)| self.raise(*id, self.expr(expr)));
                aggregate.calls.iter().for_each(|(id, call)| self.raise(*id, self.call(&call.call)));
            }
            Relation::Window(_, window) => {
                window.calls.iter().for_each(|(id, call)| self.raise(*id, self.call(&call.call)))
            }
            Relation::Values { columns, rows } => {
                for (id, expr) in rows.iter().flat_map(|row| columns.iter().zip(row)) {
                    self.raise(*id, self.expr(expr));
                }
            }
            Relation::Functions { calls, .. } => {
                for call in calls {
                    call.columns.iter().for_each(|id| self.raise(*id, self.expr(&call.expr)));
                }
            }
            Relation::SetOperation(_) | Relation::Recursion(_) => {
                relation.for_each_input(&mut |input| self.inherit(relation, input))
            }
            Relation::CommonTableScan { id, .. } => {
                if let Some(&definition) = self.common_tables.get(id) {
                    self.inherit(relation, definition);
                }
            }
            _ => {}
        }
    }

    /// Gives the columns of `relation` at least the scales of the corresponding columns of `source`.
    fn inherit(&mut self, relation: &Relation, source: &Relation) {
        for (id, source) in relation.columns().into_iter().zip(source.columns()) {
            self.raise(id, self.column(source));
        }
    }

    fn raise(&mut self, column: ColumnId, scale: i8) {
        let recorded = self.columns.entry(column).or_default();
        *recorded = scale.max(*recorded);
    }

    fn column(&self, column: ColumnId) -> i8 {
        let declared = scale_of_type(&self.plan.column_types[column.index()]);
        declared.or(self.columns.get(&column).copied()).unwrap_or(UNCONSTRAINED_SCALE)
    }

    fn expr(&self, expr: &Expr) -> i8 {
        scale_of_type(&expr.ty).unwrap_or_else(|| {
            atoll_sql::stack::grow(|| match &expr.kind {
                ExprKind::Constant(value) => needed_scale(value),
                ExprKind::Column(column) => self.column(*column),
                ExprKind::Parameter(_) => MAX_SCALE,
                ExprKind::Call(call) => self.call(call),
                _ => expr.operands().into_iter().map(|operand| self.expr(operand)).fold(0, i8::max),
            })
        })
    }

    fn call(&self, call: &FunctionCall) -> i8 {
        let scales: Vec<i8> = call.arguments.iter().map(|argument| self.expr(argument)).collect();
        let greatest = scales.iter().copied().fold(0, i8::max);
        match (call.function.name, call.arguments.as_slice()) {
            ("numeric_mul", _) => match scales.into_iter().fold(0, i8::saturating_add) {
                sum @ ..=MAX_SCALE => sum,
                _ => QUOTIENT_SCALE,
            },
            ("numeric_div", _) => QUOTIENT_SCALE.max(greatest),
            ("avg", _) => AVERAGE_SCALE.max(greatest.saturating_add(AVERAGE_EXTRA_DIGITS)),
            ("exp" | "ln" | "log" | "log10" | "numeric_power" | "pow" | "power" | "sqrt", _)
            | ("stddev" | "stddev_pop" | "stddev_samp" | "variance" | "var_pop" | "var_samp", _) => {
                POWER_SCALE.max(greatest)
            }
            ("ceil" | "ceiling" | "div" | "floor" | "sign", _) | ("round" | "trunc", [_]) => 0,
            ("round" | "trunc", [_, digits]) => match digits.as_constant() {
                Some(Datum::Int4(digits)) => (*digits).clamp(0, greatest.into()) as i8,
                _ => greatest,
            },
            _ => greatest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ddl::columns_from_query;
    use atoll_model::{Catalog, Result};
    use atoll_query::schema::{CatalogSchema, Definitions};
    use atoll_sql::bind::Context;
    use atoll_sql::syntax::parse_query;
    use atoll_sql::types::Settings;
    use std::sync::Arc;

    #[test]
    fn view_columns_get_the_scales_of_their_expressions() -> Result<()> {
        let text = "WITH t (n) AS (SELECT random()::numeric) \
                    SELECT sum(n), avg(n), max(n / 3), min(n * 0.01), round(avg(n), 2) FROM t";
        let definitions = Definitions::new(Arc::new(Catalog::initial()));
        let context = Context {
            schema: &CatalogSchema::stored(&definitions, atoll_model::DatabaseId::DEFAULT),
            settings: &Settings::default(),
            text,
        };
        let plan = context.statement(&parse_query(text)?.into(), &[])?;
        let mut columns = columns_from_query(plan.output.as_deref().unwrap_or_default(), &[], false)?;
        widen(&mut columns, &plan, None);
        let types: Vec<SqlType> = columns.into_iter().map(|column| column.ty).collect();
        assert_eq!(types, [None, Some((38, 18)), Some((38, 20)), Some((38, 12)), None].map(SqlType::Numeric));
        Ok(())
    }
}
