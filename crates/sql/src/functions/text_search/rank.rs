//! `ts_rank`, which scores the frequency and proximity of lexemes, and `ts_rank_cd`, which scores cover density.
//!
//! Invariant: each step is rounded to the precision that PostgreSQL uses for it, so that ranks are identical.

use super::matching::{Hit, Matcher};
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::tsquery::{Connective, Operand};
use crate::types::extended::tsvector::{Lexeme, MAX_POSITION, Occurrence};
use crate::types::{Array, Datum, TsQuery, TsVector};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::ops::Range;

const DEFAULT_WEIGHTS: [f32; 4] = [0.1, 0.2, 0.4, 1.0];
/// The sum of `1 / n²`, which is the score of a lexeme with infinitely many occurrences.
const SERIES_LIMIT: f64 = 1.644_934_066_85;

// The bits of the argument `normalization`, named for what they divide the rank by.
const LOG_LENGTH: i32 = 1;
const LENGTH: i32 = 2;
const COVER_DISTANCE: i32 = 4;
const LEXEMES: i32 = 8;
const LOG_LEXEMES: i32 = 16;
const ITSELF_PLUS_ONE: i32 = 32;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "ts_rank_wttf" | "ts_rank_wtt" | "ts_rank_ttf" | "ts_rank_tt" () => Ranker::new(call)?.standard()?;
        "ts_rankcd_wttf" | "ts_rankcd_wtt" | "ts_rankcd_ttf" | "ts_rankcd_tt" () => Ranker::new(call)?.density()?;
    }
}

struct Ranker<'a> {
    weights: [f32; 4],
    vector: &'a TsVector,
    query: &'a TsQuery,
    normalization: i32,
    matcher: Matcher<'a>,
}

impl<'a> Ranker<'a> {
    fn new(call: &Call<'a>) -> Result<Self> {
        let (weights, first) = match call.argument::<&Datum>(0)? {
            Datum::Array(array) => (weights(array)?, 1),
            _ => (DEFAULT_WEIGHTS, 0),
        };
        let vector = call.argument(first)?;
        let query = call.argument(first + 1)?;
        let normalization = call.argument::<Option<i32>>(first + 2)?.unwrap_or(0);
        Ok(Ranker { weights, vector, query, normalization, matcher: Matcher::new(call.environment) })
    }

    fn weight(&self, occurrence: Occurrence) -> f32 {
        self.weights[usize::from(occurrence.weight)]
    }

    /// Returns the divisors that `normalization` selects, given the logarithm of the length and the distance of covers.
    fn divisors(&self, logarithm: fn(f64) -> f64, cover_distance: f64) -> impl Iterator<Item = f64> {
        let length = self.vector.lexemes().iter().map(|lexeme| occurrences(lexeme).len()).sum::<usize>() as f64;
        let lexemes = self.vector.lexemes().len() as f64;
        let all = [
            (LOG_LENGTH, logarithm(length + 1.0)),
            (LENGTH, length),
            (COVER_DISTANCE, cover_distance),
            (LEXEMES, lexemes),
            (LOG_LEXEMES, (lexemes + 1.0).log2()),
        ];
        all.into_iter().filter(|(bit, _)| self.normalization & bit != 0).map(|(_, divisor)| divisor)
    }

    fn standard(mut self) -> Result<f32> {
        let vector = self.vector;
        let query = self.query;
        if vector.lexemes().is_empty() || query.is_empty() {
            return Ok(0.0);
        }
        let mut operands: Vec<&Operand> = query.operands().collect();
        operands.sort_by(|a, b| a.text.cmp(&b.text));
        operands.dedup_by(|a, b| a.text == b.text);
        let found: Vec<_> = operands.iter().map(|operand| vector.find(&operand.text, operand.is_prefix)).collect();
        let rank = match query {
            TsQuery::Binary(Connective::And | Connective::Phrase(_), ..) if found.len() > 1 => {
                self.proximity(&found)?
            }
            _ => self.frequency(&found),
        };
        let rank = self.divisors(f64::log2, 1.0).fold(rank, |rank, divisor| (f64::from(rank) / divisor) as f32);
        Ok(if self.normalization & ITSELF_PLUS_ONE == 0 { rank } else { rank / (rank + 1.0) })
    }

    /// Averages over the operands. The nth occurrence of a lexeme counts `1 / n²`, but its heaviest counts fully.
    fn frequency(&self, found: &[&[Lexeme]]) -> f32 {
        let mut rank = 0.0_f32;
        for lexeme in found.iter().copied().flatten() {
            let mut sum = 0.0_f32;
            let mut heaviest = -1.0_f32;
            let mut its_share = 0.0_f32;
            for (occurrence, number) in occurrences(lexeme).iter().zip(1_u32..) {
                let weight = self.weight(*occurrence);
                let share = weight / (number * number) as f32;
                sum += share;
                if weight > heaviest {
                    (heaviest, its_share) = (weight, share);
                }
            }
            rank = (f64::from(rank) + f64::from(heaviest + sum - its_share) / SERIES_LIMIT) as f32;
        }
        rank / found.len() as f32
    }

