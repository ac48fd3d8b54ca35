//! The type `tsquery`: a condition on the lexemes of a document.
//!
//! Invariant: a value has passed [`TsQuery::finish`], so its size is bounded and only its root can be empty.

use super::input::invalid_binary;
use super::scanner::Scanner;
use super::tsvector::{self, MAX_BYTES, WEIGHTS, weight_of};
use crate::stack::{Child, grow};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};
use smol_str::SmolStr;

const MAX_NODES: usize = 1 << 16;
const MAX_DISTANCE: u16 = 1 << 14;
/// The characters that start an operator or a group.
pub(crate) const OPERATORS: &str = "!&|()<";

/// A `tsquery` value.
#[derive(Clone, Debug, Default)]
pub enum TsQuery {
    /// The query without lexemes. While a query is built, this also stands for a stop word.
    #[default]
    Empty,
    /// A lexeme.
    Operand(Operand),
    /// `!`
    Not(Child<TsQuery>),
    /// An operator with two operands.
    Binary(Connective, Child<TsQuery>, Child<TsQuery>),
}

/// A lexeme in a query.
#[derive(Clone, Debug, Default)]
pub struct Operand {
    pub(crate) text: SmolStr,
    /// One bit for each weight that matches, or 0 if all do.
    pub(crate) weights: u8,
    pub(crate) is_prefix: bool,
}

impl Operand {
    pub(crate) fn matches(&self, lexeme: &str) -> bool {
        if self.is_prefix { lexeme.starts_with(self.text.as_str()) } else { self.text == lexeme }
    }

    pub(crate) fn accepts_weight(&self, weight: u8) -> bool {
        self.weights == 0 || self.weights & (1 << weight) != 0
    }
}

/// A binary operator of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Connective {
    /// `|`
    Or,
    /// `&`
    And,
    /// `<N>`: the right operand follows the left one at this distance.
    Phrase(u16),
}

impl Connective {
    pub(crate) fn phrase(distance: i64) -> Result<Connective> {
        u16::try_from(distance).ok().filter(|distance| *distance <= MAX_DISTANCE).map(Connective::Phrase).ok_or_else(
            || {
                let range = format!("between zero and {MAX_DISTANCE} inclusive");
                Error::invalid_value(format!("distance in phrase operator must be an integer value {range}"))
            },
        )
    }

    fn precedence(self) -> u8 {
        match self {
            Connective::Or => 1,
            Connective::And => 2,
            Connective::Phrase(_) => 3,
        }
    }
}

/// Counts the nodes of a query that is being built.
#[derive(Default)]
pub(crate) struct NodeBudget(usize);

impl NodeBudget {
    pub(crate) fn spend(&mut self, nodes: usize) -> Result<()> {
        self.0 += nodes;
        if self.0 <= MAX_NODES { Ok(()) } else { Err(too_large()) }
    }
}

fn too_large() -> Error {
    Error::new(ErrorKind::ProgramLimit, "tsquery is too large")
}

impl TsQuery {
    pub(crate) fn join(self, connective: Connective, right: TsQuery) -> TsQuery {
        TsQuery::Binary(connective, self.into(), right.into())
    }

    pub(crate) fn negated(self) -> TsQuery {
        TsQuery::Not(self.into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, TsQuery::Empty)
    }

