//! Lowers expressions whose constants are folded and whose subqueries have become joins.
//!
//! Invariant: only operations that mean the same in Arrow become DataFusion's. Any other operation becomes, with
//! everything below it, one [function](super::function) that the row evaluator computes.

use super::codec::{Codec, DisplayScale, Form, Output};
use super::function::Functions;
use super::operators;
use super::unify;
use super::value::{self, Value, position_or_push};
use super::{comparison, decimal};
use crate::read::checked_arithmetic;
use atoll_model::SqlType;
use atoll_sql::algebra::{self, ColumnId, Conversion, ExprKind, FunctionCall, Test};
use atoll_sql::catalog::TypeId;
use datafusion_common::ScalarValue;
use datafusion_common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion_expr::{Expr, Operator, binary_expr, lit, not};
use std::collections::HashMap;

/// Maximum depth and size of a DataFusion expression. Some operations repeat their operands, and the optimizer's time
/// is not linear in either.
const MAX_DEPTH: usize = 16;
const MAX_NODES: usize = 2048;
/// Maximum size of a literal. DataFusion repeats it for each row of a batch, without a bound on the total.
const MAX_LITERAL_BYTES: usize = 16 << 10;

/// The columns that an expression can read.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    columns: &'a HashMap<ColumnId, Value>,
    pub functions: &'a Functions,
    depth: usize,
}

impl<'a> Scope<'a> {
    pub fn new(columns: &'a HashMap<ColumnId, Value>, functions: &'a Functions) -> Self {
        Scope { columns, functions, depth: 0 }
    }

    pub fn nested(self) -> Option<Self> {
        (self.depth < MAX_DEPTH).then_some(Scope { depth: self.depth + 1, ..self })
    }

    pub fn value(self, expr: &algebra::Expr) -> Option<Value> {
        match &expr.kind {
            ExprKind::Column(column) => self.columns.get(column).cloned(),
            ExprKind::Constant(value) if value.memory_size() <= MAX_LITERAL_BYTES => Value::constant(value, &expr.ty),
            _ if expr.is_volatile() => self.by_rows(expr),
            _ => self.nested().and_then(|scope| scope.native(expr)).filter(is_small).or_else(|| self.by_rows(expr)),
        }
    }

    pub fn condition(self, expr: &algebra::Expr) -> Option<Expr> {
        self.value(expr).map(|value| value.expr)
    }

    fn by_rows(self, expr: &algebra::Expr) -> Option<Value> {
        if let Some((rest, columns)) = super::jsonb_split::split(expr, self.columns, self.functions) {
            return Scope { columns: &columns, functions: self.functions, depth: self.depth }.value(&rest);
        }
        let mut own = expr.clone();
        let mut read = Vec::new();
        let mut needs_backend = false;
        own.walk_mut(&mut |part| match &mut part.kind {
            ExprKind::Column(column) => *column = ColumnId(position_or_push(&mut read, *column) as u32),
            ExprKind::Call(call) => needs_backend |= call.code.is_none(),
            ExprKind::Subquery(_) | ExprKind::NextIdentity(_) | ExprKind::Parameter(_) => needs_backend = true,
            _ => {}
        });
        let inputs = read.iter().map(|column| self.columns.get(column)).collect::<Option<Vec<_>>>()?;
        let codec = result_codec(expr, &inputs, self.functions).filter(|_| !needs_backend)?;
        let call = self.functions.call(own, &inputs, Output::Value(codec.clone()));
        Some(Value::new(call, codec.ty, codec.form))
    }

