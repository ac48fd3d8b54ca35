//! Derives the collations of expressions by PostgreSQL's rules, and rewrites the expressions that compare strings.
//!
//! Invariant: a column's collation is derived before any expression that reads the column.

use super::derived::{Derived, Purpose, from_key};
use super::marker::{MARKER, wrap};
use super::operators;
use crate::algebra::{ColumnId, CommonTableId, Expr, ExprKind, FunctionCall, Relation};
use crate::bind::binder::Binder;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::stack::grow;
use crate::syntax::quote_identifier;
use crate::syntax::tree::Position;
use crate::types::{Collation, Type};
use atoll_model::{CollationRef, Error, Result};
use std::collections::HashMap;
use std::sync::Arc;

pub(super) struct Deriver<'b, 'a> {
    pub(super) b: &'b mut Binder<'a>,
    /// The output columns of each common table.
    pub(super) common_tables: HashMap<CommonTableId, Vec<ColumnId>>,
    columns: HashMap<ColumnId, Derived>,
    /// The collation of [`ExprKind::Operand`].
    operand: Derived,
    /// The collation of all parameters, within the steps of an aggregate.
    step_parameters: Option<Derived>,
    /// The default collation of the database, unless it compares bytewise and the statement reports no collation.
    default: Option<Collation>,
}

impl<'b, 'a> Deriver<'b, 'a> {
    pub(super) fn new(b: &'b mut Binder<'a>) -> Self {
        let (common_tables, columns, operand) = Default::default();
        let default = b
            .schema
            .default_collation()
            .or_else(|| b.reports_collations.then_some("default").and_then(Collation::named));
        Deriver { b, common_tables, columns, operand, step_parameters: None, default }
    }

    pub(super) fn relation(&mut self, relation: &mut Relation) -> Result<()> {
        grow(|| operators::rewrite(self, relation))
    }

    pub(super) fn column(&self, column: ColumnId) -> Result<Derived> {
        let info = self.b.columns.info(column);
        let declared = || match info.origin.as_ref()? {
            (table, _) if matches!(table.schema.as_str(), "pg_catalog" | "information_schema") => {
                Some(Collation::bytewise())
            }
            (table, index) => table.columns.get(*index)?.collation.clone(),
        };
        let derived = self.columns.get(&column).cloned().unwrap_or_else(|| Derived::implicit(declared().as_ref()));
        derived.restricted_to(info.ty.id).or_default(&info.ty, self.default.as_ref())
    }

    /// Gives a column the collation of its value.
    pub(super) fn define(&mut self, column: ColumnId, derived: Derived) {
        self.columns.insert(column, derived.into_implicit().restricted_to(self.b.columns.info(column).ty.id));
    }

    /// Returns the collations of a value of type `ty`. A row type that declares those of its fields overrides `derived`.
    fn typed(&self, derived: Derived, ty: &Type) -> Result<Derived> {
        self.declared_by_type(derived, ty)?.or_default(ty, self.default.as_ref())
    }

    fn declared_by_type(&self, derived: Derived, ty: &Type) -> Result<Derived> {
        let derived = derived.restricted_to(ty.id);
        let element = ty.base().element().unwrap_or_else(|| ty.clone());
        let ty = element.base();
        let Some(row) = &ty.row else { return Ok(derived) };
        let used = self.b.accesses.iter().map(|access| &access.table).find(|table| table.oid == ty.oid());
        if ty.user.is_none() && row.collations.is_empty() {
            return Ok(derived);
        }
        let declared = |index: usize| match (row.collations.get(index), used) {
            (Some(collation), _) => collation.clone(),
            (None, Some(table)) => table.columns.get(index)?.collation.clone(),
            (None, None) => self.b.schema.field_collation(ty.oid(), index),
        };
        Derived::row((0..row.fields.len()).map(|index| Derived::implicit(declared(index).as_ref())).collect())
    }

    fn variable(&self, parameter: usize) -> Result<Derived> {
        let Some(variable) = self.b.variables.get(parameter) else { return Ok(Derived::default()) };
        let collation = self.b.schema.variables().and_then(|all| all.collations().get(variable.index)?.as_ref());
        let whole = self.typed(Derived::implicit(collation), &variable.ty)?;
        Ok(variable.field.into_iter().fold(whole, |row, index| row.field(index)))
    }

