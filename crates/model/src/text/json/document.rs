//! Parses JSON text into an index of its values, which keeps whitespace, key order and duplicate keys.
//!
//! Invariant: the index has one span for each value and each key, in the order in which they start.

use super::kind::{Kind, check_depth};
use super::lexer::{first_token, invalid_json, is_whitespace};
use super::string::unquote;
use crate::output::excerpt;
use crate::{Error, Result, check_value_size};
use std::borrow::Cow;
use std::ops::Range;

/// Checks that `text` is valid input for the type `json`.
///
/// # Errors
/// 22P02 if it is malformed, 54001 if it is nested too deeply.
pub fn validate(text: &str) -> Result<()> {
    Parser::run(text, Escapes::Any, None)
}

/// The Unicode escapes that a document may contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Escapes {
    /// Any four hexadecimal digits.
    Any,
    /// Only those that `text` can represent. Most functions require this, even of the strings that they skip.
    Representable,
}

/// The position of a value or key. The size limit of values ensures that offsets fit in 32 bits.
#[derive(Clone, Copy, Debug)]
struct Span {
    start: u32,
    end: u32,
    /// The index of the first span that is not part of this value.
    next: u32,
}

/// Valid JSON text with the positions of its values.
#[derive(Debug)]
pub struct Document<'a> {
    text: &'a str,
    spans: Vec<Span>,
}

impl<'a> Document<'a> {
    /// Parses `text`.
    ///
    /// # Errors
    /// 22P02 if it is malformed, 22P05 for a disallowed `\u0000`, 54001 if it is nested too deeply.
    pub fn parse(text: &'a str, escapes: Escapes) -> Result<Self> {
        let mut spans = Vec::new();
        Parser::run(text, escapes, Some(&mut spans))?;
        Ok(Document { text, spans })
    }

    /// Returns the top-level value.
    pub fn root(&self) -> Node<'_> {
        Node { document: self, index: 0 }
    }
}

/// A value or a key in a [`Document`].
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    document: &'a Document<'a>,
    index: u32,
}

impl<'a> Node<'a> {
    fn span(self) -> Span {
        self.document.spans[self.index as usize]
    }

    pub(super) fn range(self) -> Range<usize> {
        let span = self.span();
        span.start as usize..span.end as usize
    }

    /// Returns the value as it was written, without surrounding whitespace.
    pub fn text(self) -> &'a str {
        &self.document.text[self.range()]
    }

    /// Returns the kind of the value.
    pub fn kind(self) -> Kind {
        Kind::of(self.text())
    }

    /// Returns the contents of a string, or any other value as it was written.
    ///
    /// # Errors
    /// 22P02 or 22P05 for an escape that `text` cannot represent.
    pub fn unquoted(self) -> Result<Cow<'a, str>> {
        if self.kind() == Kind::String { unquote(self.text()) } else { Ok(Cow::Borrowed(self.text())) }
    }

    /// Returns the elements of an array, or the alternating keys and values of an object.
    pub fn children(self) -> impl Iterator<Item = Node<'a>> {
        let end = self.span().next;
        let node_at = move |index: u32| (index < end).then_some(Node { document: self.document, index });
        std::iter::successors(node_at(self.index + 1), move |child| node_at(child.span().next))
    }

    /// Returns the keys and values of an object.
    pub fn members(self) -> impl Iterator<Item = (Node<'a>, Node<'a>)> {
        let mut children = self.children();
        std::iter::from_fn(move || Some((children.next()?, children.next()?)))
    }
}

struct Parser<'a, 'b> {
    text: &'a str,
    escapes: Escapes,
    /// The current token, which is empty at the end of the text.
    token: &'a str,
    /// The offset of the current token.
    start: usize,
    /// The offset at which the previous token ends.
    previous_end: usize,
    /// The index to fill, unless the text is only validated.
    spans: Option<&'b mut Vec<Span>>,
}

impl<'a, 'b> Parser<'a, 'b> {
    fn run(text: &'a str, escapes: Escapes, spans: Option<&'b mut Vec<Span>>) -> Result<()> {
        check_value_size(text.len())?;
        let mut parser = Parser { text, escapes, token: "", start: 0, previous_end: 0, spans };
        parser.advance()?;
        parser.document()?;
        if parser.token.is_empty() { Ok(()) } else { Err(parser.expected("end of input")) }
    }

    fn advance(&mut self) -> Result<()> {
        let text = self.text;
        self.previous_end = self.start + self.token.len();
        let gap = text[self.previous_end..].bytes().take_while(|byte| is_whitespace(*byte)).count();
        self.start = self.previous_end + gap;
        self.token = first_token(&text[self.start..])?;
        if self.escapes == Escapes::Representable && self.token.contains("\\u") {
            unquote(self.token)?;
        }
        Ok(())
    }

    fn accept(&mut self, token: &str) -> Result<bool> {
        let found = self.token == token;
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn require(&mut self, token: &str, expectation: &str) -> Result<()> {
        if self.accept(token)? { Ok(()) } else { Err(self.expected(expectation)) }
    }

    fn expected(&self, expectation: &str) -> Error {
        match self.token {
            "" => invalid_json("The input string ended unexpectedly."),
            token => invalid_json(format!("Expected {expectation}, but found \"{}\".", excerpt(token))),
        }
    }

    /// Parses the top-level value without recursion.
    fn document(&mut self) -> Result<()> {
        // The span of each unfinished array or object, and whether it is an object.
        let mut open: Vec<(usize, bool)> = Vec::new();
        loop {
            match self.token {
                "[" | "{" => {
                    let is_object = self.token == "{";
                    check_depth(open.len() + 1)?;
                    open.push((self.begin_span()?, is_object));
                    match (is_object, self.token) {
                        (false, "]") | (true, "}") => {}
                        (false, _) => continue,
                        (true, _) => {
                            self.key("string or \"}\"")?;
                            continue;
                        }
                    }
                }
                "" | "]" | "}" | "," | ":" => return Err(self.expected("JSON value")),
                _ => self.scalar()?,
            }
            while let Some(&(index, is_object)) = open.last()
                && !self.accept(",")?
            {
                let (end, expectation) = if is_object { ("}", "\",\" or \"}\"") } else { ("]", "\",\" or \"]\"") };
                self.require(end, expectation)?;
                self.end_span(index);
                open.pop();
            }
            match open.last() {
                Some((_, true)) => self.key("string")?,
                Some(_) => {}
                None => return Ok(()),
            }
        }
    }

    fn key(&mut self, expectation: &str) -> Result<()> {
        if !self.token.starts_with('"') {
            return Err(self.expected(expectation));
        }
        self.scalar()?;
        self.require(":", "\":\"")
    }

    fn scalar(&mut self) -> Result<()> {
        self.begin_span().map(|index| self.end_span(index))
    }

    /// Consumes the first token of a value, and returns the index of its span.
    fn begin_span(&mut self) -> Result<usize> {
        let start = self.start as u32;
        self.advance()?;
        Ok(self.spans.as_mut().map_or(0, |spans| {
            spans.push(Span { start, end: start, next: 0 });
            spans.len() - 1
        }))
    }

    fn end_span(&mut self, index: usize) {
        if let Some(spans) = &mut self.spans {
            let start = spans[index].start;
            let next = spans.len() as u32;
            spans[index] = Span { start, end: self.previous_end as u32, next };
        }
    }
}
