//! Bracket expressions, such as `[^a-z[:digit:]]`.
//!
//! Invariant: ranges follow code point order, and every collating element is a single character.

use super::charset::{CharSet, Members};
use super::error::{PatternError, PatternResult};
use super::escape::{self, Cursor, Escape};
use super::{Flags, Syntax};
use crate::functions::string::ctype::Class;

/// The names that POSIX gives to ASCII characters. Each entry has a code and the names of consecutive characters from
/// that code on. A slash separates synonyms.
const CHARACTER_NAMES: [(u32, &str); 4] = [
    (
        0x00,
        "NUL SOH STX ETX EOT ENQ ACK BEL/alert BS/backspace HT/tab LF/newline VT/vertical-tab FF/form-feed \
         CR/carriage-return SO SI DLE DC1 DC2 DC3 DC4 NAK SYN ETB CAN EM SUB ESC IS4/FS IS3/GS IS2/RS IS1/US",
    ),
    (
        0x20,
        "space exclamation-mark quotation-mark number-sign dollar-sign percent-sign ampersand apostrophe \
         left-parenthesis right-parenthesis asterisk plus-sign comma hyphen/hyphen-minus period/full-stop \
         slash/solidus zero one two three four five six seven eight nine colon semicolon less-than-sign equals-sign \
         greater-than-sign question-mark commercial-at",
    ),
    (
        0x5B,
        "left-square-bracket backslash/reverse-solidus right-square-bracket circumflex/circumflex-accent \
         underscore/low-line grave-accent",
    ),
    (0x7B, "left-brace/left-curly-bracket vertical-line right-brace/right-curly-bracket tilde DEL"),
];

/// A token inside brackets.
#[derive(Clone, Copy)]
enum Item {
    Code(u32),
    /// `[.name.]`
    Collating(u32),
    /// `[=name=]`, which cannot be the end of a range.
    Equivalence(u32),
    Class {
        class: Class,
        negated: bool,
    },
    /// A hyphen that is neither first nor last.
    Dash,
}

/// Reads the bracket expression that follows a `[`.
pub(super) fn read(cursor: &mut Cursor<'_>, flags: Flags, capture_count: usize) -> PatternResult<CharSet> {
    let negated = cursor.eat("^");
    let mut items = Vec::new();
    while items.is_empty() || !cursor.eat("]") {
        items.push(match cursor.advance().ok_or(PatternError::Brackets)? {
            '-' if !items.is_empty() && cursor.peek() != Some(']') => Item::Dash,
            '[' if cursor.eat(".") => Item::Collating(character_named(read_name(cursor, ".]")?)?),
            '[' if cursor.eat("=") => Item::Equivalence(character_named(read_name(cursor, "=]")?)?),
            '[' if cursor.eat(":") => Item::Class { class: class_named(read_name(cursor, ":]")?)?, negated: false },
            '\\' if flags.syntax == Syntax::Advanced => match escape::read(cursor, capture_count)? {
                Escape::Code(code) => Item::Code(code),
                Escape::Class { class, negated } => Item::Class { class, negated },
                Escape::Assertion(_) | Escape::Reference(_) => return Err(PatternError::Escape),
            },
            c => Item::Code(u32::from(c)),
        });
    }
    Ok(CharSet::new(members(&items, flags)?, negated, flags))
}

fn members(mut items: &[Item], flags: Flags) -> PatternResult<Members> {
    let mut members = Members::default();
    while let [item, rest @ ..] = items {
        items = rest;
        match (*item, rest) {
            (Item::Code(first) | Item::Collating(first), [Item::Dash, end, after @ ..]) => {
                let last = match *end {
                    Item::Code(last) | Item::Collating(last) => Some(last),
                    Item::Dash => Some(u32::from('-')),
                    Item::Equivalence(_) | Item::Class { .. } => None,
                };
                members.add_range(first, last.filter(|&last| first <= last).ok_or(PatternError::Range)?);
                items = after;
            }
            (Item::Code(code) | Item::Equivalence(code), _) => members.add_code(code, flags),
            (Item::Collating(code), _) => members.add_range(code, code),
            (Item::Class { class, negated }, _) => members.add_class(class, negated, flags),
            (Item::Dash, _) => return Err(PatternError::Range),
        }
    }
    Ok(members)
}

fn read_name<'a>(cursor: &mut Cursor<'a>, end: &str) -> PatternResult<&'a str> {
    // At least the closing bracket of the whole expression must follow.
    let (name, rest) =
        cursor.rest.split_once(end).filter(|(_, rest)| !rest.is_empty()).ok_or(PatternError::Brackets)?;
    cursor.rest = rest;
    Ok(name)
}

fn character_named(name: &str) -> PatternResult<u32> {
    let mut characters = name.chars();
    if let (Some(c), None) = (characters.next(), characters.next()) {
        return Ok(u32::from(c));
    }
    let mut entries = CHARACTER_NAMES.into_iter().flat_map(|(first, names)| names.split(' ').zip(first..));
    let entry = entries.find(|(synonyms, _)| synonyms.split('/').any(|synonym| synonym == name));
    entry.map(|(_, code)| code).ok_or(PatternError::CollatingElement)
}

fn class_named(name: &str) -> PatternResult<Class> {
    Ok(match name {
        "alnum" => Class::Alnum,
        "alpha" => Class::Alpha,
        "ascii" => Class::Ascii,
        "blank" => Class::Blank,
        "cntrl" => Class::Cntrl,
        "digit" => Class::Digit,
        "graph" => Class::Graph,
        "lower" => Class::Lower,
        "print" => Class::Print,
        "punct" => Class::Punct,
        "space" => Class::Space,
        "upper" => Class::Upper,
        "word" => Class::Word,
        "xdigit" => Class::Xdigit,
        _ => return Err(PatternError::Class),
    })
}
