//! String literals without a type ("unknown" in PostgreSQL), which take the type of what they stand beside.
//!
//! Invariant: such a literal becomes a constant of that type as PostgreSQL reads it, or fails with PostgreSQL's error; it never
//! turns what it stands beside into text.

use super::{origins, zones};
use crate::{expressions, rows};
use atoll_model::{Error, ErrorKind, SqlType};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::expr::{Cast, InList};
use datafusion::logical_expr::{
    Between, BinaryExpr, Case, Expr, ExprSchemable, LogicalPlan, Operator, Projection, Union, Unnest, WindowFrameBound,
    WindowFrameUnits,
};
use datafusion::optimizer::AnalyzerRule;
use std::sync::Arc;

/// The SQL type of an expression; `None`: it is not known yet.
pub(crate) fn sql_type(expr: &Expr, schema: &DFSchema) -> Option<SqlType> {
    match expr {
        Expr::Literal(ScalarValue::Null, _) | Expr::Placeholder(_) => None,
        _ => match SqlType::of_field(&expr.to_field(schema).ok()?.1)? {
            SqlType::Text | SqlType::Jsonb | SqlType::Inet => {
                origins::of_expr(expr, schema, &|_| None).or(Some(SqlType::Text))
            }
            other => Some(other),
        },
    }
}

/// The text of a literal without a type.
pub(crate) fn literal(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Literal(ScalarValue::Utf8(Some(text)), _) => Some(text),
        Expr::Alias(alias) => literal(&alias.expr),
        _ => None,
    }
}

/// A constant of a type, read from a literal.
///
/// # Errors
/// 22P02 and the like.
pub(crate) fn resolve(expr: Expr, ty: &SqlType) -> Result<Expr> {
    let Some(text) = literal(&expr) else { return Ok(expr) };
    let external = |e| DataFusionError::External(Box::new(e));
    let scalar = match ty {
        SqlType::Interval => {
            let span = atoll_model::text::parse_interval(text).map_err(external)?;
            ScalarValue::IntervalMonthDayNano(Some(super::functions::to_arrow(span)))
        }
        // With its own digits: a comparison with numeric(10,2) must not round.
        SqlType::Numeric(_) => {
            let (unscaled, scale) = atoll_model::text::parse_numeric_exact(text).map_err(external)?;
            ScalarValue::Decimal128(Some(unscaled), 38, scale.max(0))
        }
        SqlType::Char(_) => ScalarValue::Utf8(Some(text.trim_end_matches(' ').to_owned())),
        SqlType::Varchar(_) | SqlType::Text => return Ok(expr),
        // Which date or moment it is, the session decides when the cast is made.
        ty if zones::is_session_dependent(ty, text) => {
            let field = ty.without_second_digits().field("", true);
            let name = match &expr {
                Expr::Alias(alias) => Some(alias.name.clone()),
                _ => None,
            };
            let cast = Expr::Cast(Cast::new_from_field(Box::new(expr.unalias()), Arc::new(field)));
            return Ok(match name {
                Some(name) => cast.alias(name),
                None => cast,
            });
        }
        // With its own digits of a second, too.
        ty => {
            let ty = ty.without_second_digits();
            let value = atoll_model::text::parse(&ty, text).map_err(external)?;
            rows::to_scalar(&ty, &value).map_err(external)?
        }
    };
    Ok(match expr {
        Expr::Alias(alias) => {
            Expr::Alias(datafusion::logical_expr::expr::Alias { expr: Box::new(Expr::Literal(scalar, None)), ..alias })
        }
        _ => Expr::Literal(scalar, None),
    })
}

/// Functions of text, which DataFusion would give anything as text; PostgreSQL has them for text only.
const TEXT_FUNCTIONS: [&str; 24] = [
    "upper",
    "lower",
    "initcap",
    "btrim",
    "ltrim",
    "rtrim",
    "replace",
    "translate",
    "left",
    "right",
    "lpad",
    "rpad",
    "repeat",
    "reverse",
    "strpos",
    "split_part",
    "starts_with",
    "ascii",
    "octet_length",
    "bit_length",
    "regexp_replace",
    "regexp_match",
    "regexp_like",
    "string_to_array",
];