    /// Returns each operator, followed by its right and then its left operand.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &TsQuery> {
        let mut pending = vec![self];
        let all = std::iter::from_fn(move || {
            let node = pending.pop()?;
            match node {
                TsQuery::Not(operand) => pending.push(&**operand),
                TsQuery::Binary(_, left, right) => pending.extend([&**left, &**right]),
                TsQuery::Empty | TsQuery::Operand(_) => {}
            }
            Some(node)
        });
        all.filter(|node| !node.is_empty())
    }

    pub(crate) fn operands(&self) -> impl Iterator<Item = &Operand> {
        self.nodes().filter_map(|node| if let TsQuery::Operand(operand) = node { Some(operand) } else { None })
    }

    /// Returns the number of bytes in the lexemes.
    pub(super) fn size(&self) -> usize {
        self.operands().map(|operand| operand.text.len() + 1).sum()
    }

    /// Removes the stop words, and checks the limits.
    pub(crate) fn finish(&self) -> Result<TsQuery> {
        self.operands().try_for_each(|operand| tsvector::check_lexeme(&operand.text))?;
        if self.size() > MAX_BYTES || self.nodes().count() > MAX_NODES {
            return Err(too_large());
        }
        Ok(self.without_stop_words().1)
    }

    /// Also returns the distances that phrases have lost before and after the remaining query.
    fn without_stop_words(&self) -> (u16, TsQuery, u16) {
        let (connective, left, right) = match self {
            TsQuery::Empty | TsQuery::Operand(_) => return (0, self.clone(), 0),
            TsQuery::Not(operand) => {
                let (before, operand, after) = grow(|| operand.without_stop_words());
                return (before, if operand.is_empty() { operand } else { operand.negated() }, after);
            }
            TsQuery::Binary(connective, left, right) => (*connective, left, right),
        };
        let (before, left, after_left) = grow(|| left.without_stop_words());
        let (before_right, right, after) = grow(|| right.without_stop_words());
        let gap = match connective {
            Connective::Phrase(distance) => Some((after_left + distance + before_right).min(MAX_DISTANCE)),
            Connective::And | Connective::Or => None,
        };
        match (left.is_empty(), right.is_empty(), gap) {
            (true, true, _) => {
                let width = gap.unwrap_or(before.max(after));
                (width, TsQuery::Empty, width)
            }
            (true, false, _) => (gap.unwrap_or(before_right), right, after),
            (false, true, _) => (before, left, gap.unwrap_or(after_left)),
            (false, false, Some(gap)) => (before, left.join(Connective::Phrase(gap), right), after),
            (false, false, None) => (0, left.join(connective, right), 0),
        }
    }

    pub(super) fn parse(text: &str) -> Result<TsQuery> {
        TsQuery::parse_with(text, &mut |operand| Ok(TsQuery::Operand(operand)))
    }

    /// Parses a query, and replaces each operand with the result of `normalize`.
    pub(crate) fn parse_with(text: &str, normalize: &mut dyn FnMut(Operand) -> Result<TsQuery>) -> Result<TsQuery> {
        let mut parser = Parser { scanner: Scanner::new(text), normalize, budget: NodeBudget::default() };
        if parser.scanner.skip_space().is_none() {
            return Ok(TsQuery::Empty);
        }
        let query = parser.expression(0)?;
        if parser.scanner.skip_space().is_some() { Err(parser.error("syntax error")) } else { query.finish() }
    }

    pub(crate) fn write(&self, out: &mut String) {
        match self {
            TsQuery::Empty => {}
            TsQuery::Operand(operand) => {
                tsvector::write_lexeme(&operand.text, out);
                out.extend((operand.is_prefix || operand.weights != 0).then_some(':'));
                out.extend(operand.is_prefix.then_some('*'));
                out.extend((0..4_usize).rev().filter(|bit| operand.weights & (1 << *bit) != 0).map(|bit| WEIGHTS[bit]));
            }
            TsQuery::Not(operand) => {
                out.push('!');
                operand.write_operand(u8::MAX, out);
            }
            TsQuery::Binary(connective, left, right) => {
                left.write_operand(connective.precedence(), out);
                match connective {
                    Connective::Or => out.push_str(" | "),
                    Connective::And => out.push_str(" & "),
                    Connective::Phrase(1) => out.push_str(" <-> "),
                    Connective::Phrase(distance) => out.extend([" <", itoa::Buffer::new().format(*distance), "> "]),
                }
                let is_phrase = matches!(connective, Connective::Phrase(_));
                right.write_operand(connective.precedence() + u8::from(is_phrase), out);
            }
        }
    }

    fn write_operand(&self, precedence: u8, out: &mut String) {
        let is_enclosed = matches!(self, TsQuery::Binary(connective, ..) if connective.precedence() < precedence);
        out.push_str(if is_enclosed { "( " } else { "" });
        grow(|| self.write(out));
        out.push_str(if is_enclosed { " )" } else { "" });
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<TsQuery> {
        let mut reader = Reader::new(bytes);
        let mut budget = NodeBudget::default();
        let count = reader.i32()?.cast_unsigned() as usize;
        let query = if count == 0 { TsQuery::Empty } else { decode_node(&mut reader, &mut budget)? };
        reader.finish()?;
        if budget.0 == count { query.finish() } else { Err(invalid_binary()) }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((self.nodes().count() as i32).to_be_bytes());
        for node in self.nodes() {
            match node {
                TsQuery::Empty => {}
                TsQuery::Operand(operand) => {
                    out.extend([OPERAND, operand.weights, u8::from(operand.is_prefix)]);
                    out.extend(operand.text.bytes().chain([0]));
                }
                TsQuery::Not(_) => out.extend(NOT),
                TsQuery::Binary(Connective::And, ..) => out.extend(AND),
                TsQuery::Binary(Connective::Or, ..) => out.extend(OR),
                TsQuery::Binary(Connective::Phrase(distance), ..) => {
                    out.extend([PHRASE, distance.to_be_bytes()].concat())
                }
            }
        }
    }
}

