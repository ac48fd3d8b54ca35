//! User-defined operators and casts.
//!
//! Invariant: an operator has a right operand.

use super::{function, option, words};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, expr, types};
use crate::syntax::tree::{CastImplementation, CreateCast, ObjectName, Statement, TypeName};
use atoll_model::Result;

pub(super) fn create_operator(p: &mut Parser) -> Result<Statement> {
    Ok(Statement::CreateOperator { name: expr::any_operator(p)?, options: option::storage_options(p)? })
}

/// Parses `symbol (left, right)`, where `left` can be NONE.
pub(super) fn signature(p: &mut Parser) -> Result<ObjectName> {
    let name = expr::any_operator(p)?;
    p.parenthesized(|p| {
        let left = if p.eat(Keyword::None) { None } else { Some(types::type_name(p)?) };
        p.expect(',')?;
        Ok(ObjectName::Operator(name, left.into_iter().chain([types::type_name(p)?]).collect()))
    })
}

pub(super) fn create_cast(p: &mut Parser) -> Result<Statement> {
    let types = cast_types(p)?;
    let method: CastImplementation = words::optional_phrase(p)?.ok_or_else(|| p.unexpected())?;
    let function = (method == CastImplementation::Function).then(|| function::signature(p)).transpose()?;
    Ok(Statement::CreateCast(Box::new(CreateCast { types, method, function, context: words::optional_phrase(p)? })))
}

/// Parses `(source AS target)`.
pub(super) fn cast_types(p: &mut Parser) -> Result<[TypeName; 2]> {
    p.parenthesized(|p| Ok([types::type_name(p)?, p.expect(Keyword::As).and_then(|()| types::type_name(p))?]))
}
