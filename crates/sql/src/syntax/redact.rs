//! Removes the credentials from the statements and errors that are shown or logged.
//!
//! Invariant: the result for a text with a [secret](super::secrets) has none of its strings and comments, because any of
//! them can become a password, as in `EXECUTE format('ALTER ROLE ann PASSWORD %L', 'secret')`.

use super::lexer::{self, Token, TokenKind as T};
use super::secrets::{has_secret, passwords};
use atoll_model::Error;
use std::borrow::Cow;
use std::sync::Arc;

const HIDDEN_VALUE: &str = "'…'";
const ELLIPSIS: &str = "…";

/// The length at which a [`RedactedText`] is cut, which bounds the cost of showing it.
const MAX_EXAMINED_BYTES: usize = 256 << 10;

/// The text of a statement, which others can read only without its credentials. They are removed when it is read, so
/// storing it costs nothing.
#[derive(Clone, Default)]
pub struct RedactedText(Arc<str>);

impl RedactedText {
    /// Wraps a statement.
    pub fn new(text: Arc<str>) -> Self {
        RedactedText(text)
    }

    /// Returns the start of the text without its credentials.
    pub fn shown(&self) -> Cow<'_, str> {
        redact(&self.0[..self.0.floor_char_boundary(MAX_EXAMINED_BYTES)])
    }

    /// Returns the text as it was written. Only the session that has sent it may see this.
    pub fn for_its_author(&self) -> Arc<str> {
        self.0.clone()
    }
}

/// Replaces all values of a statement that may have credentials with `'…'`. The text need not be valid SQL.
pub fn redact(text: &str) -> Cow<'_, str> {
    if has_secret(text) { Cow::Owned(hide_values(text, true)) } else { Cow::Borrowed(text) }
}

/// Like [`redact`], for a text that the caller knows or suspects to have a secret.
pub fn without_values(text: &str) -> String {
    hide_values(text, true)
}

/// Returns the first two words of any text in upper case, as far as they are keywords.
pub fn leading_keywords(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(MAX_EXAMINED_BYTES)];
    let Ok(tokens) = lexer::tokenize(start) else { return String::new() };
    let keywords = tokens.list.iter().take(2).take_while(|token| matches!(token.kind, T::Keyword(_)));
    keywords.map(|token| start[token.range()].to_ascii_uppercase()).collect::<Vec<_>>().join(" ")
}

/// Removes the passwords of URLs and connection strings from an error, if its statement has credentials.
pub fn redact_error(error: Error, statement: &str) -> Error {
    if has_secret(statement) { error.map_texts(hide_passwords) } else { error }
}

fn hide_passwords(text: &str) -> String {
    let mut result = String::new();
    let mut end = 0;
    // Hints explain the form of a URL with this placeholder.
    for password in passwords(text).into_iter().filter(|place| &text[place.clone()] != "password") {
        if password.start >= end {
            result.push_str(&text[end..password.start]);
            result.push_str(ELLIPSIS);
        }
        end = end.max(password.end);
    }
    result + &text[end..]
}

/// With `shows_code`, the body of DO or of a routine keeps everything but its own values.
fn hide_values(text: &str, shows_code: bool) -> String {
    let Ok(tokens) = lexer::tokenize(text) else { return ELLIPSIS.to_owned() };
    // After a stray quote, the words of a password would pass for SQL.
    let has_stray_quote = tokens.error.is_some() || tokens.list.windows(2).any(is_string_joined_to_word);
    let tokens = tokens.list;
    let is_word = |index: Option<usize>, word: &str| {
        index.is_some_and(|index| text[tokens[index].range()].eq_ignore_ascii_case(word))
    };
    let mut result = String::new();
    let mut is_in_options = false;
    for (index, token) in tokens.iter().enumerate() {
        let previous = index.checked_sub(1);
        let gap = &text[previous.map_or(0, |previous| tokens[previous].range().end)..token.range().start];
        result.push_str(if gap.trim().is_empty() { gap } else { " " });
        let written = &text[token.range()];
        let is_code = is_word(previous, "do") || is_word(previous, "as") || is_word(index.checked_sub(2), "language");
        // The lenient grammar also takes a name as a password or as the value of an option.
        let ends_option =
            is_in_options && tokens.get(index + 1).is_some_and(|next| matches!(next.kind, T::Symbol(',' | ')')));
        let is_value = ends_option || is_word(previous, "password");
        match token.kind {
            T::Invalid => return result + ELLIPSIS,
            T::String(_) if has_stray_quote => return result + ELLIPSIS,
            T::String(_)
                if shows_code
                    && is_code
                    && let Some((quote, body)) = split_dollar_string(written) =>
            {
                result.extend([quote, hide_values(body, false).as_str(), quote]);
            }
            T::String(_) => result.push_str(HIDDEN_VALUE),
            T::Word | T::QuotedIdentifier(_) | T::Integer(_) | T::Number
                if is_value || !passwords(written).is_empty() =>
            {
                result.push_str(HIDDEN_VALUE);
            }
            _ => result.push_str(written),
        }
        is_in_options = written.eq_ignore_ascii_case("options") || (is_in_options && written != ")");
    }
    result
}

