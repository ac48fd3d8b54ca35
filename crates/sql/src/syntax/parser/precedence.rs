//! Operator precedence.
//!
//! Invariant: the parser and the deparser use the same levels, which are those of PostgreSQL.

/// How tightly an operator binds, from loosest to tightest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::syntax) enum Precedence {
    /// Below all operators.
    Lowest,
    Or,
    And,
    Not,
    /// IS, ISNULL and NOTNULL.
    Is,
    Comparison,
    /// BETWEEN, IN, LIKE, ILIKE and SIMILAR TO.
    Predicate,
    /// All operators without a level of their own, and `OPERATOR(…)`.
    Other,
    Additive,
    Multiplicative,
    Exponent,
    /// AT TIME ZONE
    TimeZone,
    Collate,
    /// Unary plus and minus.
    Sign,
    /// `::`
    Cast,
    /// An expression without an operator.
    Primary,
}

impl Precedence {
    /// Returns the level of an infix operator that is written without `OPERATOR(…)`.
    pub fn of_symbol(symbol: &str) -> Precedence {
        match symbol {
            "<" | ">" | "=" | "<=" | ">=" | "<>" | "!=" => Precedence::Comparison,
            "+" | "-" => Precedence::Additive,
            "*" | "/" | "%" => Precedence::Multiplicative,
            "^" => Precedence::Exponent,
            _ => Precedence::Other,
        }
    }

    /// Returns false if a chain of this level's operators, such as `a < b < c`, is a syntax error.
    pub fn is_associative(self) -> bool {
        !matches!(self, Precedence::Is | Precedence::Comparison | Precedence::Predicate)
    }
}
