//! The token cursor: lookahead, classes of names, errors with positions, and the depth limit.
//!
//! Invariant: the cursor never moves backwards or past the last token. Methods named `at…` only look, `eat…` consume
//! their tokens if they are present, and all others consume their tokens or return a syntax error.

use super::lenient::{self, Grammar};
use crate::stack::grow;
use crate::syntax::lexer::{self, Token, TokenKind, Tokens};
use crate::syntax::limits::MAX_DEPTH;
use crate::syntax::tree::{Identifier, Name, Position, TypeName};
use crate::syntax::{Keyword, KeywordCategory, Notice};
use atoll_model::{Error, ErrorKind, Result};
use smol_str::SmolStr;

/// A position in the tokens of a text.
///
/// Methods that take `impl Into<TokenKind>` accept a [`Keyword`], a punctuation character such as `'('`, or a kind.
pub(in crate::syntax) struct Parser<'a> {
    text: &'a str,
    grammar: Grammar,
    tokens: Tokens,
    index: usize,
    /// The level in the tree of the node that is being parsed.
    level: usize,
    /// The deepest level of that node's descendants so far.
    deepest: usize,
    open_parentheses: usize,
    warnings: Vec<Notice>,
}

impl<'a> Parser<'a> {
    /// Creates a cursor at the first token of `text`.
    pub fn new(text: &'a str, grammar: Grammar) -> Result<Self> {
        let tokens = lexer::tokenize(text)?;
        Ok(Parser { text, grammar, tokens, index: 0, level: 0, deepest: 0, open_parentheses: 0, warnings: Vec::new() })
    }

    pub fn is_lenient(&self) -> bool {
        self.grammar == Grammar::Lenient
    }

    fn token(&self, distance: usize) -> Token {
        let list = &self.tokens.list;
        list[(self.index + distance).min(list.len() - 1)]
    }

    /// Returns the kind of the current token.
    pub fn peek(&self) -> TokenKind {
        self.token(0).kind
    }

    /// Returns the kind of the token `distance` places after the current one.
    pub fn peek_nth(&self, distance: usize) -> TokenKind {
        self.token(distance).kind
    }

    /// Returns the current token if it is a keyword.
    pub fn keyword(&self) -> Option<Keyword> {
        self.keyword_nth(0)
    }

    /// Returns the token `distance` places after the current one if it is a keyword.
    pub fn keyword_nth(&self, distance: usize) -> Option<Keyword> {
        match self.peek_nth(distance) {
            TokenKind::Keyword(keyword) => Some(keyword),
            _ => None,
        }
    }

    /// Consumes the current token.
    pub fn advance(&mut self) {
        self.index = (self.index + 1).min(self.tokens.list.len() - 1);
    }

    pub fn at(&self, kind: impl Into<TokenKind>) -> bool {
        self.peek() == kind.into()
    }

    pub fn at_nth(&self, distance: usize, kind: impl Into<TokenKind>) -> bool {
        self.peek_nth(distance) == kind.into()
    }

    /// Returns true if the next tokens are `keywords`.
    pub fn at_all(&self, keywords: &[Keyword]) -> bool {
        keywords.iter().enumerate().all(|(distance, keyword)| self.at_nth(distance, *keyword))
    }

    /// Returns true at a semicolon and at the end of the text.
    pub fn at_statement_end(&self) -> bool {
        matches!(self.peek(), TokenKind::Symbol(';') | TokenKind::End)
    }

    /// Returns true at a parenthesis that encloses a query, such as the first one of `((SELECT 1) LIMIT 1)` but not of
    /// `((SELECT 1) + 1)`.
    pub fn at_subquery(&self) -> bool {
        self.token(0).opens_query
    }

    pub fn eat(&mut self, kind: impl Into<TokenKind>) -> bool {
        let found = self.at(kind);
        if found {
            self.advance();
        }
        found
    }

    /// Consumes all of `keywords` or none of them.
    pub fn eat_all(&mut self, keywords: &[Keyword]) -> bool {
        let found = self.at_all(keywords);
        if found {
            self.index += keywords.len();
        }
        found
    }

    /// Consumes a phrase that its first keyword identifies. If that keyword is present, the others are required.
    pub fn eat_phrase(&mut self, keywords: &[Keyword]) -> Result<bool> {
        let found = keywords.first().is_some_and(|first| self.at(*first));
        if found {
            self.expect_all(keywords)?;
        }
        Ok(found)
    }

