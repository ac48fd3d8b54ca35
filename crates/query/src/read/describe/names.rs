//! Writes DataFusion's expressions as SQL. A computed column is written as the expression that computes it.
//!
//! Invariant: the text has no generated names or positions, and no values that a running query has read.

use crate::explain::{abbreviated, column_name, conjunction, literal, sort_key};
use crate::read::transport::input::StageInput;
use crate::read::{FunctionCodec, kernels, numeric, sites};
use crate::rows;
use arrow::datatypes::Schema;
use atoll_model::{SqlType, text};
use atoll_sql::algebra::Order;
use atoll_sql::stack;
use datafusion_common::{Column as LogicalColumn, DFSchema, ScalarValue};
use datafusion_expr::execution_props::ExecutionProps;
use datafusion_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion_expr::{Expr, LogicalPlan, Operator, TableScan};
use datafusion_physical_expr::expressions::{
    BinaryExpr, CaseExpr, CastExpr, Column, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal, NegativeExpr,
    NotExpr,
};
use datafusion_physical_expr::{
    PhysicalExprRef, PhysicalSortExpr, ScalarFunctionExpr, create_physical_expr, split_conjunction,
};
use serde::{Deserialize, Serialize};

/// What is shown for a value whose expression is unknown.
const UNKNOWN: &str = "?column?";

/// What a node needs from the session in order to name the columns of its tasks.
#[derive(Serialize, Deserialize)]
pub(in crate::read) struct Naming {
    /// True if columns are written with the aliases of their tables.
    pub qualifies: bool,
    /// The columns of each stage.
    pub stages: Vec<Vec<String>>,
}

/// Writes the expressions of one plan.
#[derive(Clone, Copy)]
pub(in crate::read) struct Names<'a> {
    pub naming: &'a Naming,
    pub functions: &'a dyn FunctionCodec,
}

