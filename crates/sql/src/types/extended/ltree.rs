//! The types of the extension `ltree`: paths of labels, and two kinds of patterns for them.
//!
//! Invariant: a label has 1 to 255 letters, digits and underscores. A path or pattern has at most 65,535 parts.

use super::input::lowercase;
use super::scanner::Scanner;
use crate::stack::{Child, grow};
use atoll_model::{Error, ErrorKind, Result, unicode};

const MAX_LABEL_CHARACTERS: usize = 255;
const MAX_PARTS: usize = u16::MAX as usize;

/// An `ltree` value: labels with dots between them.
#[derive(Clone, Debug)]
pub struct Ltree(String);

impl Ltree {
    pub(crate) fn parse(text: &str) -> Result<Ltree> {
        let mut parser = Parser::new(text, "ltree");
        if !text.is_empty() {
            parser.list('.', Parser::label)?;
        }
        parser.finish(Ltree(text.into()))
    }

    /// Joins the labels of other paths.
    pub(crate) fn from_labels(labels: &[&str]) -> Result<Ltree> {
        check_count(labels.len(), "ltree")?;
        Ok(Ltree(labels.join(".")))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn labels(&self) -> Vec<&str> {
        self.0.split_terminator('.').collect()
    }

    /// Returns true if `other` is this path or one of its descendants.
    pub(crate) fn contains(&self, other: &Ltree) -> bool {
        let rest = other.0.strip_prefix(self.as_str());
        self.0.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

/// A pattern for one label.
#[derive(Debug, Default)]
pub struct LabelPattern {
    text: String,
    /// `%`: each word between underscores must match a word of the label.
    by_words: bool,
    /// `@`
    ignores_case: bool,
    /// `*`
    is_prefix: bool,
}

impl LabelPattern {
    pub(crate) fn matches(&self, label: &str) -> bool {
        let fold = |text: &str| if self.ignores_case { lowercase(text).collect() } else { text.to_owned() };
        let pattern = fold(&self.text);
        let label = fold(label);
        let test = |pattern: &str, word: &str| if self.is_prefix { word.starts_with(pattern) } else { word == pattern };
        if !self.by_words {
            return test(&pattern, &label);
        }
        pattern.split('_').all(|part| part.is_empty() || label.split('_').any(|word| test(part, word)))
    }

    fn write(&self, out: &mut String) {
        out.push_str(&self.text);
        let flags = [(self.by_words, '%'), (self.ignores_case, '@'), (self.is_prefix, '*')];
        out.extend(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
    }
}

/// An `lquery` value, which matches a whole path.
#[derive(Debug)]
pub struct Lquery(pub(crate) Vec<Step>);

/// A pattern for consecutive labels.
#[derive(Debug)]
pub(crate) struct Step {
    /// The alternatives, or none for `*`.
    pub(crate) patterns: Vec<LabelPattern>,
    negated: bool,
    /// The quantifier, if one was written.
    count: Option<(usize, usize)>,
}

impl Step {
    pub(crate) fn accepts(&self, label: &str) -> bool {
        self.patterns.is_empty() || self.patterns.iter().any(|pattern| pattern.matches(label)) != self.negated
    }

    /// Returns the label, if the step matches exactly one that has no variants.
    pub(crate) fn only_label(&self) -> Option<&str> {
        let [pattern] = self.patterns.as_slice() else { return None };
        let has_variants = pattern.by_words || pattern.ignores_case || pattern.is_prefix;
        (!has_variants && !self.negated && self.bounds() == (1, 1)).then_some(pattern.text.as_str())
    }

    /// Returns the least and the greatest number of labels.
    pub(crate) fn bounds(&self) -> (usize, usize) {
        self.count.unwrap_or(if self.patterns.is_empty() { (0, MAX_PARTS) } else { (1, 1) })
    }

    fn write(&self, out: &mut String) {
        out.extend(self.negated.then_some('!'));
        out.extend(self.patterns.is_empty().then_some('*'));
        for (index, pattern) in self.patterns.iter().enumerate() {
            out.extend((index > 0).then_some('|'));
            pattern.write(out);
        }
        out.push_str(&match self.count {
            None => return,
            Some((0, MAX_PARTS)) if self.patterns.is_empty() => return,
            Some((low, high)) if low == high => format!("{{{low}}}"),
            Some((0, MAX_PARTS)) => "{,}".to_owned(),
            Some((0, high)) => format!("{{,{high}}}"),
            Some((low, MAX_PARTS)) => format!("{{{low},}}"),
            Some((low, high)) => format!("{{{low},{high}}}"),
        });
    }
}

impl Lquery {
    pub(super) fn parse(text: &str) -> Result<Lquery> {
        let mut parser = Parser::new(text, "lquery");
        let steps = parser.list('.', Parser::step)?;
        parser.finish(Lquery(steps))
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, step) in self.0.iter().enumerate() {
            out.extend((index > 0).then_some('.'));
            step.write(out);
        }
    }
}

/// An `ltxtquery` value, a condition on the labels that a path has anywhere.
#[derive(Debug)]
pub enum Ltxtquery {
    /// Some label matches.
    Label(LabelPattern),
    /// `!`
    Not(Child<Ltxtquery>),
    /// `&`
    And(Child<Ltxtquery>, Child<Ltxtquery>),
    /// `|`
    Or(Child<Ltxtquery>, Child<Ltxtquery>),
}

impl Default for Ltxtquery {
    fn default() -> Self {
        Ltxtquery::Label(LabelPattern::default())
    }
}

impl Ltxtquery {
    pub(super) fn parse(text: &str) -> Result<Ltxtquery> {
        let mut parser = Parser::new(text, "ltxtquery");
        let query = parser.disjunction()?;
        parser.finish(query)
    }

    pub(super) fn write(&self, out: &mut String) {
        let operand = |query: &Ltxtquery, is_enclosed: bool, out: &mut String| {
            out.push_str(if is_enclosed { "( " } else { "" });
            grow(|| query.write(out));
            out.push_str(if is_enclosed { " )" } else { "" });
        };
        match self {
            Ltxtquery::Label(pattern) => pattern.write(out),
            Ltxtquery::Not(query) => {
                out.push('!');
                operand(query, !matches!(**query, Ltxtquery::Label(_)), out);
            }
            Ltxtquery::And(left, right) | Ltxtquery::Or(left, right) => {
                operand(left, matches!(**left, Ltxtquery::Or(..)), out);
                out.push_str(if matches!(self, Ltxtquery::And(..)) { " & " } else { " | " });
                operand(right, matches!(**right, Ltxtquery::Or(..)), out);
            }
        }
    }
}

fn check_count(count: usize, type_name: &str) -> Result<()> {
    if count <= MAX_PARTS {
        return Ok(());
    }
    let message = format!("number of {type_name} labels ({count}) exceeds the maximum allowed ({MAX_PARTS})");
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    type_name: &'static str,
    parts: usize,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str, type_name: &'static str) -> Self {
        Parser { scanner: Scanner::new(text), type_name, parts: 0 }
    }

    fn error(&self) -> Error {
        let name = self.type_name;
        let position = self.scanner.consumed().chars().count() + 1;
        match self.scanner.peek() {
            Some(_) => Error::new(ErrorKind::Syntax, format!("{name} syntax error at character {position}")),
            None => Error::new(ErrorKind::Syntax, format!("{name} syntax error")).detail("Unexpected end of input."),
        }
    }

    fn finish<T>(&self, value: T) -> Result<T> {
        if self.scanner.peek().is_none() { Ok(value) } else { Err(self.error()) }
    }

    fn expect(&mut self, expected: char) -> Result<()> {
        if self.scanner.eat(expected) { Ok(()) } else { Err(self.error()) }
    }

    fn count_part(&mut self) -> Result<()> {
        self.parts += 1;
        check_count(self.parts, self.type_name)
    }

    fn list<T>(&mut self, separator: char, item: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.scanner.eat(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn label(&mut self) -> Result<&'a str> {
        self.count_part()?;
        let label = self.scanner.take_while(|c| unicode::is_alphanumeric(c) || c == '_');
        match label.chars().count() {
            0 => Err(self.error()),
            1..=MAX_LABEL_CHARACTERS => Ok(label),
            _ => Err(Error::new(ErrorKind::NameTooLong, "label string is too long")),
        }
    }

    fn pattern(&mut self) -> Result<LabelPattern> {
        let text = self.label()?.to_owned();
        let flags = self.scanner.take_while(|c| matches!(c, '%' | '@' | '*'));
        let [by_words, ignores_case, is_prefix] = ['%', '@', '*'].map(|flag| flags.contains(flag));
        Ok(LabelPattern { text, by_words, ignores_case, is_prefix })
    }

    fn step(&mut self) -> Result<Step> {
        let negated = self.scanner.eat('!');
        let patterns = if !negated && self.scanner.eat('*') {
            self.count_part()?;
            Vec::new()
        } else {
            self.list('|', Parser::pattern)?
        };
        let count = if self.scanner.eat('{') { Some(self.quantifier()?) } else { None };
        Ok(Step { patterns, negated, count })
    }

    fn quantifier(&mut self) -> Result<(usize, usize)> {
        let low = self.scanner.number();
        let high = if self.scanner.eat(',') { self.scanner.number() } else { Some(low.ok_or_else(|| self.error())?) };
        let low = low.unwrap_or(0) as usize;
        let high = high.map_or(MAX_PARTS, |high| high as usize);
        check_count(low.max(high), self.type_name)?;
        if low > high {
            return Err(self.error().detail(format!("Low limit ({low}) is greater than high limit ({high}).")));
        }
        self.expect('}').map(|()| (low, high))
    }

    fn operator(&mut self, symbol: char) -> bool {
        self.scanner.skip_space();
        self.scanner.eat(symbol)
    }

    fn disjunction(&mut self) -> Result<Ltxtquery> {
        let mut query = self.conjunction()?;
        while self.operator('|') {
            query = Ltxtquery::Or(query.into(), self.conjunction()?.into());
        }
        Ok(query)
    }

    fn conjunction(&mut self) -> Result<Ltxtquery> {
        let mut query = self.operand()?;
        while self.operator('&') {
            query = Ltxtquery::And(query.into(), self.operand()?.into());
        }
        Ok(query)
    }

    fn operand(&mut self) -> Result<Ltxtquery> {
        self.count_part()?;
        if self.operator('!') {
            Ok(Ltxtquery::Not(grow(|| self.operand())?.into()))
        } else if self.operator('(') {
            let query = grow(|| self.disjunction())?;
            self.expect(')').map(|()| query)
        } else {
            self.pattern().map(Ltxtquery::Label)
        }
    }
}
