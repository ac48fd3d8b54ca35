//! Parses expressions of XPath 1.0.
//!
//! Invariant: the number of operands is limited, and with it the depth of the tree.

use super::tree::Kind;
use crate::stack::grow;
use atoll_model::{Error, ErrorKind, Result};

const MAX_OPERANDS: usize = 1000;
/// The binary operators by rising precedence. Negation ranks just below the last.
const OPERATORS: [&[&str]; 7] =
    [&["or"], &["and"], &["=", "!="], &["<=", "<", ">=", ">"], &["+", "-"], &["*", "div", "mod"], &["|"]];
const NODE_TYPES: [(&str, &[Kind]); 4] = [
    ("node", &[]),
    ("text", &[Kind::Text, Kind::Cdata]),
    ("comment", &[Kind::Comment]),
    ("processing-instruction", &[Kind::Instruction]),
];

pub(super) enum Expr<'a> {
    Root,
    Context,
    Number(f64),
    Text(&'a str),
    Call(&'a str, Vec<Expr<'a>>),
    Binary(&'static str, Box<[Expr<'a>; 2]>),
    /// A start, its predicates, and the steps from there.
    Path(Box<Expr<'a>>, Vec<Expr<'a>>, Vec<Step<'a>>),
}

#[derive(Default)]
pub(super) struct Step<'a> {
    pub axis: &'a str,
    /// Empty if all kinds match.
    pub kinds: &'static [Kind],
    pub uri: Option<&'a str>,
    pub name: Option<&'a str>,
    pub predicates: Vec<Expr<'a>>,
}

pub(super) fn invalid(detail: String) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, "invalid XPath expression").detail(detail)
}

/// `namespaces` has prefixes and their URIs.
pub(super) fn parse<'a>(text: &'a str, namespaces: Vec<(&'a str, &'a str)>) -> Result<Expr<'a>> {
    if text.is_empty() {
        return Err(Error::with_sqlstate("22000", "empty XPath expression"));
    }
    let mut parser = Parser { rest: text.trim_ascii_start(), namespaces, operands: 0 };
    let expr = parser.binary(0)?;
    if parser.rest.is_empty() { Ok(expr) } else { Err(parser.unexpected()) }
}

struct Parser<'a> {
    /// Never starts with white space.
    rest: &'a str,
    namespaces: Vec<(&'a str, &'a str)>,
    operands: usize,
}

fn starts_name(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || !c.is_ascii()
}

impl<'a> Parser<'a> {
    fn unexpected(&self) -> Error {
        invalid(format!("There is a syntax error at \"{:.20}\".", self.rest))
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (token, rest) = self.rest.split_at(length);
        self.rest = rest.trim_ascii_start();
        token
    }

    fn eat(&mut self, token: &str) -> bool {
        self.rest.starts_with(token) && self.take(token.len()) == token
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Reads a name and `suffix`, or nothing.
    fn name_before(&mut self, suffix: &str) -> Option<&'a str> {
        let after = self.rest.trim_start_matches(|c: char| starts_name(c) || matches!(c, '0'..='9' | '.' | '-'));
        if !self.rest.starts_with(starts_name) || !after.trim_ascii_start().starts_with(suffix) {
            return None;
        }
        let name = self.take(self.rest.len() - after.len());
        self.take(suffix.len());
        Some(name)
    }