impl Names<'_> {
    pub(super) fn column(self, alias: Option<&str>, name: &str) -> String {
        column_name(alias.filter(|_| self.naming.qualifies), name)
    }

    /// Writes an expression over an input with these columns.
    pub(super) fn over(self, expr: &PhysicalExprRef, columns: &[String]) -> String {
        self.expr(expr, &|column: &Column| name_at(columns, column.index()))
    }

    pub(super) fn sort_keys(self, keys: &[PhysicalSortExpr], columns: &[String]) -> Vec<String> {
        let key = |PhysicalSortExpr { expr, options }: &PhysicalSortExpr| {
            let order = Order { descending: options.descending, nulls_first: options.nulls_first };
            sort_key(&self.over(expr, columns), order)
        };
        keys.iter().map(key).collect()
    }

    pub(super) fn expr(self, expr: &PhysicalExprRef, column: &dyn Fn(&Column) -> String) -> String {
        let expr = kernels::planned_expr(expr);
        let one = |operand: &PhysicalExprRef| stack::grow(|| self.expr(operand, column));
        if let Some(own) = expr.downcast_ref::<Column>() {
            column(own)
        } else if let Some(own) = expr.downcast_ref::<Literal>() {
            let field = expr.return_field(&Schema::empty()).ok();
            let number = field.and_then(|field| field.metadata().get(numeric::NUMBER).cloned());
            number.unwrap_or_else(|| constant(own.value()))
        } else if let Some(own) = expr.downcast_ref::<BinaryExpr>() {
            match *own.op() {
                Operator::And => conjunction(&split_conjunction(expr).into_iter().map(one).collect::<Vec<_>>()),
                // Lowering adds 0 to a floating-point key.
                Operator::Plus if is_float_constant(own.right()) => one(own.left()),
                Operator::NotEq => format!("({} <> {})", one(own.left()), one(own.right())),
                operator => format!("({} {operator} {})", one(own.left()), one(own.right())),
            }
        } else if let Some(own) = expr.downcast_ref::<InListExpr>() {
            let items: Vec<String> = own.list().iter().map(one).collect();
            let test = if own.negated() { "<> ALL" } else { "= ANY" };
            format!("({} {test} (ARRAY[{}]))", one(own.expr()), items.join(", "))
        } else if let Some(own) = expr.downcast_ref::<LikeExpr>() {
            format!("({} {} {})", one(own.expr()), if own.negated() { "!~~" } else { "~~" }, one(own.pattern()))
        } else if let Some(own) = expr.downcast_ref::<CastExpr>() {
            let operand = one(own.expr());
            SqlType::of_arrow(own.cast_type()).map_or_else(|| operand.clone(), |ty| format!("({operand})::{ty}"))
        } else if let Some(own) = expr.downcast_ref::<CaseExpr>() {
            let mut words = vec!["CASE".to_owned()];
            words.extend(own.expr().map(one));
            for (when, then) in own.when_then_expr() {
                words.push(format!("WHEN {} THEN {}", one(when), one(then)));
            }
            words.extend(own.else_expr().map(|otherwise| format!("ELSE {}", one(otherwise))));
            format!("{} END", words.join(" "))
        } else {
            self.operation(expr, &expr.children().into_iter().map(one).collect::<Vec<_>>())
        }
    }

    fn operation(self, expr: &PhysicalExprRef, operands: &[String]) -> String {
        let Some(call) = expr.downcast_ref::<ScalarFunctionExpr>() else {
            return match operands {
                [only] if expr.is::<NotExpr>() => format!("(NOT {only})"),
                [only] if expr.is::<NegativeExpr>() => format!("(- {only})"),
                [only] if expr.is::<IsNullExpr>() => format!("({only} IS NULL)"),
                [only] if expr.is::<IsNotNullExpr>() => format!("({only} IS NOT NULL)"),
                _ => format!("expression({})", operands.join(", ")),
            };
        };
        self.functions.describe(call.fun(), operands).unwrap_or_else(|| match (call.fun().name(), operands) {
            ("int_add", [left, right]) => format!("({left} + {right})"),
            ("int_sub", [left, right]) => format!("({left} - {right})"),
            ("int_mul", [left, right]) => format!("({left} * {right})"),
            ("float_div", [left, right]) => format!("({left} / {right})"),
            ("numeric_key" | "opaque", [only]) => only.clone(),
            (name, _) => format!("{}({})", unnumbered(name), operands.join(", ")),
        })
    }

    /// Returns the names of the columns of a logical plan.
    pub(in crate::read) fn columns(self, plan: &LogicalPlan) -> Vec<String> {
        let inputs = plan.inputs();
        let of_input = |input: &LogicalPlan| stack::grow(|| self.columns(input));
        let exprs: Vec<&Expr> = match plan {
            LogicalPlan::TableScan(scan) => return self.scan_columns(scan),
            LogicalPlan::Union(_) => return inputs.first().copied().map(of_input).unwrap_or_default(),
            LogicalPlan::Projection(own) => own.expr.iter().collect(),
            LogicalPlan::Aggregate(own) => own.group_expr.iter().chain(&own.aggr_expr).collect(),
            LogicalPlan::Window(own) => own.window_expr.iter().collect(),
            _ => {
                let named: Vec<Vec<String>> = inputs.iter().copied().map(of_input).collect();
                let inherited = |column: &LogicalColumn| {
                    let mut sources = inputs.iter().zip(&named);
                    sources.find_map(|(input, names)| names.get(input.schema().maybe_index_of_column(column)?).cloned())
                };
                let own = plan.schema().columns().into_iter().zip(self.stored_columns(plan.schema()));
                return own.map(|(column, name)| inherited(&column).unwrap_or(name)).collect();
            }
        };
        let Some(input) = inputs.first().copied() else { return Vec::new() };
        let below = of_input(input);
        let computed: Vec<String> =
            exprs.into_iter().map(|expr| abbreviated(self.logical(expr, input.schema(), &below))).collect();
        if matches!(plan, LogicalPlan::Window(_)) { [below, computed].concat() } else { computed }
    }

    fn scan_columns(self, scan: &TableScan) -> Vec<String> {
        let all = match sites::pushed_down_plan(scan) {
            Some((replaced, _)) => Some(self.columns(replaced)),
            None => StageInput::of(scan).and_then(|input| self.naming.stages.get(input.stage).cloned()),
        };
        match (all, &scan.projection) {
            (Some(all), Some(positions)) => positions.iter().map(|position| name_at(&all, *position)).collect(),
            (Some(all), None) => all,
            (None, _) => self.stored_columns(&scan.projected_schema),
        }
    }

    /// Names columns that no operator computes. Those of VALUES and of functions have only generated names.
    fn stored_columns(self, schema: &DFSchema) -> Vec<String> {
        let named = schema.columns().into_iter().enumerate().map(|(position, column)| {
            let name = match column.name.strip_prefix('#').map(|generated| generated.split_once(':')) {
                Some(Some((_, written))) => written.to_owned(),
                Some(None) => format!("column{}", position + 1),
                None => column.name.clone(),
            };
            self.column(column.relation.as_ref().map(|table| table.table()), &name)
        });
        named.collect()
    }

    /// Writes the filters of a scan.
    pub(in crate::read) fn filters(self, scan: &TableScan) -> Vec<String> {
        let schema = DFSchema::try_from_qualified_schema(scan.table_name.clone(), &scan.source.schema());
        let Ok(schema) = schema else { return Vec::new() };
        let columns = self.stored_columns(&schema);
        scan.filters.iter().map(|filter| self.logical(filter, &schema, &columns)).collect()
    }

    fn logical(self, expr: &Expr, schema: &DFSchema, columns: &[String]) -> String {
        let list = |exprs: &[Expr]| exprs.iter().map(|own| self.logical(own, schema, columns)).collect::<Vec<_>>();
        match expr {
            Expr::Alias(alias) => self.logical(&alias.expr, schema, columns),
            Expr::AggregateFunction(call) => {
                aggregate(call.func.name(), call.params.distinct, &list(&call.params.args))
            }
            Expr::WindowFunction(call) => {
                format!("{} OVER (?)", aggregate(call.fun.name(), false, &list(&call.params.args)))
            }
            _ => create_physical_expr(expr, schema, &ExecutionProps::new(), &PhysicalPlanningContext::default())
                .map_or_else(|_| UNKNOWN.to_owned(), |planned| self.over(&planned, columns)),
        }
    }
}