/// Gives literals in IN lists, BETWEEN, CASE, COALESCE and the like, and UNION their types, before anything is coerced.
#[derive(Debug)]
pub(crate) struct UnknownLiterals;

impl AnalyzerRule for UnknownLiterals {
    fn name(&self) -> &str {
        "unknown_literals"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            if let LogicalPlan::Union(union) = node {
                return union_branches(union);
            }
            if let LogicalPlan::Unnest(unnest) = node {
                return without_keys(unnest);
            }
            let mut schema = origins::input_schema_with_restored_types(&node)?;
            if let LogicalPlan::TableScan(scan) = &node {
                schema.merge(&scan.projected_schema);
            }
            let sorts = matches!(node, LogicalPlan::Sort(_));
            // The types of its columns are settled.
            let is_values = matches!(node, LogicalPlan::Values(_));
            expressions::map(node, |expr| {
                let mut rewritten = expr.transform_up(|e| match e {
                    Expr::Cast(cast) if !is_values => Ok(super::casts::with_own_scale(cast, &schema)),
                    e => typed(e, &schema)?
                        .transform_data(|e| by_keys(e, &schema))?
                        .transform_data(|e| Ok(super::reals::widen_comparison(e, &schema))),
                })?;
                // Some are not ordered like what carries them.
                let ty = sql_type(&rewritten.data, &schema).filter(|_| sorts);
                let key = ty.as_ref().and_then(super::functions::order_key);
                if let Some(key) = key {
                    rewritten = Transformed::yes(super::functions::call(key, vec![rewritten.data]));
                }
                Ok(rewritten)
            })?
            .map_data(LogicalPlan::recompute_schema)
        })
        .map(|t| t.data)
    }
}

/// The type that literals beside these expressions take: that of the first that has one; a text wins over nothing.
fn common<'a>(exprs: impl Iterator<Item = &'a Expr>, schema: &DFSchema) -> Option<SqlType> {
    exprs
        .filter(|e| literal(e).is_none())
        .find_map(|e| sql_type(e, schema))
        .filter(|t| !matches!(t, SqlType::Text | SqlType::Varchar(_) | SqlType::Json))
}

/// The type that takes numbers of another one as well; `None`: the first does, or they are no numbers.
fn common_number(one: &SqlType, other: &SqlType) -> Option<SqlType> {
    use SqlType::{Float4, Float8, Int2, Int4, Int8, Numeric};
    Some(match (one, other) {
        (Int2, Int4 | Int8) | (Int4, Int8) => other.clone(),
        (Int2 | Int4 | Int8, Numeric(_)) => Numeric(None),
        (Numeric(Some((_, scale))), Numeric(limits)) if limits.is_none_or(|(_, other)| other > *scale) => Numeric(None),
        (Int2 | Int4 | Int8 | Numeric(_), Float4 | Float8) | (Float4, Float8) => Float8,
        _ => return None,
    })
}

/// Refuses results of a CASE or COALESCE that no type takes together.
fn matched<'a>(what: &str, exprs: impl Iterator<Item = &'a Expr>, schema: &DFSchema) -> Result<()> {
    let known: Vec<SqlType> = exprs
        .filter(|e| literal(e).is_none() && e.get_type(schema).is_ok_and(|t| !t.is_null()))
        .filter_map(|e| sql_type(e, schema))
        .collect();
    match known.windows(2).find(|p| !super::functions::alike(&p[0], &p[1])) {
        Some(pair) => Err(DataFusionError::External(Box::new(Error::new(
            ErrorKind::DatatypeMismatch,
            format!("{what} types {} and {} cannot be matched", pair[0], pair[1]),
        )))),
        None => Ok(()),
    }
}

