//! Type names.
//!
//! Invariant: a type that is spelled with keywords gets its name in `pg_catalog`, so the search path cannot change it.

use super::expr::expr;
use super::names::{remaining_parts, system_name, unqualified};
use super::{Parser, constant};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, Literal, QualifiedName, TypeName};
use atoll_model::{ErrorKind, Result};
use std::ops::Range;

/// The fields of an interval from largest to smallest, each with its bit in PostgreSQL's field mask.
pub(in crate::syntax) const INTERVAL_FIELDS: [(K, i32); 6] = [
    (K::Year, 1 << 2),
    (K::Month, 1 << 1),
    (K::Day, 1 << 3),
    (K::Hour, 1 << 10),
    (K::Minute, 1 << 11),
    (K::Second, 1 << 12),
];

/// The field mask of an interval with a precision but no fields.
pub(in crate::syntax) const ALL_INTERVAL_FIELDS: i32 = 0x7FFF;

/// A name in `pg_catalog` and the type's modifiers.
type SystemType = (&'static str, Vec<Expr>);

/// Parses a type with optional SETOF and array bounds.
pub(in crate::syntax) fn type_name(p: &mut Parser) -> Result<TypeName> {
    let set_of = p.eat(K::Setof);
    let scalar = simple_type_name(p)?;
    p.check_precision(&scalar);
    let mut array_bounds = Vec::new();
    if p.eat(K::Array) {
        let size = p.optional('[', Parser::integer)?;
        if size.is_some() {
            p.expect(']')?;
        }
        array_bounds.push(size);
    } else {
        while p.eat('[') {
            array_bounds.push(if p.at(']') { None } else { Some(p.integer()?) });
            p.expect(']')?;
        }
    }
    Ok(TypeName { array_bounds, set_of, ..scalar })
}

/// Parses a type without SETOF and array bounds.
pub(in crate::syntax) fn simple_type_name(p: &mut Parser) -> Result<TypeName> {
    let position = p.position();
    if !at_standard_type(p) {
        let first = unqualified(p.type_function_name()?, position);
        return Ok(scalar_type(remaining_parts(p, first)?, modifiers(p)?));
    }
    let mut ty = constant_type(p)?;
    if ty.modifiers.is_empty() {
        match ty.name.name.as_str() {
            "bit" | "bpchar" => ty.modifiers.push(constant::implied(p, Literal::Integer(1), position)?),
            "interval" => ty.modifiers = interval_fields(p)?,
            _ => {}
        }
    }
    Ok(ty)
}

/// Returns true at a type that is spelled with keywords.
fn at_standard_type(p: &Parser) -> bool {
    match p.keyword() {
        Some(K::Double) => p.at_nth(1, K::Precision),
        Some(K::Smallint | K::Int | K::Integer | K::Bigint | K::Real | K::Float | K::Decimal | K::Dec | K::Numeric)
        | Some(K::Boolean | K::Bit | K::Character | K::Char | K::Varchar | K::National | K::Nchar)
        | Some(K::Time | K::Timestamp | K::Interval) => true,
        _ => false,
    }
}

/// Returns true at a type that is spelled with keywords, if the next token rules out a column of that name.
pub(super) fn at_standard_constant(p: &Parser) -> bool {
    at_standard_type(p)
        && match p.peek_nth(1) {
            TokenKind::String(_) | TokenKind::Symbol('(') => true,
            TokenKind::Keyword(K::Precision | K::Varying | K::Character | K::Char | K::Without) => true,
            TokenKind::Keyword(K::With) => p.at_keyword_pair_nth(1),
            _ => false,
        }
}

/// Parses a type that is spelled with keywords, as it appears before a string. It has no default length, and the
/// fields of an interval are not part of it.
pub(super) fn constant_type(p: &mut Parser) -> Result<TypeName> {
    let position = p.position();
    let Some(keyword) = p.keyword() else { return Err(p.unexpected()) };
    p.advance();
    let (name, modifiers) = match keyword {
        K::Smallint => ("int2", Vec::new()),
        K::Int | K::Integer => ("int4", Vec::new()),
        K::Bigint => ("int8", Vec::new()),
        K::Real => ("float4", Vec::new()),
        K::Double => {
            p.expect(K::Precision)?;
            ("float8", Vec::new())
        }
        K::Float => (float_name(p)?, Vec::new()),
        K::Decimal | K::Dec | K::Numeric => ("numeric", modifiers(p)?),
        K::Boolean => ("bool", Vec::new()),
        K::Bit => (if p.eat(K::Varying) { "varbit" } else { "bit" }, modifiers(p)?),
        K::Time => datetime_type(p, "time", "timetz")?,
        K::Timestamp => datetime_type(p, "timestamp", "timestamptz")?,
        K::Interval => {
            let mut modifiers = integer_modifier(p)?;
            if !modifiers.is_empty() {
                modifiers.insert(0, constant::literal(Literal::Integer(ALL_INTERVAL_FIELDS), position));
            }
            ("interval", modifiers)
        }
        _ => character_type(p, keyword)?,
    };
    Ok(scalar_type(system_name(name, position), modifiers))
}

/// Parses the optional precision of FLOAT, which selects the type.
fn float_name(p: &mut Parser) -> Result<&'static str> {
    if !p.at('(') {
        return Ok("float8");
    }
    let (position, bits) = p.parenthesized(|p| Ok((p.position(), p.integer()?)))?;
    let message = match bits {
        1..=24 => return Ok("float4"),
        25..=53 => return Ok("float8"),
        0 => "precision for type float must be at least 1 bit",
        _ => "precision for type float must be less than 54 bits",
    };
    Err(p.error_at(ErrorKind::InvalidParameterValue, message, position))
}

