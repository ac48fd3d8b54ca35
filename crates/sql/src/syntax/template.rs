//! Replaces the constants of a statement with parameters, so that statements that differ only in them share a plan.
//!
//! Invariant: the template means what the statement means, if each integer is declared as `integer`, each decimal as
//! `numeric`, and each string has no declared type. Only operands in WHERE, SET and VALUES are replaced. A constant
//! elsewhere may be a column number or a type modifier, or may have to match an expression in GROUP BY.

use super::Keyword as K;
use super::lexer::{self, Token, TokenKind as T};
use super::limits::MAX_NAME_BYTES;
use atoll_model::unicode;
use smol_str::SmolStr;
use std::fmt::Write;
use std::ops::Range;

/// Maximum number of constants. Longer lists rarely recur with the same length.
const MAX_CONSTANTS: usize = 64;
/// Maximum length of a decimal. One of this length is certainly a valid `numeric`.
const MAX_DECIMAL_BYTES: usize = 40;

/// A query or a change without its constants.
#[derive(Debug)]
pub struct Template {
    /// The statement with parameters.
    pub text: String,
    /// The value of each parameter.
    pub constants: Vec<Constant>,
    /// The bytes of the statement in the original text, without its semicolon.
    pub span: Range<usize>,
    /// The place of each constant in the original text.
    pub(super) literals: Vec<Literal>,
}

/// The token of a constant.
#[derive(Debug)]
pub(super) struct Literal {
    pub(super) range: Range<usize>,
    /// True if the constant includes the minus sign before this token.
    pub(super) is_negated: bool,
}

/// An opening parenthesis.
struct Parenthesis {
    /// True if it may begin the values of IN or a row of VALUES.
    is_list: bool,
    /// True if it is among the keys of GROUP BY, ORDER BY or DISTINCT ON, where an integer can be a column number.
    is_in_keys: bool,
}

/// A constant of a [`Template`].
#[derive(Clone, PartialEq, Debug)]
pub enum Constant {
    /// An `integer`.
    Integer(i32),
    /// Digits with a decimal point and an optional sign, in an INSERT or UPDATE.
    Decimal(String),
    /// A string, whose type depends on its use.
    String(SmolStr),
}

impl Template {
    /// Returns the template of a text, if that is one query or change with constants and without parameters.
    pub fn of(text: &str) -> Option<Template> {
        let all = lexer::tokenize(text).ok().filter(|tokens| tokens.error.is_none())?;
        let length = all.list.iter().rposition(|token| !matches!(token.kind, T::End | T::Symbol(';')))? + 1;
        let tokens = &all.list[..length];
        matches!(tokens[0].kind, T::Keyword(K::Select | K::Insert | K::Update | K::Delete | K::With)).then_some(())?;
        let stores_values = matches!(tokens[0].kind, T::Keyword(K::Insert | K::Update));
        let span = tokens[0].range().start..tokens[length - 1].range().end;
        let mut template =
            Template { text: String::with_capacity(span.len()), constants: Vec::new(), span, literals: Vec::new() };
        let mut copied = template.span.start;
        let mut is_in_clause = false;
        let mut is_in_keys = false;
        let mut parentheses = Vec::<Parenthesis>::new();
        for (index, token) in tokens.iter().enumerate().skip(1) {
            let constant = match token.kind {
                T::Parameter(_) | T::Symbol(';') | T::Keyword(K::Rollup | K::Cube | K::Grouping) => return None,
                // The client is told that such a name is truncated.
                T::Word | T::QuotedIdentifier(_) if token.range().len() > MAX_NAME_BYTES => return None,
                T::Integer(value) if is_in_clause => Constant::Integer(value),
                T::Number if is_in_clause && stores_values && is_decimal(&text[token.range()]) => {
                    Constant::Decimal(text[token.range()].to_owned())
                }
                T::String(value) if is_in_clause => Constant::String(all.value(value)),
                kind => {
                    match kind {
                        T::Keyword(K::Where | K::Set | K::Values) => {
                            is_in_clause = true;
                            is_in_keys = false;
                        }
                        T::Keyword(K::Select | K::Group | K::Order | K::Returning) => {
                            is_in_clause = false;
                            is_in_keys = matches!(kind, T::Keyword(K::Group | K::Order));
                        }
                        T::Keyword(K::On) if tokens[index - 1].kind == T::Keyword(K::Distinct) => is_in_keys = true,
                        T::Symbol('(') => {
                            let previous = tokens[index - 1].kind;
                            let is_list = matches!(previous, T::Keyword(K::In | K::Values) | T::Symbol(','));
                            parentheses.push(Parenthesis { is_list, is_in_keys });
                        }
                        T::Symbol(')') => {
                            // The keys continue after the WHERE of a subquery or a FILTER.
                            is_in_keys = parentheses.pop().is_some_and(|closed| closed.is_in_keys);
                            is_in_clause &= !is_in_keys;
                        }
                        _ => {}
                    }
                    continue;
                }
            };
            let is_in_list = parentheses.last().is_some_and(|open| open.is_list);
            let Some((first, constant)) = operand(tokens, index, constant, is_in_list) else {
                continue;
            };
            template.constants.push(constant);
            template.literals.push(Literal { range: token.range(), is_negated: first < index });
            let before = &text[copied..tokens[first].range().start];
            // `AND'x'` must not become the name `AND$1`.
            let space = if before.ends_with(unicode::is_alphabetic) { " " } else { "" };
            write!(template.text, "{before}{space}${}", template.constants.len()).ok()?;
            copied = token.range().end;
        }
        template.text.push_str(&text[copied..template.span.end]);
        (1..=MAX_CONSTANTS).contains(&template.constants.len()).then_some(template)
    }
}

