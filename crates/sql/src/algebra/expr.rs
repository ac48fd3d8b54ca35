//! Typed scalar expressions.
//!
//! Invariant: two expressions are equal if they compute the same thing in the same way. GROUP BY and DISTINCT rely on
//! this to match expressions.

use super::column_id::ColumnId;
use super::{RoutineCall, Subplan};
use crate::catalog::{Function, TypeId, Volatility};
use crate::functions::{self, Implementation};
use crate::stack;
use crate::syntax::tree::Position;
use crate::types::{Datum, Type};
use atoll_model::{Error, ErrorKind};
use std::sync::Arc;

/// An expression with its type.
#[derive(Debug)]
pub struct Expr {
    /// The operation.
    pub kind: ExprKind,
    /// The result type.
    pub ty: Type,
    /// The place in the statement, for errors.
    pub position: Position,
    /// See [`Expr::may_wait`].
    may_wait: bool,
    /// See [`Expr::seems_constant`].
    seems_constant: bool,
}

/// The operation of an [`Expr`].
#[derive(Clone, PartialEq, Debug)]
pub enum ExprKind {
    /// A value.
    Constant(Datum),
    /// A column of the input or of an enclosing query.
    Column(ColumnId),
    /// A parameter, counted from 0.
    Parameter(usize),
    /// The value that the closest enclosing [`ExprKind::Let`] or [`ExprKind::MapArray`] provides to its second operand.
    Operand,
    /// Evaluates the first expression once, and then the second with that value as its [`ExprKind::Operand`].
    Let(Box<Expr>, Box<Expr>),
    /// Evaluates the second expression for each element of the first, an array.
    MapArray(Box<Expr>, Box<Expr>),
    /// A function, operator or cast function.
    Call(FunctionCall),
    /// A cast without a function.
    Convert(Conversion, Box<Expr>),
    /// AND
    And(Vec<Expr>),
    /// OR
    Or(Vec<Expr>),
    /// NOT
    Not(Box<Expr>),
    /// A test whose result is never NULL.
    Test(Test, Box<Expr>),
    /// IS DISTINCT FROM, with the call of its equality operator.
    Distinct(FunctionCall),
    /// NULLIF, with the call of its equality operator.
    NullIf(FunctionCall),
    /// `ANY (array)`. The second argument of the call is the array, and the function receives its elements.
    Any(FunctionCall),
    /// `ALL (array)`, with a call as in [`ExprKind::Any`].
    All(FunctionCall),
    /// An ordering comparison of two rows, with one call for each pair of fields. The first pair that differs decides.
    CompareRows(Vec<FunctionCall>),
    /// CASE, with pairs of a condition and a result, and the ELSE result.
    Case(Vec<(Expr, Expr)>, Box<Expr>),
    /// COALESCE
    Coalesce(Vec<Expr>),
    /// GREATEST
    Greatest(Vec<Expr>),
    /// LEAST
    Least(Vec<Expr>),
    /// An array of the given elements, or of the given arrays with one more dimension.
    Array(Vec<Expr>),
    /// A row value. The expression's type names the fields.
    Row(Vec<Expr>),
    /// A field of a row value, by index.
    Field(Box<Expr>, usize),
    /// An element or slice of an array, or a part of a `jsonb` value.
    Subscript(Box<Expr>, Subscripts),
    /// The first expression, with the subscripted part replaced by the second expression.
    Assign(Box<Expr>, Subscripts, Box<Expr>),
    /// A subquery.
    Subquery(Box<Subquery>),
    /// The next `bigint` of the sequence with this object ID, for an identity column. It needs no privilege.
    NextIdentity(u32),
}

/// A function with its arguments.
#[derive(Clone, Debug)]
pub struct FunctionCall {
    /// The function.
    pub function: &'static Function,
    /// The function's code, unless the session provides it.
    pub code: Option<Implementation>,
    /// The arguments, as [`functions::Call`] describes them.
    pub arguments: Vec<Expr>,
    /// The types of the values that the function receives.
    pub argument_types: Vec<TypeId>,
    /// See [`functions::Call::variadic`].
    pub variadic: bool,
    /// The user-defined routine for which `function` stands in.
    pub routine: Option<Arc<RoutineCall>>,
    /// True if the call comes from a domain's constraint or a user-defined cast, so the statement does not name it.
    pub is_implicit: bool,
}

