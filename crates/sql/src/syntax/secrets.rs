//! Recognizes the texts that have credentials: a role's password, a connection string, or the options of a site or a
//! repository.
//!
//! The rules look at words and ignore the quoting. They therefore also apply to a text that does not parse, and to the
//! statements that a routine builds from strings.

use std::ops::Range;

/// The words after which a statement can have a URL or options with credentials.
const OWNERS_OF_OPTIONS: [&str; 4] = ["site", "repository", "backup", "restore"];

/// Returns true if a text has credentials, or at least mentions a password. Use it where omitting a text costs little.
pub fn may_contain_password(text: &str) -> bool {
    text.to_ascii_lowercase().contains("password") || has_secret(text)
}

/// Like [`may_contain_password`], but also true for the keys of encryption functions and the URLs of changefeeds. It is
/// cheap enough for every statement.
pub fn is_confidential(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let is_called = |name| after_each(&text, name).any(|rest| rest.trim_start().starts_with(['(', '_', '"']));
    // Every rule of `has_secret` needs one of these words, or `password`.
    let may_have_secret =
        || ["://", "secret", "option", "connection", "ldapbind"].iter().any(|word| text.contains(word));
    text.contains("passw")
        || ["crypt", "hmac"].into_iter().any(|name| text.contains(name) && is_called(name))
        || (may_have_secret() && (has_secret(&text) || has_word(&text, "changefeed")))
}

/// Returns true if any value in a text may be a credential.
pub(super) fn has_secret(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let has_any = |words: &[&str]| words.iter().any(|word| has_word(&text, word));
    let has_role_password = text.contains("password") && has_any(&["create", "alter"]);
    (has_role_password && has_any(&["role", "user", "group"]))
        || after_each(&text, "password").any(starts_with_value)
        || ["secret_key", "client_secret", "ldapbind"].iter().any(|word| text.contains(word))
        || (has_any(&["subscription"]) && text.contains("connection"))
        || (has_any(&OWNERS_OF_OPTIONS) && (text.contains("option") || text.contains("://")))
        || !passwords(&text).is_empty()
}

/// Returns true if an error must not quote a part of a text.
pub(super) fn is_unquotable(text: &str, part: Range<usize>) -> bool {
    let before = &text[..part.start];
    let token = &text[part];
    if token.contains(['\'', '"', '$', '\\']) {
        return may_contain_password(text);
    }
    // The value may lack its quotes, or may contain one that has ended it early.
    let previous = before.trim_end().rsplit(|character| !is_in_word(character)).next().unwrap_or_default();
    let previous = previous.to_ascii_lowercase();
    let is_value = before.ends_with('\'') || ["password", "_key", "_token"].iter().any(|end| previous.ends_with(end));
    has_secret(token) || (is_value && token.starts_with(is_in_word) && may_contain_password(text))
}

/// Returns the places of the passwords in the URLs and connection strings of a text, ordered by their start.
pub(super) fn passwords(text: &str) -> Vec<Range<usize>> {
    let text = text.to_ascii_lowercase();
    let ends_value = |character: char| character.is_whitespace() || matches!(character, '\'' | '"');
    let mut found = Vec::new();
    let mut offset = 0;
    for word in text.split_inclusive(ends_value) {
        if let Some(scheme_end) = word.find("://")
            && let Some(end) = word.rfind('@')
            && let Some(colon) = word.get(scheme_end + 3..end).and_then(|user| user.find(':'))
        {
            found.push(offset + scheme_end + 3 + colon + 1..offset + end);
        }
        offset += word.len();
    }
    let mut scanned = 0;
    for value in after_each(&text, "password").filter_map(|rest| rest.trim_start().strip_prefix('=')) {
        let value = value.trim_start().trim_start_matches('\'');
        let start = text.len() - value.len();
        if start >= scanned {
            let length = if text[..start].ends_with('\'') { value.find('\'') } else { value.find(ends_value) };
            scanned = start + length.unwrap_or(value.len());
            found.push(start..scanned);
        }
    }
    found.sort_by_key(|place| place.start);
    found
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns true if a text has a word that is neither part of a longer one nor of a path.
fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(start, _)| {
        let before = &text[..start];
        let follows_escape = before.ends_with("\\n") || before.ends_with("\\t");
        let continues = text[start + word.len()..].starts_with(|next| is_in_word(next) || next == ':');
        !continues && (follows_escape || !before.ends_with(is_in_word))
    })
}

/// Returns the rest of a text after each occurrence of a word.
fn after_each<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = &'a str> {
    text.match_indices(word).map(move |(start, _)| &text[start + word.len()..])
}

/// Returns true if a text starts with a space and a string, or a placeholder of `format`.
fn starts_with_value(text: &str) -> bool {
    text.starts_with(char::is_whitespace)
        && ["'", "\"", "$", "%", "e'", "u&"].iter().any(|start| text.trim_start().starts_with(start))
}
