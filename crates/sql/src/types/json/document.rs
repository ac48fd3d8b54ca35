//! Parses JSON text into an index of its values, which keeps whitespace, key order and duplicate keys.
//!
//! Invariant: the index has one span for each value and each key, in the order in which they start.

use super::lexer::{first_token, invalid_json, is_whitespace};
use super::string::unquote;
use super::{Kind, check_depth};
use crate::stack::grow;
use atoll_model::{Error, Result, check_value_size};
use std::borrow::Cow;

/// Checks that `text` is valid input for the type `json`.
///
/// # Errors
/// 22P02 if it is malformed, 54001 if it is nested too deeply.
pub fn validate(text: &str) -> Result<()> {
    Parser::run(text, Escapes::Any, None)
}

/// The Unicode escapes that a document may contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Escapes {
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
pub(crate) struct Document<'a> {
    text: &'a str,
    spans: Vec<Span>,
}

impl<'a> Document<'a> {
    /// Parses `text`.
    ///
    /// # Errors
    /// 22P02 if it is malformed, 22P05 for a disallowed `\u0000`, 54001 if it is nested too deeply.
    pub(crate) fn parse(text: &'a str, escapes: Escapes) -> Result<Self> {
        let mut spans = Vec::new();
        Parser::run(text, escapes, Some(&mut spans))?;
        Ok(Document { text, spans })
    }

    /// Returns the top-level value.
    pub(crate) fn root(&self) -> Node<'_> {
        Node { document: self, index: 0 }
    }
}

/// A value or a key in a [`Document`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Node<'a> {
    document: &'a Document<'a>,
    index: u32,
}

impl<'a> Node<'a> {
    fn span(self) -> Span {
        self.document.spans[self.index as usize]
    }

    /// Returns the value as it was written, without surrounding whitespace.
    pub(crate) fn text(self) -> &'a str {
        let span = self.span();
        &self.document.text[span.start as usize..span.end as usize]
    }

    /// Returns the kind of the value.
    pub(crate) fn kind(self) -> Kind {
        Kind::of(self.text())
    }

    /// Returns the contents of a string, or any other value as it was written.
    ///
    /// # Errors
    /// 22P02 or 22P05 for an escape that `text` cannot represent.
    pub(crate) fn unquoted(self) -> Result<Cow<'a, str>> {
        if self.kind() == Kind::String { unquote(self.text()) } else { Ok(Cow::Borrowed(self.text())) }
    }

    /// Returns the elements of an array, or the alternating keys and values of an object.
    pub(crate) fn children(self) -> impl Iterator<Item = Node<'a>> {
        let end = self.span().next;
        let node_at = move |index: u32| (index < end).then_some(Node { document: self.document, index });
        std::iter::successors(node_at(self.index + 1), move |child| node_at(child.span().next))
    }

    /// Returns the keys and values of an object.
    pub(crate) fn members(self) -> impl Iterator<Item = (Node<'a>, Node<'a>)> {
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
        parser.value(0)?;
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
            token => invalid_json(format!("Expected {expectation}, but found \"{token}\".")),
        }
    }

    /// Parses a value that is inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Result<()> {
        let start = self.start as u32;
        let index = self.spans.as_mut().map_or(0, |spans| {
            spans.push(Span { start, end: start, next: 0 });
            spans.len() - 1
        });
        match self.token {
            "[" => grow(|| self.array(depth + 1))?,
            "{" => grow(|| self.object(depth + 1))?,
            "" | "]" | "}" | "," | ":" => return Err(self.expected("JSON value")),
            _ => self.advance()?,
        }
        if let Some(spans) = &mut self.spans {
            let next = spans.len() as u32;
            spans[index] = Span { start, end: self.previous_end as u32, next };
        }
        Ok(())
    }

    fn array(&mut self, depth: usize) -> Result<()> {
        check_depth(depth)?;
        self.advance()?;
        if self.token != "]" {
            self.value(depth)?;
            while self.accept(",")? {
                self.value(depth)?;
            }
        }
        self.require("]", "\",\" or \"]\"")
    }

    fn object(&mut self, depth: usize) -> Result<()> {
        check_depth(depth)?;
        self.advance()?;
        if self.token != "}" {
            self.member(depth, "string or \"}\"")?;
            while self.accept(",")? {
                self.member(depth, "string")?;
            }
        }
        self.require("}", "\",\" or \"}\"")
    }

    fn member(&mut self, depth: usize, expectation: &str) -> Result<()> {
        if !self.token.starts_with('"') {
            return Err(self.expected(expectation));
        }
        self.value(depth)?;
        self.require(":", "\":\"")?;
        self.value(depth)
    }
}
