//! Recognizers for the parts of tokens. Each takes text that starts with a candidate, and returns the text after it.
//!
//! Invariant: a recognizer takes the longest match, in one pass.

use crate::functions::string::ctype::{Class, Locale};
use unicode_normalization::char::is_combining_mark;

pub(super) fn is_alphanumeric(c: char) -> bool {
    Locale::Unicode.is(Class::Alnum, c)
}

/// Skips one or more characters that pass `test`.
fn run(text: &str, test: impl Fn(char) -> bool) -> Option<&str> {
    Some(text.trim_start_matches(test)).filter(|rest| rest.len() < text.len())
}

/// Returns the part of `text` before `rest`, which is a suffix of it.
pub(super) fn before<'a>(text: &'a str, rest: &str) -> &'a str {
    &text[..text.len() - rest.len()]
}

pub(super) fn digits(text: &str) -> Option<&str> {
    run(text, |c| c.is_ascii_digit())
}

pub(super) fn fraction(text: &str) -> Option<&str> {
    digits(text.strip_prefix('.')?)
}

pub(super) fn exponent(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(['e', 'E'])?;
    digits(rest.strip_prefix(['+', '-']).unwrap_or(rest))
}

/// Letters and digits, with their combining marks.
pub(super) fn word(text: &str) -> Option<&str> {
    Some(text.strip_prefix(is_alphanumeric)?.trim_start_matches(|c| is_alphanumeric(c) || is_combining_mark(c)))
}

/// A hyphen and a word that is not a number.
pub(super) fn hyphenated_part(text: &str) -> Option<&str> {
    let part = text.strip_prefix('-')?;
    word(part).filter(|rest| digits(part).map(str::len) != Some(rest.len()))
}

/// Skips ASCII labels with single separators. Also returns the text after the last label that can end a host name.
pub(super) fn labels(text: &str) -> (&str, Option<&str>) {
    let mut rest = text;
    let mut label = text;
    let mut after_domain = None;
    while let Some(next) = run(label, |c| c.is_ascii_alphanumeric()) {
        let name = before(label, next);
        if rest.starts_with('.') && name.len() >= 2 && name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            after_domain = Some(next);
        }
        rest = next;
        label = next.strip_prefix(['.', '-', '_']).unwrap_or_default();
    }
    (rest, after_domain.map(|rest| rest.strip_prefix(':').and_then(digits).unwrap_or(rest)))
}

/// The end of an email address, from the `@`.
pub(super) fn at_host(text: &str) -> Option<&str> {
    labels(text.strip_prefix('@')?).1
}

pub(super) fn url_path(text: &str) -> Option<&str> {
    run(text.strip_prefix('/')?, |c| c.is_ascii_graphic() && !"\"<>\\^`{|}".contains(c))
}

/// What a file name has read last.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PathState {
    Start,
    Name,
    DotInName,
    Slash,
    Tilde,
    LeadingDot,
    DotAfterSlash,
    Parent,
}

/// A file name. With [`PathState::Name`], this continues a word.
pub(super) fn path(text: &str, mut state: PathState) -> Option<&str> {
    use PathState::{DotAfterSlash, DotInName, LeadingDot, Name, Parent, Slash, Start, Tilde};
    let mut characters = text.chars();
    let mut longest = None;
    while let Some(c) = characters.next() {
        state = match (state, c) {
            (Start | Name | Tilde | LeadingDot | DotAfterSlash | Parent, '/') => Slash,
            (Start | Slash, '~') => Tilde,
            (Start, '.') => LeadingDot,
            (Name, '.') => DotInName,
            (Slash, '.') => DotAfterSlash,
            (LeadingDot | DotAfterSlash, '.') => Parent,
            (Name | DotInName | Slash | Tilde | DotAfterSlash, 'a'..='z' | 'A'..='Z' | '0'..='9' | '_')
            | (Name, '-') => Name,
            _ => break,
        };
        let rest = characters.as_str();
        if state == Name || (state == Parent && rest.chars().next().is_none_or(|c| c == '/' || c.is_whitespace())) {
            longest = Some(rest);
        }
    }
    longest
}

pub(super) fn xml_name(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(|c: char| c.is_ascii_alphabetic() || matches!(c, ':' | '_'))?;
    Some(rest.trim_start_matches(|c| is_alphanumeric(c) || matches!(c, ':' | '_' | '.' | '-')))
}

pub(super) fn entity(text: &str) -> Option<&str> {
    let body = text.strip_prefix('&')?;
    let hexadecimal = || run(body.strip_prefix('#')?.strip_prefix(['x', 'X'])?, |c| c.is_ascii_hexdigit());
    xml_name(body).or_else(|| digits(body.strip_prefix('#')?)).or_else(hexadecimal)?.strip_prefix(';')
}

/// An XML tag, declaration or comment.
pub(super) fn tag(text: &str) -> Option<&str> {
    let body = text.strip_prefix('<')?;
    if let Some(comment) = body.strip_prefix("!--") {
        return Some(comment.split_once("-->")?.1);
    }
    let attributes = ["!D", "!d", "?x"].into_iter().find_map(|start| body.strip_prefix(start)).or_else(|| {
        let rest = xml_name(body.strip_prefix('/').unwrap_or(body))?;
        (rest.starts_with("/>") || rest.starts_with(|c: char| c == '>' || c.is_whitespace())).then_some(rest)
    })?;
    let mut characters = attributes.chars();
    let mut quote = None;
    loop {
        match (quote, characters.next()?) {
            (Some(_), '\\') => _ = characters.next(),
            (Some(open), c) => quote = quote.filter(|_| c != open),
            (None, '>') => return Some(characters.as_str()),
            (None, c @ ('\'' | '"')) => quote = Some(c),
            (None, c) if c.is_ascii_alphanumeric() || c.is_whitespace() || "=-_#/:.&?%~".contains(c) => {}
            (None, _) => return None,
        }
    }
}