    pub(super) fn each<'e>(&mut self, exprs: impl IntoIterator<Item = &'e mut Expr>) -> Result<Vec<Derived>> {
        exprs.into_iter().map(|expr| self.expr(expr)).collect()
    }

    /// Rewrites an expression, and returns its collation.
    pub(super) fn expr(&mut self, expr: &mut Expr) -> Result<Derived> {
        let derived = grow(|| self.operation(expr))?;
        self.typed(derived, &expr.ty)
    }

    fn operation(&mut self, expr: &mut Expr) -> Result<Derived> {
        match &mut expr.kind {
            ExprKind::Column(column) => self.column(*column),
            ExprKind::Field(row, index) => self.expr(row).map(|row| row.field(*index)),
            ExprKind::Parameter(index) => self.step_parameters.clone().map_or_else(|| self.variable(*index), Ok),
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
            ExprKind::Call(call) if matches!(call.function.implementation, "upper" | "lower" | "initcap") => {
                let derived = self.call(call)?;
                let case = call.function.implementation;
                if let Some(locale) = derived.case_mapping()? {
                    *expr = call.arguments.swap_remove(0);
                    change_case(expr, locale, case)?;
                    expr.ty = TypeId::TEXT.into();
                }
                Ok(derived)
            }
            ExprKind::Call(call) if call.function.implementation == "array_sort" => {
                let derived = self.call(call)?;
                if derived.matters_for(Purpose::Order)? {
                    derived.apply_reversibly(&mut call.arguments[0])?;
                    from_key(expr)?;
                }
                Ok(derived)
            }
            ExprKind::Call(call)
                if call.function.implementation == "pg_collation_for" && is_collatable(&call.arguments[0]) =>
            {
                let mut value = call.arguments.swap_remove(0);
                let derived = self.expr(&mut value)?;
                expr.kind = ExprKind::Let(value.into(), self.name(derived.determined())?.into());
                Ok(derived)
            }
            ExprKind::Call(call) if call.function.implementation == MARKER => {
                let index = call.arguments[1].as_constant().map_or(Ok(0), |index| index.get::<i32>())?;
                *expr = call.arguments.swap_remove(0);
                self.expr(expr).map(|_| Derived::explicit(self.b.collations[index as usize].clone()))
            }
            ExprKind::Call(call) | ExprKind::Distinct(call) | ExprKind::Any(call) | ExprKind::All(call) => {
                self.call(call)
            }
            ExprKind::CompareRows(calls) => calls.iter_mut().try_fold(Derived::default(), |_, call| self.call(call)),
            ExprKind::Row(fields) => Derived::row(self.each(fields)?),
            ExprKind::NullIf(call) => {
                let derived = Derived::combine(&self.each(&mut call.arguments)?)?;
                if derived.matters_for(Purpose::Equality)? {
                    let mut equality = call.clone();
                    let ty = call.arguments[0].ty.clone();
                    let operand = Expr::new(ExprKind::Operand, ty.clone(), expr.position);
                    let value = std::mem::replace(&mut equality.arguments[0], operand.clone());
                    let apply = self.key_rule();
                    equality
                        .arguments
                        .iter_mut()
                        .try_for_each(|argument| apply(&derived, Purpose::Equality, argument))?;
                    let condition = Expr::new(ExprKind::Call(equality), call.function.result, expr.position);
                    let case =
                        ExprKind::Case(vec![(condition, Expr::constant(None::<&str>, ty.clone()))], operand.into());
                    expr.kind = ExprKind::Let(value.into(), Expr::new(case, ty, expr.position).into());
                }
                Ok(derived)
            }
            ExprKind::Greatest(operands) | ExprKind::Least(operands) => {
                let derived = Derived::combine(&self.each(operands.iter_mut())?)?;
                if derived.matters_for(Purpose::Order)? {
                    operands.iter_mut().try_for_each(|operand| derived.apply_reversibly(operand))?;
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

    /// Returns the name of a collation. The session qualifies a user-defined one that its path does not find.
    fn name(&mut self, collation: Option<&Collation>) -> Result<Expr> {
        match collation.map(|own| &own.reference) {
            None => Ok(Expr::constant(None::<&str>, TypeId::TEXT)),
            Some(CollationRef::BuiltIn(name)) => Ok(Expr::constant(quote_identifier(name).into_owned(), TypeId::TEXT)),
            Some(CollationRef::Defined(id)) => {
                let oid = Expr::constant(id.0, TypeId::OID);
                let named = coerce::explicitly(self.b, oid, &TypeId::REGCOLLATION.into(), Position::default())?;
                coerce::via_text(self.b, named, &TypeId::TEXT.into())
            }
        }
    }

    /// Returns the function that replaces the operands of a comparison with their keys.
    fn key_rule(&self) -> fn(&Derived, Purpose, &mut Expr) -> Result<()> {
        if self.b.is_row_expression { Derived::apply_to_any_type } else { Derived::apply }
    }

    fn call(&mut self, call: &mut FunctionCall) -> Result<Derived> {
        let derived = Derived::combine(&self.each(&mut call.arguments)?)?;
        if call.routine.is_some() {
            return self.pass_to_routine(call, &derived).map(|()| derived.restricted_to(TypeId::TEXT));
        }
        let mut arguments = call.arguments.iter_mut();
        let apply = self.key_rule();
        let mut compare = |purpose: Purpose| arguments.try_for_each(|argument| apply(&derived, purpose, argument));
        match call.function.implementation {
            "<" | "<=" | ">" | ">=" | "compare" | "width_bucket_array" => compare(Purpose::Order),
            "=" | "<>" | "arraycontains" | "arraycontained" | "arrayoverlap" => compare(Purpose::Equality),
            "equality_key" => arguments.try_for_each(|argument| derived.apply_to_any_type(Purpose::Equality, argument)),
            "array_position" | "array_position_start" | "array_positions" => compare(Purpose::Equality),
            other if other.ends_with("_larger") || other.ends_with("_smaller") => match derived.collation()? {
                Some(_) => Err(Error::unsupported(format!("{other} is not supported with an ICU collation"))
                    .hint("Use GREATEST or LEAST.")),
                None => Ok(()),
            },
            "array_remove" | "array_replace" => derived.require_deterministic(call.function.name),
            "textlike" | "textnlike" | "namelike" | "namenlike" => derived.require_deterministic("LIKE"),
            "texticlike" | "texticnlike" | "nameiclike" | "nameicnlike" => {
                derived.require_deterministic("ILIKE")?;
                let fold = |locale| arguments.try_for_each(|argument| change_case(argument, locale, "lower"));
                derived.case_mapping()?.map_or(Ok(()), fold)
            }
            "textpos" | "replace_text" | "split_part" | "text_to_array" | "text_to_table" | "text_starts_with" => {
                derived.require_deterministic("substring searches")
            }
            other if other.contains("regex") => derived.require_deterministic("regular expressions"),
            _ => Ok(()),
        }?;
        Ok(derived)
    }

    /// Gives a user-defined routine the collation of its arguments. It need not compare them, so they may disagree.
    pub(super) fn pass_to_routine(&mut self, call: &mut FunctionCall, arguments: &Derived) -> Result<()> {
        let collation = arguments.declared();
        let Some(routine) = call.routine.as_mut().map(Arc::make_mut) else { return Ok(()) };
        match collation {
            Some(collation) => routine.set_collation(collation),
            None if self.default.is_none() => return Ok(()),
            None => {}
        }
        let Some(steps) = &mut routine.steps else { return Ok(()) };
        self.step_parameters = Some(Derived::implicit(collation));
        for step in [&mut steps.transition, &mut steps.finish].into_iter().chain(&mut steps.inverse) {
            self.expr(step)?;
            step.mark_waiting();
        }
        self.step_parameters = None;
        Ok(())
    }
}

/// Returns true for a value whose type has collations, or an untyped one with COLLATE.
fn is_collatable(expr: &Expr) -> bool {
    expr.ty.id.info().collatable || matches!(&expr.kind, ExprKind::Call(call) if call.function.implementation == MARKER)
}

/// Applies `upper`, `lower` or `initcap` with the rules of a locale.
fn change_case(expr: &mut Expr, locale: &str, function: &str) -> Result<()> {
    let locale = Expr::constant(locale, TypeId::TEXT);
    wrap(expr, "change_case", vec![locale, Expr::constant(function, TypeId::TEXT)])?;
    expr.ty = expr.ty.id.into();
    Ok(())
}
