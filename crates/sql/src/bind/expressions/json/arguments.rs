//! Builds the calls and the arguments to which SQL/JSON expressions are bound.

use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::bind::binder::Binder;
use crate::bind::typing::coerce;
use crate::catalog::{self, TypeId};
use crate::syntax::tree::Position;
use crate::types::Type;
use atoll_model::{Error, Result};

pub(super) fn is_json(ty: &Type) -> bool {
    matches!(ty.id, TypeId::JSON | TypeId::JSONB)
}

/// Converts `bytea` to text, and keeps any other value.
pub(super) fn decoded(value: Expr) -> Result<Expr> {
    if value.ty.id != TypeId::BYTEA {
        return Ok(value);
    }
    invoke("convert_from", vec![value, Expr::constant("UTF8", TypeId::NAME)], TypeId::TEXT)
}

/// Applies FORMAT JSON, which reads a string as a document.
pub(super) fn formatted(b: &mut Binder<'_>, value: Expr) -> Result<Expr> {
    let position = value.position;
    let value = decoded(value)?;
    if is_json(&value.ty) { Ok(value) } else { coerce::explicitly(b, value, &TypeId::JSON.into(), position) }
}

pub(super) fn flag(value: bool) -> Expr {
    Expr::constant(value, TypeId::BOOL)
}

/// Calls a function that has no overloads, with arguments that have its types.
pub(super) fn invoke(name: &str, arguments: Vec<Expr>, ty: impl Into<Type>) -> Result<Expr> {
    let function = catalog::functions_named(name).first().copied();
    let function = function.ok_or_else(|| Error::internal(format!("the catalog has no function {name}")))?;
    Ok(Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), ty, Position::default()))
}
