//! Chooses the excerpts of a headline from the covers, which are the spans that match the query.
//!
//! Invariant: the document has a token, and every span is within it and not empty.

use super::options::Options;
use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::text_search::document::Word;
use crate::functions::text_search::tokens::Kind;
use atoll_model::{Result, check_value_size};
use std::cmp::Reverse;

/// The indexes of a first and a last token.
pub(super) type Span = (usize, usize);

pub(super) struct Chooser<'a> {
    tokens: &'a [Word<'a>],
    options: &'a Options,
    timer: InterruptTimer<'a>,
    /// For each token and for the end, the numbers of words and of the query's words before it.
    totals: Vec<(usize, usize)>,
}

impl<'a> Chooser<'a> {
    pub(super) fn new(tokens: &'a [Word<'a>], options: &'a Options, timer: InterruptTimer<'a>) -> Self {
        let mut totals = vec![(0, 0)];
        for (index, token) in tokens.iter().enumerate() {
            let is_word = !token.kind.is_compound() && !matches!(token.kind, Kind::Blank | Kind::Tag);
            let (words, hits) = totals[index];
            totals.push((words + usize::from(is_word), hits + usize::from(token.lexeme.is_some())));
        }
        Chooser { tokens, options, timer, totals }
    }

    fn words(&self, (first, last): Span) -> usize {
        self.totals[last + 1].0 - self.totals[first].0
    }

    fn hits(&self, (first, last): Span) -> usize {
        self.totals[last + 1].1 - self.totals[first].1
    }

    fn is_hit(&self, index: usize) -> bool {
        self.tokens[index].lexeme.is_some()
    }

    /// Returns true for a word of the query, and for any other that is neither short nor a number.
    fn is_good_end(&self, index: usize) -> bool {
        use Kind::{Decimal, Entity, Protocol, Scientific, Signed, Unsigned, Version};
        let token = &self.tokens[index];
        let is_plain = !matches!(token.kind, Scientific | Version | Decimal | Signed | Unsigned | Protocol | Entity);
        self.is_hit(index)
            || (self.words((index, index)) == 1 && is_plain && token.text.len() > self.options.short_word)
    }

    /// Returns the token at which a span from `first` reaches `count` words, or else the last token.
    fn reach(&self, first: usize, count: usize) -> usize {
        let end = self.totals.partition_point(|(words, _)| *words < self.totals[first].0 + count);
        end.clamp(first + 1, self.tokens.len()) - 1
    }

    pub(super) fn choose(mut self, covers: &[Span]) -> Result<Vec<Span>> {
        if covers.is_empty() {
            return Ok(vec![(0, self.reach(0, self.options.min_words))]);
        }
        if self.options.max_fragments > 0 {
            return self.fragments(covers);
        }
        let mut candidates = Vec::new();
        for cover in covers {
            let span = self.fit(*cover);
            self.timer.tick(span.1 - span.0)?;
            candidates.push((Reverse((span.1 >= cover.1, self.hits(span), self.is_good_end(span.1))), span));
        }
        Ok(candidates.into_iter().min_by_key(|(quality, _)| *quality).map(|(_, span)| span).into_iter().collect())
    }

    /// Shortens or extends a cover to an excerpt of the requested length.
    fn fit(&self, (first, last): Span) -> Span {
        let Options { min_words, max_words, .. } = *self.options;
        let limit = self.reach(first, max_words);
        if self.words((first, last)) >= max_words {
            // As in PostgreSQL, the token after the limit is examined first, and counts as removed.
            let next = (limit + 1).min(self.tokens.len() - 1);
            let removed = |end: usize| self.words((end + 1, next));
            let end = (first..=next).rev().find(|end| self.is_good_end(*end) || removed(*end) + min_words >= max_words);
            return (first, end.unwrap_or(first).min(limit));
        }
        let last = (last..limit).find(|end| self.is_good_end(*end) && self.words((first, *end)) >= min_words);
        let last = last.unwrap_or(limit);
        let suffices =
            |start: &usize| self.words((*start, last)) >= if self.is_good_end(*start) { min_words } else { max_words };
        ((0..=first).rev().find(suffices).unwrap_or(0), last)
    }

    /// Chooses the pieces of covers that have the most words of the query, and adds context to them.
    fn fragments(&mut self, covers: &[Span]) -> Result<Vec<Span>> {
        let mut pieces = Vec::new();
        for &(mut next, end) in covers {
            self.timer.tick(end - next)?;
            while let Some(first) = (next..=end).find(|index| self.is_hit(*index)) {
                let limit = (self.reach(first, self.options.max_words) + 1).min(end);
                let last = (first..=limit).rev().find(|index| self.is_hit(*index)).unwrap_or(first);
                pieces.push((first, last));
                next = last + 1;
            }
            check_value_size(size_of_val(pieces.as_slice()))?;
        }
        pieces.sort_by_key(|piece| (Reverse(self.hits(*piece)), self.words(*piece)));
        let mut chosen: Vec<Span> = Vec::new();
        for piece in pieces {
            self.timer.tick(chosen.len())?;
            let is_free = chosen.iter().all(|other| other.1 < piece.0 || piece.1 < other.0);
            if is_free && chosen.len() < self.options.max_fragments {
                chosen.push(self.with_context(piece, &chosen));
            }
        }
        Ok(chosen)
    }

    /// Extends a piece on both sides, but not into the other fragments.
    fn with_context(&self, (first, last): Span, others: &[Span]) -> Span {
        let lowest = others.iter().map(|other| other.1 + 1).filter(|index| *index <= first).max().unwrap_or(0);
        let next = others.iter().map(|other| other.0).filter(|index| *index > last).min().unwrap_or(usize::MAX);
        let wanted = self.words((first, last)).midpoint(self.options.max_words);
        let earliest = (lowest..=first).rev().find(|start| self.words((*start, last)) >= wanted).unwrap_or(lowest);
        let first = (earliest..first).find(|start| self.is_good_end(*start)).unwrap_or(first);
        let latest = self.reach(first, self.options.max_words).min(next - 1);
        (first, (last..=latest).rev().find(|end| self.is_good_end(*end)).unwrap_or(last))
    }
}