fn is_string_joined_to_word(pair: &[Token]) -> bool {
    matches!(pair[0].kind, T::String(_))
        && matches!(pair[1].kind, T::Word | T::Keyword(_) | T::Integer(_) | T::Number)
        && pair[0].end == pair[1].start
}

/// Splits `$tag$body$tag$` into its quote and its body.
fn split_dollar_string(written: &str) -> Option<(&str, &str)> {
    let (quote, rest) = written.split_at(written.strip_prefix('$')?.find('$')? + 2);
    Some((quote, rest.strip_suffix(quote)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hides_the_values_of_statements_with_credentials() {
        for (text, expected) in [
            ("CREATE ROLE a LOGIN PASSWORD 'it''s' /* 'x' */ INHERIT", "CREATE ROLE a LOGIN PASSWORD '…' INHERIT"),
            ("alter user a password $p$x$p$", "alter user a password '…'"),
            ("ALTER ROLE a PASSWORD/**/E'\\x41'", "ALTER ROLE a PASSWORD '…'"),
            ("ALTER ROLE a PASSWORD \"x\"", "ALTER ROLE a PASSWORD '…'"),
            ("ALTER ROLE a PASSWORD 'it's mine'", "ALTER ROLE a PASSWORD …"),
            ("ALTER SITE s OPTIONS (SET url \"x\", key y)", "ALTER SITE s OPTIONS (SET url '…', key '…')"),
            ("BACKUP TO 'https://h/b?token=x'", "BACKUP TO '…'"),
            ("ALTER SUBSCRIPTION s CONNECTION 'host=h'", "ALTER SUBSCRIPTION s CONNECTION '…'"),
            ("SELECT f('postgres://a:x@h'), 1", "SELECT f('…'), 1"),
            ("ALTER CLUSTER SET host_rules = $$ldap ldapbindpasswd=x$$", "ALTER CLUSTER SET host_rules = '…'"),
            ("SELECT f('host=h password=x')", "SELECT f('…')"),
            (
                "DO $a$ DECLARE p text := $$x$$; BEGIN EXECUTE format('ALTER ROLE a PASSWORD %L', p); END $a$",
                "DO $a$ DECLARE p text := '…'; BEGIN EXECUTE format('…', p); END $a$",
            ),
            ("DO 'BEGIN ALTER ROLE a PASSWORD ''x''; END'", "DO '…'"),
        ] {
            assert_eq!(redact(text), expected);
        }
    }

    #[test]
    fn keeps_other_statements() {
        for text in [
            "SELECT \"user\".\"password\", 'password' FROM \"user\" WHERE name = 'ann' -- login",
            "SELECT options FROM website WHERE url = 'https://example.com:8080/a'",
            "COPY t FROM 'site://media/a.csv'",
        ] {
            assert_eq!(redact(text), text);
        }
    }

    #[test]
    fn hides_the_passwords_that_an_error_quotes() {
        assert_eq!(
            hide_passwords("\"redis://:a@b@h/0\" or \"host=h Password = 'c d' port=1\" or \"x://u:password=e@h\""),
            "\"redis://:…@h/0\" or \"host=h Password = '…' port=1\" or \"x://u:…\""
        );
    }

    proptest! {
        #[test]
        fn accepts_any_text(text in "(password|alter role |do |options|://|[$'\"=:@() éa])*") {
            prop_assert!(hide_passwords(&redact(&text)).len() <= 20 * text.len());
        }
    }
}
