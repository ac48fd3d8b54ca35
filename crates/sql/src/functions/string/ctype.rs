//! Character classes and case mapping, as glibc defines them for the locales `C.UTF-8` and `C`.
//!
//! Invariants:
//! - Case mapping turns one character into one character and ignores its context.
//! - The class `Alnum` never changes, because it delimits the words whose trigrams an index stores.
//!   Test: `stored_terms_do_not_change`.

use atoll_model::unicode;
use unicode_normalization::char::is_public_assigned;

/// The rules for characters outside ASCII.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Locale {
    /// `C.UTF-8`, the database's locale, which follows Unicode.
    #[default]
    Unicode,
    /// `C`, the locale of the type `name`, in which only ASCII characters are letters.
    Ascii,
}

/// A POSIX character class, or one of PostgreSQL's additions `ascii` and `word`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    Alnum,
    Alpha,
    Ascii,
    Blank,
    Cntrl,
    Digit,
    Graph,
    Lower,
    Print,
    Punct,
    Space,
    Upper,
    Word,
    Xdigit,
}

/// The first code point of each run of ten decimal digits outside ASCII, in ascending order.
const DIGIT_ZEROS: &[u32] = &[
    0x660, 0x6F0, 0x7C0, 0x966, 0x9E6, 0xA66, 0xAE6, 0xB66, 0xBE6, 0xC66, 0xCE6, 0xD66, 0xDE6, 0xE50, 0xED0, 0xF20,
    0x1040, 0x1090, 0x17E0, 0x1810, 0x1946, 0x19D0, 0x1A80, 0x1A90, 0x1B50, 0x1BB0, 0x1C40, 0x1C50, 0xA620, 0xA8D0,
    0xA900, 0xA9D0, 0xA9F0, 0xAA50, 0xABF0, 0xFF10, 0x104A0, 0x10D30, 0x11066, 0x110F0, 0x11136, 0x111D0, 0x112F0,
    0x11450, 0x114D0, 0x11650, 0x116C0, 0x11730, 0x118E0, 0x11950, 0x11C50, 0x11D50, 0x11DA0, 0x16A60, 0x16AC0,
    0x16B50, 0x1D7CE, 0x1D7D8, 0x1D7E2, 0x1D7EC, 0x1D7F6, 0x1E140, 0x1E2F0, 0x1E950, 0x1FBF0,
];

impl Locale {
    /// Returns the lowercase form of a character.
    pub(crate) fn lower(self, c: char) -> char {
        if c.is_ascii() || self == Locale::Ascii {
            return c.to_ascii_lowercase();
        }
        unicode::lowercase_char(c)
    }

    /// Returns the uppercase form of a character.
    pub(crate) fn upper(self, c: char) -> char {
        if c.is_ascii() || self == Locale::Ascii {
            return c.to_ascii_uppercase();
        }
        // Of the characters whose full mapping is longer, only Greek vowels with a subscript iota have a simple one.
        let shifted = |distance: u32| char::from_u32(u32::from(c) + distance).unwrap_or(c);
        match c {
            '\u{1F80}'..='\u{1F87}' | '\u{1F90}'..='\u{1F97}' | '\u{1FA0}'..='\u{1FA7}' => shifted(8),
            '\u{1FB3}' | '\u{1FC3}' | '\u{1FF3}' => shifted(9),
            _ => unicode::uppercase_char(c),
        }
    }

    /// Returns true if the character belongs to the class.
    pub(crate) fn is(self, class: Class, c: char) -> bool {
        match class {
            Class::Ascii => c.is_ascii(),
            Class::Blank => matches!(c, ' ' | '\t'),
            Class::Cntrl => c.is_control(),
            Class::Digit => c.is_ascii_digit(),
            Class::Xdigit => c.is_ascii_hexdigit(),
            _ if self == Locale::Ascii && !c.is_ascii() => false,
            Class::Alnum => c.is_ascii_digit() || is_alpha(c),
            Class::Alpha => is_alpha(c),
            Class::Graph => is_printable(c) && !is_space(c),
            Class::Lower => unicode::is_lowercase(c) || self.upper(c) != c,
            Class::Print => is_printable(c),
            Class::Punct => self.is(Class::Graph, c) && !self.is(Class::Alnum, c),
            Class::Space => is_space(c),
            Class::Upper => unicode::is_uppercase(c) || self.lower(c) != c,
            Class::Word => c == '_' || self.is(Class::Alnum, c),
        }
    }
}

/// Digits outside ASCII count as letters, because ISO C reserves the class `digit` for 0 to 9.
fn is_alpha(c: char) -> bool {
    let code = u32::from(c);
    let preceding = || &DIGIT_ZEROS[..DIGIT_ZEROS.partition_point(|&zero| zero <= code)];
    unicode::is_alphabetic(c) || (!c.is_ascii() && preceding().last().is_some_and(|&zero| code - zero < 10))
}

/// The no-break spaces and U+0085 (next line) are not spaces.
fn is_space(c: char) -> bool {
    c.is_whitespace() && !matches!(c, '\u{85}' | '\u{A0}' | '\u{2007}' | '\u{202F}')
}

fn is_printable(c: char) -> bool {
    let is_private = matches!(c, '\u{E000}'..='\u{F8FF}' | '\u{F0000}'..='\u{FFFFD}' | '\u{100000}'..='\u{10FFFD}');
    (is_private || is_public_assigned(c)) && !c.is_control() && !matches!(c, '\u{2028}' | '\u{2029}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_mapping_keeps_the_number_of_characters() {
        assert_eq!("aßéǅᾀᾳŉ".chars().map(|c| Locale::Unicode.upper(c)).collect::<String>(), "AßÉǄᾈᾼŉ");
        assert_eq!("AİΣǅ".chars().map(|c| Locale::Unicode.lower(c)).collect::<String>(), "aiσǆ");
        assert_eq!(Locale::Ascii.lower('É'), 'É');
    }

    #[test]
    fn classes_follow_glibc() {
        let members =
            |class| "a1٣²_ \u{A0}\u{378}".chars().filter(|&c| Locale::Unicode.is(class, c)).collect::<String>();
        assert_eq!(members(Class::Alpha), "a٣");
        assert_eq!(members(Class::Punct), "²_\u{A0}");
        assert_eq!(members(Class::Space), " ");
    }
}
