//! Constants, including strings with a type name such as `date '2000-01-01'`.
//!
//! Invariant: a number is [`Literal::Integer`] exactly if it has only digits and its value fits into an `integer`.

use super::{Parser, names, types};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::{TokenKind, prefixed_integer};
use crate::syntax::tree::{Expr, ExprKind, Literal, Position, QualifiedName, TypeName};
use atoll_model::Result;
use smol_str::{SmolStr, format_smolstr};

/// Parses a constant where no other expression is valid.
pub(super) fn constant(p: &mut Parser) -> Result<Expr> {
    p.nested(|p| {
        if let Some(constant) = unambiguous(p)? {
            return Ok(constant);
        }
        let name = names::function_name(p)?;
        let modifiers = types::modifiers(p)?;
        after_type_name(p, name, modifiers)
    })
}

/// Parses a constant that cannot be mistaken for a column or a function call, if there is one.
pub(super) fn unambiguous(p: &mut Parser) -> Result<Option<Expr>> {
    let position = p.position();
    let value = match p.peek() {
        TokenKind::String(_) => return string(p).map(Some),
        TokenKind::Bits(_) => return Ok(Some(literal(Literal::Bits(p.bit_string()?), position))),
        TokenKind::Integer(value) => Literal::Integer(value),
        TokenKind::Number if let Some(value) = prefixed_integer(p.token_text()) => {
            Literal::Number(value.to_string().into())
        }
        TokenKind::Number => Literal::Number(p.token_text().chars().filter(|c| *c != '_').collect()),
        TokenKind::Keyword(K::Null) => Literal::Null,
        TokenKind::Keyword(K::True) => Literal::Bool(true),
        TokenKind::Keyword(K::False) => Literal::Bool(false),
        _ if types::at_standard_constant(p) => return standard_constant(p).map(Some),
        _ => return Ok(None),
    };
    p.advance();
    Ok(Some(literal(value, position)))
}

/// Parses a string after a type that is spelled with keywords.
fn standard_constant(p: &mut Parser) -> Result<Expr> {
    let has_fields = p.at(K::Interval) && !p.at_nth(1, '(');
    let mut target = types::constant_type(p)?;
    let operand = p.nested(string)?;
    if has_fields {
        target.modifiers = types::interval_fields(p)?;
    }
    p.check_precision(&target);
    Ok(cast(operand, target))
}

/// Parses the string after a type's name and modifiers.
pub(super) fn after_type_name(p: &mut Parser, name: QualifiedName, modifiers: Vec<Expr>) -> Result<Expr> {
    let target = types::scalar_type(name, modifiers);
    p.check_precision(&target);
    Ok(cast(p.nested(string)?, target))
}

/// Returns a cast that has the position of its type.
pub(super) fn cast(operand: Expr, target: TypeName) -> Expr {
    let position = target.name.position;
    Expr { kind: ExprKind::Cast { operand: Box::new(operand), target: Box::new(target) }, position }
}

pub(super) fn string(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    Ok(literal(Literal::String(p.string()?), position))
}

pub(super) fn literal(value: Literal, position: Position) -> Expr {
    Expr { kind: ExprKind::Literal(value), position }
}

/// Returns a literal that the syntax implies, as a child of the current node.
pub(super) fn implied(p: &mut Parser, value: Literal, position: Position) -> Result<Expr> {
    p.nested(|_| Ok(literal(value, position)))
}

/// Returns the negative of a number, or `None` for any other literal.
pub(super) fn negate(literal: &Literal) -> Option<Literal> {
    let text = match literal {
        Literal::Integer(value) => match value.checked_neg() {
            Some(negated) => return Some(Literal::Integer(negated)),
            None => format_smolstr!("{}", value.unsigned_abs()),
        },
        Literal::Number(text) => text.strip_prefix('-').map_or_else(|| format_smolstr!("-{}", text), SmolStr::new),
        _ => return None,
    };
    Some(match text.parse() {
        Ok(value) => Literal::Integer(value),
        Err(_) => Literal::Number(text),
    })
}
