//! Splits text into tokens by PostgreSQL's lexical rules, with `standard_conforming_strings` on.
//!
//! Invariant: the token list ends with [`TokenKind::End`] or [`TokenKind::Invalid`]. A lexical error is reported only
//! when the parser reaches it, so that an earlier syntax error takes precedence, as in PostgreSQL.

mod escape;
mod scanner;
mod string;
mod token;

use super::limits::truncate_identifier;
use super::tree::{Name, Position};
use super::{Keyword, Notice};
use atoll_model::{Error, ErrorKind, Result};
use scanner::Scanner;
use smol_str::SmolStr;
use std::collections::VecDeque;
use token::ValueIndex;
pub(super) use token::{Token, TokenKind, error_near, prefixed_integer};

/// The greatest length of a text in bytes.
pub const MAX_SQL_BYTES: usize = 64 << 20;

/// The tokens of a text.
pub(super) struct Tokens {
    pub list: Vec<Token>,
    /// The error that [`TokenKind::Invalid`] stands for.
    pub error: Option<Error>,
    /// The notices about long identifiers, each with the offset of its token's end.
    pub truncations: VecDeque<(usize, Notice)>,
    values: Vec<SmolStr>,
}

impl Tokens {
    /// Returns the decoded text of a string or quoted identifier.
    pub fn value(&self, index: ValueIndex) -> SmolStr {
        self.values[index.0 as usize].clone()
    }
}

/// Splits `text` into tokens. Fails only for a text that is too long or contains a zero byte.
pub(super) fn tokenize(text: &str) -> Result<Tokens> {
    if text.len() > MAX_SQL_BYTES {
        return Err(Error::new(ErrorKind::ProgramLimit, "statement is too long")
            .detail(format!("It has {} bytes; the limit is {MAX_SQL_BYTES}.", text.len())));
    }
    if let Some(offset) = text.find('\0') {
        return Err(escape::invalid_encoding(&[0]).position(Position(offset as u32).in_characters(text)));
    }
    let mut scanner = Scanner::new(text);
    let mut list = Vec::with_capacity((text.len() / 3 + 2).min(1024));
    let error = loop {
        match scanner.token() {
            Ok(token) => {
                list.push(token);
                if token.kind == TokenKind::End {
                    break None;
                }
            }
            Err(error) => {
                list.push(Token::new(TokenKind::Invalid, text.len()..text.len()));
                break Some(error);
            }
        }
    };
    mark_subqueries(&mut list);
    Ok(Tokens { list, error, truncations: scanner.truncations, values: scanner.values })
}

/// Sets [`Token::opens_query`]. The meaning of the first parenthesis in `((SELECT …) …` depends on the token after the
/// inner query. Deciding it here in one pass saves the parser from backtracking.
fn mark_subqueries(tokens: &mut [Token]) {
    use Keyword as K;
    let mut open = Vec::new();
    for index in 0..tokens.len() - 1 {
        let next = tokens[index + 1].kind;
        match tokens[index].kind {
            TokenKind::Symbol('(') => {
                open.push(index);
                tokens[index].opens_query = match next {
                    TokenKind::Keyword(K::Select | K::Table | K::With) => true,
                    // VALUES can also be the name of a column or table.
                    TokenKind::Keyword(K::Values) => tokens[index + 2].kind == TokenKind::Symbol('('),
                    _ => false,
                };
            }
            TokenKind::Symbol(')') => {
                let Some(inner) = open.pop() else { continue };
                let continues_query = matches!(
                    next,
                    TokenKind::Symbol(')')
                        | TokenKind::Keyword(K::Union | K::Intersect | K::Except)
                        | TokenKind::Keyword(K::Order | K::Limit | K::Offset | K::Fetch | K::For)
                );
                if continues_query && tokens[inner].opens_query && open.last().is_some_and(|outer| outer + 1 == inner) {
                    tokens[inner - 1].opens_query = true;
                }
            }
            _ => {}
        }
    }
}

/// Converts an unquoted identifier to a name. Only ASCII letters change their case.
pub(super) fn fold_identifier(word: &str) -> Name {
    let word = truncate_identifier(word);
    if word.bytes().any(|byte| byte.is_ascii_uppercase()) {
        word.chars().map(|character| character.to_ascii_lowercase()).collect()
    } else {
        Name::new(word)
    }
}