    fn native(self, expr: &algebra::Expr) -> Option<Value> {
        let condition = match &expr.kind {
            ExprKind::And(operands) => self.connective(Operator::And, operands)?,
            ExprKind::Or(operands) => self.connective(Operator::Or, operands)?,
            ExprKind::Not(operand) => negate(self.condition(operand)?),
            ExprKind::Test(Test::Null, operand) => self.value(operand)?.expr.is_null(),
            ExprKind::Test(Test::True, operand) => self.condition(operand)?.is_true(),
            ExprKind::Test(Test::False, operand) => self.condition(operand)?.is_false(),
            ExprKind::Distinct(call) => self.compare(call, Operator::IsDistinctFrom)?,
            ExprKind::Any(call) => comparison::in_list(self, call, false)?,
            ExprKind::All(call) => comparison::in_list(self, call, true)?,
            ExprKind::CompareRows(calls) => comparison::rows(self, calls)?,
            ExprKind::Call(call) => match (operators::operator(call), call.function.implementation) {
                (Some(operator), _) => self.compare(call, operator)?,
                (_, "textlike") => comparison::like(self, call, false)?,
                (_, "textnlike") => comparison::like(self, call, true)?,
                _ => return self.call(call, expr.ty.id),
            },
            ExprKind::Convert(Conversion::Relabel, operand) => {
                let is_text = |ty| matches!(ty, TypeId::TEXT | TypeId::VARCHAR);
                let keeps_form = operand.ty.id == expr.ty.id || (is_text(operand.ty.id) && is_text(expr.ty.id));
                let mut value = keeps_form.then(|| self.value(operand))??;
                value.codec.ty = expr.ty.id;
                return Some(value);
            }
            ExprKind::Case(branches, otherwise) => {
                let conditions = branches.iter().map(|(condition, _)| self.condition(condition));
                let results = branches.iter().map(|(_, result)| result).chain([&**otherwise]);
                return self.case(conditions.collect::<Option<_>>()?, self.values(results)?);
            }
            ExprKind::Coalesce(operands) => {
                let values = self.values(operands)?;
                let conditions = values.split_last()?.1.iter().map(|value| value.expr.clone().is_not_null());
                return self.case(conditions.collect(), values);
            }
            _ => return None,
        };
        Some(Value::boolean(condition))
    }

    fn values<'e>(self, exprs: impl IntoIterator<Item = &'e algebra::Expr>) -> Option<Vec<Value>> {
        exprs.into_iter().map(|expr| self.value(expr)).collect()
    }

    /// Builds a balanced tree, so that its depth is logarithmic.
    fn connective(self, operator: Operator, operands: &[algebra::Expr]) -> Option<Expr> {
        match operands {
            [] => Some(lit(operator == Operator::And)),
            [only] => self.condition(only),
            _ if operands.len() > MAX_NODES => None,
            _ => {
                let (left, right) = operands.split_at(operands.len().div_ceil(2));
                Some(binary_expr(self.connective(operator, left)?, operator, self.connective(operator, right)?))
            }
        }
    }

    fn compare(self, call: &FunctionCall, operator: Operator) -> Option<Expr> {
        comparison::operands(self, call).map(|(left, right)| binary_expr(left, operator, right))
    }

    fn case(self, conditions: Vec<Expr>, results: Vec<Value>) -> Option<Value> {
        let results = unify::unify(results, self.functions).filter(|_| !conditions.is_empty())?;
        let codec = results.first()?.codec.clone();
        // A site would take the result for text.
        if !codec.form.is_ordered() || matches!(codec.form, Form::Stored(SqlType::Uuid | SqlType::Char(_))) {
            return None;
        }
        let scales = results.iter().map(|result| result.scale.clone()).collect::<Option<Vec<_>>>();
        let scale = scales.map(|scales| value::case(&conditions, scales));
        Some(Value { expr: value::case(&conditions, results.into_iter().map(|result| result.expr)), scale, codec })
    }

    /// Lowers arithmetic and the casts that widen a number.
    fn call(self, call: &FunctionCall, ty: TypeId) -> Option<Value> {
        let name = call.function.implementation;
        let form = Codec::of(&ty.into())?.form;
        match (name, call.arguments.as_slice()) {
            ("int2um" | "int4um" | "int8um" | "numeric_uminus", [only]) => self.value(only).and_then(negative),
            ("int2abs" | "int4abs" | "int8abs" | "numeric_abs", [only]) => {
                let value = self.value(only)?;
                let is_negative = value.expr.clone().lt(zero(&value)?);
                let expr = value::case(&[is_negative], [negative(value.clone())?.expr, value.expr]);
                Some(Value { expr, ..value })
            }
            (_, [only]) if operators::INTEGER_CASTS.contains(&name) => Some(decimal::from_integer(&self.value(only)?)),
            ("i2toi4" | "int28" | "int48" | "i2tod" | "i4tod" | "i8tod" | "ftod", [only]) => {
                Some(Value::new(self.value(only)?.cast(&form), ty, form))
            }
            (_, [left, right]) => {
                let operator = arithmetic_operator(name)?;
                let left = self.value(left)?;
                let right = self.value(right)?;
                if ty == TypeId::NUMERIC {
                    return decimal::arithmetic(&left, operator, &right, self.functions);
                }
                let left = left.cast(&form);
                let right = right.cast(&form);
                let expr = match operator {
                    Operator::Divide | Operator::Modulo if form.arrow().is_integer() => {
                        binary_expr(left, operator, right)
                    }
                    _ => checked_arithmetic(left, operator, right),
                };
                Some(Value::new(expr, ty, form))
            }
            _ => None,
        }
    }
}

