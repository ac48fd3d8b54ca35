//! The parser, which builds a syntax tree from tokens.
//!
//! Invariant: the length of a pattern and the nesting of its groups are bounded. A back reference names a group that
//! is already closed, so the tree has no cycles.

use super::charset::{CharSet, variants};
use super::error::{PatternError, PatternResult};
use super::lexer::{Lexer, Token};
use super::tree::{Assertion, Atom, Count, Group, GroupId, Label, Lookaround, Pattern, Piece, Preference, Traits};
use super::{Flags, Syntax};
use crate::stack::grow;

const MAX_PATTERN_BYTES: usize = 256 << 10;
const MAX_DEPTH: usize = 2000;

/// Parses a pattern.
pub(super) fn parse(text: &str, flags: Flags) -> PatternResult<Pattern> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err(PatternError::TooComplex);
    }
    let mut parser = Parser {
        lexer: Lexer::new(text, flags)?,
        token: Token::End,
        groups: Vec::new(),
        sets: Vec::new(),
        lookarounds: Vec::new(),
        captures: Vec::new(),
    };
    parser.advance()?;
    let root = parser.alternatives(None, Scope { depth: 0, in_lookaround: false })?;
    let Parser { lexer, groups, sets, lookarounds, captures, .. } = parser;
    Ok(Pattern { flags: lexer.flags(), root, groups, sets, lookarounds, capture_count: captures.len() })
}

/// The parentheses that enclose a part of the pattern.
#[derive(Clone, Copy)]
struct Scope {
    depth: usize,
    /// Inside a lookaround constraint, groups do not capture and back references are invalid.
    in_lookaround: bool,
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    /// The next token.
    token: Token,
    groups: Vec<Group>,
    sets: Vec<CharSet>,
    lookarounds: Vec<Lookaround>,
    /// The capturing groups in the order of their numbers. An entry is `None` until its group is closed.
    captures: Vec<Option<GroupId>>,
}

impl Parser<'_> {
    fn advance(&mut self) -> PatternResult<Token> {
        let next = self.lexer.next_token(self.captures.len())?;
        Ok(std::mem::replace(&mut self.token, next))
    }

    /// Parses branches up to a closing parenthesis or the end of the pattern.
    fn alternatives(&mut self, number: Option<usize>, scope: Scope) -> PatternResult<GroupId> {
        let mut branches = vec![self.branch(scope)?];
        while matches!(self.token, Token::Bar) {
            self.advance()?;
            branches.push(self.branch(scope)?);
        }
        let preference = (branches.len() > 1).then_some(Preference::Longest);
        let own = Traits { captures: number.is_some(), ..Traits::preferring(preference) };
        let traits = branches.iter().flatten().fold(own, |traits, piece| traits.then(piece.traits));
        self.groups.push(Group { number, branches, traits });
        Ok(self.groups.len() - 1)
    }

    fn branch(&mut self, scope: Scope) -> PatternResult<Vec<Piece>> {
        let mut pieces = Vec::new();
        loop {
            match self.token {
                Token::End | Token::Bar => return Ok(pieces),
                Token::Close if scope.depth > 0 => return Ok(pieces),
                _ => {}
            }
            let piece = self.piece(scope)?;
            // An atom that is repeated zero times has no effect, not even on preferences.
            if piece.count.max != Some(0) {
                pieces.push(piece);
            }
        }
    }

    fn piece(&mut self, scope: Scope) -> PatternResult<Piece> {
        let atom = self.atom(scope)?;
        let traits = match atom {
            Atom::Label(_) => Traits::default(),
            Atom::Group(group) => self.groups[group].traits,
            Atom::Reference { .. } => Traits { references: true, ..Traits::default() },
        };
        match self.token {
            Token::Quantifier(count, preference) if !matches!(atom, Atom::Label(Label::Assertion(_))) => {
                self.advance()?;
                // At the end of a branch, PostgreSQL drops `{1,1}` from a capturing group that has no preference.
                let is_last = matches!(self.token, Token::End | Token::Bar | Token::Close);
                let is_dropped = is_last && count == Count::ONCE && traits.captures && traits.preference.is_none();
                Ok(Piece { atom, count, traits: Traits::preferring(preference.filter(|_| !is_dropped)).then(traits) })
            }
            _ => Ok(Piece { atom, count: Count::ONCE, traits }),
        }
    }

    fn atom(&mut self, scope: Scope) -> PatternResult<Atom> {
        // A group is counted before the next token is read, because the count decides what an escape such as `\10` is.
        let mut number = None;
        if matches!(self.token, Token::Open { capturing: true }) && !scope.in_lookaround {
            self.captures.push(None);
            number = Some(self.captures.len());
        }
        let flags = self.lexer.flags();
        let ordinary = |code: u32| {
            let (lower, upper) = variants(code, flags);
            Atom::Label(Label::Either(lower, upper))
        };
        Ok(match self.advance()? {
            Token::Code(code) => ordinary(code),
            Token::Set(set) => {
                self.sets.push(set);
                Atom::Label(Label::Set(self.sets.len() - 1))
            }
            Token::Assertion(assertion) => Atom::Label(Label::Assertion(assertion)),
            Token::Open { .. } => Atom::Group(self.parenthesized(number, scope)?),
            Token::OpenLookaround { behind, negated } => {
                let body = self.parenthesized(None, Scope { in_lookaround: true, ..scope })?;
                self.lookarounds.push(Lookaround { behind, body });
                Atom::Label(Label::Assertion(Assertion::Lookaround { index: self.lookarounds.len() - 1, negated }))
            }
            Token::Reference(number) => match self.captures.get(number - 1) {
                Some(&Some(group)) if !scope.in_lookaround => Atom::Reference { number, group },
                _ => return Err(PatternError::BackReference),
            },
            Token::Quantifier(..) => return Err(PatternError::QuantifierOperand),
            Token::Close if flags.syntax == Syntax::Extended => ordinary(u32::from(')')),
            Token::Close | Token::Bar | Token::End => return Err(PatternError::Parentheses),
        })
    }

    /// Parses the contents of a group and its closing parenthesis.
    fn parenthesized(&mut self, number: Option<usize>, outer: Scope) -> PatternResult<GroupId> {
        if outer.depth == MAX_DEPTH {
            return Err(PatternError::TooComplex);
        }
        let group = grow(|| self.alternatives(number, Scope { depth: outer.depth + 1, ..outer }))?;
        if !matches!(self.advance()?, Token::Close) {
            return Err(PatternError::Parentheses);
        }
        if let Some(number) = number {
            self.captures[number - 1] = Some(group);
        }
        Ok(group)
    }
}