pub(super) fn is_decimal(number: &str) -> bool {
    number.len() <= MAX_DECIMAL_BYTES && number.trim_matches(|c: char| c.is_ascii_digit()) == "."
}

/// Returns the index of a constant's first token and its value with its sign, if the constant is a whole operand.
fn operand(tokens: &[Token], index: usize, constant: Constant, is_in_list: bool) -> Option<(usize, Constant)> {
    let begins_operand = |index: usize| match tokens[index - 1].kind {
        T::Symbol('=' | '<' | '>' | '+' | '*') | T::LessEquals | T::GreaterEquals | T::NotEquals => true,
        T::Symbol('-') => matches!(tokens[index - 2].kind, T::Word | T::QuotedIdentifier(_)),
        T::Keyword(K::Between | K::And) => true,
        T::Symbol('(' | ',') => is_in_list,
        _ => false,
    };
    match tokens.get(index + 1).map(|next| next.kind) {
        None | Some(T::Symbol(')' | ',' | '+' | '-')) => {}
        Some(T::Keyword(K::And | K::Or | K::Where | K::Group | K::Order | K::Limit | K::For | K::Returning)) => {}
        Some(T::DoubleColon) if matches!(constant, Constant::String(_)) => {}
        _ => return None,
    }
    let is_negated = || tokens[index - 1].kind == T::Symbol('-') && begins_operand(index - 1);
    match constant {
        Constant::Integer(value) if is_negated() => Some((index - 1, Constant::Integer(-value))),
        Constant::Decimal(digits) if is_negated() => Some((index - 1, Constant::Decimal(format!("-{digits}")))),
        constant => begins_operand(index).then_some((index, constant)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_operands() {
        let template =
            Template::of(" UPDATE t SET n = n + -5, m = m - 1 WHERE s IN ('it''s'::text) ; ").expect("template");
        assert_eq!(template.text, "UPDATE t SET n = n + $1, m = m - $2 WHERE s IN ($3::text)");
        assert_eq!(template.constants, [Constant::Integer(-5), Constant::Integer(1), Constant::String("it's".into())]);
    }

    #[test]
    fn replaces_plain_decimals() {
        let template = Template::of("INSERT INTO t VALUES (1.50, -.5, 1.5e3, 5000000000, 2.5::int)").expect("template");
        assert_eq!(template.text, "INSERT INTO t VALUES ($1, $2, 1.5e3, 5000000000, 2.5::int)");
        assert_eq!(template.constants, [Constant::Decimal("1.50".into()), Constant::Decimal("-.5".into())]);
    }

    #[test]
    fn keeps_constants_that_are_syntax() {
        let rest =
            "AND b::numeric(5, 2) > -1::text::int AND d < date '2020-01-01' GROUP BY a + 1 ORDER BY 1, 2 LIMIT 3";
        let template =
            Template::of(&format!("SELECT a + 1, 2 FROM t WHERE a BETWEEN'1' AND 9 {rest}")).expect("template");
        assert_eq!(template.text, format!("SELECT a + 1, 2 FROM t WHERE a BETWEEN $1 AND $2 {rest}"));
    }

    #[test]
    fn keeps_column_numbers_after_a_nested_condition() {
        for text in [
            "SELECT a, b FROM t GROUP BY a, b ORDER BY count(*) FILTER (WHERE c = 7), (2)",
            "SELECT a, b FROM t GROUP BY (SELECT d FROM u WHERE c = 7), (1, 2)",
            "SELECT DISTINCT ON ((SELECT d FROM u WHERE c = 7), (2)) a, b FROM t",
        ] {
            assert_eq!(Template::of(text).expect("template").text, text.replace('7', "$1"));
        }
    }

    #[test]
    fn rejects_other_texts() {
        for text in
            ["", "SET a = 1", "SELECT WHERE a = 1; SELECT", "SELECT WHERE a = $1 AND b = 1", "SELECT WHERE a = '"]
        {
            assert!(Template::of(text).is_none(), "{text}");
        }
    }
}
