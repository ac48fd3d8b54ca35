//! An expression of the algebra as a list of operations in prefix order.
//!
//! Invariant: an encoded expression depends only on its columns and on the [environment](super::environment).

use super::types::{TypeTable, type_id};
use atoll_sql::algebra::{ColumnId, Conversion, Expr, ExprKind, FunctionCall, Subscripts, Test};
use atoll_sql::catalog::{self, FunctionKind, Volatility};
use atoll_sql::syntax::tree::Position;
use atoll_sql::types::{Datum, NO_MODIFIER, Settings, Type};
use serde::{Deserialize, Serialize};

/// Each operation with the position of its type. Its operands follow it, in the order of [`Expr::operands`].
#[derive(Serialize, Deserialize)]
pub(super) struct WireExpr(Vec<(Operation, usize)>);

/// An [`ExprKind`] in which a list of operands is replaced by its length.
#[derive(Serialize, Deserialize)]
enum Operation {
    Null,
    NamedOid(u32, String),
    /// Any other constant, in the binary format.
    Constant(Vec<u8>),
    Column(u32),
    Operand,
    Let,
    MapArray,
    Call(WireCall),
    Convert(#[serde(with = "WireConversion")] Conversion),
    And(usize),
    Or(usize),
    Not,
    Test(#[serde(with = "WireTest")] Test),
    Distinct(WireCall),
    NullIf(WireCall),
    Any(WireCall),
    All(WireCall),
    CompareRows(Vec<WireCall>),
    Case(usize),
    Coalesce(usize),
    Greatest(usize),
    Least(usize),
    Array(usize),
    Row(usize),
    Field(usize),
    Subscript(WireSubscripts),
    Assign(WireSubscripts),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Conversion")]
enum WireConversion {
    Relabel,
    ViaText,
    Violation(Option<usize>),
    NullOnError,
    Modifier { explicit: bool },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Test")]
enum WireTest {
    Null,
    True,
    False,
    AllFieldsNull,
    NoFieldNull,
}

#[derive(Serialize, Deserialize)]
struct WireCall {
    function: u32,
    arguments: usize,
    argument_types: Vec<u32>,
    variadic: bool,
}

#[derive(Serialize, Deserialize)]
enum WireSubscripts {
    Element(usize),
    /// Whether each dimension has a lower and an upper bound.
    Slice(Vec<(bool, bool)>),
}

impl WireExpr {
    pub fn new(expr: &Expr, types: &mut TypeTable) -> Option<Self> {
        let mut operations = Vec::new();
        let mut pending = vec![expr];
        while let Some(expr) = pending.pop() {
            operations.push((operation(expr)?, types.add(&expr.ty)?));
            pending.extend(expr.operands().into_iter().rev());
        }
        Some(WireExpr(operations))
    }

    pub fn decode(&self, types: &[Type]) -> Option<Expr> {
        let mut stack = OperandStack(Vec::new());
        for (operation, ty) in self.0.iter().rev() {
            let ty = types.get(*ty)?;
            let kind = stack.apply(operation, ty)?;
            stack.0.push(Expr::new(kind, ty.clone(), Position::default()));
        }
        stack.0.pop().filter(|_| stack.0.is_empty())
    }
}

fn operation(expr: &Expr) -> Option<Operation> {
    Some(match &expr.kind {
        ExprKind::Constant(Datum::Null) => Operation::Null,
        ExprKind::Constant(Datum::NamedOid(oid, name)) => Operation::NamedOid(*oid, name.to_string()),
        ExprKind::Constant(value) => {
            let mut bytes = Vec::new();
            value.encode_as(&expr.ty, &mut bytes);
            Operation::Constant(bytes)
        }
        ExprKind::Column(column) => Operation::Column(column.0),
        ExprKind::Operand => Operation::Operand,
        ExprKind::Let(..) => Operation::Let,
        ExprKind::MapArray(..) => Operation::MapArray,
        ExprKind::Call(own) => Operation::Call(call(own)?),
        ExprKind::Convert(conversion, _) => Operation::Convert(*conversion),
        ExprKind::And(list) => Operation::And(list.len()),
        ExprKind::Or(list) => Operation::Or(list.len()),
        ExprKind::Not(_) => Operation::Not,
        ExprKind::Test(test, _) => Operation::Test(*test),
        ExprKind::Distinct(own) => Operation::Distinct(call(own)?),
        ExprKind::NullIf(own) => Operation::NullIf(call(own)?),
        ExprKind::Any(own) => Operation::Any(call(own)?),
        ExprKind::All(own) => Operation::All(call(own)?),
        ExprKind::CompareRows(calls) => Operation::CompareRows(calls.iter().map(call).collect::<Option<_>>()?),
        ExprKind::Case(branches, _) => Operation::Case(branches.len()),
        ExprKind::Coalesce(list) => Operation::Coalesce(list.len()),
        ExprKind::Greatest(list) => Operation::Greatest(list.len()),
        ExprKind::Least(list) => Operation::Least(list.len()),
        ExprKind::Array(list) => Operation::Array(list.len()),
        ExprKind::Row(list) => Operation::Row(list.len()),
        ExprKind::Field(_, index) => Operation::Field(*index),
        ExprKind::Subscript(_, own) => Operation::Subscript(subscripts(own)),
        ExprKind::Assign(_, own, _) => Operation::Assign(subscripts(own)),
        ExprKind::Parameter(_) | ExprKind::Subquery(_) | ExprKind::NextIdentity(_) => return None,
    })
}

fn call(call: &FunctionCall) -> Option<WireCall> {
    let FunctionCall { function, code, arguments, argument_types, variadic, routine, is_implicit: _ } = call;
    let is_built_in = routine.is_none() && std::ptr::eq(catalog::function(function.oid)?, *function);
    // The evaluator itself implements window functions.
    let lacks_code = code.is_none() && function.kind == FunctionKind::Plain;
    let needs_session = lacks_code || function.volatility == Volatility::Volatile || function.reads_search_settings();
    (is_built_in && !needs_session).then(|| WireCall {
        function: function.oid,
        arguments: arguments.len(),
        argument_types: argument_types.iter().map(|ty| ty.oid()).collect(),
        variadic: *variadic,
    })
}

fn subscripts(subscripts: &Subscripts) -> WireSubscripts {
    match subscripts {
        Subscripts::Element(indexes) => WireSubscripts::Element(indexes.len()),
        Subscripts::Slice(bounds) => {
            WireSubscripts::Slice(bounds.iter().map(|(lower, upper)| (lower.is_some(), upper.is_some())).collect())
        }
    }
}

/// Decoded expressions. The first operand of the next operation is on top.
struct OperandStack(Vec<Expr>);

impl OperandStack {
    fn apply(&mut self, operation: &Operation, ty: &Type) -> Option<ExprKind> {
        Some(match operation {
            Operation::Null => ExprKind::Constant(Datum::Null),
            Operation::NamedOid(oid, name) => ExprKind::Constant(Datum::NamedOid(*oid, name.as_str().into())),
            Operation::Constant(bytes) => {
                let ty = Type { modifier: NO_MODIFIER, ..ty.clone() };
                ExprKind::Constant(Datum::decode(bytes, &ty, &Settings::default()).ok()?)
            }
            Operation::Column(column) => ExprKind::Column(ColumnId(*column)),
            Operation::Operand => ExprKind::Operand,
            Operation::Let => ExprKind::Let(self.boxed()?, self.boxed()?),
            Operation::MapArray => ExprKind::MapArray(self.boxed()?, self.boxed()?),
            Operation::Call(call) => ExprKind::Call(self.call(call)?),
            Operation::Convert(conversion) => ExprKind::Convert(*conversion, self.boxed()?),
            Operation::And(length) => ExprKind::And(self.list(*length)?),
            Operation::Or(length) => ExprKind::Or(self.list(*length)?),
            Operation::Not => ExprKind::Not(self.boxed()?),
            Operation::Test(test) => ExprKind::Test(*test, self.boxed()?),
            Operation::Distinct(call) => ExprKind::Distinct(self.call(call)?),
            Operation::NullIf(call) => ExprKind::NullIf(self.call(call)?),
            Operation::Any(call) => ExprKind::Any(self.call(call)?),
            Operation::All(call) => ExprKind::All(self.call(call)?),
            Operation::CompareRows(calls) => {
                ExprKind::CompareRows(calls.iter().map(|call| self.call(call)).collect::<Option<_>>()?)
            }
            Operation::Case(length) => {
                let branches = (0..*length).map(|_| self.0.pop().zip(self.0.pop())).collect::<Option<_>>()?;
                ExprKind::Case(branches, self.boxed()?)
            }
            Operation::Coalesce(length) => ExprKind::Coalesce(self.list(*length)?),
            Operation::Greatest(length) => ExprKind::Greatest(self.list(*length)?),
            Operation::Least(length) => ExprKind::Least(self.list(*length)?),
            Operation::Array(length) => ExprKind::Array(self.list(*length)?),
            Operation::Row(length) => ExprKind::Row(self.list(*length)?),
            Operation::Field(index) => ExprKind::Field(self.boxed()?, *index),
            Operation::Subscript(own) => ExprKind::Subscript(self.boxed()?, self.subscripts(own)?),
            Operation::Assign(own) => {
                let base = self.boxed()?;
                let value = self.boxed()?;
                ExprKind::Assign(base, self.subscripts(own)?, value)
            }
        })
    }

    fn boxed(&mut self) -> Option<Box<Expr>> {
        self.0.pop().map(Box::new)
    }

    fn list(&mut self, length: usize) -> Option<Vec<Expr>> {
        (0..length).map(|_| self.0.pop()).collect()
    }

    fn call(&mut self, call: &WireCall) -> Option<FunctionCall> {
        Some(FunctionCall {
            argument_types: call.argument_types.iter().copied().map(type_id).collect::<Option<_>>()?,
            variadic: call.variadic,
            ..FunctionCall::new(catalog::function(call.function)?, self.list(call.arguments)?)
        })
    }

    fn subscripts(&mut self, subscripts: &WireSubscripts) -> Option<Subscripts> {
        match subscripts {
            WireSubscripts::Element(length) => self.list(*length).map(Subscripts::Element),
            WireSubscripts::Slice(bounds) => {
                let mut bound = |is_present: bool| if is_present { self.0.pop().map(Some) } else { Some(None) };
                let bounds = bounds.iter().map(|(lower, upper)| bound(*lower).zip(bound(*upper)));
                bounds.collect::<Option<_>>().map(Subscripts::Slice)
            }
        }
    }
}