impl FunctionCall {
    /// Creates a call with arguments that already have the right types.
    pub fn new(function: &'static Function, arguments: Vec<Expr>) -> Self {
        let argument_types = arguments.iter().map(|argument| argument.ty.id).collect();
        FunctionCall {
            function,
            code: functions::lookup(function),
            arguments,
            argument_types,
            variadic: false,
            routine: None,
            is_implicit: false,
        }
    }

    /// Returns `=`, `<`, `<=`, `>` or `>=` if the call is that comparison and agrees with its operands' comparison keys.
    pub fn comparison(&self) -> Option<&'static str> {
        Some(self.function.implementation)
            .filter(|name| matches!(*name, "=" | "<" | "<=" | ">" | ">=") && self.has_comparable_keys())
    }

    /// Returns true if the call has two operands whose comparison keys can be compared with each other.
    pub(crate) fn has_comparable_keys(&self) -> bool {
        let [left, right] = *self.argument_types.as_slice() else { return false };
        let is_integer = |ty| matches!(ty, TypeId::INT2 | TypeId::INT4 | TypeId::INT8);
        // Row values with different field types have different keys, but comparing them is an error.
        let is_record = matches!(left, TypeId::RECORD | TypeId::RECORD_ARRAY);
        let is_name = matches!((left, right), (TypeId::NAME, TypeId::TEXT) | (TypeId::TEXT, TypeId::NAME));
        (left == right && !is_record) || is_name || (is_integer(left) && is_integer(right))
    }
}

impl PartialEq for FunctionCall {
    fn eq(&self, other: &Self) -> bool {
        self.function == other.function
            && self.routine == other.routine
            && self.variadic == other.variadic
            && self.arguments == other.arguments
    }
}

/// A cast without a function. The target is the type of the expression.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Conversion {
    /// Keeps the value.
    Relabel,
    /// Prints the value and parses the text.
    ViaText,
    /// Fails, because the value violates the target domain's CHECK constraint with this index, or else its NOT NULL.
    Violation(Option<usize>),
    /// Keeps the value, but returns NULL if computing it raises a data exception.
    NullOnError,
    /// Applies the type's modifier, such as the length of a `varchar`.
    Modifier {
        /// True if a string that is too long is truncated instead of rejected.
        explicit: bool,
    },
}

/// What [`ExprKind::Test`] checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Test {
    /// The value is NULL.
    Null,
    /// The value is true.
    True,
    /// The value is false.
    False,
    /// The row value is NULL, or all its fields are.
    AllFieldsNull,
    /// Neither the row value nor any of its fields is NULL.
    NoFieldNull,
}

/// The subscripts of an array or a `jsonb` value.
#[derive(Clone, PartialEq, Debug)]
pub enum Subscripts {
    /// One index for each dimension, or one step for each level of a `jsonb` value.
    Element(Vec<Expr>),
    /// The lower and upper bound for each dimension. An omitted bound is that of the array.
    Slice(Vec<(Option<Expr>, Option<Expr>)>),
}

/// A subquery in an expression.
#[derive(Clone, Debug)]
pub struct Subquery {
    /// How the rows become a value.
    pub kind: SubqueryKind,
    /// The rows.
    pub relation: Subplan,
    /// The expression that is evaluated for each row. It can also refer to the columns of the enclosing query.
    pub value: Expr,
    /// The columns of enclosing queries that `relation` reads.
    pub outer_columns: Vec<ColumnId>,
    /// True if the rows can differ between evaluations within a statement. Otherwise they are computed at most once.
    pub correlated: bool,
    /// A digest of the SQL text. It is present where equal subqueries must be recognized, as in a query with GROUP BY.
    pub digest: Option<[u8; 32]>,
}

impl Subquery {
    /// Returns the error for a second row of [`SubqueryKind::Single`].
    pub fn too_many_rows() -> Error {
        Error::new(ErrorKind::Cardinality, "more than one row returned by a subquery used as an expression")
    }

