//! Functions with syntax of their own, such as CAST, EXTRACT, SUBSTRING and CURRENT_DATE.
//!
//! Invariant: a function without a node of its own becomes the same `pg_catalog` call as in PostgreSQL.

use super::call::{self, new_call, positional, system_call};
use super::expr::{Context, expr, expr_in, restricted_expr};
use super::names::{system_name, unqualified};
use super::{Parser, constant, lenient, types};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Argument, Expr, ExprKind, Literal, Name, Position, QualifiedName, SessionValue};
use atoll_model::Result;

/// Parses the text between a function's parentheses. The position is that of the function's name.
type Contents = fn(&mut Parser, Position) -> Result<ExprKind>;

/// Parses a function with special syntax, if there is one.
pub(super) fn function(p: &mut Parser) -> Result<Option<Expr>> {
    let position = p.position();
    let Some(keyword) = p.keyword() else { return Ok(None) };
    if let Some(kind) = session_value(p, keyword)? {
        return Ok(Some(Expr { kind, position }));
    }
    let contents: Contents = match keyword {
        K::Cast => cast,
        K::Collation if p.at_nth(1, K::For) => {
            p.advance();
            collation_for
        }
        // The remaining keywords are also valid names of columns.
        _ if !p.at_nth(1, '(') => return Ok(None),
        K::Coalesce => |p, _| p.comma_list(expr).map(ExprKind::Coalesce),
        K::Greatest => |p, _| p.comma_list(expr).map(ExprKind::Greatest),
        K::Least => |p, _| p.comma_list(expr).map(ExprKind::Least),
        K::Nullif => null_if,
        K::Extract => extract,
        K::Normalize => normalize,
        K::Overlay => overlay,
        K::Position => position_in,
        K::Substring => substring,
        K::Treat => treat,
        K::Trim => trim,
        K::Xmlconcat
        | K::Xmlelement
        | K::Xmlexists
        | K::Xmlforest
        | K::Xmlparse
        | K::Xmlpi
        | K::Xmlroot
        | K::Xmlserialize => return Err(p.unsupported(&keyword.as_str().to_ascii_uppercase())),
        _ => return Ok(None),
    };
    p.advance();
    let kind = p.parenthesized(|p| contents(p, position))?;
    Ok(Some(Expr { kind, position }))
}

fn session_value(p: &mut Parser, keyword: K) -> Result<Option<ExprKind>> {
    let (value, has_precision) = match keyword {
        K::CurrentTime => (SessionValue::CurrentTime, true),
        K::CurrentTimestamp => (SessionValue::CurrentTimestamp, true),
        K::Localtime => (SessionValue::LocalTime, true),
        K::Localtimestamp => (SessionValue::LocalTimestamp, true),
        K::CurrentDate => (SessionValue::CurrentDate, false),
        K::CurrentRole => (SessionValue::CurrentRole, false),
        K::CurrentUser => (SessionValue::CurrentUser, false),
        K::SessionUser => (SessionValue::SessionUser, false),
        K::User => (SessionValue::User, false),
        K::CurrentCatalog => (SessionValue::CurrentCatalog, false),
        // This keyword is also a valid name of a function or type.
        K::CurrentSchema if !matches!(p.peek_nth(1), TokenKind::Symbol('(') | TokenKind::String(_)) => {
            (SessionValue::CurrentSchema, false)
        }
        _ => return Ok(None),
    };
    p.advance();
    lenient::skip_empty_parentheses(p);
    let precision = if has_precision && p.at('(') { Some(p.parenthesized(Parser::integer)?) } else { None };
    Ok(Some(ExprKind::SessionValue(value, precision)))
}

pub(super) fn cast(p: &mut Parser, _: Position) -> Result<ExprKind> {
    let operand = Box::new(expr(p)?);
    p.expect(K::As)?;
    Ok(ExprKind::Cast { operand, target: Box::new(types::type_name(p)?) })
}

/// `TREAT(a AS t)` calls the function that has the name of the type.
fn treat(p: &mut Parser, position: Position) -> Result<ExprKind> {
    let operand = expr(p)?;
    p.expect(K::As)?;
    let name = QualifiedName { name: types::type_name(p)?.name.name, ..system_name("", position) };
    Ok(ExprKind::Call(new_call(name, vec![positional(operand)])))
}

fn collation_for(p: &mut Parser, position: Position) -> Result<ExprKind> {
    Ok(system_call("pg_collation_for", vec![expr(p)?], position))
}

fn null_if(p: &mut Parser, _: Position) -> Result<ExprKind> {
    let value = Box::new(expr(p)?);
    p.expect(',')?;
    Ok(ExprKind::NullIf(value, Box::new(expr(p)?)))
}

