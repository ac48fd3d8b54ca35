//! Derives the collations of expressions by PostgreSQL's rules, and rewrites the expressions that compare strings.
//!
//! Invariant: a column's collation is derived before any expression that reads the column.

use super::{MARKER, from_key, operators, to_key, to_reversible_key, wrap};
use crate::algebra::{ColumnId, CommonTableId, Expr, ExprKind, FunctionCall, Relation};
use crate::bind::binder::Binder;
use crate::catalog::TypeId;
use crate::stack::grow;
use crate::types::{Collation, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashMap;

/// The collation of an expression, and where it comes from.
#[derive(Clone, Default)]
pub(super) enum Derived {
    #[default]
    Default,
    /// From a column.
    Implicit(Collation),
    /// From columns with different collations.
    Indeterminate,
    /// From COLLATE.
    Explicit(Collation),
}

/// What an operation needs a collation for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Equality,
    Order,
}

impl Derived {
    pub(super) fn combine<'d>(operands: impl IntoIterator<Item = &'d Derived>) -> Result<Derived> {
        operands.into_iter().try_fold(Derived::Default, |so_far, next| match (so_far, next.clone()) {
            (Derived::Explicit(a), Derived::Explicit(b)) if a != b => {
                let message =
                    format!("collation mismatch between explicit collations \"{}\" and \"{}\"", a.name, b.name);
                Err(Error::new(ErrorKind::CollationMismatch, message))
            }
            (Derived::Explicit(collation), _) | (_, Derived::Explicit(collation)) => Ok(Derived::Explicit(collation)),
            (Derived::Default, other) | (other, Derived::Default) => Ok(other),
            (Derived::Implicit(a), Derived::Implicit(b)) if a == b => Ok(Derived::Implicit(a)),
            _ => Ok(Derived::Indeterminate),
        })
    }

    /// Returns the collation, unless a bytewise comparison serves the purpose.
    pub(super) fn needed_for(&self, purpose: Purpose) -> Result<Option<&Collation>> {
        match self {
            Derived::Default => Ok(None),
            Derived::Implicit(collation) | Derived::Explicit(collation) => {
                Ok(Some(collation).filter(|it| it.locale.is_some() && (purpose == Purpose::Order || !it.deterministic)))
            }
            Derived::Indeterminate => {
                let message = "could not determine which collation to use for string comparison";
                Err(Error::new(ErrorKind::IndeterminateCollation, message)
                    .hint("Use the COLLATE clause to set the collation explicitly."))
            }
        }
    }

    /// Replaces `expr` with its collation key, if the purpose requires that.
    pub(super) fn apply(&self, purpose: Purpose, expr: &mut Expr) -> Result<()> {
        self.needed_for(purpose)?.map_or(Ok(()), |collation| to_key(expr, collation))
    }

    pub(super) fn require_deterministic(&self, operation: &str) -> Result<()> {
        if self.needed_for(Purpose::Equality)?.is_none() {
            return Ok(());
        }
        Err(Error::unsupported(format!("nondeterministic collations are not supported for {operation}")))
    }
}

pub(super) struct Deriver<'b, 'a> {
    pub(super) b: &'b mut Binder<'a>,
    /// The output columns of each common table.
    pub(super) common_tables: HashMap<CommonTableId, Vec<ColumnId>>,
    columns: HashMap<ColumnId, Derived>,
    /// The collation of [`ExprKind::Operand`].
    operand: Derived,
}

impl<'b, 'a> Deriver<'b, 'a> {
    pub(super) fn new(b: &'b mut Binder<'a>) -> Self {
        Deriver { b, common_tables: HashMap::new(), columns: HashMap::new(), operand: Derived::Default }
    }

    pub(super) fn relation(&mut self, relation: &mut Relation) -> Result<()> {
        grow(|| operators::rewrite(self, relation))
    }

    pub(super) fn column(&self, column: ColumnId) -> Derived {
        let declared = || {
            let (table, index) = self.b.columns.info(column).origin.as_ref()?;
            table.columns.get(*index)?.collation.clone().map(Derived::Implicit)
        };
        self.columns.get(&column).cloned().or_else(declared).unwrap_or_default()
    }

    /// Returns the collation of a field, which has one only in the row type of a table.
    pub(super) fn field(&self, row: &Type, index: usize) -> Derived {
        let collation = self.b.schema.column_collations().and_then(|all| all.get(&(row.base().oid(), index)));
        collation.cloned().map(Derived::Implicit).unwrap_or_default()
    }

    /// Gives a column the collation of its value.
    pub(super) fn define(&mut self, column: ColumnId, derived: Derived) {
        let derived = match derived {
            _ if !self.b.columns.info(column).ty.id.info().collatable => return,
            Derived::Default => return,
            Derived::Explicit(collation) if collation.locale.is_none() => Derived::Default,
            Derived::Explicit(collation) => Derived::Implicit(collation),
            other => other,
        };
        self.columns.insert(column, derived);
    }