fn zero(value: &Value) -> Option<Expr> {
    ScalarValue::new_zero(&value.form().arrow()).ok().filter(|_| value.form().is_ordered()).map(lit)
}

/// Changes the sign of an integer or a decimal.
fn negative(value: Value) -> Option<Value> {
    let expr = match value.form() {
        Form::Decimal(..) => -value.expr,
        _ => checked_arithmetic(zero(&value)?, Operator::Minus, value.expr),
    };
    Some(Value { expr, ..value })
}

/// Returns the operator of a function such as `int48pl` or `numeric_add`.
fn arithmetic_operator(name: &str) -> Option<Operator> {
    let suffix = name.strip_prefix("int").or(name.strip_prefix("float")).unwrap_or(name);
    Some(match suffix.trim_start_matches(['2', '4', '8']) {
        "pl" | "numeric_add" => Operator::Plus,
        "mi" | "numeric_sub" => Operator::Minus,
        "mul" | "numeric_mul" => Operator::Multiply,
        "div" => Operator::Divide,
        "mod" => Operator::Modulo,
        _ => return None,
    })
}

/// Negates a condition, in a form that fragment pruning and joins recognize.
fn negate(condition: Expr) -> Expr {
    match condition {
        Expr::IsNull(operand) => Expr::IsNotNull(operand),
        Expr::InList(list) => list.expr.in_list(list.list, !list.negated),
        Expr::BinaryExpr(binary) if let Some(opposite) = binary.op.negate() => {
            binary_expr(*binary.left, opposite, *binary.right)
        }
        other => not(other),
    }
}

fn is_small(value: &Value) -> bool {
    let mut nodes = 0;
    for expr in value.exprs() {
        // The closure never fails.
        let _ = expr.apply(|node| {
            nodes += 1;
            // A long list of keys must stay visible to the scan.
            let is_key_list = matches!(node, Expr::InList(list) if list.expr.try_as_col().is_some());
            Ok(if is_key_list { TreeNodeRecursion::Jump } else { TreeNodeRecursion::Continue })
        });
    }
    nodes <= MAX_NODES
}

/// Chooses the form for the results of the row evaluator.
fn result_codec(expr: &algebra::Expr, inputs: &[&Value], functions: &Functions) -> Option<Codec> {
    match decimal::result_digits(expr, inputs, functions) {
        Some(digits) => Some(Codec { ty: expr.ty.id, form: Form::Decimal(digits, DisplayScale::Fixed) }),
        // A declared precision does not exclude NaN.
        None if expr.ty.id == TypeId::NUMERIC && !decimal::is_finite(expr, inputs) => Codec::encoded(expr.ty.id),
        None => Codec::of(&expr.ty),
    }
}
