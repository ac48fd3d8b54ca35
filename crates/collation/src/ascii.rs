//! Builds the sort keys of ASCII strings from a table, several times as fast as the collator.
//!
//! Invariant: a key has the same bytes as the collator's. Test: `ascii_keys_are_those_of_the_collator`.

use icu_collator::CollatorBorrowed;
use icu_locale_core::Locale;

/// Languages whose default order treats each ASCII character by itself. Czech, for example, sorts `ch` as one letter.
pub(crate) const LANGUAGES: [&str; 8] = ["und", "de", "en", "es", "fr", "it", "nl", "pt"];

const LEVEL_SEPARATOR: u8 = 0x01;
/// The secondary and the tertiary weight of a character that has no accent and is not uppercase.
const COMMON: u8 = 0x05;
/// The tertiary weight of an uppercase letter.
const UPPERCASE: u8 = 0xdc;

/// How a level encodes consecutive common weights.
struct Compression {
    /// The byte for `max_count` of them, if more follow.
    middle: u8,
    max_count: usize,
}

const SECONDARY: Compression = Compression { middle: 0x25, max_count: 0x21 };
const TERTIARY: Compression = Compression { middle: 0x65, max_count: 0x61 };

impl Compression {
    /// Appends `count` common weights, which are followed either by a greater weight or by the end of the level.
    fn append(&self, count: usize, precedes_greater: bool, key: &mut Vec<u8>) {
        let Some(further) = count.checked_sub(1) else { return };
        key.resize(key.len() + further / self.max_count, self.middle);
        let rest = (further % self.max_count) as u8;
        let greatest = self.middle + (self.middle - COMMON);
        key.push(if precedes_greater { greatest - rest } else { COMMON + rest });
    }
}

/// The primary weight of each ASCII character. It is empty for those that are left to the collator.
pub(crate) struct AsciiWeights(Vec<Vec<u8>>);

impl AsciiWeights {
    /// Takes the weights from the collator of a locale. Returns `None` if they may depend on adjacent characters.
    pub(crate) fn new(locale: &Locale, collator: &CollatorBorrowed<'_>) -> Option<AsciiWeights> {
        let has_default_order = locale.extensions.is_empty() && locale.id.variants.is_empty();
        if !has_default_order || !LANGUAGES.contains(&locale.id.language.as_str()) {
            return None;
        }
        let primary = |byte: u8| {
            let mut key = Vec::<u8>::new();
            let Ok(()) = collator.write_sort_key_to(&char::from(byte).to_string(), &mut key);
            let tertiary = if byte.is_ascii_uppercase() { UPPERCASE } else { COMMON };
            let other_levels = [LEVEL_SEPARATOR, COMMON, LEVEL_SEPARATOR, tertiary];
            key.strip_suffix(other_levels.as_slice()).unwrap_or_default().to_vec()
        };
        Some(AsciiWeights((0..128).map(primary).collect()))
    }

    /// Writes the sort key of a string to an empty buffer. Returns false instead if a character has no weight.
    pub(crate) fn write_sort_key(&self, text: &str, key: &mut Vec<u8>) -> bool {
        for byte in text.bytes() {
            match self.0.get(usize::from(byte)).map(Vec::as_slice) {
                None | Some([]) => {
                    key.clear();
                    return false;
                }
                Some([only]) => key.push(*only),
                Some(primary) => key.extend_from_slice(primary),
            }
        }
        key.push(LEVEL_SEPARATOR);
        SECONDARY.append(text.len(), false, key);
        key.push(LEVEL_SEPARATOR);
        let mut common_weights = 0;
        for byte in text.bytes() {
            if byte.is_ascii_uppercase() {
                TERTIARY.append(std::mem::take(&mut common_weights), true, key);
                key.push(UPPERCASE);
            } else {
                common_weights += 1;
            }
        }
        TERTIARY.append(common_weights, false, key);
        true
    }
}
