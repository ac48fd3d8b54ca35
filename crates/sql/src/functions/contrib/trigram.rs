//! The functions of the extension `pg_trgm`.
//!
//! Invariant: the trigrams of a text are those of its lowercase words, each with two spaces before it and one after it.

use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::string::build::text_array;
use crate::functions::string::ctype::{Class, Locale};
use crate::functions::{Call, Environment};
use crate::types::extended::lowercase;
use atoll_model::{Result, check_value_size};
use std::collections::{BTreeSet, HashMap};

pub(in crate::functions) type Trigram = [char; 3];

pub(super) fn register(registry: &mut Registry) {
    use Measure::{StrictWord, Whole, Word};
    scalar_functions! { registry, call;
        "show_trgm" (text: &str) => text_array(distinct(text).into_iter().map(String::from_iter))?;
        "show_limit" () => Whole.threshold(call.environment) as f32;
        "similarity" () => Whole.score(call, 0)?;
        "similarity_dist" () => 1.0 - Whole.score(call, 0)?;
        "similarity_op" () => Whole.is_similar(call, 0)?;
        "word_similarity" () => Word.score(call, 0)?;
        "word_similarity_dist_op" () => 1.0 - Word.score(call, 0)?;
        "word_similarity_dist_commutator_op" () => 1.0 - Word.score(call, 1)?;
        "word_similarity_op" () => Word.is_similar(call, 0)?;
        "word_similarity_commutator_op" () => Word.is_similar(call, 1)?;
        "strict_word_similarity" () => StrictWord.score(call, 0)?;
        "strict_word_similarity_dist_op" () => 1.0 - StrictWord.score(call, 0)?;
        "strict_word_similarity_dist_commutator_op" () => 1.0 - StrictWord.score(call, 1)?;
        "strict_word_similarity_op" () => StrictWord.is_similar(call, 0)?;
        "strict_word_similarity_commutator_op" () => StrictWord.is_similar(call, 1)?;
    }
}

/// The part of a text that a search string is compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::functions) enum Measure {
    Whole,
    /// The most similar run of trigrams.
    Word,
    /// The most similar run of whole words.
    StrictWord,
}

impl Measure {
    pub(in crate::functions) fn threshold(self, environment: &dyn Environment) -> f64 {
        let (name, default) = match self {
            Measure::Whole => ("pg_trgm.similarity_threshold", 0.3),
            Measure::Word => ("pg_trgm.word_similarity_threshold", 0.6),
            Measure::StrictWord => ("pg_trgm.strict_word_similarity_threshold", 0.5),
        };
        environment.parameter(name).and_then(|value| value.trim().parse().ok()).unwrap_or(default)
    }

    fn is_similar(self, call: &Call<'_>, search: usize) -> Result<bool> {
        Ok(f64::from(self.score(call, search)?) >= self.threshold(call.environment))
    }

    /// Compares the argument at index `search` with the other one.
    fn score(self, call: &Call<'_>, search: usize) -> Result<f32> {
        let text: &str = call.argument(1 - search)?;
        let search: &str = call.argument(search)?;
        check_value_size((search.len() + text.len()) * size_of::<Trigram>())?;
        let wanted = distinct(search);
        if self == Measure::Whole {
            let present = distinct(text);
            return Ok(ratio(wanted.intersection(&present).count(), wanted.len(), present.len()));
        }
        best_run(&wanted, &trigrams(lowercase(text)).collect::<Vec<_>>(), self == Measure::StrictWord, call.environment)
    }
}

/// Returns the trigrams of lowercase characters in order. A zero character counts as a letter.
pub(in crate::functions) fn trigrams(characters: impl Iterator<Item = char>) -> impl Iterator<Item = Trigram> {
    let mut window = [' '; 3];
    characters.chain([' ']).filter_map(move |c| {
        let c = if c == '\0' || Locale::Unicode.is(Class::Alnum, c) { c } else { ' ' };
        window = if window[2] == ' ' { [' ', ' ', c] } else { [window[1], window[2], c] };
        (window != [' '; 3]).then_some(window)
    })
}

pub(in crate::functions) fn distinct(text: &str) -> BTreeSet<Trigram> {
    let mut set = BTreeSet::new();
    // Unlike `collect`, this does not buffer the duplicates.
    set.extend(trigrams(lowercase(text)));
    set
}

/// Returns the share of the trigrams of two sets that both have.
fn ratio(shared: usize, left: usize, right: usize) -> f32 {
    if shared == 0 { 0.0 } else { shared as f32 / (left + right - shared) as f32 }
}

/// Searches greedily, as PostgreSQL does: for each end of the run, its start moves forward if that improves the score.
fn best_run(wanted: &BTreeSet<Trigram>, text: &[Trigram], strict: bool, environment: &dyn Environment) -> Result<f32> {
    let mut timer = InterruptTimer::new(environment);
    let mut last_seen = HashMap::new();
    let mut start = 0;
    let mut best = 0.0_f32;
    for (end, trigram) in text.iter().enumerate() {
        last_seen.insert(trigram, end);
        if !(if strict { trigram[2] == ' ' } else { wanted.contains(trigram) }) {
            continue;
        }
        timer.tick(16 * (end - start))?;
        let mut shared = 0;
        let mut present = 0;
        let mut best_here = 0.0_f32;
        for (index, first) in text[..=end].iter().enumerate().skip(start).rev() {
            if last_seen.get(first) == Some(&index) {
                present += 1;
                shared += usize::from(wanted.contains(first));
            }
            let score = ratio(shared, wanted.len(), present);
            if score >= best_here && (!strict || first[1] == ' ') {
                (start, best_here) = (index, score);
            }
        }
        best = best.max(best_here);
    }
    Ok(best)
}
