//! Phrases, and the names and numbers that many statements share.
//!
//! Invariant: a phrase is a string of unquoted words that are separated by single spaces. The words need not be
//! keywords, so Atoll's own statements reserve no names.

use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, names};
use crate::syntax::tree::{Name, Phrase, QualifiedName};
use atoll_model::Result;

/// Returns true if `phrase` starts `distance` tokens after the current one.
pub(super) fn at_nth(p: &Parser, distance: usize, phrase: &str) -> bool {
    phrase.split(' ').enumerate().all(|(index, word)| p.at_word_nth(distance + index, word))
}

pub(super) fn at(p: &Parser, phrase: &str) -> bool {
    at_nth(p, 0, phrase)
}

/// Consumes all of `phrase` or nothing.
pub(in crate::syntax::parser) fn eat(p: &mut Parser, phrase: &str) -> bool {
    let found = at(p, phrase);
    if found {
        phrase.split(' ').for_each(|_| p.advance());
    }
    found
}

pub(super) fn expect(p: &mut Parser, phrase: &str) -> Result<()> {
    phrase.split(' ').try_for_each(|word| p.expect_word(word))
}

/// Consumes a phrase that its first word identifies. If that word is present, the others are required.
pub(super) fn clause(p: &mut Parser, phrase: &str) -> Result<bool> {
    Ok(choose(p, [(phrase, ())])?.is_some())
}

/// Consumes the phrase that matches the most words, and returns its value. An incomplete match is a syntax error.
pub(in crate::syntax::parser) fn choose<'a, T>(
    p: &mut Parser,
    choices: impl IntoIterator<Item = (&'a str, T)>,
) -> Result<Option<T>> {
    let mut best = None;
    let mut best_rank = (0, true);
    for (phrase, value) in choices {
        let rank = rank_of(p, phrase);
        if rank > best_rank {
            (best, best_rank) = (Some((phrase, value)), rank);
        }
    }
    best.map(|(phrase, value)| expect(p, phrase).map(|()| value)).transpose()
}

/// Returns how many words of a phrase match, and true if that is all of them.
fn rank_of(p: &Parser, phrase: &str) -> (usize, bool) {
    let matched = phrase.split(' ').enumerate().take_while(|(index, word)| p.at_word_nth(*index, word)).count();
    (matched, matched == phrase.split(' ').count())
}

/// Like [`choose`], but one of the phrases is required.
pub(super) fn one_of<'a, T>(p: &mut Parser, choices: impl IntoIterator<Item = (&'a str, T)>) -> Result<T> {
    choose(p, choices)?.ok_or_else(|| p.unexpected())
}

/// Parses one of `values` if it is present.
pub(super) fn optional_among<T: Phrase>(p: &mut Parser, values: &[T]) -> Result<Option<T>> {
    choose(p, values.iter().map(|value| (value.keywords(), *value)))
}

pub(super) fn among<T: Phrase>(p: &mut Parser, values: &[T]) -> Result<T> {
    optional_among(p, values)?.ok_or_else(|| p.unexpected())
}

pub(super) fn optional_phrase<T: Phrase>(p: &mut Parser) -> Result<Option<T>> {
    optional_among(p, T::ALL)
}

pub(super) fn phrase<T: Phrase>(p: &mut Parser) -> Result<T> {
    among(p, T::ALL)
}

/// Parses `rule` if the [`clause`] `introducer` precedes it.
pub(super) fn after<'a, T>(
    p: &mut Parser<'a>,
    introducer: &str,
    rule: impl FnOnce(&mut Parser<'a>) -> Result<T>,
) -> Result<Option<T>> {
    if clause(p, introducer)? { rule(p).map(Some) } else { Ok(None) }
}

/// Applies `rule` until it returns `None`.
pub(super) fn repeat<T>(p: &mut Parser, mut rule: impl FnMut(&mut Parser) -> Result<Option<T>>) -> Result<Vec<T>> {
    let mut items = Vec::new();
    while let Some(item) = rule(p)? {
        items.push(item);
    }
    Ok(items)
}