    fn literal(&mut self) -> Option<&'a str> {
        let quote = self.rest.chars().next().filter(|c| matches!(c, '"' | '\''))?;
        let length = self.rest[1..].find(quote)?;
        Some(&self.take(length + 2)[1..length + 1])
    }

    fn count_operand(&mut self) -> Result<()> {
        self.operands += 1;
        if self.operands > MAX_OPERANDS {
            return Err(Error::new(ErrorKind::StatementTooComplex, "XPath expression is too complex"));
        }
        Ok(())
    }

    fn binary(&mut self, level: usize) -> Result<Expr<'a>> {
        let Some(operators) = OPERATORS.get(level) else { return grow(|| self.path()) };
        if level + 1 == OPERATORS.len() && self.eat("-") {
            self.count_operand()?;
            return Ok(Expr::Binary("*", Box::new([Expr::Number(-1.0), grow(|| self.binary(level))?])));
        }
        let mut left = self.binary(level + 1)?;
        loop {
            let Some(operator) = operators.iter().copied().find(|own| self.eat(own)) else { return Ok(left) };
            left = Expr::Binary(operator, Box::new([left, self.binary(level + 1)?]));
        }
    }

    fn path(&mut self) -> Result<Expr<'a>> {
        let mut predicates = Vec::new();
        let mut steps = Vec::new();
        self.count_operand()?;
        let start = if let Some(primary) = self.primary()? {
            predicates = self.predicates()?;
            primary
        } else if let Some(after) = self.rest.strip_prefix('/') {
            if !after.trim_ascii_start().starts_with(|c: char| starts_name(c) || "/.@*".contains(c)) {
                self.take(1);
            }
            Expr::Root
        } else {
            steps.push(self.step()?);
            Expr::Context
        };
        while self.eat("/") {
            if self.eat("/") {
                steps.push(Step { axis: "descendant-or-self", ..Step::default() });
            }
            steps.push(self.step()?);
        }
        Ok(if predicates.is_empty() && steps.is_empty() {
            start
        } else {
            Expr::Path(Box::new(start), predicates, steps)
        })
    }

    fn primary(&mut self) -> Result<Option<Expr<'a>>> {
        let start = self.rest;
        if let Some(text) = self.literal() {
            return Ok(Some(Expr::Text(text)));
        }
        if start.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit()) {
            let after = start.trim_start_matches(|c: char| matches!(c, '0'..='9' | '.' | 'e' | 'E'));
            let number = self.take(start.len() - after.len()).parse::<f64>();
            return Ok(Some(Expr::Number(number.map_err(|_| self.unexpected())?)));
        }
        if self.eat("(") {
            let inner = self.binary(0)?;
            return self.require(")").map(|()| Some(inner));
        }
        let Some(name) = self.name_before("(").filter(|name| NODE_TYPES.iter().all(|(own, _)| own != name)) else {
            self.rest = start;
            return Ok(None);
        };
        let mut arguments = Vec::new();
        while !self.eat(")") {
            if !arguments.is_empty() {
                self.require(",")?;
            }
            arguments.push(self.binary(0)?);
        }
        Ok(Some(Expr::Call(name, arguments)))
    }

    fn predicates(&mut self) -> Result<Vec<Expr<'a>>> {
        let mut predicates = Vec::new();
        while self.eat("[") {
            predicates.push(self.binary(0)?);
            self.require("]")?;
        }
        Ok(predicates)
    }

    fn step(&mut self) -> Result<Step<'a>> {
        self.count_operand()?;
        if self.eat(".") {
            return Ok(Step { axis: if self.eat(".") { "parent" } else { "self" }, ..Step::default() });
        }
        let axis = if self.eat("@") { "attribute" } else { self.name_before("::").unwrap_or("child") };
        let mut step = Step { axis, ..Step::default() };
        if let Some(name) = self.name_before("(") {
            step.kinds = NODE_TYPES.iter().find(|(own, _)| *own == name).ok_or_else(|| self.unexpected())?.1;
            if name == "processing-instruction" {
                step.name = self.literal();
            }
            self.require(")")?;
        } else {
            step.kinds = if axis == "attribute" { &[Kind::Attribute] } else { &[Kind::Element] };
            if let Some(prefix) = self.name_before(":") {
                let found = self.namespaces.iter().rfind(|(own, _)| *own == prefix);
                step.uri = Some(found.ok_or_else(|| invalid(format!("Namespace prefix {prefix} is not defined.")))?.1);
            }
            if !self.eat("*") {
                step.name = Some(self.name_before("").ok_or_else(|| self.unexpected())?);
                step.uri = step.uri.or(Some(""));
            }
        }
        step.predicates = self.predicates()?;
        Ok(step)
    }
}
