//! Splits the body of an endpoint or consumer into statements, and numbers its named parameters.
//!
//! Invariant: apart from the parameters, each statement keeps the text that was written.

use super::KeywordCategory;
use super::lexer::{self, TokenKind as T};
use super::tree::Position;
use atoll_model::{EndpointStatement, Error, ErrorKind, Result, unicode};
use std::collections::HashMap;

/// Returns the statements of a body, with `$n` in place of each `:name`. The statements are not parsed.
///
/// # Errors
/// 42601 for a lexical error or a numbered parameter.
pub fn split_body(body: &str) -> Result<Vec<EndpointStatement>> {
    let tokens = lexer::tokenize(body)?;
    if let Some(error) = tokens.error {
        return Err(error);
    }
    let mut statements = Vec::new();
    let mut current = StatementBuilder::default();
    let mut copied = 0;
    let mut brackets = 0_usize;
    let mut previous = T::Symbol(';');
    for (index, token) in tokens.list.iter().enumerate() {
        match token.kind {
            T::Parameter(_) => {
                let message = format!(
                    "parameters of a stored statement must have names such as :id, not \"{}\"",
                    &body[token.range()]
                );
                return Err(Error::new(ErrorKind::Syntax, message).position(Position(token.start).in_characters(body)));
            }
            // The colon in `a[1:n]` separates the bounds of a slice.
            T::Symbol(':') if brackets == 0 || !ends_value(previous) => {
                let name = tokens.list[index + 1];
                if matches!(name.kind, T::Word | T::Keyword(_)) && name.start == token.end {
                    current.sql.push_str(&body[copied..token.range().start]);
                    current.push_parameter(&body[name.range()]);
                    copied = name.range().end;
                }
            }
            T::Symbol(';') | T::End => {
                let StatementBuilder { mut sql, parameters, .. } = std::mem::take(&mut current);
                sql.push_str(&body[copied..token.range().start]);
                copied = token.range().end;
                if previous != T::Symbol(';') {
                    statements.push(EndpointStatement { sql: sql.trim().to_owned(), parameters });
                }
            }
            T::Symbol('[') => brackets += 1,
            T::Symbol(']') => brackets = brackets.saturating_sub(1),
            _ => {}
        }
        previous = token.kind;
    }
    Ok(statements)
}

fn ends_value(token: T) -> bool {
    match token {
        T::Keyword(keyword) => keyword.category() == KeywordCategory::Unreserved,
        _ => matches!(token, T::Word | T::QuotedIdentifier(_) | T::Integer(_) | T::Number | T::Symbol(')' | ']')),
    }
}

#[derive(Default)]
struct StatementBuilder<'a> {
    sql: String,
    parameters: Vec<String>,
    numbers: HashMap<&'a str, usize>,
}

impl<'a> StatementBuilder<'a> {
    fn push_parameter(&mut self, name: &'a str) {
        let number = *self.numbers.entry(name).or_insert_with(|| {
            self.parameters.push(name.to_owned());
            self.parameters.len()
        });
        // `LIMIT:n` must not become the name `LIMIT$1`.
        let space = if self.sql.ends_with(unicode::is_alphabetic) { " " } else { "" };
        self.sql.push_str(&format!("{space}${number}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(body: &str) -> Result<Vec<(String, String)>> {
        Ok(split_body(body)?.into_iter().map(|s| (s.sql, s.parameters.join(" "))).collect())
    }

    #[test]
    fn names_become_numbers() -> Result<()> {
        for (body, sql, names) in [
            ("SELECT :id, :userName, :id", "SELECT $1, $2, $1", "id userName"),
            ("SELECT ARRAY[CASE WHEN c THEN :x END]", "SELECT ARRAY[CASE WHEN c THEN $1 END]", "x"),
            ("SELECT a::text, ':id', \":id\" -- :id", "SELECT a::text, ':id', \":id\" -- :id", ""),
            ("SELECT :id::int", "SELECT $1::int", "id"),
            ("SELECT a[1:n], a[:n], ARRAY[:x, :y]", "SELECT a[1:n], a[$1], ARRAY[$2, $3]", "n x y"),
            ("SELECT é, :naïve", "SELECT é, $1", "naïve"),
        ] {
            assert_eq!(numbered(body)?, [(sql.to_owned(), names.to_owned())], "{body}");
        }
        let several = numbered("INSERT INTO t VALUES (:a, :b);\n SELECT ';', :b ;; ")?;
        let expected = [("INSERT INTO t VALUES ($1, $2)", "a b"), ("SELECT ';', $1", "b")];
        assert_eq!(several, expected.map(|(sql, names)| (sql.to_owned(), names.to_owned())));
        assert_eq!(
            numbered("SELECT $1").map_err(|e| (e.kind(), e.position_in_statement())).err(),
            Some((ErrorKind::Syntax, Some(8)))
        );
        assert!(numbered("SELECT 'x").is_err());
        Ok(())
    }
}
