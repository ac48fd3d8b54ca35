//! Window definitions and frames.
//!
//! Invariant: a frame whose kinds of bounds put its start after its end is rejected with 42P20.

use super::expr::expr;
use super::{Parser, clauses};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, Frame, FrameBound, FrameExclusion, FrameUnit, Over, Window};
use atoll_model::{ErrorKind, Result};

/// Parses what follows OVER.
pub(super) fn over(p: &mut Parser) -> Result<Over> {
    if p.at('(') { Ok(Over::Window(Box::new(window(p)?))) } else { p.identifier().map(Over::Named) }
}

/// Parses a window definition with its parentheses.
pub(super) fn window(p: &mut Parser) -> Result<Window> {
    let position = p.position();
    p.parenthesized(|p| {
        let has_base = p.at_col_id() && !matches!(p.keyword(), Some(K::Partition | K::Range | K::Rows | K::Groups));
        let base = if has_base { Some(p.col_id()?) } else { None };
        let partition_by = if p.eat_phrase(&[K::Partition, K::By])? { p.comma_list(expr)? } else { Vec::new() };
        Ok(Window { base, partition_by, order_by: clauses::order_by(p)?, frame: frame(p)?, position })
    })
}

fn frame(p: &mut Parser) -> Result<Option<Frame<Expr>>> {
    let unit = match p.keyword() {
        Some(K::Rows) => FrameUnit::Rows,
        Some(K::Range) => FrameUnit::Range,
        Some(K::Groups) => FrameUnit::Groups,
        _ => return Ok(None),
    };
    p.advance();
    let (start, end) = bounds(p)?;
    let exclusion = p.optional(K::Exclude, exclusion)?.unwrap_or(FrameExclusion::NoOthers);
    Ok(Some(Frame { unit, start, end, exclusion }))
}

fn bounds(p: &mut Parser) -> Result<(FrameBound<Expr>, FrameBound<Expr>)> {
    use FrameBound::{CurrentRow, Following, Preceding, UnboundedFollowing, UnboundedPreceding};
    let between = !continues_column(p.peek_nth(1)) && p.eat(K::Between);
    let start_position = p.position();
    let start = bound(p)?;
    let (end_position, end) = if between {
        p.expect(K::And)?;
        (p.position(), bound(p)?)
    } else {
        (start_position, CurrentRow)
    };
    let (message, position) = match (&start, &end) {
        (UnboundedFollowing, _) => ("frame start cannot be UNBOUNDED FOLLOWING", start_position),
        (_, UnboundedPreceding) => ("frame end cannot be UNBOUNDED PRECEDING", end_position),
        (CurrentRow, Preceding(_)) => ("frame starting from current row cannot have preceding rows", end_position),
        (Following(_), _) if !between => {
            ("frame starting from following row cannot end with current row", start_position)
        }
        (Following(_), Preceding(_) | CurrentRow) => {
            ("frame starting from following row cannot have preceding rows", end_position)
        }
        _ => return Ok((start, end)),
    };
    Err(p.error_at(ErrorKind::Windowing, message, position))
}

/// Returns true for a token that can follow a column but cannot start a bound. BETWEEN is a column's name before it.
fn continues_column(kind: TokenKind) -> bool {
    matches!(
        kind,
        TokenKind::Symbol('.' | '[' | '*' | '/' | '%' | '^' | '<' | '>' | '=')
            | TokenKind::DoubleColon
            | TokenKind::LessEquals
            | TokenKind::GreaterEquals
            | TokenKind::NotEquals
            | TokenKind::Keyword(K::And | K::Or | K::In | K::Collate)
    )
}

fn bound(p: &mut Parser) -> Result<FrameBound<Expr>> {
    if p.eat_all(&[K::Unbounded, K::Preceding]) {
        return Ok(FrameBound::UnboundedPreceding);
    }
    if p.eat_all(&[K::Unbounded, K::Following]) {
        return Ok(FrameBound::UnboundedFollowing);
    }
    if p.eat_all(&[K::Current, K::Row]) {
        return Ok(FrameBound::CurrentRow);
    }
    let offset = expr(p)?;
    if p.eat(K::Preceding) {
        return Ok(FrameBound::Preceding(offset));
    }
    p.expect(K::Following)?;
    Ok(FrameBound::Following(offset))
}

fn exclusion(p: &mut Parser) -> Result<FrameExclusion> {
    if p.eat_phrase(&[K::Current, K::Row])? {
        Ok(FrameExclusion::CurrentRow)
    } else if p.eat(K::Group) {
        Ok(FrameExclusion::Group)
    } else if p.eat(K::Ties) {
        Ok(FrameExclusion::Ties)
    } else {
        p.expect_all(&[K::No, K::Others])?;
        Ok(FrameExclusion::NoOthers)
    }
}
