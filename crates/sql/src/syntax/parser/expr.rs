//! Prefix, infix and postfix operators, parsed by precedence climbing.
//!
//! Invariant: a function here that takes a left operand has it at the current level of the tree. It calls
//! [`Parser::deepen`] for each node that it puts above that operand.

use super::names::unqualified;
use super::precedence::Precedence;
use super::{Parser, call, clauses, constant, names, predicate, primary, select, special, types};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, ExprKind, Name, Position, QualifiedName};
use atoll_model::{ErrorKind, Result};

/// Where an expression appears, as far as that decides where it ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Context {
    General,
    /// PostgreSQL's `b_expr`, which has almost no operators that are keywords.
    Restricted,
    /// An item of a select list, where a keyword such as AND can be the column's label.
    Target,
    /// The first argument of SUBSTRING, which SIMILAR without TO ends.
    Substring,
    /// The value of OFFSET. ROW or ROWS can follow it if it has no operators.
    Offset,
}

impl Context {
    /// Returns the context of an operator's right operand.
    fn of_operands(self) -> Context {
        if self == Context::Restricted { self } else { Context::General }
    }

    /// Returns true if the current token looks like an operator but belongs to the enclosing construct.
    fn ends_here(self, p: &Parser) -> bool {
        match self {
            Context::Target => p.keyword().is_some_and(K::is_bare_label) && select::follows_target(p.peek_nth(1)),
            Context::Substring => p.at(K::Similar) && !p.at_nth(1, K::To),
            Context::General | Context::Restricted | Context::Offset => false,
        }
    }
}

/// Parses an expression (PostgreSQL's `a_expr`).
pub(in crate::syntax) fn expr(p: &mut Parser) -> Result<Expr> {
    expr_in(p, Context::General)
}

/// Parses an expression that a keyword such as AND, NOT or IN ends (PostgreSQL's `b_expr`).
pub(in crate::syntax) fn restricted_expr(p: &mut Parser) -> Result<Expr> {
    expr_in(p, Context::Restricted)
}

pub(super) fn expr_in(p: &mut Parser, context: Context) -> Result<Expr> {
    p.nested(|p| operation(p, Precedence::Lowest, context))
}

/// Parses an expression at the current level of the tree, as the contents of parentheses are.
pub(super) fn expr_in_place(p: &mut Parser) -> Result<Expr> {
    operation(p, Precedence::Lowest, Context::General)
}

/// Parses a function call without WITHIN GROUP, FILTER or OVER. This includes special syntax such as CAST.
pub(in crate::syntax) fn function_expr_windowless(p: &mut Parser) -> Result<Expr> {
    p.nested(|p| special::function(p)?.map_or_else(|| call::application(p), Ok))
}

/// Parses an expression whose operators bind more tightly than `floor`.
fn operation(p: &mut Parser, floor: Precedence, context: Context) -> Result<Expr> {
    let start = p.position();
    let mut left = match prefix_operation(p, context)? {
        Some(operation) => operation,
        None => {
            let operand = primary::primary(p)?;
            if context == Context::Offset && clauses::eat_rows(p) {
                return Ok(operand);
            }
            let overlaps = p.at(K::Overlaps) && context != Context::Restricted;
            if overlaps { predicate::overlaps(p, operand, start)? } else { operand }
        }
    };
    while let Some(level) = next_precedence(p, context).filter(|level| *level > floor && !context.ends_here(p)) {
        left = match level {
            Precedence::Or | Precedence::And => boolean_operation(p, left, level)?,
            _ => infix_operation(p, left, level, context)?,
        };
    }
    Ok(left)
}

/// Parses the operand to the right of an operator of the given level.
pub(super) fn right_operand(p: &mut Parser, level: Precedence, context: Context) -> Result<Expr> {
    let operand = p.nested(|p| operation(p, level, context.of_operands()))?;
    if !level.is_associative() && !p.is_lenient() && next_precedence(p, context) == Some(level) {
        return Err(p.unexpected());
    }
    Ok(operand)
}

/// Returns the level of the current token as an infix or postfix operator.
fn next_precedence(p: &Parser, context: Context) -> Option<Precedence> {
    Some(match p.peek() {
        TokenKind::DoubleColon => Precedence::Cast,
        TokenKind::Keyword(keyword) => match keyword {
            K::Is => Precedence::Is,
            K::Operator => Precedence::Other,
            K::At if p.is_lenient() => Precedence::TimeZone,
            _ if context == Context::Restricted => return None,
            K::Or => Precedence::Or,
            K::And => Precedence::And,
            K::Isnull | K::Notnull => Precedence::Is,
            K::Between | K::In | K::Like | K::Ilike | K::Similar => Precedence::Predicate,
            K::Not if p.is_lenient() && p.at_nth(1, K::Null) => Precedence::Is,
            K::Not if p.at_keyword_pair() => Precedence::Predicate,
            K::At => Precedence::TimeZone,
            K::Collate => Precedence::Collate,
            _ => return None,
        },
        kind if is_operator_symbol(kind) => Precedence::of_symbol(p.token_text()),
        _ => return None,
    })
}