fn extract(p: &mut Parser, position: Position) -> Result<ExprKind> {
    let field_position = p.position();
    let is_word = p.at_plain_identifier()
        || matches!(p.keyword(), Some(K::Year | K::Month | K::Day | K::Hour | K::Minute | K::Second));
    let field = if is_word { p.col_label()? } else { p.string()? };
    p.expect(K::From)?;
    let field = constant::literal(Literal::String(field), field_position);
    Ok(system_call("extract", vec![field, expr(p)?], position))
}

fn normalize(p: &mut Parser, position: Position) -> Result<ExprKind> {
    let mut arguments = vec![expr(p)?];
    arguments.extend(p.optional(',', normal_form)?);
    Ok(system_call("normalize", arguments, position))
}

/// Parses NFC, NFD, NFKC or NFKD as a string.
pub(super) fn normal_form(p: &mut Parser) -> Result<Expr> {
    let Some(form @ (K::Nfc | K::Nfd | K::Nfkc | K::Nfkd)) = p.keyword() else { return Err(p.unexpected()) };
    let position = p.position();
    p.advance();
    Ok(constant::literal(Literal::String(form.as_str().to_ascii_uppercase().into()), position))
}

fn position_in(p: &mut Parser, position: Position) -> Result<ExprKind> {
    let needle = restricted_expr(p)?;
    if p.is_lenient() && p.eat(',') {
        // With a comma, the text to search comes first.
        return Ok(system_call("position", vec![needle, expr(p)?], position));
    }
    p.expect(K::In)?;
    Ok(system_call("position", vec![restricted_expr(p)?, needle], position))
}

fn overlay(p: &mut Parser, position: Position) -> Result<ExprKind> {
    if p.at(')') || call::at_named_argument(p) {
        return ordinary_call(p, "overlay", None, position);
    }
    let text = expr(p)?;
    if !p.eat(K::Placing) {
        return ordinary_call(p, "overlay", Some(text), position);
    }
    let mut arguments = vec![text, expr(p)?];
    p.expect(K::From)?;
    arguments.push(expr(p)?);
    arguments.extend(p.optional(K::For, expr)?);
    Ok(system_call("overlay", arguments, position))
}

pub(super) fn substring(p: &mut Parser, position: Position) -> Result<ExprKind> {
    if p.at(')') || call::at_named_argument(p) {
        return ordinary_call(p, "substring", None, position);
    }
    let text = expr_in(p, Context::Substring)?;
    let arguments = if p.eat(K::From) {
        let mut arguments = vec![text, expr(p)?];
        arguments.extend(p.optional(K::For, expr)?);
        arguments
    } else if p.eat(K::For) {
        let length = expr(p)?;
        match p.optional(K::From, expr)? {
            Some(start) => vec![text, start, length],
            None => {
                // The cast rules out the overload that takes a pattern.
                p.deepen()?;
                let integer = types::scalar_type(system_name("int4", length.position), Vec::new());
                vec![text, constant::literal(Literal::Integer(1), position), constant::cast(length, integer)]
            }
        }
    } else if p.eat(K::Similar) {
        let pattern = expr(p)?;
        p.expect(K::Escape)?;
        vec![text, pattern, expr(p)?]
    } else {
        return ordinary_call(p, "substring", Some(text), position);
    };
    Ok(system_call("substring", arguments, position))
}

/// Parses the arguments of OVERLAY or SUBSTRING in ordinary syntax. The first may have been parsed already. The name
/// stays unqualified, because it can refer to a user's function.
fn ordinary_call(p: &mut Parser, name: &'static str, first: Option<Expr>, position: Position) -> Result<ExprKind> {
    let mut arguments: Vec<Argument> = first.into_iter().map(positional).collect();
    let has_more = if arguments.is_empty() { !p.at(')') } else { p.eat(',') };
    if has_more {
        arguments.extend(p.comma_list(call::argument)?);
    }
    Ok(ExprKind::Call(new_call(unqualified(Name::new_static(name), position), arguments)))
}

fn trim(p: &mut Parser, position: Position) -> Result<ExprKind> {
    let name = if p.eat(K::Leading) {
        "ltrim"
    } else if p.eat(K::Trailing) {
        "rtrim"
    } else {
        p.eat(K::Both);
        "btrim"
    };
    let has_from = p.eat(K::From);
    let mut arguments = p.comma_list(expr)?;
    if !has_from && arguments.len() == 1 && p.eat(K::From) {
        // The characters to remove are written first and passed last.
        arguments.extend(p.comma_list(expr)?);
        arguments.rotate_left(1);
    }
    Ok(system_call(name, arguments, position))
}
