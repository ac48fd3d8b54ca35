//! Calls of functions that are not in the catalog.
//!
//! Invariant: these functions are considered only after PostgreSQL's resolution has failed.

use super::call;
use crate::algebra::{Expr, ExprKind, FunctionCall, Test};
use crate::bind::binder::Binder;
use crate::bind::lenient;
use crate::bind::typing::coerce;
use crate::catalog::{Function, TypeId};
use crate::functions::Implementation;
use crate::syntax::tree::{self, Position};
use atoll_model::Result;

/// The functions that a [`Schema`](crate::bind::Schema) offers beyond those of the catalog.
pub trait Extensions {
    /// Returns the function that accepts the arguments, if there is one.
    fn resolve(&self, name: &str, arguments: &[Expr], is_in_from: bool) -> Option<ExtensionCall>;
}

/// A function of [`Extensions`], with the types of one call.
pub struct ExtensionCall {
    /// The function. It must be declared with one variadic parameter of type `"any"`.
    pub function: &'static Function,
    /// The function's code.
    pub code: Implementation,
    /// The type to which each argument is cast.
    pub parameters: Vec<TypeId>,
    /// The result type.
    pub result: TypeId,
}

/// Other names for PostgreSQL's aggregates.
const ALIASES: [(&str, &str); 6] = [
    ("mean", "avg"),
    ("var", "var_samp"),
    ("var_sample", "var_samp"),
    ("var_population", "var_pop"),
    ("covar", "covar_samp"),
    ("quantile_cont", "percentile_cont"),
];

/// Binds a call that matches no function of the catalog. The arguments are taken only if the call is bound.
pub(super) fn bind(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    arguments: &mut Vec<Expr>,
    is_in_from: bool,
) -> Result<Option<Expr>> {
    let is_positional = !syntax.variadic && syntax.arguments.iter().all(|argument| argument.name.is_none());
    let Some(extensions) = b.schema.extensions().filter(|_| is_positional) else { return Ok(None) };
    let name = syntax.name.name.as_str();
    let position = syntax.name.position;
    if let Some((_, standard)) = ALIASES.iter().find(|(alias, _)| *alias == name) {
        let mut renamed = syntax.clone();
        renamed.name.name = (*standard).into();
        return call::apply(b, &renamed, std::mem::take(arguments)).map(Some);
    }
    if matches!((name, arguments.len()), ("nvl" | "ifnull", 2) | ("nvl2", 3)) && call::is_simple(syntax) {
        return conditional(b, std::mem::take(arguments), position).map(Some);
    }
    // `f(p) WITHIN GROUP (ORDER BY x)` is another spelling of `f(x, p)`.
    let mut syntax = syntax.clone();
    if name.starts_with("approx_percentile_cont")
        && syntax.within_group
        && matches!(syntax.order_by.as_slice(), [key] if key.direction == tree::SortDirection::Ascending)
    {
        arguments.rotate_right(1);
        (syntax.within_group, syntax.order_by) = (false, Vec::new());
    }
    let Some(ExtensionCall { function, code, parameters, result }) = extensions.resolve(name, arguments, is_in_from)
    else {
        return Ok(None);
    };
    call::check_clauses(&syntax, function)?;
    coerce::cast_all(b, arguments.iter_mut().zip(parameters))?;
    let call = FunctionCall { code: Some(code), ..FunctionCall::new(function, std::mem::take(arguments)) };
    call::finish(b, &syntax, call, result.into()).map(Some)
}

/// Binds `nvl(value, default)` or `nvl2(test, value, default)`, which evaluate only the arguments that they need.
fn conditional(b: &mut Binder<'_>, mut arguments: Vec<Expr>, position: Position) -> Result<Expr> {
    let test = (arguments.len() == 3).then(|| arguments.remove(0));
    lenient::unify_as_text(b, &mut arguments)?;
    let ty = coerce::unify(b, &mut arguments.iter_mut().collect::<Vec<_>>(), "NVL")?;
    let kind = match test {
        Some(test) => ExprKind::Case(vec![(test.test(Test::Null), arguments.remove(1))], Box::new(arguments.remove(0))),
        None => ExprKind::Coalesce(arguments),
    };
    Ok(Expr::new(kind, ty, position))
}
