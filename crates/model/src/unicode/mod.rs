//! Case mappings and character classes of Unicode 17.
//!
//! Invariant: no result changes between releases, because indexes store values that are computed from them. The methods
//! of `char` and `str` follow the compiler's version of Unicode, so code that affects a SQL result must use these
//! functions instead. They agree with the standard library of Rust 1.95.

mod tables;

/// Returns true if the character has the property Alphabetic.
#[inline]
pub fn is_alphabetic(c: char) -> bool {
    if c.is_ascii() { c.is_ascii_alphabetic() } else { contains(tables::ALPHABETIC, c) }
}

/// Returns true if the character is alphabetic or a number of any kind.
#[inline]
pub fn is_alphanumeric(c: char) -> bool {
    if c.is_ascii() { c.is_ascii_alphanumeric() } else { is_alphabetic(c) || contains(tables::NUMERIC, c) }
}

/// Returns true if the character has the property Lowercase.
#[inline]
pub fn is_lowercase(c: char) -> bool {
    if c.is_ascii() {
        return c.is_ascii_lowercase();
    }
    // A titlecase letter has both mappings, and is neither lowercase nor uppercase.
    if changes_in_uppercase(c) { lowercase_char(c) == c } else { contains(tables::UNMAPPED_LOWERCASE, c) }
}

/// Returns true if the character has the property Uppercase.
#[inline]
pub fn is_uppercase(c: char) -> bool {
    if c.is_ascii() {
        return c.is_ascii_uppercase();
    }
    if lowercase_char(c) == c { contains(tables::UNMAPPED_UPPERCASE, c) } else { !changes_in_uppercase(c) }
}

/// Returns true if [`to_lowercase`] or [`to_uppercase`] changes the character.
#[inline]
pub fn has_case_mapping(c: char) -> bool {
    if c.is_ascii() { c.is_ascii_alphabetic() } else { lowercase_char(c) != c || changes_in_uppercase(c) }
}

/// Returns the simple lowercase mapping of a character.
#[inline]
pub fn lowercase_char(c: char) -> char {
    if c.is_ascii() { c.to_ascii_lowercase() } else { map(tables::TO_LOWERCASE, c).unwrap_or(c) }
}

/// Returns the uppercase form of a character, or the character itself if that form has several characters.
#[inline]
pub fn uppercase_char(c: char) -> char {
    if c.is_ascii() { c.to_ascii_uppercase() } else { map(tables::TO_UPPERCASE, c).unwrap_or(c) }
}

/// Applies the full lowercase mapping, in which a sigma at the end of a word becomes `ς`.
pub fn to_lowercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let mut lowered = String::with_capacity(text.len());
    for (index, c) in text.char_indices() {
        match c {
            'İ' => lowered.push_str("i\u{307}"),
            'Σ' if is_final_sigma(&text[..index], &text[index + c.len_utf8()..]) => lowered.push('ς'),
            _ => lowered.push(lowercase_char(c)),
        }
    }
    lowered
}

/// Applies the full uppercase mapping, which can change the number of characters.
pub fn to_uppercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_uppercase();
    }
    let mut raised = String::with_capacity(text.len());
    for c in text.chars() {
        let single = uppercase_char(c);
        if single == c
            && !c.is_ascii()
            && let Some(expansion) = uppercase_expansion(c)
        {
            raised.push_str(expansion);
        } else {
            raised.push(single);
        }
    }
    raised
}

/// Checks Unicode's condition Final_Sigma, given the text on each side of the sigma.
fn is_final_sigma(before: &str, after: &str) -> bool {
    starts_with_cased(before.chars().rev()) && !starts_with_cased(after.chars())
}

/// Returns true if the first character that is not case-ignorable is cased.
fn starts_with_cased(mut characters: impl Iterator<Item = char>) -> bool {
    let first = characters.find(|&c| !contains(tables::CASE_IGNORABLE, c));
    first.is_some_and(|c| has_case_mapping(c) || is_lowercase(c) || is_uppercase(c))
}

fn changes_in_uppercase(c: char) -> bool {
    uppercase_char(c) != c || uppercase_expansion(c).is_some()
}

fn uppercase_expansion(c: char) -> Option<&'static str> {
    let index = tables::UPPERCASE_EXPANSIONS.binary_search_by_key(&c, |&(from, _)| from).ok()?;
    Some(tables::UPPERCASE_EXPANSIONS[index].1)
}

/// Searches an inversion list, which holds the start and the exclusive end of each range in turn.
fn contains(bounds: &[u32], c: char) -> bool {
    bounds.partition_point(|&bound| bound <= u32::from(c)) % 2 == 1
}

fn map(runs: &[tables::Run], c: char) -> Option<char> {
    let code = u32::from(c);
    let &(first, last, step, target) = runs[..runs.partition_point(|&(first, ..)| first <= code)].last()?;
    let offset = code - first;
    if code <= last && offset.is_multiple_of(step) { char::from_u32(target + offset) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected digest comes from the methods of `char` and `str` in Rust 1.95. Never update it.
    #[test]
    fn every_code_point_agrees_with_rust_1_95() {
        // FNV-1a is written out because the standard hasher can change between versions.
        let mut digest: u64 = 0xCBF2_9CE4_8422_2325;
        let mut add = |bytes: &[u8]| {
            for &byte in bytes {
                digest = (digest ^ u64::from(byte)).wrapping_mul(0x100_0000_01B3);
            }
        };
        for c in '\0'..=char::MAX {
            add(&[is_alphabetic(c), is_alphanumeric(c), is_lowercase(c), is_uppercase(c)].map(u8::from));
            // Atoll takes the last two classes from the standard library, so a change there must fail this test.
            add(&[has_case_mapping(c), c.is_whitespace(), c.is_control()].map(u8::from));
            add(&u32::from(lowercase_char(c)).to_le_bytes());
            add(&u32::from(uppercase_char(c)).to_le_bytes());
            add(to_uppercase(&c.to_string()).as_bytes());
            // The two sigmas distinguish cased characters, case-ignorable characters and all others.
            add(to_lowercase(&format!("{c}Σ a{c}Σ")).as_bytes());
        }
        assert_eq!(digest, 0x75F4_EF39_58A2_54E1);
    }

    #[test]
    fn additions_of_unicode_18_have_no_effect() {
        assert_eq!(to_uppercase("\u{277}\u{27C}\u{AB4B}\u{AB4C}"), "\u{277}\u{27C}\u{AB4B}\u{AB4C}");
        assert_eq!(lowercase_char('\u{A7DD}'), '\u{A7DD}');
        assert!(!is_alphabetic('\u{558}'));
        assert!(!is_alphanumeric('\u{1246F}'));
        assert_eq!(to_lowercase("a\u{558}Σ"), "a\u{558}σ");
    }

    #[test]
    fn full_mappings_can_change_the_number_of_characters() {
        assert_eq!(to_uppercase("straße ﬁn é"), "STRASSE FIN É");
        assert_eq!(to_lowercase("İÉ"), "i\u{307}é");
        assert_eq!(uppercase_char('ß'), 'ß');
        assert_eq!(lowercase_char('İ'), 'i');
    }

    #[test]
    fn a_sigma_is_final_at_the_end_of_a_word() {
        assert_eq!(to_lowercase("ΣΟΦΟΣ Σ Α'Σ ΑΣ'Α ΑΣ."), "σοφος σ α'ς ασ'α ας.");
    }
}