// The first bytes of each kind of node in the binary format.
const OPERAND: u8 = 1;
const NOT: [u8; 2] = [2, 1];
const AND: [u8; 2] = [2, 2];
const OR: [u8; 2] = [2, 3];
const PHRASE: [u8; 2] = [2, 4];

fn decode_node(reader: &mut Reader<'_>, budget: &mut NodeBudget) -> Result<TsQuery> {
    budget.spend(1)?;
    let connective = match reader.array::<2>()? {
        [OPERAND, weights @ 0..16] => {
            let is_prefix = reader.array::<1>()? != [0];
            return Ok(TsQuery::Operand(Operand { text: tsvector::decode_lexeme(reader)?, weights, is_prefix }));
        }
        NOT => return grow(|| decode_node(reader, budget)).map(TsQuery::negated),
        AND => Connective::And,
        OR => Connective::Or,
        PHRASE => Connective::phrase(u16::from_be_bytes(reader.array()?).into())?,
        _ => return Err(invalid_binary()),
    };
    let right = grow(|| decode_node(reader, budget))?;
    Ok(grow(|| decode_node(reader, budget))?.join(connective, right))
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    normalize: &'a mut dyn FnMut(Operand) -> Result<TsQuery>,
    budget: NodeBudget,
}

impl Parser<'_> {
    fn error(&self, problem: &str) -> Error {
        Error::new(ErrorKind::Syntax, format!("{problem} in tsquery: \"{}\"", self.scanner.text))
    }

    /// Parses operands with the operators between them whose precedence is above `precedence`.
    fn expression(&mut self, precedence: u8) -> Result<TsQuery> {
        let mut query = grow(|| self.operand())?;
        loop {
            let (symbol, mut connective) = match self.scanner.skip_space() {
                Some('|') => ('|', Connective::Or),
                Some('&') => ('&', Connective::And),
                _ => ('<', Connective::Phrase(1)),
            };
            if connective.precedence() <= precedence || !self.scanner.eat(symbol) {
                return Ok(query);
            }
            if symbol == '<' {
                let distance = if self.scanner.eat('-') { Some(1) } else { self.scanner.number() };
                let distance = distance.filter(|_| self.scanner.eat('>'));
                connective = Connective::phrase(distance.ok_or_else(|| self.error("syntax error"))?.into())?;
            }
            query = query.join(connective, self.expression(connective.precedence())?);
        }
    }

    fn operand(&mut self) -> Result<TsQuery> {
        self.budget.spend(1)?;
        let first = self.scanner.skip_space().ok_or_else(|| self.error("no operand"))?;
        if self.scanner.eat('!') {
            return grow(|| self.operand()).map(TsQuery::negated);
        }
        if self.scanner.eat('(') {
            let query = self.expression(0)?;
            return if self.scanner.eat(')') { Ok(query) } else { Err(self.error("syntax error")) };
        }
        let text = tsvector::parse_lexeme(&mut self.scanner, OPERATORS).filter(|_| first != ':');
        let text = text.ok_or_else(|| self.error("syntax error"))?.into();
        let is_flag = |c: char| c == '*' || weight_of(c).is_some();
        let flags = if self.scanner.eat(':') { self.scanner.take_while(is_flag) } else { "" };
        let weights = flags.chars().filter_map(weight_of).fold(0, |weights, weight| weights | (1 << weight));
        (self.normalize)(Operand { text, weights, is_prefix: flags.contains('*') })
    }
}