    /// For `outer IN (SELECT inner …)` without correlation, returns both expressions.
    pub fn as_membership(&self) -> Option<(&Expr, &Expr)> {
        self.value.as_equality().filter(|_| self.kind == SubqueryKind::Any && !self.correlated)
    }
}

impl PartialEq for Subquery {
    fn eq(&self, other: &Self) -> bool {
        self.digest.is_some() && self.digest == other.digest && self.outer_columns == other.outer_columns
    }
}

/// How the rows of a [`Subquery`] become a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubqueryKind {
    /// True if there is a row.
    Exists,
    /// The value for the only row, or NULL if there is none. A second row is an error.
    Single,
    /// An array of the values.
    Array,
    /// The OR of the values.
    Any,
    /// The AND of the values.
    All,
}

impl Expr {
    /// Sets [`FunctionCall::is_implicit`], if the expression is a call.
    pub(crate) fn mark_implicit(&mut self) {
        if let ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) = &mut self.kind {
            call.is_implicit = true;
        }
    }

    /// Creates an expression.
    pub fn new(kind: ExprKind, ty: impl Into<Type>, position: Position) -> Self {
        let may_wait = !matches!(kind, ExprKind::Constant(_) | ExprKind::Column(_) | ExprKind::Parameter(_));
        let seems_constant = matches!(kind, ExprKind::Constant(_) | ExprKind::Parameter(_));
        Expr { kind, ty: ty.into(), position, may_wait, seems_constant }
    }

    /// Returns false if the expression is known to have no subquery and no call that needs the session.
    pub fn may_wait(&self) -> bool {
        self.may_wait
    }

    /// Guesses [`Expr::is_constant`] without visiting the operands. The guess can be wrong after one has been replaced.
    pub(crate) fn seems_constant(&self) -> bool {
        self.seems_constant
    }

    /// Makes [`Expr::may_wait`] exact, also within subqueries. Call this again after replacing an operand.
    pub fn mark_waiting(&mut self) {
        let mut may_wait = match &mut self.kind {
            ExprKind::Subquery(subquery) => {
                subquery.relation.walk_exprs_mut(&mut Expr::mark_waiting);
                true
            }
            ExprKind::Call(call) => call.code.is_none(),
            kind => matches!(kind, ExprKind::NextIdentity(_)),
        };
        let mut seems_constant = match &self.kind {
            ExprKind::Call(call) => call.function.volatility != Volatility::Volatile,
            kind => !matches!(kind, ExprKind::Column(_) | ExprKind::Operand),
        };
        stack::grow(|| {
            self.for_each_operand_mut(&mut |operand| {
                operand.mark_waiting();
                may_wait |= operand.may_wait;
                seems_constant &= operand.seems_constant;
            })
        });
        self.may_wait = may_wait;
        self.seems_constant = seems_constant && !may_wait;
    }

    /// Returns true if the expression has one value throughout a statement, which can be computed without waiting.
    pub fn is_constant(&self) -> bool {
        !self.may_wait
            && !self.is_volatile()
            && !self.any(&mut |expr| matches!(expr.kind, ExprKind::Column(_) | ExprKind::Operand))
    }

    /// Returns the direct operands.
    pub fn operands(&self) -> Vec<&Expr> {
        let mut operands = Vec::new();
        self.for_each_operand(&mut |operand| operands.push(operand));
        operands
    }

    /// Returns the conditions that all must hold for this one to hold, in order.
    pub fn conjuncts(&self) -> Vec<&Expr> {
        let mut conjuncts = Vec::new();
        let mut pending = vec![self];
        while let Some(condition) = pending.pop() {
            match &condition.kind {
                ExprKind::And(operands) => pending.extend(operands.iter().rev()),
                ExprKind::Constant(Datum::Bool(true)) => {}
                _ => conjuncts.push(condition),
            }
        }
        conjuncts
    }

    /// Creates a constant without a position.
    pub fn constant(value: impl Into<Datum>, ty: impl Into<Type>) -> Self {
        Expr::new(ExprKind::Constant(value.into()), ty, Position::default())
    }

    /// Creates a reference to a column without a position.
    pub fn column(column: ColumnId, ty: impl Into<Type>) -> Self {
        Expr::new(ExprKind::Column(column), ty, Position::default())
    }

    /// Returns the conjunction of the conditions, which is true if there are none.
    pub fn conjunction(mut conditions: Vec<Expr>) -> Self {
        match conditions.len() {
            0 => Expr::constant(true, TypeId::BOOL),
            1 => conditions.remove(0),
            _ => Expr::new(ExprKind::And(conditions), TypeId::BOOL, Position::default()),
        }
    }

    /// Returns the negation of this condition.
    pub fn negated(self) -> Self {
        let position = self.position;
        Expr::new(ExprKind::Not(Box::new(self)), TypeId::BOOL, position)
    }

    /// Returns a test of this expression.
    pub fn test(self, test: Test) -> Self {
        let position = self.position;
        Expr::new(ExprKind::Test(test, Box::new(self)), TypeId::BOOL, position)
    }

    /// Returns the column, if the expression is a plain reference to one.
    pub fn as_column(&self) -> Option<ColumnId> {
        match self.kind {
            ExprKind::Column(column) => Some(column),
            _ => None,
        }
    }

    /// Returns the operands of an equality that agrees with their comparison keys.
    pub fn as_equality(&self) -> Option<(&Expr, &Expr)> {
        match &self.kind {
            ExprKind::Call(call) if call.comparison() == Some("=") => Some((&call.arguments[0], &call.arguments[1])),
            _ => None,
        }
    }

    /// Returns the value, if the expression is a constant.
    pub fn as_constant(&self) -> Option<&Datum> {
        match &self.kind {
            ExprKind::Constant(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the string and the ICU locale, if the expression is the key by which a deterministic collation sorts.
    pub fn as_collation_key(&self) -> Option<(&Expr, &str)> {
        let ExprKind::Call(call) = &self.kind else { return None };
        let ("collation_key", [string, locale, deterministic]) =
            (call.function.implementation, call.arguments.as_slice())
        else {
            return None;
        };
        match (locale.as_constant()?, deterministic.as_constant()?) {
            (Datum::Text(locale), Datum::Bool(true)) => Some((string, locale.as_str())),
            _ => None,
        }
    }

    /// Returns the collation key of a column's definition, if the expression is the collation key of such a column.
    pub(crate) fn inline_collated_column<'d>(
        &self,
        definition: impl FnOnce(ColumnId) -> Option<&'d Expr>,
    ) -> Option<Expr> {
        let string = definition(self.as_collation_key()?.0.as_column()?)?;
        let mut key = self.clone();
        if let ExprKind::Call(call) = &mut key.kind {
            call.arguments[0] = string.clone();
        }
        Some(key)
    }

    /// Returns true if the expression or one of its subqueries calls a volatile function.
    pub fn is_volatile(&self) -> bool {
        self.any(&mut |expr| match &expr.kind {
            ExprKind::Call(call) => call.function.volatility == Volatility::Volatile,
            ExprKind::Subquery(subquery) => subquery.relation.is_volatile(),
            ExprKind::NextIdentity(_) => true,
            _ => false,
        })
    }

    /// Moves the operation out of the expression.
    pub fn into_kind(mut self) -> ExprKind {
        std::mem::replace(&mut self.kind, ExprKind::Operand)
    }
}

/// An untyped NULL.
impl Default for Expr {
    fn default() -> Self {
        Expr::constant(Datum::Null, TypeId::UNKNOWN)
    }
}

// These implementations recurse, so they are written out to grow the stack.

impl Clone for Expr {
    fn clone(&self) -> Self {
        stack::grow(|| Expr { kind: self.kind.clone(), ty: self.ty.clone(), ..*self })
    }
}

impl PartialEq for Expr {
    fn eq(&self, other: &Self) -> bool {
        self.ty == other.ty && stack::grow(|| self.kind == other.kind)
    }
}

impl Drop for Expr {
    fn drop(&mut self) {
        if !matches!(self.kind, ExprKind::Constant(_) | ExprKind::Column(_) | ExprKind::Operand) {
            stack::grow(|| self.kind = ExprKind::Operand);
        }
    }
}