#[allow(clippy::boxed_local, reason = "what it is given and gives back lies in a box")]
fn resolve_box(expr: Box<Expr>, ty: &SqlType) -> Result<Box<Expr>> {
    resolve(*expr, ty).map(Box::new)
}

/// What a value of a type is compared by.
pub(crate) fn compared(expr: Expr, ty: &SqlType) -> Expr {
    match super::functions::order_key(ty) {
        Some(key) => super::functions::call(key, vec![expr]),
        None => expr,
    }
}

/// Has values compared by their keys where the planner of operators was not asked, or did not know their type.
fn by_keys(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
    let keyed_type = |e: &Expr| sql_type(e, schema).filter(|ty| super::functions::order_key(ty).is_some());
    let found = match &expr {
        Expr::BinaryExpr(BinaryExpr { left, op: op @ (Eq | NotEq | Lt | LtEq | Gt | GtEq), right }) => {
            // Equal addresses are carried alike, and found by an index.
            keyed_type(left)
                .or_else(|| keyed_type(right))
                .filter(|ty| *ty == SqlType::Jsonb || *ty == SqlType::Inet && !matches!(op, Eq | NotEq))
        }
        Expr::Case(Case { expr: Some(operand), .. }) => keyed_type(operand),
        Expr::ScalarFunction(call) if call.name() == "nullif" && call.args.len() == 2 => {
            call.args.iter().find_map(keyed_type)
        }
        Expr::AggregateFunction(call) if !call.params.distinct && call.func.name().ends_with("_agg") => {
            call.params.order_by.iter().find_map(|key| keyed_type(&key.expr))
        }
        _ => None,
    };
    let Some(ty) = found else { return Ok(Transformed::no(expr)) };
    let keyed = |e: Expr| resolve(e, &ty).map(|e| Box::new(compared(e, &ty)));
    Ok(Transformed::yes(match expr {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            Expr::BinaryExpr(BinaryExpr::new(keyed(*left)?, op, keyed(*right)?))
        }
        Expr::Case(mut case) => {
            for value in case.expr.iter_mut().chain(case.when_then_expr.iter_mut().map(|(when, _)| when)) {
                *value = keyed(std::mem::take(&mut **value))?;
            }
            Expr::Case(case)
        }
        Expr::ScalarFunction(call) => {
            let (value, other) = (&call.args[0], &call.args[1]);
            if let Some(key) = super::functions::order_key(&ty).filter(|_| value.is_volatile()) {
                let args = vec![value.clone(), resolve(other.clone(), &ty)?];
                return Ok(Transformed::yes(super::functions::keyed_nullif(key, args)));
            }
            let differ = Expr::BinaryExpr(BinaryExpr::new(
                keyed(value.clone())?,
                Operator::IsDistinctFrom,
                keyed(other.clone())?,
            ));
            Expr::Case(Case::new(None, vec![(Box::new(differ), Box::new(value.clone()))], None))
        }
        Expr::AggregateFunction(mut call) => {
            for key in &mut call.params.order_by {
                if let Some(ty) = keyed_type(&key.expr) {
                    key.expr = compared(std::mem::take(&mut key.expr), &ty);
                }
            }
            Expr::AggregateFunction(call)
        }
        other => other,
    }))
}

