//! Reads the names that functions receive as text, such as the argument of `to_regclass`.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::QualifiedName;
use atoll_sql::syntax::{MAX_NAME_BYTES, build};

pub(super) fn simple_name(text: &str) -> Result<String> {
    match identifier(text) {
        Some((name, "")) => Ok(name),
        _ => Err(invalid_name()),
    }
}

/// Reads `[[database.]schema.]name`.
pub(super) fn qualified_name(text: &str) -> Result<QualifiedName> {
    let (mut name, mut rest) = identifier(text).ok_or_else(invalid_name)?;
    let mut qualifiers = vec![];
    while !rest.is_empty() {
        if qualifiers.len() == 2 {
            let message = format!("improper qualified name (too many dotted names): {text}");
            return Err(Error::new(ErrorKind::Syntax, message));
        }
        qualifiers.push(name.into());
        (name, rest) = rest.strip_prefix('.').and_then(identifier).ok_or_else(invalid_name)?;
    }
    Ok(QualifiedName { qualifiers, ..build::name(&name) })
}

/// Splits `name(type, …)` into the name and the types.
pub(super) fn signature(text: &str) -> Result<(&str, Vec<&str>)> {
    let expected = |side| Error::new(ErrorKind::InvalidText, format!("expected a {side} parenthesis"));
    let mut is_quoted = false;
    let mut depth = 0_usize;
    let (name, list) = text
        .split_once(|c: char| {
            is_quoted ^= c == '"';
            c == '(' && !is_quoted
        })
        .ok_or_else(|| expected("left"))?;
    let list = list.trim_end().strip_suffix(')').ok_or_else(|| expected("right"))?.trim();
    let types = list.split_terminator(|c: char| {
        is_quoted ^= c == '"';
        if !is_quoted {
            depth = (depth + usize::from(c == '(')).saturating_sub(usize::from(c == ')'));
        }
        c == ',' && depth == 0 && !is_quoted
    });
    Ok((name, types.collect()))
}

/// Reads an identifier, and returns it with the rest of the text. Unlike in a statement, a keyword or a special
/// character needs no quotes.
fn identifier(text: &str) -> Option<(String, &str)> {
    let mut rest = text.trim_ascii_start();
    let mut name = String::new();
    if !rest.starts_with('"') {
        let (word, after) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
        (name, rest) = (word.trim_ascii_end().to_ascii_lowercase(), after);
    }
    while let Some(quoted) = rest.strip_prefix('"') {
        let (part, after) = quoted.split_once('"')?;
        name.push_str(part);
        name.extend(after.starts_with('"').then_some('"'));
        rest = after;
    }
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    (!name.is_empty()).then_some((name, rest.trim_ascii_start()))
}

fn invalid_name() -> Error {
    Error::new(ErrorKind::InvalidName, "invalid name syntax")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_folded_and_unquoted() {
        let read = |text| qualified_name(text).map(|name| name.to_string()).map_err(|error| error.kind().sqlstate());
        assert_eq!(read(" Order "), Ok("\"order\"".into()));
        assert_eq!(read(r#"atoll.PUBLIC . "A.""b""#), Ok(r#"atoll.public."A.""b""#.into()));
        for (text, state) in [("", "42602"), ("\"a", "42602"), ("a.", "42602"), ("a.b.c.d", "42601")] {
            assert_eq!(read(text), Err(state), "{text}");
        }
    }

    #[test]
    fn signatures_are_split_outside_quotes_and_modifiers() -> Result<()> {
        assert_eq!(signature(r#""f("(numeric(1,2),"a,b") "#)?, (r#""f(""#, vec!["numeric(1,2)", r#""a,b""#]));
        assert_eq!(signature("f( )")?, ("f", vec![]));
        assert!(signature("f").is_err() && signature("f(int").is_err());
        Ok(())
    }
}