/// Parses a prefix operator with its operand, or another operand that is not a primary expression.
fn prefix_operation(p: &mut Parser, context: Context) -> Result<Option<Expr>> {
    let position = p.position();
    let kind = match p.peek() {
        TokenKind::Symbol('+' | '-') => {
            let sign = operator_symbol(p)?;
            let operand = right_operand(p, Precedence::Sign, context)?;
            return Ok(Some(signed(sign, operand, position)));
        }
        TokenKind::Operator => prefix_operator(p, context)?,
        TokenKind::Keyword(K::Operator) if p.at_nth(1, '(') => prefix_operator(p, context)?,
        _ if context == Context::Restricted && !at_lenient_not(p) => return Ok(None),
        TokenKind::Keyword(K::Not) => {
            p.advance();
            ExprKind::Not(Box::new(right_operand(p, Precedence::Not, context)?))
        }
        TokenKind::Keyword(K::Default) => {
            p.advance();
            ExprKind::Default
        }
        TokenKind::Keyword(K::Unique) => {
            predicate::unique(p)?;
            return Err(p.error_at(ErrorKind::NotSupported, "UNIQUE predicate is not yet implemented", position));
        }
        _ => return Ok(None),
    };
    Ok(Some(Expr { kind, position }))
}

/// Returns true for the NOT of `DEFAULT NOT a`, where PostgreSQL requires parentheses.
fn at_lenient_not(p: &Parser) -> bool {
    p.is_lenient() && p.at(K::Not) && !p.at_nth(1, K::Null)
}

fn prefix_operator(p: &mut Parser, context: Context) -> Result<ExprKind> {
    let name = Box::new(qualified_operator(p)?);
    Ok(ExprKind::Operator { name, left: None, right: Box::new(right_operand(p, Precedence::Other, context)?) })
}

/// Applies unary plus or minus. A minus sign becomes part of a number.
pub(super) fn signed(sign: Name, operand: Expr, position: Position) -> Expr {
    let negated = match &operand.kind {
        ExprKind::Literal(literal) if sign == "-" => constant::negate(literal),
        _ => None,
    };
    let kind = match negated {
        Some(literal) => ExprKind::Literal(literal),
        None => {
            ExprKind::Operator { name: Box::new(unqualified(sign, position)), left: None, right: Box::new(operand) }
        }
    };
    Expr { kind, position }
}

/// Parses AND or OR with its right operand, and extends `left` if that is the same operation.
fn boolean_operation(p: &mut Parser, mut left: Expr, level: Precedence) -> Result<Expr> {
    let position = p.position();
    p.advance();
    if let (ExprKind::And(operands), Precedence::And) | (ExprKind::Or(operands), Precedence::Or) =
        (&mut left.kind, level)
    {
        operands.push(right_operand(p, level, Context::General)?);
        return Ok(left);
    }
    p.deepen()?;
    let operands = vec![left, right_operand(p, level, Context::General)?];
    let kind = if level == Precedence::And { ExprKind::And(operands) } else { ExprKind::Or(operands) };
    Ok(Expr { kind, position })
}

fn infix_operation(p: &mut Parser, left: Expr, level: Precedence, context: Context) -> Result<Expr> {
    let position = p.position();
    p.deepen()?;
    let kind = match level {
        Precedence::Is => predicate::is_test(p, left, context)?,
        Precedence::Predicate => predicate::keyword_predicate(p, left)?,
        Precedence::TimeZone if p.eat_all(&[K::At, K::Local]) => call::system_call("timezone", vec![left], position),
        Precedence::TimeZone => {
            p.expect_all(&[K::At, K::Time, K::Zone])?;
            call::system_call("timezone", vec![right_operand(p, level, context)?, left], position)
        }
        Precedence::Collate => {
            p.advance();
            ExprKind::Collate { operand: Box::new(left), collation: Box::new(names::any_name(p)?) }
        }
        Precedence::Cast => {
            p.advance();
            ExprKind::Cast { operand: Box::new(left), target: Box::new(types::type_name(p)?) }
        }
        _ => {
            let name = qualified_operator(p)?;
            if context != Context::Restricted && predicate::at_quantifier(p) {
                predicate::quantified(p, left, name)?
            } else {
                let right = Box::new(right_operand(p, level, context)?);
                ExprKind::Operator { name: Box::new(name), left: Some(Box::new(left)), right }
            }
        }
    };
    Ok(Expr { kind, position })
}

/// Parses an operator symbol or `OPERATOR(schema.symbol)`.
pub(in crate::syntax) fn qualified_operator(p: &mut Parser) -> Result<QualifiedName> {
    let position = p.position();
    if p.eat(K::Operator) {
        return Ok(QualifiedName { position, ..p.parenthesized(any_operator)? });
    }
    Ok(unqualified(operator_symbol(p)?, position))
}

/// Parses an operator symbol with optional qualifiers, such as `pg_catalog.+`.
pub(in crate::syntax) fn any_operator(p: &mut Parser) -> Result<QualifiedName> {
    let position = p.position();
    let mut qualifiers = Vec::new();
    while p.at_col_id() {
        qualifiers.push(p.col_id()?);
        p.expect('.')?;
    }
    Ok(QualifiedName { qualifiers, name: operator_symbol(p)?, position })
}

pub(super) fn operator_symbol(p: &mut Parser) -> Result<Name> {
    let symbol = match p.peek() {
        TokenKind::NotEquals => "<>",
        kind if is_operator_symbol(kind) => p.token_text(),
        _ => return Err(p.unexpected()),
    };
    p.advance();
    Ok(Name::new(symbol))
}

fn is_operator_symbol(kind: TokenKind) -> bool {
    matches!(
        kind,
        TokenKind::Symbol('+' | '-' | '*' | '/' | '%' | '^' | '<' | '>' | '=')
            | TokenKind::Operator
            | TokenKind::LessEquals
            | TokenKind::GreaterEquals
            | TokenKind::NotEquals
    )
}
