//! Regular expression matching with PostgreSQL's match lengths. The `regex` crate finds where a match starts. It can
//! choose a different end than PostgreSQL, because it prefers the first alternative and applies greediness per
//! quantifier.
//!
//! Invariant: as in PostgreSQL's manual (9.7.3.5), a match starts at the earliest possible position and is the longest
//! one from there. It is the shortest one if the pattern has no alternation and its first quantifier is non-greedy.
//! Matches never overlap.

use regex::Regex;
use regex_automata::nfa::thompson::{self, pikevm};
use regex_automata::util::captures::Captures;
use regex_automata::{Anchored, Input, MatchKind};
use std::cell::RefCell;
use std::iter::Peekable;
use std::ops::Range;
use std::str::Chars;

/// Memory limit for a compiled pattern, the same as in the `regex` crate.
const MAX_BYTES: usize = 10 << 20;

/// A compiled pattern.
pub(super) struct Pattern {
    regex: Regex,
    /// `None` if the pattern has no alternation and at most one quantifier, in which case the `regex` crate finds the
    /// same match as PostgreSQL.
    end_finder: Option<EndFinder>,
}

/// Finds the end of a match.
struct EndFinder {
    machine: pikevm::PikeVM,
    scratch: RefCell<(pikevm::Cache, Captures)>,
    shortest: bool,
}

/// A match and its capture groups.
pub(super) struct RegexMatch<'t> {
    text: &'t str,
    /// The group ranges. Group 0 is the whole match.
    groups: Vec<Option<Range<usize>>>,
}

impl<'t> RegexMatch<'t> {
    /// Returns the byte range of the match.
    pub(super) fn range(&self) -> Range<usize> {
        self.groups.first().cloned().flatten().unwrap_or_default()
    }

    /// Returns the groups, starting with the whole match. A group that did not participate is `None`.
    pub(super) fn groups(&self) -> impl ExactSizeIterator<Item = Option<&'t str>> {
        let text = self.text;
        self.groups.iter().map(move |group| group.clone().map(|range| &text[range]))
    }

    /// Returns one group.
    pub(super) fn group(&self, index: usize) -> Option<&'t str> {
        self.groups().nth(index).flatten()
    }
}

impl Pattern {
    /// Compiles a pattern in the `regex` crate's syntax.
    ///
    /// # Errors
    /// A description of why the pattern is invalid.
    pub(super) fn new(pattern: &str) -> Result<Pattern, String> {
        let regex = Regex::new(pattern).map_err(|e| e.to_string())?;
        let shape = Shape::of(pattern);
        if !shape.has_alternation && shape.quantifiers <= 1 {
            return Ok(Pattern { regex, end_finder: None });
        }
        let machine = pikevm::PikeVM::builder()
            .configure(pikevm::PikeVM::config().match_kind(MatchKind::All))
            .thompson(thompson::Config::new().nfa_size_limit(Some(MAX_BYTES)))
            .build(pattern)
            .map_err(|e| e.to_string())?;
        // The matcher keeps two sets of states, each with the offsets of all groups.
        let nfa = machine.get_nfa();
        if nfa.states().len().saturating_mul(nfa.group_info().slot_len()) > MAX_BYTES {
            return Err("pattern has too many states and groups".to_owned());
        }
        let scratch = RefCell::new((machine.create_cache(), machine.create_captures()));
        Ok(Pattern { regex, end_finder: Some(EndFinder { machine, scratch, shortest: shape.greedy == Some(false) }) })
    }

    pub(super) fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// Returns the matches in `text`, starting at byte offset `from`.
    pub(super) fn matches<'t>(&self, text: &'t str, from: usize) -> impl Iterator<Item = RegexMatch<'t>> {
        let mut offset = from;
        std::iter::from_fn(move || {
            let start = if offset <= text.len() { self.regex.find_at(text, offset)?.start() } else { return None };
            let regex_match = RegexMatch { text, groups: self.groups(text, start)? };
            let range = regex_match.range();
            offset = range.end;
            if range.is_empty() {
                offset += text[offset..].chars().next().map_or(1, char::len_utf8);
            }
            Some(regex_match)
        })
    }

    /// Returns the groups of the match that starts at `start`.
    fn groups(&self, text: &str, start: usize) -> Option<Vec<Option<Range<usize>>>> {
        let Some(ends) = &self.end_finder else {
            let captures = self.regex.captures_at(text, start)?;
            return Some(captures.iter().map(|group| group.map(|group| group.range())).collect());
        };
        let (cache, captures) = &mut *ends.scratch.borrow_mut();
        let input = Input::new(text).range(start..).anchored(Anchored::Yes).earliest(ends.shortest);
        ends.machine.captures(cache, input, captures);
        captures.is_match().then(|| captures.iter().map(|group| group.map(|group| group.range())).collect())
    }
}

/// The properties of a pattern that determine the length of a match.
#[derive(Debug, Default, PartialEq, Eq)]
struct Shape {
    has_alternation: bool,
    quantifiers: usize,
    /// Whether the pattern as a whole is greedy. `None` if it has no preference.
    greedy: Option<bool>,
}

impl Shape {
    fn of(pattern: &str) -> Shape {
        let mut shape = Shape::default();
        shape.greedy = shape.read(&mut pattern.chars().peekable());
        shape
    }

