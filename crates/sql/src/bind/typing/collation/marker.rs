//! The calls that stand for collations in a bound expression.

use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::bind::calls::call;
use crate::catalog::TypeId;
use atoll_model::Result;

/// The function that stands for COLLATE until `apply`. Its second argument is an index into `Binder::collations`.
pub(super) const MARKER: &str = "collate";

/// Makes `expr` the first argument of a function that returns its type.
pub(super) fn wrap(expr: &mut Expr, function: &str, mut arguments: Vec<Expr>) -> Result<()> {
    let declared: Vec<TypeId> = [TypeId::ANYELEMENT].into_iter().chain(arguments.iter().map(|it| it.ty.id)).collect();
    let function = call::built_in(function, &declared)?;
    let ty = expr.ty.clone();
    let position = expr.position;
    arguments.insert(0, std::mem::take(expr));
    *expr = Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), ty, position);
    Ok(())
}