fn typed(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let is_open = |e: &Expr| literal(e).is_some();
    let order_key = |e: &Expr| sql_type(e, schema).as_ref().and_then(super::functions::order_key);
    match expr {
        // What it is compared with may have to be read as a value of its type first.
        Expr::InList(InList { expr, list, negated }) if order_key(&expr).is_some() => {
            let ty = sql_type(&expr, schema).unwrap_or(SqlType::Text);
            let keyed = |e: Expr| Ok(compared(resolve(e, &ty)?, &ty));
            let list = list.into_iter().map(keyed).collect::<Result<_>>()?;
            Ok(Transformed::yes(Expr::InList(InList { expr: Box::new(keyed(*expr)?), list, negated })))
        }
        Expr::Between(Between { expr, negated, low, high }) if order_key(&expr).is_some() => {
            let ty = sql_type(&expr, schema).unwrap_or(SqlType::Text);
            let keyed = |e: Box<Expr>| resolve(*e, &ty).map(|e| Box::new(compared(e, &ty)));
            let (expr, low, high) = (keyed(expr)?, keyed(low)?, keyed(high)?);
            Ok(Transformed::yes(Expr::Between(Between { expr, negated, low, high })))
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right })
            if matches!(op, Operator::IsDistinctFrom | Operator::IsNotDistinctFrom)
                && order_key(&left).or_else(|| order_key(&right)).is_some() =>
        {
            let ty = [&left, &right].into_iter().find(|e| order_key(e).is_some()).and_then(|e| sql_type(e, schema));
            let ty = ty.unwrap_or(SqlType::Text);
            let keyed = |e: Box<Expr>| resolve(*e, &ty).map(|e| Box::new(compared(e, &ty)));
            Ok(Transformed::yes(Expr::BinaryExpr(BinaryExpr { left: keyed(left)?, op, right: keyed(right)? })))
        }
        Expr::WindowFunction(mut call)
            if call.params.partition_by.iter().any(|e| order_key(e).is_some())
                || call.params.order_by.iter().any(|key| order_key(&key.expr).is_some()) =>
        {
            let params = &mut call.params;
            // DataFusion has no ranges of keys that are bytes; without offsets, groups are the same rows.
            let frame = &mut params.window_frame;
            let of_bytes = |key: &Expr| sql_type(key, schema).is_some_and(|ty| origins::is_keyed_text(&ty));
            let is_plain = |bound: &WindowFrameBound| bound.is_unbounded() || *bound == WindowFrameBound::CurrentRow;
            if frame.units == WindowFrameUnits::Range
                && params.order_by.first().is_some_and(|key| of_bytes(&key.expr))
                && is_plain(&frame.start_bound)
                && is_plain(&frame.end_bound)
            {
                frame.units = WindowFrameUnits::Groups;
            }
            for expr in params.partition_by.iter_mut().chain(params.order_by.iter_mut().map(|key| &mut key.expr)) {
                if let Some(ty) = sql_type(expr, schema) {
                    *expr = compared(std::mem::take(expr), &ty);
                }
            }
            Ok(Transformed::yes(Expr::WindowFunction(call)))
        }
        Expr::InList(InList { expr, list, negated }) if list.iter().any(is_open) => {
            let Some(ty) = common(std::iter::once(expr.as_ref()).chain(&list), schema) else {
                return Ok(Transformed::no(Expr::InList(InList { expr, list, negated })));
            };
            let list = list.into_iter().map(|e| resolve(e, &ty)).collect::<Result<_>>()?;
            Ok(Transformed::yes(Expr::InList(InList { expr: resolve_box(expr, &ty)?, list, negated })))
        }
        Expr::Between(Between { expr, negated, low, high }) if is_open(&low) || is_open(&high) || is_open(&expr) => {
            let Some(ty) = common([&*expr, &*low, &*high].into_iter(), schema) else {
                return Ok(Transformed::no(Expr::Between(Between { expr, negated, low, high })));
            };
            let [expr, low, high] = [resolve_box(expr, &ty)?, resolve_box(low, &ty)?, resolve_box(high, &ty)?];
            Ok(Transformed::yes(Expr::Between(Between { expr, negated, low, high })))
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right })
            if matches!(op, Operator::IsDistinctFrom | Operator::IsNotDistinctFrom)
                && (is_open(&left) || is_open(&right)) =>
        {
            let Some(ty) = common([&*left, &*right].into_iter(), schema) else {
                return Ok(Transformed::no(Expr::BinaryExpr(BinaryExpr { left, op, right })));
            };
            let (left, right) = (resolve_box(left, &ty)?, resolve_box(right, &ty)?);
            Ok(Transformed::yes(Expr::BinaryExpr(BinaryExpr { left, op, right })))
        }
        Expr::Case(Case { expr, when_then_expr, else_expr }) => {
            let operand = match &expr {
                Some(operand) => common(
                    std::iter::once(operand.as_ref()).chain(when_then_expr.iter().map(|(w, _)| w.as_ref())),
                    schema,
                ),
                None => None,
            };
            matched("CASE", when_then_expr.iter().map(|(_, t)| t.as_ref()).chain(else_expr.as_deref()), schema)?;
            let result = common(when_then_expr.iter().map(|(_, t)| t.as_ref()).chain(else_expr.as_deref()), schema);
            if operand.is_none() && result.is_none() {
                return Ok(Transformed::no(Expr::Case(Case { expr, when_then_expr, else_expr })));
            }
            let with = |e: Box<Expr>, ty: &Option<SqlType>| match ty {
                Some(ty) => resolve_box(e, ty),
                None => Ok(e),
            };
            let expr = expr.map(|e| with(e, &operand)).transpose()?;
            let when_then_expr = when_then_expr
                .into_iter()
                .map(|(w, t)| Ok((with(w, &operand)?, with(t, &result)?)))
                .collect::<Result<_>>()?;
            let else_expr = else_expr.map(|e| with(e, &result)).transpose()?;
            Ok(Transformed::yes(Expr::Case(Case { expr, when_then_expr, else_expr })))
        }
        // `= ANY(array)`: by keys as well, where values that are equal are carried in several ways.
        Expr::ScalarFunction(mut call)
            if call.func.name() == "array_has"
                && matches!(
                    call.args.get(1).and_then(|e| sql_type(e, schema)),
                    Some(SqlType::Interval | SqlType::Jsonb)
                ) =>
        {
            let spans = sql_type(&call.args[1], schema) == Some(SqlType::Interval);
            let (keys, key) = if spans {
                ("atoll_interval_lengths", "atoll_interval_length")
            } else {
                ("atoll_jsonb_keys", "atoll_jsonb_key")
            };
            for (arg, name) in call.args.iter_mut().zip([keys, key]) {
                *arg = super::functions::call(name, vec![std::mem::take(arg)]);
            }
            Ok(Transformed::yes(Expr::ScalarFunction(call)))
        }
        Expr::ScalarFunction(mut call)
            if matches!(call.func.name(), "coalesce" | "greatest" | "least" | "nullif" | "make_array") =>
        {
            matched(&call.func.name().to_uppercase(), call.args.iter(), schema)?;
            if matches!(call.func.name(), "greatest" | "least")
                && let Some(ty) = call.args.iter().filter(|e| order_key(e).is_some()).find_map(|e| sql_type(e, schema))
            {
                let message = format!("{}({ty}, …) is not supported", call.func.name());
                return Err(DataFusionError::External(Box::new(Error::unsupported(message))));
            }
            if !call.args.iter().any(is_open) {
                return Ok(Transformed::no(Expr::ScalarFunction(call)));
            }
            let Some(ty) = common(call.args.iter(), schema) else {
                return Ok(Transformed::no(Expr::ScalarFunction(call)));
            };
            call.args = call.args.into_iter().map(|e| resolve(e, &ty)).collect::<Result<_>>()?;
            Ok(Transformed::yes(Expr::ScalarFunction(call)))
        }
        Expr::ScalarFunction(call) if TEXT_FUNCTIONS.contains(&call.func.name()) => {
            match call.args.first().and_then(|a| sql_type(a, schema)) {
                // A cast to text may keep the name of the type that it came from.
                Some(
                    SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Bytea | SqlType::Uuid | SqlType::Json
                    | SqlType::Jsonb,
                )
                | None => Ok(Transformed::no(Expr::ScalarFunction(call))),
                Some(ty) => Err(DataFusionError::External(Box::new(
                    Error::new(
                        ErrorKind::UndefinedFunction,
                        format!("function {}({ty}) does not exist", call.func.name()),
                    )
                    .hint(
                        "No function matches the given name and argument types. You might need to add explicit type casts.",
                    ),
                ))),
            }
        }
        // The value beside the rows need not have the column's digits of a second.
        Expr::WindowFunction(mut call)
            if matches!(call.fun.name(), "lag" | "lead")
                && call.params.args.len() > 2
                && sql_type(&call.params.args[0], schema).is_some_and(|ty| ty.second_digits().is_some()) =>
        {
            let (_, field) = call.params.args[0].to_field(schema)?;
            let first = std::mem::take(&mut call.params.args[0]);
            call.params.args[0] = super::casts::without_type(first, &field);
            Ok(Transformed::yes(Expr::WindowFunction(call)))
        }
        Expr::WindowFunction(mut call) if matches!(call.fun.name(), "lag" | "lead") && call.params.args.len() > 2 => {
            let default = match &call.params.args[2] {
                // A number without a point is an integer, if it fits.
                Expr::Literal(ScalarValue::Int64(Some(n)), _) if i32::try_from(*n).is_ok() => Some(SqlType::Int4),
                default => sql_type(default, schema),
            };
            let value = sql_type(&call.params.args[0], schema);
            let Some(common) = value.as_ref().zip(default).and_then(|(value, default)| common_number(value, &default))
            else {
                return Ok(Transformed::no(Expr::WindowFunction(call)));
            };
            let first = Box::new(std::mem::take(&mut call.params.args[0]));
            call.params.args[0] = Expr::Cast(Cast::new_from_field(first, Arc::new(common.field("", true))));
            Ok(Transformed::yes(Expr::WindowFunction(call)))
        }
        Expr::AggregateFunction(call) if call.func.name() == "string_agg" => {
            match call.params.args.first().and_then(|a| sql_type(a, schema)) {
                Some(
                    SqlType::Text
                    | SqlType::Varchar(_)
                    | SqlType::Char(_)
                    | SqlType::Bytea
                    | SqlType::Uuid
                    | SqlType::Json
                    | SqlType::Jsonb,
                )
                | None => Ok(Transformed::no(Expr::AggregateFunction(call))),
                Some(ty) => Err(DataFusionError::External(Box::new(Error::new(
                    ErrorKind::UndefinedFunction,
                    format!("function string_agg({ty}, unknown) does not exist"),
                )))),
            }
        }
        Expr::AggregateFunction(call) if matches!(call.func.name(), "min" | "max") => {
            match call.params.args.first().and_then(|a| sql_type(a, schema)) {
                Some(ty @ (SqlType::Interval | SqlType::Inet)) => Err(DataFusionError::External(Box::new(
                    Error::unsupported(format!("{}({ty}) is not supported", call.func.name())),
                ))),
                Some(ty @ (SqlType::Bool | SqlType::Json | SqlType::Jsonb)) => {
                    Err(DataFusionError::External(Box::new(Error::new(
                        ErrorKind::UndefinedFunction,
                        format!("function {}({ty}) does not exist", call.func.name()),
                    ))))
                }
                _ => Ok(Transformed::no(Expr::AggregateFunction(call))),
            }
        }
        other => Ok(Transformed::no(other)),
    }
}

