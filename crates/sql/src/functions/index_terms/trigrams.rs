//! The trigrams that patterns and similarity require of a text.
//!
//! The index has the trigrams of the text in lower case, where each character is mapped by itself.

use crate::functions::Environment;
use crate::functions::contrib::trigram::{self, Measure, Trigram};
use crate::functions::pattern::regex::{Literals, required_literals};
use crate::functions::string::ctype::{Class, Locale};
use crate::functions::terms::Terms;
use crate::types::Datum;

/// Stands for any characters. Trigrams treat it as a letter.
const UNKNOWN: char = '\0';
/// Further trigrams of a string would hardly narrow the search.
const MAX_TRIGRAMS: usize = 64;
/// The combining dot that `İ` gets in the lower case of most locales.
const DOT_ABOVE: char = '\u{307}';

/// What an operator requires of the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Equal,
    /// LIKE or ILIKE.
    Like,
    Regex {
        ignores_case: bool,
    },
    Similar(Measure),
}

impl Test {
    pub(super) fn find(implementation: &str, side: usize) -> Option<Test> {
        Some(match (implementation, side) {
            ("=", _) => Test::Equal,
            ("textlike" | "texticlike", 0) => Test::Like,
            ("textregexeq", 0) => Test::Regex { ignores_case: false },
            ("texticregexeq", 0) => Test::Regex { ignores_case: true },
            ("similarity_op", _) => Test::Similar(Measure::Whole),
            ("word_similarity_op", 1) | ("word_similarity_commutator_op", 0) => Test::Similar(Measure::Word),
            ("strict_word_similarity_op", 1) | ("strict_word_similarity_commutator_op", 0) => {
                Test::Similar(Measure::StrictWord)
            }
            _ => return None,
        })
    }

    pub(super) fn terms(self, operand: &Datum, environment: &dyn Environment) -> Terms {
        let Some(text) = operand.try_get::<&str>() else { return Terms::Everything };
        match self {
            Test::Equal => of_characters(text.chars().map(|c| [c, c])),
            Test::Like => of_like(text),
            Test::Regex { ignores_case } => of_literals(&required_literals(text, ignores_case)),
            Test::Similar(measure) => of_similarity(text, measure.threshold(environment)),
        }
    }
}

/// The operator may compare the lower case of a locale instead of the text. That differs from the indexed one in the
/// final sigma, the dotless i and the dot above.
fn of_like(pattern: &str) -> Terms {
    let mut characters = pattern.chars();
    let literals = std::iter::from_fn(|| match characters.next()? {
        '%' | '_' => Some(UNKNOWN),
        '\\' => Some(characters.next().unwrap_or(UNKNOWN)),
        c => Some(c),
    });
    of_characters(literals.map(|c| match c {
        'ς' => ['ς', 'σ'],
        'ı' => ['ı', 'i'],
        DOT_ABOVE => [UNKNOWN; 2],
        c => [c, c],
    }))
}

fn of_literals(literals: &Literals) -> Terms {
    match literals {
        Literals::Run(run) => {
            let unknown = std::iter::once([UNKNOWN; 2]);
            of_characters(unknown.clone().chain(run.iter().copied()).chain(unknown))
        }
        Literals::All(parts) => Terms::all(parts.iter().map(of_literals)),
        Literals::Any(branches) => Terms::any(branches.iter().map(of_literals)),
    }
}

/// Returns the trigrams of a text that has one of two characters in each position.
fn of_characters(characters: impl Iterator<Item = [char; 2]>) -> Terms {
    let is_letter = |c: char| Locale::Unicode.is(Class::Alnum, c);
    let lowered = characters.map(|pair| pair.map(|c| Locale::Unicode.lower(c)));
    // Both variants must have the same words, so that their trigrams correspond.
    let aligned = lowered.map(|[a, b]| if is_letter(a) == is_letter(b) { (a, b) } else { (UNKNOWN, UNKNOWN) });
    let (first, second): (String, String) = aligned.unzip();
    let pairs = trigram::trigrams(first.chars()).zip(trigram::trigrams(second.chars()));
    let certain = pairs.filter(|(first, _)| !first.contains(&UNKNOWN));
    Terms::all(certain.take(MAX_TRIGRAMS).map(|(first, second)| variants(first, second)))
}

/// Requires one of the trigrams that have the character of `first` or of `second` in each position.
fn variants(first: Trigram, second: Trigram) -> Terms {
    if first == second {
        return Terms::one(String::from_iter(first));
    }
    let variant = |choice: usize| -> String {
        (0..3).map(|position| if (choice >> position) & 1 == 0 { first[position] } else { second[position] }).collect()
    };
    let mut variants: Vec<String> = (0..8).map(variant).collect();
    variants.sort_unstable();
    variants.dedup();
    Terms::any(variants.into_iter().map(Terms::one))
}

/// Each measure is at most the share of the search string's trigrams that the text has.
pub(super) fn of_similarity(search: &str, threshold: f64) -> Terms {
    /// Allows for the rounding of a score to `real`.
    const SLACK: f64 = 1.0 - 1e-6;
    if threshold.is_nan() || threshold <= 0.0 {
        return Terms::Everything;
    }
    let terms: Vec<Vec<u8>> =
        trigram::distinct(search).into_iter().map(|it| String::from_iter(it).into_bytes()).collect();
    let minimum = (threshold * SLACK * terms.len() as f64).ceil() as usize;
    Terms::AtLeast(minimum.max(1), terms)
}