    pub fn expect(&mut self, kind: impl Into<TokenKind>) -> Result<()> {
        if self.eat(kind) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn expect_all(&mut self, keywords: &[Keyword]) -> Result<()> {
        keywords.iter().try_for_each(|keyword| self.expect(*keyword))
    }

    /// Returns true at the unquoted `word`, which need not be a keyword.
    pub fn at_word(&self, word: &str) -> bool {
        self.at_word_nth(0, word)
    }

    pub fn at_word_nth(&self, distance: usize, word: &str) -> bool {
        let token = self.token(distance);
        matches!(token.kind, TokenKind::Word | TokenKind::Keyword(_))
            && self.text[token.range()].eq_ignore_ascii_case(word)
    }

    pub fn eat_word(&mut self, word: &str) -> bool {
        let found = self.at_word(word);
        if found {
            self.advance();
        }
        found
    }

    pub fn expect_word(&mut self, word: &str) -> Result<()> {
        if self.eat_word(word) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Returns true at a keyword that combines with the next one, as in NOT IN, NULLS FIRST and WITH TIME. Such a
    /// keyword is never a name.
    pub fn at_keyword_pair(&self) -> bool {
        self.at_keyword_pair_nth(0)
    }

    pub fn at_keyword_pair_nth(&self, distance: usize) -> bool {
        use Keyword as K;
        matches!(
            (self.keyword_nth(distance), self.keyword_nth(distance + 1)),
            (Some(K::Not), Some(K::Between | K::In | K::Like | K::Ilike | K::Similar))
                | (Some(K::Nulls), Some(K::First | K::Last))
                | (Some(K::With), Some(K::Time | K::Ordinality))
        )
    }

    fn at_name(&self, distance: usize, allows: impl FnOnce(KeywordCategory) -> bool) -> bool {
        match self.peek_nth(distance) {
            TokenKind::Word | TokenKind::QuotedIdentifier(_) => true,
            TokenKind::Keyword(keyword) => allows(keyword.category()) && !self.at_keyword_pair_nth(distance),
            _ => false,
        }
    }

    /// Returns true at an identifier that is not a keyword.
    pub fn at_plain_identifier(&self) -> bool {
        self.at_name(0, |_| false)
    }

    /// Returns true at a name of a column, table or most other objects (PostgreSQL's `ColId`).
    pub fn at_col_id(&self) -> bool {
        self.at_col_id_nth(0)
    }

    pub fn at_col_id_nth(&self, distance: usize) -> bool {
        self.at_name(distance, |category| matches!(category, KeywordCategory::Unreserved | KeywordCategory::ColumnName))
    }

    /// Returns true at an unqualified name of a type or function.
    pub fn at_type_function_name(&self) -> bool {
        self.at_name(0, |category| {
            matches!(category, KeywordCategory::Unreserved | KeywordCategory::TypeOrFunctionName)
        })
    }

    /// Returns true at an identifier or any keyword that is not fully reserved.
    pub fn at_non_reserved_word(&self) -> bool {
        self.at_name(0, |category| category != KeywordCategory::Reserved)
    }

    /// Returns true at an identifier or any keyword (PostgreSQL's `ColLabel`).
    pub fn at_col_label(&self) -> bool {
        self.at_name(0, |_| true)
    }

    fn name_if(&mut self, allowed: bool) -> Result<Name> {
        let name = match self.peek() {
            TokenKind::Word if allowed => lexer::fold_identifier(self.token_text()),
            TokenKind::QuotedIdentifier(index) if allowed => self.tokens.value(index),
            TokenKind::Keyword(keyword) if allowed => Name::new_static(keyword.as_str()),
            _ => return Err(self.unexpected()),
        };
        self.advance();
        Ok(name)
    }

    pub fn col_id(&mut self) -> Result<Name> {
        self.name_if(self.at_col_id() || lenient::at_name(self) || (self.is_lenient() && self.at(Keyword::From)))
    }

    pub fn type_function_name(&mut self) -> Result<Name> {
        self.name_if(self.at_type_function_name())
    }

    pub fn non_reserved_word(&mut self) -> Result<Name> {
        self.name_if(self.at_non_reserved_word() || lenient::at_name(self))
    }

    pub fn col_label(&mut self) -> Result<Name> {
        self.name_if(self.at_col_label())
    }

    /// Consumes a `ColId` and returns it with its position.
    pub fn identifier(&mut self) -> Result<Identifier> {
        let position = self.position();
        Ok(Identifier { name: self.col_id()?, position })
    }

    /// Returns true at a string constant.
    pub fn at_string(&self) -> bool {
        matches!(self.peek(), TokenKind::String(_))
    }

    /// Consumes a string constant and returns its value.
    pub fn string(&mut self) -> Result<SmolStr> {
        let TokenKind::String(index) = self.peek() else { return Err(self.unexpected()) };
        self.advance();
        Ok(self.tokens.value(index))
    }

    /// Consumes a bit string constant and returns `b` or `x` followed by its digits.
    pub fn bit_string(&mut self) -> Result<SmolStr> {
        let TokenKind::Bits(index) = self.peek() else { return Err(self.unexpected()) };
        self.advance();
        Ok(self.tokens.value(index))
    }

    /// Consumes an integer constant without a sign.
    pub fn integer(&mut self) -> Result<i32> {
        let TokenKind::Integer(value) = self.peek() else { return Err(self.unexpected()) };
        self.advance();
        Ok(value)
    }

    /// Parses one or more items that are separated by commas.
    pub fn comma_list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = Vec::new();
        loop {
            items.push(item(self)?);
            if !self.eat(',') {
                return Ok(items);
            }
        }
    }

    /// Parses `( rule )`.
    pub fn parenthesized<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.expect('(')?;
        self.open_parentheses += 1;
        self.check_depth(self.open_parentheses)?;
        let tree = grow(|| rule(self))?;
        self.open_parentheses -= 1;
        self.expect(')')?;
        Ok(tree)
    }

