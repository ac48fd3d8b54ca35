//! Finds the fields of `OLD` and `NEW` that a trigger uses.
//!
//! Invariant: a text that could reach another field in any way has no result.

use super::lexer::{self, Token, TokenKind as T};
use super::tree::Name;

/// Returns the names that follow `OLD.` or `NEW.` in a PL/pgSQL block or a trigger's condition. Returns `None` if the
/// text uses these rows in another way than by returning them, or may return another row.
pub fn trigger_fields(text: &str) -> Option<Vec<Name>> {
    let tokens = lexer::tokenize(text).ok().filter(|tokens| tokens.error.is_none())?;
    let name = |token: &Token| match token.kind {
        T::Keyword(_) | T::Word => Some(lexer::fold_identifier(&text[token.range()])),
        T::QuotedIdentifier(index) => Some(tokens.value(index)),
        _ => None,
    };
    let mut fields = Vec::new();
    let mut rest = tokens.list.iter();
    while let Some(token) = rest.next() {
        match name(token).as_deref() {
            Some("old" | "new") => {
                rest.next().filter(|next| next.kind == T::Symbol('.'))?;
                fields.push(name(rest.next()?)?);
            }
            Some("return") => {
                let result = rest.next()?;
                let is_null = text[result.range()].eq_ignore_ascii_case("null");
                let is_row = matches!(name(result).as_deref(), Some("old" | "new"));
                rest.next().filter(|next| (is_null || is_row) && next.kind == T::Symbol(';'))?;
            }
            _ => {}
        }
    }
    Some(fields)
}

/// Returns true if a PL/pgSQL block has `OLD.xmin` or `NEW.xmin`.
pub fn reads_row_version(text: &str) -> bool {
    if !text.to_ascii_lowercase().contains("xmin") {
        return false;
    }
    let Ok(tokens) = lexer::tokenize(text) else { return false };
    let is_named = |token: &Token, names: &[&str]| {
        names.iter().any(|name| text[token.range()].trim_matches('"').eq_ignore_ascii_case(name))
    };
    tokens
        .list
        .windows(3)
        .any(|own| own[1].kind == T::Symbol('.') && is_named(&own[0], &["old", "new"]) && is_named(&own[2], &["xmin"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_fields_unless_a_whole_row_is_used() {
        let block = r#"BEGIN NEW.at := old."By"; /* new */ IF 'old' > '' THEN RETURN NULL; END IF; RETURN NEW; END"#;
        assert_eq!(trigger_fields(block), Some(vec![Name::new("at"), Name::new("By")]));
        for text in ["to_json(NEW)", "old.* <> new.*", "row ALIAS FOR \"new\";", "RETURN own;", "RETURN new.a;", "'"] {
            assert_eq!(trigger_fields(text), None, "{text}");
        }
    }
}