    pub(super) fn each<'e>(&mut self, exprs: impl IntoIterator<Item = &'e mut Expr>) -> Result<Vec<Derived>> {
        exprs.into_iter().map(|expr| self.expr(expr)).collect()
    }

    /// Rewrites an expression, and returns its collation.
    pub(super) fn expr(&mut self, expr: &mut Expr) -> Result<Derived> {
        let derived = grow(|| self.operation(expr))?;
        Ok(if expr.ty.id.info().collatable { derived } else { Derived::Default })
    }

    fn operation(&mut self, expr: &mut Expr) -> Result<Derived> {
        match &mut expr.kind {
            ExprKind::Column(column) => Ok(self.column(*column)),
            ExprKind::Field(row, index) => self.expr(row).map(|_| self.field(&row.ty, *index)),
            ExprKind::Parameter(index) => {
                let variable = self.b.variables.get(*index);
                Ok(variable.and_then(|variable| Some(self.field(&variable.ty, variable.field?))).unwrap_or_default())
            }
            ExprKind::Operand => Ok(self.operand.clone()),
            ExprKind::Let(value, body) | ExprKind::MapArray(value, body) => {
                let inner = self.expr(value)?;
                let outer = std::mem::replace(&mut self.operand, inner);
                self.expr(body).inspect(|_| self.operand = outer)
            }
            ExprKind::Subquery(subquery) => {
                self.relation(&mut subquery.relation)?;
                self.expr(&mut subquery.value)
            }
            ExprKind::Call(call) if matches!(call.function.implementation, "upper" | "lower") => {
                let derived = self.call(call)?;
                if let Some(collation) = derived.needed_for(Purpose::Order)? {
                    let locale = Expr::constant(collation.locale.clone(), TypeId::TEXT);
                    let to_upper = Expr::constant(call.function.name == "upper", TypeId::BOOL);
                    *expr = call.arguments.swap_remove(0);
                    wrap(expr, "change_case", vec![locale, to_upper])?;
                    expr.ty = TypeId::TEXT.into();
                }
                Ok(derived)
            }
            ExprKind::Call(call) if call.function.implementation == MARKER => {
                let index = call.arguments[1].as_constant().map_or(Ok(0), |index| index.get::<i32>())?;
                *expr = call.arguments.swap_remove(0);
                self.expr(expr).map(|_| Derived::Explicit(self.b.collations[index as usize].clone()))
            }
            ExprKind::Call(call) | ExprKind::Distinct(call) | ExprKind::Any(call) | ExprKind::All(call) => {
                self.call(call)
            }
            ExprKind::CompareRows(calls) => calls.iter_mut().try_fold(Derived::Default, |_, call| self.call(call)),
            ExprKind::Row(fields) => self.each(fields).map(|_| Derived::Default),
            ExprKind::NullIf(call) => {
                let derived = Derived::combine(&self.each(&mut call.arguments)?)?;
                if let Some(collation) = derived.needed_for(Purpose::Equality)? {
                    let (mut equality, ty) = (call.clone(), call.arguments[0].ty.clone());
                    let operand = Expr::new(ExprKind::Operand, ty.clone(), expr.position);
                    let value = std::mem::replace(&mut equality.arguments[0], operand.clone());
                    equality.arguments.iter_mut().try_for_each(|argument| to_key(argument, collation))?;
                    let condition = Expr::new(ExprKind::Call(equality), call.function.result, expr.position);
                    let case =
                        ExprKind::Case(vec![(condition, Expr::constant(None::<&str>, ty.clone()))], operand.into());
                    expr.kind = ExprKind::Let(value.into(), Expr::new(case, ty, expr.position).into());
                }
                Ok(derived)
            }
            ExprKind::Greatest(operands) | ExprKind::Least(operands) => {
                let derived = Derived::combine(&self.each(operands.iter_mut())?)?;
                if let Some(collation) = derived.needed_for(Purpose::Order)? {
                    operands.iter_mut().try_for_each(|operand| to_reversible_key(operand, collation))?;
                    expr.ty = expr.ty.id.into();
                    from_key(expr)?;
                }
                Ok(derived)
            }
            _ => {
                let mut operands = Vec::new();
                expr.for_each_operand_mut(&mut |operand| operands.push(operand));
                Derived::combine(&self.each(operands)?)
            }
        }
    }

    fn call(&mut self, call: &mut FunctionCall) -> Result<Derived> {
        let derived = Derived::combine(&self.each(&mut call.arguments)?)?;
        let mut compare = |purpose: Purpose| {
            let mut strings = call.arguments.iter_mut().filter(|argument| argument.ty.id.info().collatable);
            strings.try_for_each(|argument| derived.apply(purpose, argument))
        };
        match call.function.implementation {
            "<" | "<=" | ">" | ">=" | "compare" => compare(Purpose::Order),
            "=" | "<>" | "equality_key" | "arraycontains" | "arraycontained" | "arrayoverlap" => {
                compare(Purpose::Equality)
            }
            "array_position" | "array_position_start" | "array_positions" => compare(Purpose::Equality),
            "array_remove" | "array_replace" => derived.require_deterministic(call.function.name),
            "textlike" | "textnlike" | "namelike" | "namenlike" => derived.require_deterministic("LIKE"),
            "texticlike" | "texticnlike" | "nameiclike" | "nameicnlike" => derived.require_deterministic("ILIKE"),
            "textpos" | "replace_text" | "split_part" | "text_to_array" | "text_to_table" | "text_starts_with" => {
                derived.require_deterministic("substring searches")
            }
            other if other.contains("regex") => derived.require_deterministic("regular expressions"),
            _ => Ok(()),
        }?;
        Ok(derived)
    }
}
