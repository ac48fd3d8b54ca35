//! SIMILAR TO, whose patterns are translated into POSIX regular expressions.
//!
//! Invariant: the translation matches the whole string. Its only capturing group is the part between the two escaped
//! double quotes.

use super::like::invalid_escape_string;
use super::regexp::first_group;
use crate::functions::registry::{Registry, scalar_functions};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

/// The replacements of the two separators. The part before the group matches as little as possible, and the group as
/// much as possible.
const SEPARATORS: [&str; 2] = ["){1,1}?(", "){1,1}(?:"];

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "similar_to_escape_1" (pattern: &str) => translate(pattern, "\\")?;
        "similar_escape" | "similar_to_escape_2" (pattern: Option<&str>, escape: Option<&str>) =>
            pattern.map(|pattern| translate(pattern, escape.unwrap_or("\\"))).transpose()?;
        "substring(text,text,text)" (text: &str, pattern: &str, escape: &str) =>
            first_group(text, &translate(pattern, escape)?, call.environment)?;
    }
}

/// Tracks whether a position is inside a bracket expression, where wildcards are ordinary characters.
#[derive(Default)]
struct Brackets {
    /// The number of open brackets. `[[:alpha:]]` nests them.
    depth: usize,
    /// False at the start of the expression, also after `^`, where `]` is an ordinary character.
    has_member: bool,
    is_negated: bool,
}

impl Brackets {
    /// Records an unescaped character inside the brackets.
    fn advance(&mut self, c: char) {
        match c {
            '^' if !self.is_negated => {
                self.is_negated = true;
                return;
            }
            ']' if self.has_member => self.depth -= 1,
            '[' => self.depth += 1,
            _ => {}
        }
        self.has_member = true;
    }
}

fn translate(pattern: &str, escape: &str) -> Result<String> {
    if escape.chars().nth(1).is_some() {
        return Err(invalid_escape_string());
    }
    let mut out = String::from("^(?:");
    let mut separators = SEPARATORS.into_iter();
    let mut brackets = Brackets::default();
    let mut characters = pattern.chars();
    while let Some(c) = characters.next() {
        if escape.starts_with(c) {
            match characters.next() {
                Some('"') if brackets.depth == 0 => out.push_str(separators.next().ok_or_else(too_many_separators)?),
                Some(escaped) => {
                    out.extend(['\\', escaped]);
                    brackets.has_member = true;
                }
                None => {}
            }
        } else if brackets.depth > 0 {
            if c == '\\' {
                out.push('\\');
            }
            out.push(c);
            brackets.advance(c);
        } else {
            match c {
                '%' => out.push_str(".*"),
                '_' => out.push('.'),
                '(' => out.push_str("(?:"),
                '\\' | '.' | '^' | '$' => out.extend(['\\', c]),
                _ => out.push(c),
            }
            brackets = Brackets { depth: usize::from(c == '['), ..Brackets::default() };
        }
        check_value_size(out.len() + 2)?;
    }
    Ok(out + ")$")
}

fn too_many_separators() -> Error {
    Error::new(
        ErrorKind::InvalidUseOfEscape,
        "SQL regular expression may not contain more than two escape-double-quote separators",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::string::outcome;

    #[test]
    fn wildcards_are_translated_outside_brackets() {
        assert_eq!(outcome(translate(r"(a|_)%.\#%", "#")), r"^(?:(?:a|.).*\.\\\%)$");
        assert_eq!(outcome(translate("[^]_][[:alpha:]%]_", "")), "^(?:[^]_][[:alpha:]%].)$");
    }

    #[test]
    fn separators_delimit_the_group() {
        assert_eq!(outcome(translate("a#\"b#\"c", "#")), "^(?:a){1,1}?(b){1,1}(?:c)$");
        assert_eq!(outcome(translate("#\"#\"#\"", "#")), "2200C");
        assert_eq!(outcome(translate("a", "ab")), "22025");
    }
}
