//! The text search parser, which splits a document into the tokens of PostgreSQL's parser `default`.
//!
//! Invariant: a compound token is followed by its parts. The other tokens add up to the document.

use super::recognize::{self, PathState, before};
use crate::functions::Environment;
use crate::functions::pattern::interrupt::InterruptTimer;
use atoll_model::{Result, effort};

macro_rules! kinds {
    ($($kind:ident $alias:literal $description:literal,)*) => {
        /// The type of a token.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(super) enum Kind { $($kind),* }

        pub(super) const ALL_KINDS: &[Kind] = &[$(Kind::$kind),*];

        /// The alias and the description of each [`Kind`].
        pub(super) const KINDS: &[(&str, &str)] = &[$(($alias, $description)),*];
    };
}

kinds! {
    AsciiWord "asciiword" "Word, all ASCII",
    Word "word" "Word, all letters",
    NumberWord "numword" "Word, letters and digits",
    Email "email" "Email address",
    Url "url" "URL",
    Host "host" "Host",
    Scientific "sfloat" "Scientific notation",
    Version "version" "Version number",
    NumberPart "hword_numpart" "Hyphenated word part, letters and digits",
    Part "hword_part" "Hyphenated word part, all letters",
    AsciiPart "hword_asciipart" "Hyphenated word part, all ASCII",
    Blank "blank" "Space symbols",
    Tag "tag" "XML tag",
    Protocol "protocol" "Protocol head",
    NumberCompound "numhword" "Hyphenated word, letters and digits",
    AsciiCompound "asciihword" "Hyphenated word, all ASCII",
    Compound "hword" "Hyphenated word, all letters",
    UrlPath "url_path" "URL path",
    File "file" "File or path name",
    Decimal "float" "Decimal notation",
    Signed "int" "Signed integer",
    Unsigned "uint" "Unsigned integer",
    Entity "entity" "XML entity",
}

impl Kind {
    pub(super) fn is_compound(self) -> bool {
        matches!(self, Kind::Url | Kind::NumberCompound | Kind::AsciiCompound | Kind::Compound)
    }

    /// Chooses among the kinds for text with digits, for ASCII text and for other text.
    fn of(text: &str, [with_digits, ascii, other]: [Kind; 3]) -> Kind {
        match (text.bytes().any(|byte| byte.is_ascii_digit()), text.is_ascii()) {
            (true, _) => with_digits,
            (false, true) => ascii,
            (false, false) => other,
        }
    }
}