    /// Parses up to the next closing parenthesis, and returns the greediness of that part.
    fn read(&mut self, chars: &mut Peekable<Chars<'_>>) -> Option<bool> {
        let (mut first, mut has_top_level_alternation) = (None, false);
        while let Some(c) = chars.next() {
            let mut atom = None;
            match c {
                ')' => break,
                '|' => {
                    (self.has_alternation, has_top_level_alternation) = (true, true);
                    continue;
                }
                '\\' => {
                    // These escapes take an argument in braces. After any other, a brace starts a quantifier.
                    let has_argument = chars.next().is_some_and(|c| matches!(c, 'x' | 'b' | 'p' | 'P'));
                    if has_argument && chars.next_if_eq(&'{').is_some() {
                        chars.find(|c| *c == '}');
                    }
                }
                '[' => skip_bracket_expression(chars),
                '(' => {
                    if chars.next_if_eq(&'?').is_some() {
                        let end = chars.find(|c| matches!(c, ':' | ')'));
                        if end == Some(')') {
                            continue;
                        }
                    }
                    atom = self.read(chars);
                }
                _ => {}
            }
            if let Some(quantifier_greediness) = self.quantifier(chars) {
                atom = quantifier_greediness.or(atom);
            }
            first = first.or(atom);
        }
        if has_top_level_alternation { Some(true) } else { first }
    }

    /// Parses a quantifier and returns its greediness. Returns `None` if there is no quantifier, and `Some(None)` for a
    /// fixed count.
    fn quantifier(&mut self, chars: &mut Peekable<Chars<'_>>) -> Option<Option<bool>> {
        let is_variable_count = match chars.next_if(|c| matches!(c, '*' | '+' | '?' | '{'))? {
            '{' => chars.by_ref().take_while(|c| *c != '}').filter(|c| *c == ',').count() > 0,
            _ => true,
        };
        let greedy = chars.next_if_eq(&'?').is_none();
        self.quantifiers += usize::from(is_variable_count);
        Some(is_variable_count.then_some(greedy))
    }
}

/// Skips a bracket expression, which may contain nested brackets.
fn skip_bracket_expression(chars: &mut Peekable<Chars<'_>>) {
    let (mut depth, mut first) = (1, true);
    chars.next_if_eq(&'^');
    while let Some(c) = chars.next() {
        match c {
            '\\' => {
                chars.next();
            }
            '[' => depth += 1,
            ']' if !first => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return;
        }
        first = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_matches(pattern: &str, text: &str) -> Vec<String> {
        let pattern = Pattern::new(pattern).expect("the pattern is valid");
        pattern.matches(text, 0).filter_map(|regex_match| regex_match.group(0)).map(str::to_owned).collect()
    }

    #[test]
    fn match_lengths_follow_postgresql() {
        for (pattern, text, expected) in [
            ("foo|foobar", "foobar", vec!["foobar"]),
            ("a?(ab)?", "ab", vec!["ab", ""]),
            ("(a|ab)(c|bcd)(d*)", "abcd", vec!["abcd"]),
            // Examples from PostgreSQL's manual.
            ("Y*([0-9]{1,3})", "XY1234Z", vec!["Y123", "4"]),
            ("Y*?(\\d{1,3})", "XY1234Z", vec!["Y1", "2", "3", "4"]),
            ("x.*?y.*z", "xayzbz", vec!["xayz"]),
            ("x.*y.*?z", "xayzbz", vec!["xayzbz"]),
            ("x*", "axxb", vec!["", "xx", "", ""]),
            ("[]|]*b+", "]|bb", vec!["]|bb"]),
        ] {
            assert_eq!(all_matches(pattern, text), expected, "{pattern}");
        }
        let pattern = Pattern::new("(\\w+)://(.*?)/").expect("the pattern is valid");
        let regex_match = pattern.matches("http://a/b/", 0).next().expect("the text matches");
        assert_eq!((regex_match.group(0), regex_match.group(2)), (Some("http://a/b/"), Some("a/b")));
        let two = Pattern::new("aa").expect("the pattern is valid");
        assert_eq!(two.matches("aaaa", 1).map(|regex_match| regex_match.range().start).collect::<Vec<_>>(), [1]);
        // The text around a match affects which groups participate.
        let either = Pattern::new("(a$)|(a)").expect("the pattern is valid");
        let regex_match = either.matches("ac", 0).next().expect("the text matches");
        assert_eq!(regex_match.groups().collect::<Vec<_>>(), [Some("a"), None, Some("a")]);
    }

    #[test]
    fn parses_pattern_shape() {
        let shape = |has_alternation, quantifiers, greedy| Shape { has_alternation, quantifiers, greedy };
        for (pattern, expected) in [
            ("abc", shape(false, 0, None)),
            ("a{2}b+?", shape(false, 1, Some(false))),
            ("a{2,3}?b", shape(false, 1, Some(false))),
            ("(?s)(a|b)c*?", shape(true, 1, Some(true))),
            ("(a*?)b*", shape(false, 2, Some(false))),
            ("(?:a)+?|b", shape(true, 1, Some(true))),
            ("[*+?|(]\\*\\x{2a}", shape(false, 0, None)),
        ] {
            assert_eq!(Shape::of(pattern), expected, "{pattern}");
        }
    }
}
