//! A lowered expression, and conversions between its forms.
//!
//! Invariant: the expression is NULL exactly if the SQL value is, whatever its form.

use super::codec::{Codec, Digits, DisplayScale, Form};
use atoll_model::SqlType;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Type};
use datafusion_common::ScalarValue;
use datafusion_expr::{Case, Expr, cast, lit};

#[derive(Clone, Debug)]
pub(super) struct Value {
    pub expr: Expr,
    /// The display scale, if the form has [`DisplayScale::Computed`].
    pub scale: Option<Expr>,
    pub codec: Codec,
}

impl Value {
    pub fn new(expr: Expr, ty: TypeId, form: Form) -> Value {
        Value { expr, scale: None, codec: Codec { ty, form } }
    }

    pub fn boolean(expr: Expr) -> Value {
        Value::new(expr, TypeId::BOOL, Form::Stored(SqlType::Bool))
    }

    pub fn bigint(expr: Expr) -> Value {
        Value::new(expr, TypeId::INT8, Form::Stored(SqlType::Int8))
    }

    /// Returns a constant in the most efficient form that holds it.
    pub fn constant(value: &Datum, ty: &Type) -> Option<Value> {
        let decimal = |digits| Codec { ty: ty.id, form: Form::Decimal(digits, DisplayScale::Fixed) };
        let preferred = if ty.id == TypeId::NUMERIC { Digits::of(value).map(decimal) } else { Codec::of(ty) };
        preferred.into_iter().chain(Codec::encoded(ty.id)).find_map(|codec| Value::literal(value, codec))
    }

    /// Returns a constant in the given form, if that holds it.
    pub fn literal(value: &Datum, codec: Codec) -> Option<Value> {
        let array = codec.encode(std::slice::from_ref(value)).ok()?;
        Some(Value { expr: lit(ScalarValue::try_from_array(&array, 0).ok()?), scale: None, codec })
    }

    pub fn form(&self) -> &Form {
        &self.codec.form
    }

    pub fn is_null(&self) -> bool {
        self.expr.as_literal().is_some_and(ScalarValue::is_null)
    }

    /// Returns the expressions for the arrays that the codec reads.
    pub fn exprs(&self) -> impl Iterator<Item = &Expr> {
        std::iter::once(&self.expr).chain(&self.scale)
    }

    /// Replaces each of [`Value::exprs`].
    pub fn map(self, mut change: impl FnMut(Expr) -> Expr) -> Value {
        Value { expr: change(self.expr), scale: self.scale.map(change), codec: self.codec }
    }

    /// Returns the expression with the Arrow type of `form`, to which Arrow must cast as SQL does.
    pub fn cast(&self, form: &Form) -> Expr {
        let ty = form.arrow();
        match self.expr.as_literal().map(|value| value.cast_to(&ty)) {
            _ if self.form().arrow() == ty => self.expr.clone(),
            Some(Ok(value)) => lit(value),
            _ => cast(self.expr.clone(), ty),
        }
    }
}

/// Returns a CASE. If there is one more result than there are conditions, the last one is the ELSE result.
pub(super) fn case(conditions: &[Expr], results: impl IntoIterator<Item = Expr>) -> Expr {
    let mut results = results.into_iter().map(Box::new);
    let branches = conditions.iter().cloned().map(Box::new).zip(&mut results).collect();
    Expr::Case(Case::new(None, branches, results.next()))
}

/// Returns the position of an item, after adding it if it is missing.
pub(super) fn position_or_push<T: PartialEq>(items: &mut Vec<T>, item: T) -> usize {
    items.iter().position(|own| *own == item).unwrap_or_else(|| {
        items.push(item);
        items.len() - 1
    })
}
