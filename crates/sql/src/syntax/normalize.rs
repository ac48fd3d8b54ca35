//! Removes the constants from a statement's text, for statistics.
//!
//! Invariant: the result has no number, string or comment of the text. It is for display, and need not be valid SQL.

use super::Keyword as K;
use super::lexer::{self, TokenKind as T};

/// Replaces each constant with a parameter, numbered after those that the statement already has. Whitespace and
/// comments between tokens become one space. Returns `None` if the text has a lexical error.
pub fn normalize(text: &str) -> Option<String> {
    let tokens = lexer::tokenize(text).ok().filter(|tokens| tokens.error.is_none())?.list;
    let parameters = tokens.iter().filter_map(|token| match token.kind {
        T::Parameter(number) => Some(u64::from(number)),
        _ => None,
    });
    let mut highest = parameters.max().unwrap_or(0);
    let mut normalized = String::with_capacity(text.len());
    for (index, token) in tokens.iter().enumerate().take_while(|(_, token)| token.kind != T::End) {
        if index > 0 && tokens[index - 1].end < token.start {
            normalized.push(' ');
        }
        let is_constant = match token.kind {
            T::Integer(_) | T::Number | T::String(_) | T::Bits(_) => true,
            // In `IS [NOT] TRUE`, the word is part of the operator.
            T::Keyword(K::True | K::False) => {
                index > 0 && !matches!(tokens[index - 1].kind, T::Keyword(K::Is | K::Not))
            }
            _ => false,
        };
        if is_constant {
            highest += 1;
            normalized.push('$');
            normalized.push_str(&highest.to_string());
        } else {
            normalized.push_str(&text[token.range()]);
        }
    }
    Some(normalized)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_constants_and_comments() {
        let text = "SELECT 1.5, $$a$$ /* b */\n FROM t WHERE c = $2 AND d IS NOT TRUE AND e = false -- f";
        assert_eq!(normalize(text).as_deref(), Some("SELECT $3, $4 FROM t WHERE c = $2 AND d IS NOT TRUE AND e = $5"));
    }
}
