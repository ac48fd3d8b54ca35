//! Sets of characters, as written with brackets, class escapes and `.`.
//!
//! Invariant: classes and case variants are tested on demand, so a set's size is proportional to its source text.

use super::Flags;
use crate::functions::string::ctype::{Class, Locale};
use std::sync::LazyLock;

/// No character above this one has a case mapping.
const LAST_CASED: char = '\u{1E943}';

/// Pairs of a character and another character that maps to it, sorted.
static CASE_SOURCES: LazyLock<Vec<(char, char)>> = LazyLock::new(|| {
    let mappings = ('A'..=LAST_CASED).flat_map(|c| [(Locale::Unicode.lower(c), c), (Locale::Unicode.upper(c), c)]);
    let mut pairs: Vec<(char, char)> = mappings.filter(|(variant, source)| variant != source).collect();
    pairs.sort_unstable();
    pairs
});

/// Returns the two code points that an ordinary character in a pattern matches.
pub(super) fn variants(code: u32, flags: Flags) -> (u32, u32) {
    match char::from_u32(code) {
        Some(c) if flags.ignore_case => (u32::from(flags.locale.lower(c)), u32::from(flags.locale.upper(c))),
        _ => (code, code),
    }
}

/// The members of a set as they are written.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// Code points, including their case variants.
    codes: Vec<u32>,
    /// Inclusive ranges, without their case variants.
    ranges: Vec<(u32, u32)>,
    /// Classes, each with a flag that is true for its complement.
    classes: Vec<(Class, bool)>,
}

impl Members {
    pub(super) fn add_code(&mut self, code: u32, flags: Flags) {
        let (lower, upper) = variants(code, flags);
        self.codes.extend([lower, upper]);
    }

    pub(super) fn add_range(&mut self, first: u32, last: u32) {
        self.ranges.push((first, last));
    }

    pub(super) fn add_class(&mut self, class: Class, negated: bool, flags: Flags) {
        let class =
            if flags.ignore_case && matches!(class, Class::Lower | Class::Upper) { Class::Alpha } else { class };
        if !self.classes.contains(&(class, negated)) {
            self.classes.push((class, negated));
        }
    }

    /// Sorts the members for binary search. A range is extended to the end of any earlier range that encloses it.
    fn sort(&mut self) {
        self.codes.sort_unstable();
        self.ranges.sort_unstable();
        let mut end = 0;
        for (_, last) in &mut self.ranges {
            end = (*last).max(end);
            *last = end;
        }
    }

    fn is_in_range(&self, c: char) -> bool {
        let code = u32::from(c);
        let preceding = &self.ranges[..self.ranges.partition_point(|&(first, _)| first <= code)];
        preceding.last().is_some_and(|&(_, last)| code <= last)
    }

    /// Returns true if `c` is the lowercase or uppercase form of a character in one of the ranges.
    fn is_variant_of_range(&self, c: char, locale: Locale) -> bool {
        let pairs = &CASE_SOURCES[CASE_SOURCES.partition_point(|&(variant, _)| variant < c)..];
        let mut sources = pairs.iter().take_while(|pair| pair.0 == c).map(|pair| pair.1);
        sources.any(|source| self.is_in_range(source) && (locale.lower(source) == c || locale.upper(source) == c))
    }

    fn contains(&self, c: char, flags: Flags) -> bool {
        self.codes.binary_search(&u32::from(c)).is_ok()
            || self.is_in_range(c)
            || self.classes.iter().any(|&(class, negated)| flags.locale.is(class, c) != negated)
            || (flags.ignore_case && !self.ranges.is_empty() && self.is_variant_of_range(c, flags.locale))
    }
}

/// A set of characters.
#[derive(Debug)]
pub(super) struct CharSet {
    /// One bit for each ASCII character in the set.
    ascii: u128,
    members: Members,
    negated: bool,
    flags: Flags,
}

impl CharSet {
    /// Returns the set of the members, or its complement.
    pub(super) fn new(mut members: Members, negated: bool, flags: Flags) -> CharSet {
        if negated && flags.dot_excludes_newline {
            members.add_code(u32::from('\n'), flags);
        }
        members.sort();
        let bytes = (0..0x80_u8).filter(|&byte| members.contains(char::from(byte), flags) != negated);
        let ascii = bytes.fold(0_u128, |bits, byte| bits | (1_u128 << byte));
        CharSet { ascii, members, negated, flags }
    }

    pub(super) fn contains(&self, c: char) -> bool {
        if c.is_ascii() {
            (self.ascii >> u32::from(c)) & 1 == 1
        } else {
            self.members.contains(c, self.flags) != self.negated
        }
    }
}
