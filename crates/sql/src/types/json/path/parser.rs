//! A recursive-descent parser for JSON paths.
//!
//! Invariant: the tree has at most [`MAX_LEVELS`] levels. A chain of operators or steps counts one level for each
//! link, because evaluation recurses for each.

use super::lexer::{Lexer, Token};
use super::tree::{
    Comparison, DatetimeType, Expr, LAST_LEVEL, Method, Operator, Pattern, Precedence, Predicate, Step, Tree,
};
use crate::stack::grow;
use crate::types::json::too_deep;
use crate::types::{Jsonb, Numeric};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::mem::replace;
use std::sync::Arc;

const MAX_LEVELS: usize = 1000;
const REGEX_FLAGS: &str = "ismxq";

pub(super) fn parse(text: &str) -> Result<Tree> {
    let mut lexer = Lexer::new(text);
    let token = lexer.next_token()?;
    if token == Token::End {
        return Err(Error::new(ErrorKind::InvalidText, format!("invalid input syntax for type jsonpath: \"{text}\"")));
    }
    let mut parser = Parser {
        lexer,
        token,
        context: Context::default(),
        deepest: 0,
        literal_bytes: 0,
        misplaced: None,
        uses_keyvalue: false,
        patterns: Vec::new(),
    };
    let lax = parser.accept_keyword("lax")? || !parser.accept_keyword("strict")?;
    let expr = parser.disjunction()?;
    if parser.token != Token::End {
        return Err(parser.lexer.syntax_error());
    }
    match parser.misplaced {
        Some(message) => Err(Error::new(ErrorKind::Syntax, message)),
        None => Ok(Tree { lax, expr, uses_keyvalue: parser.uses_keyvalue, patterns: parser.patterns }),
    }
}

/// The position of the current node in the tree.
#[derive(Clone, Copy, Default)]
struct Context {
    level: usize,
    in_filter: bool,
    in_subscript: bool,
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    token: Token<'a>,
    context: Context,
    /// The deepest level in the current subtree. A binary operator moves its left operand down by one level.
    deepest: usize,
    /// The total size of the literals. An exponent makes a number much longer than its input.
    literal_bytes: usize,
    /// The message for the first misplaced `@` or `last`. Syntax errors take precedence over it.
    misplaced: Option<&'static str>,
    uses_keyvalue: bool,
    patterns: Vec<Pattern>,
}