    /// Combines the closeness of each pair of occurrences of different operands, like independent probabilities.
    fn proximity(&mut self, found: &[&[Lexeme]]) -> Result<f32> {
        let mut rank = None::<f32>;
        let mut earlier = Vec::<&Lexeme>::new();
        for lexemes in found {
            for (lexeme, other) in lexemes.iter().flat_map(|lexeme| earlier.iter().map(move |other| (lexeme, *other))) {
                let is_stripped = lexeme.occurrences.is_empty() || other.occurrences.is_empty();
                for (a, b) in occurrences(lexeme).iter().flat_map(|a| occurrences(other).iter().map(move |b| (*a, *b)))
                {
                    self.matcher.timer.tick(16)?;
                    let closeness = match a.position.abs_diff(b.position) {
                        0 if !is_stripped => continue,
                        distance @ 1..=100 => (1.0 / (1.005 + 0.05 * (f64::from(distance) / 1.5 - 2.0).exp())) as f32,
                        _ => 1e-30,
                    };
                    let score = (self.weight(a) * self.weight(b) * closeness).sqrt();
                    let either = |rank: f32| (1.0 - (1.0 - f64::from(rank)) * (1.0 - f64::from(score))) as f32;
                    rank = Some(rank.map_or(score, either));
                }
            }
            earlier.extend(lexemes.last());
        }
        Ok(rank.unwrap_or(1e-20))
    }

    fn hits(&mut self) -> Result<Vec<Hit<'a>>> {
        let vector = self.vector;
        let query = self.query;
        let mut hits = BTreeSet::new();
        for operand in query.operands() {
            for lexeme in vector.find(&operand.text, operand.is_prefix) {
                self.matcher.timer.tick(1 + lexeme.occurrences.len())?;
                let accepted = lexeme.occurrences.iter().filter(|occurrence| operand.accepts_weight(occurrence.weight));
                hits.extend(accepted.map(|occurrence| (*occurrence, lexeme.text.as_str())));
            }
        }
        Ok(hits.into_iter().collect())
    }

    /// Returns the first minimal run of hits that matches the query.
    fn first_cover(&mut self, hits: &[Hit<'_>]) -> Result<Option<Range<usize>>> {
        for end in 1..=hits.len() {
            if self.matcher.is_cover(self.query, &hits[..end], true)? {
                let mut start = end - 1;
                while !self.matcher.is_cover(self.query, &hits[start..end], true)? {
                    start -= 1;
                }
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    fn density(mut self) -> Result<f32> {
        let hits = self.hits()?;
        if hits.is_empty() {
            return Ok(0.0);
        }
        let mut rest = hits.as_slice();
        let mut rank = 0.0_f64;
        let mut centers = Vec::new();
        while let Some(range) = self.first_cover(rest)? {
            let cover = &rest[range.clone()];
            let gaps = range.len() - 1;
            let first = cover[0].0.position;
            let last = cover[gaps].0.position;
            let inverse_sum: f64 = cover.iter().map(|(occurrence, _)| 1.0 / f64::from(self.weight(*occurrence))).sum();
            let other_words = usize::from(last - first).checked_sub(gaps).unwrap_or(gaps / 2);
            rank += cover.len() as f64 / inverse_sum / (1 + other_words) as f64;
            centers.push(f64::from(first + last) / 2.0);
            rest = &rest[range.start + 1..];
        }
        let closeness: f64 = centers.windows(2).filter(|it| it[1] > it[0]).map(|it| 1.0 / (it[1] - it[0])).sum();
        let distance = if closeness > 0.0 { centers.len() as f64 / closeness } else { 1.0 };
        let rank = self.divisors(f64::ln, distance).fold(rank, |rank, divisor| rank / divisor);
        Ok((if self.normalization & ITSELF_PLUS_ONE == 0 { rank } else { rank / (rank + 1.0) }) as f32)
    }
}

/// A lexeme without positions counts as one occurrence at the end.
fn occurrences(lexeme: &Lexeme) -> &[Occurrence] {
    if lexeme.occurrences.is_empty() {
        &[Occurrence { position: MAX_POSITION, weight: 0 }]
    } else {
        &lexeme.occurrences
    }
}

fn weights(array: &Array) -> Result<[f32; 4]> {
    let error = |kind: ErrorKind, problem: &str| Error::new(kind, format!("array of weight {problem}"));
    if array.dimensions().len() != 1 {
        return Err(error(ErrorKind::ArraySubscript, "must be one-dimensional"));
    }
    let given = array.elements().get(..4).ok_or_else(|| error(ErrorKind::ArraySubscript, "is too short"))?;
    let mut weights = DEFAULT_WEIGHTS;
    for (weight, given) in weights.iter_mut().zip(given) {
        match given.get::<Option<f32>>()? {
            None => return Err(error(ErrorKind::NullValueNotAllowed, "must not contain nulls")),
            Some(given) if given > 1.0 => return Err(Error::invalid_value("weight out of range")),
            Some(given) if given >= 0.0 => *weight = given,
            Some(_) => {}
        }
    }
    Ok(weights)
}