/// A key of rows is no key of what is unnested from them; DataFusion thinks it is, and drops sort and group columns behind it.
fn without_keys(unnest: Unnest) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Projection(below) = unnest.input.as_ref() else {
        return Ok(Transformed::no(LogicalPlan::Unnest(unnest)));
    };
    let mut changed = false;
    let exprs: Vec<Expr> = below
        .expr
        .iter()
        .map(|e| match e {
            Expr::Column(column) if !unnest.exec_columns.contains(column) => {
                changed = true;
                super::functions::plain(e.clone()).alias_qualified(column.relation.clone(), column.name.clone())
            }
            other => other.clone(),
        })
        .collect();
    if !changed {
        return Ok(Transformed::no(LogicalPlan::Unnest(unnest)));
    }
    let input = LogicalPlan::Projection(Projection::try_new(exprs, below.input.clone())?);
    LogicalPlan::Unnest(unnest).with_new_exprs(vec![], vec![input]).map(Transformed::yes)
}

/// A branch of a UNION whose others have other digits of a second, or none, in this column.
fn without_digits(branch: &Arc<LogicalPlan>, at: usize) -> Result<Arc<LogicalPlan>> {
    let schema = branch.schema();
    if SqlType::of_field(schema.field(at)).is_none_or(|ty| ty.second_digits().is_none()) {
        return Ok(branch.clone());
    }
    let mut exprs: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
    let (relation, field) = schema.qualified_field(at);
    let bare = super::casts::without_type(exprs[at].clone(), field);
    exprs[at] = bare.alias_qualified(relation.cloned(), field.name());
    Ok(Arc::new(LogicalPlan::Projection(Projection::try_new(exprs, branch.clone())?)))
}