fn character_type(p: &mut Parser, first: K) -> Result<SystemType> {
    if first == K::National && !p.eat(K::Char) {
        p.expect(K::Character)?;
    }
    let varying = first == K::Varchar || p.eat(K::Varying);
    Ok((if varying { "varchar" } else { "bpchar" }, integer_modifier(p)?))
}

fn datetime_type(p: &mut Parser, without_zone: &'static str, with_zone: &'static str) -> Result<SystemType> {
    let modifiers = integer_modifier(p)?;
    if p.at_keyword_pair() && p.eat_phrase(&[K::With, K::Time, K::Zone])? {
        return Ok((with_zone, modifiers));
    }
    p.eat_phrase(&[K::Without, K::Time, K::Zone])?;
    Ok((without_zone, modifiers))
}

/// Parses optional fields such as `DAY TO SECOND(3)`. Returns the field mask and the precision as modifiers.
pub(super) fn interval_fields(p: &mut Parser) -> Result<Vec<Expr>> {
    let position = p.position();
    let Some(first) = interval_field(p) else { return Ok(Vec::new()) };
    p.advance();
    let mut last = first;
    let range_ends = interval_range_ends(first);
    if !range_ends.is_empty() && p.eat(K::To) {
        last = interval_field(p).filter(|field| range_ends.contains(field)).ok_or_else(|| p.unexpected())?;
        p.advance();
    }
    let mut modifiers = vec![constant::implied(p, Literal::Integer(interval_mask(first, last)), position)?];
    if INTERVAL_FIELDS[last].0 == K::Second {
        modifiers.extend(integer_modifier(p)?);
    }
    Ok(modifiers)
}

/// Returns the index of the current token in [`INTERVAL_FIELDS`].
fn interval_field(p: &Parser) -> Option<usize> {
    INTERVAL_FIELDS.iter().position(|(keyword, _)| p.at(*keyword))
}

/// Returns the fields that can follow `first TO`. A range cannot span both months and days.
pub(in crate::syntax) fn interval_range_ends(first: usize) -> Range<usize> {
    first + 1..if first < 2 { 2 } else { INTERVAL_FIELDS.len() }
}

/// Returns the mask of the fields from `first` to `last`.
pub(in crate::syntax) fn interval_mask(first: usize, last: usize) -> i32 {
    INTERVAL_FIELDS[first..=last].iter().map(|(_, bit)| bit).sum()
}

/// Parses `(expression, …)` if it is present.
pub(super) fn modifiers(p: &mut Parser) -> Result<Vec<Expr>> {
    if p.at('(') { p.parenthesized_list(expr) } else { Ok(Vec::new()) }
}

/// Parses `(integer)` if it is present.
fn integer_modifier(p: &mut Parser) -> Result<Vec<Expr>> {
    if !p.at('(') {
        return Ok(Vec::new());
    }
    let (position, value) = p.parenthesized(|p| Ok((p.position(), p.integer()?)))?;
    Ok(vec![constant::implied(p, Literal::Integer(value), position)?])
}

pub(super) fn scalar_type(name: QualifiedName, modifiers: Vec<Expr>) -> TypeName {
    TypeName { name, modifiers, array_bounds: Vec::new(), set_of: false }
}