/// Calls `visit` for each token.
pub(super) fn split<'a>(
    mut text: &'a str,
    environment: &dyn Environment,
    visit: &mut dyn FnMut(Kind, &'a str) -> Result<()>,
) -> Result<()> {
    // Parsing and stemming take about one step for each byte.
    effort::add_steps(text.len() as u64);
    let mut timer = InterruptTimer::new(environment);
    let mut is_in_script = false;
    while !text.is_empty() {
        // A recognizer that fails may have read all the remaining text, though it rarely does.
        timer.tick(1 + text.len() / 256)?;
        let found = if is_in_script { recognize::tag(text).map(|rest| (Kind::Tag, rest)) } else { first_token(text) };
        let (kind, rest) = found.unwrap_or_else(|| (Kind::Blank, after_blank(text, is_in_script)));
        let token = before(text, rest);
        visit(kind, token)?;
        text = rest;
        match kind {
            Kind::Tag => is_in_script = opens_script(token).unwrap_or(is_in_script),
            Kind::Url => {
                let (host, path) = token.split_at(token.find('/').unwrap_or(0));
                visit(Kind::Host, host)?;
                visit(Kind::UrlPath, path)?;
            }
            _ if kind.is_compound() => {
                for (index, part) in token.split('-').enumerate() {
                    if index > 0 {
                        visit(Kind::Blank, "-")?;
                    }
                    visit(Kind::of(part, [Kind::NumberPart, Kind::AsciiPart, Kind::Part]), part)?;
                }
                // A further hyphen is not the sign of a number.
                if let Some(number) = rest.strip_prefix('-').filter(|number| recognize::digits(number).is_some()) {
                    visit(Kind::Blank, "-")?;
                    text = number;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// For the tags of `script` and `style`, whose content is blank, returns whether the tag opens the element.
fn opens_script(tag: &str) -> Option<bool> {
    let body = tag.trim_start_matches(['<', '/']);
    let rest = recognize::xml_name(body).filter(|rest| *rest != "/>")?;
    let is_script = ["script", "style"].iter().any(|name| name.eq_ignore_ascii_case(before(body, rest)));
    is_script.then_some(!tag.starts_with("</"))
}

fn after_blank(text: &str, is_in_script: bool) -> &str {
    let starts_token = |c: char| matches!(c, '-' | '+' | '&' | '/') || recognize::is_alphanumeric(c);
    let rest = text.strip_prefix(|_: char| true).unwrap_or_default();
    rest.trim_start_matches(|c: char| c != '<' && (is_in_script || !starts_token(c)))
}

/// Returns the kind of the first token and the text after it, unless that token is blank.
fn first_token(text: &str) -> Option<(Kind, &str)> {
    match text.chars().next()? {
        '<' => Some((Kind::Tag, recognize::tag(text)?)),
        '&' => Some((Kind::Entity, recognize::entity(text)?)),
        '~' | '/' | '.' => Some((Kind::File, recognize::path(text, PathState::Start)?)),
        '-' | '+' => {
            let rest = recognize::digits(&text[1..])?;
            Some(number(rest).unwrap_or((Kind::Signed, rest))).filter(|(kind, _)| *kind != Kind::Version)
        }
        _ => match recognize::digits(text) {
            Some(rest) if recognize::exponent(rest).is_some() => number(rest),
            rest => address(text).or_else(|| number(rest?)).or_else(|| word(text)),
        },
    }
}

/// Recognizes what follows the first digits of a number that is not an integer.
fn number(mut rest: &str) -> Option<(Kind, &str)> {
    let mut fractions = 0_usize;
    while let Some(next) = recognize::fraction(rest) {
        (rest, fractions) = (next, fractions + 1);
    }
    match (fractions, recognize::exponent(rest)) {
        (0 | 1, Some(rest)) => Some((Kind::Scientific, rest)),
        (0, None) => None,
        (1, None) => Some((Kind::Decimal, rest)),
        _ => Some((Kind::Version, rest)),
    }
}

/// Recognizes an email address, a URL or a host name.
fn address(text: &str) -> Option<(Kind, &str)> {
    let (after_labels, after_host) = recognize::labels(text);
    if let Some(rest) = recognize::at_host(after_labels).filter(|_| after_labels.len() < text.len()) {
        return Some((Kind::Email, rest));
    }
    let rest = after_host?;
    Some(recognize::url_path(rest).map_or((Kind::Host, rest), |rest| (Kind::Url, rest)))
}

/// Recognizes the remaining tokens that start with a letter or digit.
fn word(text: &str) -> Option<(Kind, &str)> {
    let rest = recognize::word(text)?;
    let kind = match before(text, rest) {
        word if word.bytes().all(|byte| byte.is_ascii_digit()) => Kind::Unsigned,
        word => Kind::of(word, [Kind::NumberWord, Kind::AsciiWord, Kind::Word]),
    };
    let longer = match (kind, rest.chars().next()) {
        (Kind::AsciiWord, Some(':')) => rest.strip_prefix("://").map(|rest| (Kind::Protocol, rest)),
        (Kind::NumberWord, Some('@')) => recognize::at_host(rest).map(|rest| (Kind::Email, rest)),
        (Kind::AsciiWord | Kind::NumberWord, Some('.' | '/')) | (Kind::Unsigned, Some('/')) => {
            recognize::path(rest, PathState::Name).map(|rest| (Kind::File, rest))
        }
        (Kind::Unsigned, _) => None,
        _ => {
            let ends = std::iter::successors(recognize::hyphenated_part(rest), |rest| recognize::hyphenated_part(rest));
            let kinds = [Kind::NumberCompound, Kind::AsciiCompound, Kind::Compound];
            ends.last().map(|rest| (Kind::of(before(text, rest), kinds), rest))
        }
    };
    longer.or(Some((kind, rest)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::pattern::testing::Session;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn tokens_add_up_to_the_document(text in "([-+.:/@_~&#;<>'\\\\ 1eé]|ab|\\.com|</?style>|<!--){0,30}") {
            let mut joined = String::new();
            let result = split(&text, &Session::default(), &mut |kind, token| {
                joined.push_str(if kind.is_compound() { "" } else { token });
                Ok(())
            });
            prop_assert!(result.is_ok());
            prop_assert_eq!(joined, text);
        }
    }
}