/// `SELECT 1 UNION SELECT '2'`: literals in one branch take the type of the other branches' column.
fn union_branches(mut union: Union) -> Result<Transformed<LogicalPlan>> {
    let open = |plan: &LogicalPlan, at: usize| match plan {
        LogicalPlan::Projection(p) => p.expr.get(at).is_some_and(|e| literal(e).is_some()),
        _ => false,
    };
    let columns = union.inputs.iter().map(|i| i.schema().fields().len()).min().unwrap_or(0);
    let mut changed = false;
    for at in 0..columns {
        let known: Vec<SqlType> = union
            .inputs
            .iter()
            .filter(|i| !open(i, at) && !i.schema().field(at).data_type().is_null())
            .filter_map(|i| SqlType::of_field(i.schema().field(at)))
            .collect();
        if let Some(pair) = known.windows(2).find(|p| !super::functions::alike(&p[0], &p[1])) {
            return Err(DataFusionError::External(Box::new(Error::new(
                ErrorKind::DatatypeMismatch,
                format!("UNION types {} and {} cannot be matched", pair[0], pair[1]),
            ))));
        }
        if known.windows(2).any(|p| p[0] != p[1] && p[0].without_second_digits() == p[1].without_second_digits()) {
            for input in &mut union.inputs {
                *input = without_digits(input, at)?;
            }
            changed = true;
        }
        if !union.inputs.iter().any(|i| open(i, at)) {
            continue;
        }
        let ty = union.inputs.iter().filter(|i| !open(i, at)).find_map(|i| {
            SqlType::of_field(i.schema().field(at)).filter(|_| !i.schema().field(at).data_type().is_null())
        });
        let Some(ty) = ty.filter(|t| !matches!(t, SqlType::Text | SqlType::Varchar(_) | SqlType::Json)) else {
            continue;
        };
        for input in &mut union.inputs {
            if !open(input, at) {
                continue;
            }
            if let LogicalPlan::Projection(p) = input.as_ref() {
                let mut exprs = p.expr.clone();
                exprs[at] = {
                    let name = exprs[at].schema_name().to_string();
                    let resolved = resolve(exprs[at].clone(), &ty)?;
                    if matches!(resolved, Expr::Alias(_)) { resolved } else { resolved.alias(name) }
                };
                let made = Projection::try_new(exprs, p.input.clone())?;
                *input = Arc::new(LogicalPlan::Projection(made));
                changed = true;
            }
        }
    }
    Ok(if changed {
        Transformed::yes(LogicalPlan::Union(Union::try_new_with_loose_types(union.inputs)?))
    } else {
        Transformed::no(LogicalPlan::Union(union))
    })
}