pub(super) fn name_at(columns: &[String], position: usize) -> String {
    columns.get(position).map_or(UNKNOWN, String::as_str).to_owned()
}

/// Removes the number that lowering appends to the name of a function that it creates.
fn unnumbered(name: &str) -> &str {
    name.split_once('#').map_or(name, |(name, _)| name)
}

/// Writes a call of an aggregate or a window function.
pub(super) fn aggregate(name: &str, distinct: bool, arguments: &[String]) -> String {
    match (unnumbered(name).trim_start_matches("exact_").trim_start_matches("numeric_"), arguments) {
        ("count", [only]) if only == "1" && !distinct => "count(*)".to_owned(),
        (name, _) => format!("{name}({}{})", if distinct { "DISTINCT " } else { "" }, arguments.join(", ")),
    }
}

fn is_float_constant(expr: &PhysicalExprRef) -> bool {
    expr.downcast_ref::<Literal>().is_some_and(|own| own.value().data_type().is_floating())
}

fn constant(value: &ScalarValue) -> String {
    let stored = || {
        let ty = SqlType::of_arrow(&value.data_type())?;
        let stored = rows::value_at(&value.to_array().ok()?, 0, &ty).ok()?;
        Some(literal(text::to_text(&ty, &stored), value.data_type().is_numeric(), &ty))
    };
    match value {
        _ if value.is_null() => "NULL".to_owned(),
        ScalarValue::Boolean(Some(flag)) => flag.to_string(),
        _ => stored().unwrap_or_else(|| value.to_string()),
    }
}