    /// Parses `( item, … )` with at least one item.
    pub fn parenthesized_list<T>(&mut self, item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        self.parenthesized(|p| p.comma_list(item))
    }

    /// Parses `rule` if the token `introducer` precedes it.
    pub fn optional<T>(
        &mut self,
        introducer: impl Into<TokenKind>,
        rule: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<Option<T>> {
        if self.eat(introducer) { rule(self).map(Some) } else { Ok(None) }
    }

    /// Parses a child of the current node. Every recursive rule passes through this method or
    /// [`parenthesized`](Self::parenthesized).
    pub fn nested<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let deepest_sibling = self.deepest;
        self.level += 1;
        self.deepest = self.level;
        self.check_depth(self.level)?;
        let tree = grow(|| rule(self));
        self.level -= 1;
        self.deepest = self.deepest.max(deepest_sibling);
        tree
    }

    /// Records that the current node becomes the child of a new one, as the left operand of an operator does. Call it
    /// before parsing the new node's other children.
    pub fn deepen(&mut self) -> Result<()> {
        self.deepest += 1;
        self.check_depth(self.deepest)
    }

    fn check_depth(&self, depth: usize) -> Result<()> {
        if depth <= MAX_DEPTH {
            return Ok(());
        }
        let error = self.error_at(ErrorKind::StatementTooComplex, "stack depth limit exceeded", self.position());
        Err(error.detail(format!("A statement can be nested at most {MAX_DEPTH} levels deep.")))
    }

    /// Records a warning if the precision of `ty` will be reduced.
    pub fn check_precision(&mut self, ty: &TypeName) {
        self.warnings.extend(Notice::reduced_precision(ty));
    }

    /// Rejects the names since the offset `start` that nodes of earlier releases would quote incorrectly.
    pub fn check_storable_names(&self, start: usize) -> Result<()> {
        for token in self.tokens.list[..self.index].iter().rev().take_while(|token| token.range().start >= start) {
            let TokenKind::QuotedIdentifier(index) = token.kind else { continue };
            let name = self.tokens.value(index);
            if name.contains("\\\"") || name.contains("\"\"") {
                let message = "a name with a double quote after a backslash or another double quote is not supported";
                return Err(self.error_at(ErrorKind::NotSupported, message, Position(token.start)));
            }
        }
        Ok(())
    }

    /// Adds a warning about the current statement.
    pub fn warn(&mut self, message: &str) {
        self.warnings.push(Notice { severity: "WARNING", sqlstate: "01000", message: message.to_owned() });
    }

    /// Removes and returns the notices about the tokens consumed so far.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        let count = self.tokens.truncations.partition_point(|(end, _)| *end <= self.previous_end());
        self.tokens.truncations.drain(..count).map(|(_, notice)| notice).chain(self.warnings.drain(..)).collect()
    }

    /// Returns the whole text.
    pub fn text(&self) -> &'a str {
        self.text
    }

    /// Returns the current token as it was written.
    pub fn token_text(&self) -> &'a str {
        &self.text[self.token(0).range()]
    }

    /// Returns true if the token `distance` places after the current one is a string that holds a number.
    pub fn at_numeric_string_nth(&self, distance: usize) -> bool {
        matches!(self.peek_nth(distance), TokenKind::String(index) if self.tokens.value(index).parse::<f64>().is_ok())
    }

    /// Returns the position of the current token.
    pub fn position(&self) -> Position {
        Position(self.token(0).start)
    }

    /// Returns the byte offset of the current token.
    pub fn offset(&self) -> usize {
        self.token(0).range().start
    }

    /// Returns the byte offset after the last consumed token.
    pub fn previous_end(&self) -> usize {
        self.index.checked_sub(1).map_or(0, |index| self.tokens.list[index].range().end)
    }

    /// Returns the syntax error for the current token.
    pub fn unexpected(&self) -> Error {
        self.error_near("syntax error")
    }

    /// Returns a syntax error that quotes the current token after `message`.
    pub fn error_near(&self, message: &str) -> Error {
        match &self.tokens.error {
            Some(error) if self.at(TokenKind::Invalid) => error.clone(),
            _ => lexer::error_near(message, self.text, self.token(0).range()),
        }
    }

    /// Returns an error at `position`.
    pub fn error_at(&self, kind: ErrorKind, message: impl Into<String>, position: Position) -> Error {
        let message: String = message.into();
        Error::new(kind, message).position(position.in_characters(self.text))
    }

    /// Returns the error "`feature` is not supported" (0A000) at the current token.
    pub fn unsupported(&self, feature: &str) -> Error {
        self.error_at(ErrorKind::NotSupported, format!("{feature} is not supported"), self.position())
    }
}
