//! Passes the definitions of user-defined configurations and dictionaries to the functions of text search.
//!
//! Invariant: a call with a constant configuration needs no session, so an index or a generated column can have one.

use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::bind::binder::Binder;
use crate::catalog::{self, TypeId};
use crate::functions::listed_definition;
use crate::types::Datum;
use atoll_model::{Error, Result};

/// Replaces a call's first argument with its definition, if it has a constant that names a user-defined object.
pub(super) fn pass_definition(b: &Binder<'_>, call: &mut FunctionCall) -> Result<()> {
    let is_search = matches!(call.function.arguments.first(), Some(&(TypeId::REGCONFIG | TypeId::REGDICTIONARY)));
    if !is_search || call.routine.is_some() || call.function.name.starts_with("reg") {
        return Ok(());
    }
    let definition_of = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(Datum::NamedOid(oid, _)) => Some((*oid, b.schema.search_definition(*oid)?)),
        _ => None,
    };
    let mut list = String::new();
    call.arguments[0].walk(&mut |part| {
        if let Some((oid, definition)) = definition_of(part) {
            list.push_str(&listed_definition(oid, &definition));
        }
    });
    if list.is_empty() {
        return Ok(());
    }
    let object = std::mem::take(&mut call.arguments[0]);
    let position = object.position;
    call.argument_types[0] = TypeId::CSTRING;
    call.arguments[0] = match definition_of(&object) {
        Some((_, definition)) => Expr::constant(definition, TypeId::CSTRING),
        None => {
            let function = catalog::functions_named("search_definition").first().copied();
            let function = function.ok_or_else(|| Error::internal("the catalog has no function search_definition"))?;
            let lookup = FunctionCall::new(function, vec![object, Expr::constant(list, TypeId::TEXT)]);
            Expr::new(ExprKind::Call(lookup), TypeId::CSTRING, position)
        }
    };
    Ok(())
}