/// Like [`repeat`], but at least one item is required.
pub(super) fn one_or_more<T>(p: &mut Parser, rule: impl FnMut(&mut Parser) -> Result<Option<T>>) -> Result<Vec<T>> {
    let items = repeat(p, rule)?;
    if items.is_empty() { Err(p.unexpected()) } else { Ok(items) }
}

/// Parses `( item, … )` or `( )`.
pub(super) fn possibly_empty_list<'a, T>(
    p: &mut Parser<'a>,
    item: impl FnMut(&mut Parser<'a>) -> Result<T>,
) -> Result<Vec<T>> {
    p.parenthesized(|p| if p.at(')') { Ok(Vec::new()) } else { p.comma_list(item) })
}

/// Returns true if the statement ends `distance` tokens after the current one.
pub(super) fn ends_at(p: &Parser, distance: usize) -> bool {
    matches!(p.peek_nth(distance), TokenKind::Symbol(';') | TokenKind::End)
}

/// Consumes `word` unless it is the last token of the statement, where it is a name.
pub(super) fn eat_unless_last(p: &mut Parser, word: &str) -> bool {
    !ends_at(p, 1) && p.eat_word(word)
}

pub(super) fn if_exists(p: &mut Parser) -> bool {
    eat(p, "IF EXISTS")
}

pub(super) fn if_not_exists(p: &mut Parser) -> Result<bool> {
    Ok(at(p, "IF NOT") && clause(p, "IF NOT EXISTS")?)
}

/// Parses `[CASCADE | RESTRICT]`.
pub(super) fn cascade(p: &mut Parser) -> bool {
    !eat(p, "RESTRICT") && eat(p, "CASCADE")
}

/// Parses `[WITH [NO] DATA]`.
pub(super) fn with_data(p: &mut Parser) -> Result<bool> {
    Ok(choose(p, [("WITH DATA", true), ("WITH NO DATA", false)])?.unwrap_or(true))
}

/// Parses a name, or ALL as `None`.
pub(super) fn name_or_all(p: &mut Parser) -> Result<Option<Name>> {
    if eat(p, "ALL") { Ok(None) } else { p.col_id().map(Some) }
}

/// Parses a string or a word that is not reserved.
pub(super) fn word_or_string(p: &mut Parser) -> Result<Name> {
    if p.at_string() { p.string() } else { p.non_reserved_word() }
}

/// Parses a name in one of Atoll's own clauses, which also accept reserved words and strings.
pub(super) fn label(p: &mut Parser) -> Result<Name> {
    if p.at_string() { p.string() } else { p.col_label() }
}

/// Parses a [`label`] and any further parts.
pub(super) fn qualified_label(p: &mut Parser) -> Result<QualifiedName> {
    let position = p.position();
    let first = label(p)?;
    names::remaining_parts(p, names::unqualified(first, position))
}

/// Parses a string in one of Atoll's own clauses, which also accept an identifier and keep its case.
pub(super) fn text(p: &mut Parser) -> Result<Name> {
    match p.peek() {
        TokenKind::Word => Ok(verbatim(p)),
        TokenKind::QuotedIdentifier(_) => p.col_id(),
        _ => p.string(),
    }
}

/// Consumes the current token and returns it as it was written.
pub(super) fn verbatim(p: &mut Parser) -> Name {
    let text = Name::new(p.token_text());
    p.advance();
    text
}

/// Parses an optional sign, and returns true for a minus.
pub(super) fn sign(p: &mut Parser) -> bool {
    !p.eat('+') && p.eat('-')
}

pub(super) fn signed_integer(p: &mut Parser) -> Result<i32> {
    let negative = sign(p);
    let value = p.integer()?;
    Ok(if negative { -value } else { value })
}

/// Parses digits that fit into 64 bits.
pub(super) fn unsigned(p: &mut Parser) -> Result<u64> {
    let value: u64 = p.token_text().parse().map_err(|_| p.unexpected())?;
    p.advance();
    Ok(value)
}
