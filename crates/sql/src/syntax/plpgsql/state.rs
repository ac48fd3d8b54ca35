//! The state of parsing one program: the token cursor, and the variables that are in scope.
//!
//! Invariant: the number of names is bounded, and with it the time to look one up.

use super::header::{Header, Returns};
use super::namespace::Meaning;
use super::{Namespace, Scope, Target, Variable, VariableId, VariableType};
use crate::syntax::build;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Grammar, Parser};
use crate::syntax::tree::{Name, TypeName};
use atoll_model::{Error, ErrorKind, Result};

/// Maximum number of variables, blocks and loops in a program.
const MAX_NAMES: usize = 20_000;

pub(super) fn syntax_error(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Syntax, message.into())
}

/// Returns a type of `pg_catalog`.
pub(super) fn built_in(name: &str) -> VariableType {
    let name = build::qualified_name("pg_catalog", name);
    VariableType::Named(TypeName { name, modifiers: Vec::new(), array_bounds: Vec::new(), set_of: false })
}

pub(super) struct State<'a> {
    pub p: Parser<'a>,
    pub returns: Returns,
    pub returns_set: bool,
    pub variables: Vec<Variable>,
    pub namespace: Namespace,
    pub scope: Scope,
    pub sql_count: usize,
    /// The number of statements that enclose the current one.
    pub depth: usize,
    line_ends: Vec<usize>,
}

impl<'a> State<'a> {
    pub fn new(text: &'a str, header: &Header<'_>) -> Result<Self> {
        let mut state = State {
            p: Parser::new(text, Grammar::Standard)?,
            returns: header.returns,
            returns_set: header.returns_set,
            variables: Vec::new(),
            namespace: Namespace::default(),
            scope: Scope::default(),
            sql_count: 0,
            depth: 0,
            line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
        };
        state.add_name(header.name, Meaning::Block)?;
        for name in header.variables {
            state.declare_plain(name, VariableType::Supplied)?;
        }
        for index in 0..header.parameters {
            state.add_name(&format!("${}", index + 1), Meaning::Variable(index))?;
        }
        Ok(state)
    }

    /// Returns the line of the current token, counted from 1.
    pub fn line(&self) -> u32 {
        self.line_ends.partition_point(|end| *end < self.p.offset()) as u32 + 1
    }

    pub fn eat_operator(&mut self, symbol: &str) -> bool {
        self.p.token_text() == symbol && self.p.eat(TokenKind::Operator)
    }

    /// Consumes `:=` or `=`.
    pub fn eat_assignment(&mut self) -> bool {
        self.p.eat(TokenKind::ColonEquals) || self.p.eat('=')
    }

    /// Consumes one of the words, and returns its value.
    pub fn choose<T>(&mut self, choices: impl IntoIterator<Item = (&'static str, T)>) -> Option<T> {
        choices.into_iter().find(|(word, _)| self.p.eat_word(word)).map(|(_, value)| value)
    }

    /// Parses one or more items that are separated by commas.
    pub fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.p.eat(',') {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses `rule` if `word` precedes it.
    pub fn after<T>(&mut self, word: &str, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        self.p.eat_word(word).then(|| rule(self)).transpose()
    }

    /// Makes a name visible, and returns the new scope.
    pub fn add_name(&mut self, name: &str, meaning: Meaning) -> Result<Scope> {
        if self.namespace.len() >= MAX_NAMES {
            let message = format!("a routine can have at most {MAX_NAMES} variables, blocks and loops");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        self.scope = self.namespace.add(self.scope, name, meaning);
        Ok(self.scope)
    }

    pub fn declare(&mut self, variable: Variable) -> Result<VariableId> {
        let id = self.variables.len();
        self.add_name(&variable.name, Meaning::Variable(id))?;
        self.variables.push(variable);
        Ok(id)
    }

    pub fn declare_plain(&mut self, name: &str, ty: VariableType) -> Result<VariableId> {
        self.declare(Variable { name: name.into(), ty, ..Variable::default() })
    }

    /// Returns the variable that the current token names.
    pub fn peek_variable(&self) -> Option<VariableId> {
        let text = self.p.token_text();
        let name = match self.p.peek() {
            TokenKind::QuotedIdentifier(_) => text.trim_matches('"').replace("\"\"", "\""),
            TokenKind::Word | TokenKind::Keyword(_) | TokenKind::Parameter(_) => text.to_ascii_lowercase(),
            _ => return None,
        };
        self.namespace.variable(self.scope, None, &name)
    }

    /// Parses names that are separated by dots. The first can be `$n`.
    pub fn dotted_name(&mut self) -> Result<Vec<Name>> {
        let mut names: Vec<Name> = match self.p.peek() {
            TokenKind::Parameter(number) => {
                self.p.advance();
                vec![format!("${number}").into()]
            }
            _ => vec![self.p.col_label()?],
        };
        while self.p.eat('.') {
            names.push(self.p.col_label()?);
        }
        Ok(names)
    }

    /// Finds the variable at the start of a dotted name. Also returns the names that follow it.
    pub fn resolve<'n>(&self, names: &'n [Name]) -> Result<(VariableId, &'n [Name])> {
        let find = |label: Option<&str>, index: usize| {
            Some((self.namespace.variable(self.scope, label, names.get(index)?)?, &names[index + 1..]))
        };
        let found = find(names.first().map(Name::as_str), 1).or_else(|| find(None, 0));
        found.ok_or_else(|| unknown_variable(names))
    }

    /// Resolves the receiver of a value.
    pub fn target(&self, names: &[Name]) -> Result<Target> {
        let (variable, fields @ ([] | [_])) = self.resolve(names)? else { return Err(unknown_variable(names)) };
        if let Variable { constant: true, name, .. } = &self.variables[variable] {
            return Err(Error::with_sqlstate("22005", format!("variable \"{name}\" is declared CONSTANT")));
        }
        Ok(Target { variable, field: fields.first().cloned() })
    }

    /// Parses a list of receivers.
    pub fn targets(&mut self) -> Result<Vec<Target>> {
        self.list(|s| s.dotted_name().and_then(|names| s.target(&names)))
    }
}

fn unknown_variable(names: &[Name]) -> Error {
    syntax_error(format!("\"{}\" is not a known variable", names.join(".")))
}