impl<'a> Parser<'a> {
    /// Consumes the current token and returns it.
    fn advance(&mut self) -> Result<Token<'a>> {
        let next = self.lexer.next_token()?;
        Ok(replace(&mut self.token, next))
    }

    fn at(&self, symbol: &str) -> bool {
        matches!(self.token, Token::Symbol(current) if current == symbol)
    }

    fn at_keyword(&self, keyword: &str) -> bool {
        matches!(&self.token, Token::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    fn at_step(&self) -> bool {
        self.at(".") || self.at("[") || self.at("?")
    }

    fn advance_if(&mut self, matches: bool) -> Result<bool> {
        if matches {
            self.advance()?;
        }
        Ok(matches)
    }

    fn accept(&mut self, symbol: &str) -> Result<bool> {
        self.advance_if(self.at(symbol))
    }

    fn accept_keyword(&mut self, keyword: &str) -> Result<bool> {
        self.advance_if(self.at_keyword(keyword))
    }

    fn require(&mut self, symbol: &str) -> Result<()> {
        if self.accept(symbol)? { Ok(()) } else { Err(self.lexer.syntax_error()) }
    }

    fn require_keyword(&mut self, keyword: &str) -> Result<()> {
        if self.accept_keyword(keyword)? { Ok(()) } else { Err(self.lexer.syntax_error()) }
    }

    fn string(&mut self) -> Result<String> {
        let Token::String(text) = &mut self.token else { return Err(self.lexer.syntax_error()) };
        let text = std::mem::take(text);
        self.advance()?;
        Ok(text)
    }

    /// Records that the current subtree extends to `level`.
    fn reach(&mut self, level: usize) -> Result<()> {
        self.deepest = self.deepest.max(level);
        if level <= MAX_LEVELS {
            return Ok(());
        }
        Err(too_deep().detail(format!("A JSON path may have at most {MAX_LEVELS} levels.")))
    }

    /// Runs `parse` one level further down, and then restores the context.
    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let context = self.context;
        let deepest = replace(&mut self.deepest, 0);
        self.context.level += 1;
        self.reach(self.context.level)?;
        let result = grow(|| parse(self));
        self.context = context;
        self.deepest = self.deepest.max(deepest);
        result
    }

    /// Parses the right operand of a binary operator that has been consumed.
    fn right_operand<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.reach(self.deepest + 1)?;
        self.nested(parse)
    }

    /// Converts the expression before the current token into a predicate.
    fn as_predicate(&self, expr: Expr) -> Result<Box<Predicate>> {
        match expr {
            Expr::Predicate(predicate) => Ok(predicate),
            _ => Err(self.lexer.syntax_error()),
        }
    }

    /// Parses any predicate or expression.
    fn disjunction(&mut self) -> Result<Expr> {
        self.logical_chain("||", Predicate::Or, Self::conjunction)
    }

    fn conjunction(&mut self) -> Result<Expr> {
        self.logical_chain("&&", Predicate::And, Self::condition)
    }

    fn logical_chain(
        &mut self,
        symbol: &str,
        combine: fn(Box<Predicate>, Box<Predicate>) -> Predicate,
        operand: fn(&mut Self) -> Result<Expr>,
    ) -> Result<Expr> {
        let mut expr = operand(self)?;
        while self.at(symbol) {
            let left = self.as_predicate(expr)?;
            self.advance()?;
            let right = self.right_operand(operand)?;
            expr = Expr::Predicate(Box::new(combine(left, self.as_predicate(right)?)));
        }
        Ok(expr)
    }

    /// Parses an expression, or a predicate without `&&` and `||` at its top level.
    fn condition(&mut self) -> Result<Expr> {
        if self.accept("!")? {
            let operand = if self.at_keyword("exists") { self.exists()? } else { self.parenthesized_predicate()? };
            return Ok(Expr::Predicate(Box::new(Predicate::Not(operand))));
        }
        if self.at_keyword("exists") {
            return self.exists().map(Expr::Predicate);
        }
        if !self.at("(") {
            let left = self.arithmetic()?;
            return self.comparison(left);
        }
        // Only the contents of the parentheses, and what follows them, show whether this is a predicate.
        match self.parenthesized()? {
            Expr::Predicate(predicate) if !self.at_step() => {
                if !self.accept_keyword("is")? {
                    return Ok(Expr::Predicate(predicate));
                }
                self.require_keyword("unknown")?;
                Ok(Expr::Predicate(Box::new(Predicate::IsUnknown(predicate))))
            }
            head => {
                let first = self.steps(head)?;
                let left = self.operators(first, Precedence::Comparison)?;
                self.comparison(left)
            }
        }
    }

    fn parenthesized(&mut self) -> Result<Expr> {
        self.require("(")?;
        let expr = self.nested(Self::disjunction)?;
        self.require(")")?;
        Ok(expr)
    }

    fn parenthesized_predicate(&mut self) -> Result<Box<Predicate>> {
        self.require("(")?;
        let expr = self.nested(Self::disjunction)?;
        let predicate = self.as_predicate(expr)?;
        self.require(")")?;
        Ok(predicate)
    }

    fn exists(&mut self) -> Result<Box<Predicate>> {
        self.require_keyword("exists")?;
        self.require("(")?;
        let expr = self.nested(Self::arithmetic)?;
        self.require(")")?;
        Ok(Box::new(Predicate::Exists(expr)))
    }

    /// Parses the comparison, `starts with` or `like_regex` that follows `left`, if there is one.
    fn comparison(&mut self, left: Expr) -> Result<Expr> {
        let comparison = Comparison::ALL.into_iter().find(|comparison| self.at(comparison.symbol()));
        let predicate = if let Some(comparison) = comparison {
            self.advance()?;
            Predicate::Compare(comparison, left, self.right_operand(Self::arithmetic)?)
        } else if self.accept_keyword("starts")? {
            self.require_keyword("with")?;
            if !matches!(self.token, Token::String(_) | Token::Variable(_)) {
                return Err(self.lexer.syntax_error());
            }
            Predicate::StartsWith(left, self.atom()?)
        } else if self.accept_keyword("like_regex")? {
            let text = self.string()?;
            let flags = if self.accept_keyword("flag")? { canonical_flags(&self.string()?)? } else { String::new() };
            self.patterns.push(Pattern { text, flags });
            Predicate::LikeRegex(left, self.patterns.len() - 1)
        } else {
            return Ok(left);
        };
        Ok(Expr::Predicate(Box::new(predicate)))
    }

    fn arithmetic(&mut self) -> Result<Expr> {
        let first = self.unary()?;
        self.operators(first, Precedence::Comparison)
    }

    /// Extends `left` with the arithmetic operators that bind more tightly than `bound`.
    fn operators(&mut self, mut left: Expr, bound: Precedence) -> Result<Expr> {
        while let Some(operator) = self.operator().filter(|operator| operator.precedence() > bound) {
            self.advance()?;
            let right = self.right_operand(|parser| {
                let first = parser.unary()?;
                parser.operators(first, operator.precedence())
            })?;
            left = Expr::Binary(operator, Box::new(left), Box::new(right));
        }
        Ok(left)
    }

    fn operator(&self) -> Option<Operator> {
        Operator::ALL.into_iter().find(|operator| self.at(operator.symbol()))
    }

    fn unary(&mut self) -> Result<Expr> {
        if let Some(sign @ (Operator::Add | Operator::Subtract)) = self.operator() {
            self.advance()?;
            return Ok(match self.nested(Self::unary)? {
                Expr::Literal(Jsonb::Number(number)) => {
                    Expr::Literal(Jsonb::Number(if sign == Operator::Add { number } else { number.negate() }))
                }
                operand => Expr::Unary(sign, Box::new(operand)),
            });
        }
        let head = if self.at("(") { self.parenthesized()? } else { self.atom()? };
        if matches!(head, Expr::Predicate(_)) && !self.at_step() {
            return Err(self.lexer.syntax_error());
        }
        self.steps(head)
    }

    fn atom(&mut self) -> Result<Expr> {
        let expr = match &self.token {
            Token::Symbol("$") => Expr::Root,
            Token::Symbol("@") => Expr::Current,
            Token::Variable(name) => Expr::Variable(name.clone()),
            Token::String(text) => Expr::Literal(Jsonb::String(Arc::from(text.as_str()))),
            Token::Number(text) => Expr::Literal(Jsonb::Number(Numeric::parse(text)?)),
            Token::Word(word) if word == "null" => Expr::Literal(Jsonb::Null),
            Token::Word(word) if word == "true" || word == "false" => Expr::Literal(Jsonb::Bool(word == "true")),
            _ if self.at_keyword("last") => Expr::Last,
            _ => return Err(self.lexer.syntax_error()),
        };
        match &expr {
            Expr::Current if !self.context.in_filter => {
                self.misplaced.get_or_insert("@ is not allowed in root expressions");
            }
            Expr::Last if !self.context.in_subscript => {
                self.misplaced.get_or_insert("LAST is allowed only in array subscripts");
            }
            Expr::Literal(value) => {
                self.literal_bytes += value.text_size();
                check_value_size(self.literal_bytes)?;
            }
            _ => {}
        }
        self.advance()?;
        Ok(expr)
    }

    /// Parses the steps that follow `head`, if there are any.
    fn steps(&mut self, head: Expr) -> Result<Expr> {
        if !self.at_step() {
            return Ok(head);
        }
        let (head, mut steps) = match head {
            Expr::Access(head, steps) => (head, steps),
            head => (Box::new(head), Vec::new()),
        };
        while self.at_step() {
            let step = self.nested(|parser| {
                parser.context.level += steps.len();
                parser.reach(parser.context.level)?;
                parser.step()
            })?;
            steps.push(step);
        }
        Ok(Expr::Access(head, steps))
    }

    fn step(&mut self) -> Result<Step> {
        match self.advance()? {
            Token::Symbol("?") => {
                self.context.in_filter = true;
                self.parenthesized_predicate().map(Step::Filter)
            }
            Token::Symbol("[") => {
                self.context.in_subscript = true;
                let step = if self.accept("*")? { Step::AllElements } else { self.subscripts()? };
                self.require("]")?;
                Ok(step)
            }
            _ if self.accept("*")? => Ok(Step::AllMembers),
            _ if self.accept("**")? => self.descendants(),
            _ => self.member_or_method(),
        }
    }

    fn subscripts(&mut self) -> Result<Step> {
        let mut subscripts = Vec::new();
        loop {
            let from = self.nested(Self::arithmetic)?;
            let to = if self.accept_keyword("to")? { Some(self.nested(Self::arithmetic)?) } else { None };
            subscripts.push((from, to));
            if !self.accept(",")? {
                return Ok(Step::Elements(subscripts));
            }
        }
    }

    fn descendants(&mut self) -> Result<Step> {
        if !self.accept("{")? {
            return Ok(Step::Descendants { first: 0, last: LAST_LEVEL });
        }
        let first = self.descendant_level()?;
        let last = if self.accept_keyword("to")? { self.descendant_level()? } else { first };
        self.require("}")?;
        Ok(Step::Descendants { first, last })
    }

    fn descendant_level(&mut self) -> Result<u32> {
        let level = match self.token {
            Token::Number(text) if text.bytes().all(|byte| byte.is_ascii_digit()) => {
                text.parse::<i32>().map(i32::unsigned_abs).map_err(|_| {
                    let message = format!("value \"{text}\" is out of range for type integer");
                    Error::new(ErrorKind::NumericOutOfRange, message)
                })?
            }
            _ if self.at_keyword("last") => LAST_LEVEL,
            _ => return Err(self.lexer.syntax_error()),
        };
        self.advance()?;
        Ok(level)
    }

    fn member_or_method(&mut self) -> Result<Step> {
        let Token::Word(word) = &self.token else { return self.string().map(Step::Member) };
        let word = word.clone();
        self.advance()?;
        let is_named = |name: &str| word.eq_ignore_ascii_case(name);
        let method = Method::ALL.into_iter().find(|method| is_named(method.name()));
        let target = DatetimeType::ALL.into_iter().find(|target| is_named(target.name()));
        let is_method = method.is_some() || target.is_some() || is_named("decimal") || is_named("datetime");
        if !is_method || !self.accept("(")? {
            return Ok(Step::Member(word));
        }
        self.uses_keyvalue |= method == Some(Method::KeyValue);
        let step = match (method, target) {
            (Some(method), _) => Step::Method(method),
            (_, Some(target)) if target == DatetimeType::Date || self.at(")") => Step::Conversion(target, None),
            (_, Some(target)) => Step::Conversion(target, Some(self.integer()?)),
            _ if is_named("decimal") => Step::Decimal(self.precision_and_scale()?),
            _ if self.at(")") => Step::Datetime(None),
            _ => Step::Datetime(Some(self.string()?)),
        };
        self.require(")")?;
        Ok(step)
    }

    fn precision_and_scale(&mut self) -> Result<Vec<i64>> {
        let mut arguments = Vec::new();
        while !self.at(")") {
            if !arguments.is_empty() {
                self.require(",")?;
            }
            let is_negative = !self.accept("+")? && self.accept("-")?;
            let magnitude = self.integer()?;
            arguments.push(if is_negative { -magnitude } else { magnitude });
        }
        if arguments.len() > 2 {
            return Err(Error::new(ErrorKind::Syntax, "invalid input syntax for type jsonpath")
                .detail(".decimal() can only have an optional precision[,scale]."));
        }
        Ok(arguments)
    }

    fn integer(&mut self) -> Result<i64> {
        let Token::Number(text) = self.token else { return Err(self.lexer.syntax_error()) };
        let value = text.parse().map_err(|_| self.lexer.syntax_error())?;
        self.advance()?;
        Ok(value)
    }
}

/// Checks the flags of `like_regex`, and returns them in the order in which they are printed.
fn canonical_flags(flags: &str) -> Result<String> {
    if let Some(unknown) = flags.chars().find(|flag| !REGEX_FLAGS.contains(*flag)) {
        return Err(Error::new(ErrorKind::Syntax, "invalid input syntax for type jsonpath")
            .detail(format!("Unrecognized flag character \"{unknown}\" in LIKE_REGEX predicate.")));
    }
    if flags.contains('x') && !flags.contains('q') {
        return Err(Error::unsupported("XQuery \"x\" flag (expanded regular expressions) is not implemented"));
    }
    Ok(REGEX_FLAGS.chars().filter(|flag| flags.contains(*flag)).collect())
}
