//! sqlparser's PostgreSQL dialect, without its exponential backtracking.
//!
//! The stock dialect parses each function argument twice, first as the name of a named argument, so the time doubles
//! with every nested call. Here a name is an identifier, as in PostgreSQL. Other backtracking is cut off by a budget.
//!
//! Invariant: every method that `PostgreSqlDialect` overrides is forwarded, except for that one rule. Compare the
//! lists when sqlparser is upgraded.

use datafusion::sql::sqlparser::ast::Expr;
use datafusion::sql::sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use std::any::TypeId;
use std::sync::atomic::{AtomicUsize, Ordering};

const STOCK: PostgreSqlDialect = PostgreSqlDialect {};

/// Operands that the parser may start to read: this many in any text, plus [`ATTEMPTS_PER_TOKEN`].
const BASE_ATTEMPTS: usize = 100_000;
const ATTEMPTS_PER_TOKEN: usize = 8;

/// The dialect that Atoll parses.
#[derive(Debug)]
pub(crate) struct AtollDialect {
    max_attempts: Option<usize>,
    attempts: AtomicUsize,
}

impl AtollDialect {
    /// A dialect without a budget, for tokenizing and for generated text.
    pub(super) const fn unbounded() -> Self {
        AtollDialect { max_attempts: None, attempts: AtomicUsize::new(0) }
    }

    /// A dialect for parsing one text with this many tokens.
    pub(super) fn for_tokens(count: usize) -> Self {
        AtollDialect { max_attempts: Some(BASE_ATTEMPTS + ATTEMPTS_PER_TOKEN * count), ..Self::unbounded() }
    }

    /// True if the budget is spent. The parser's result must then be discarded, as it may have taken a fallback.
    pub(super) fn is_exhausted(&self) -> bool {
        self.max_attempts.is_some_and(|max| self.attempts.load(Ordering::Relaxed) > max)
    }
}

macro_rules! forward_flags {
    ($($flag:ident),+ $(,)?) => {
        $(fn $flag(&self) -> bool {
            STOCK.$flag()
        })+
    };
}

impl Dialect for AtollDialect {
    fn dialect(&self) -> TypeId {
        STOCK.dialect()
    }

    fn parse_prefix(&self, _: &mut Parser<'_>) -> Option<Result<Expr, ParserError>> {
        let max = self.max_attempts?;
        (self.attempts.fetch_add(1, Ordering::Relaxed) >= max).then_some(Err(ParserError::RecursionLimitExceeded))
    }

    fn supports_named_fn_args_with_expr_name(&self) -> bool {
        false
    }

    fn identifier_quote_style(&self, identifier: &str) -> Option<char> {
        STOCK.identifier_quote_style(identifier)
    }

    fn is_delimited_identifier_start(&self, c: char) -> bool {
        STOCK.is_delimited_identifier_start(c)
    }

    fn is_identifier_start(&self, c: char) -> bool {
        STOCK.is_identifier_start(c)
    }

    fn is_identifier_part(&self, c: char) -> bool {
        STOCK.is_identifier_part(c)
    }

    fn is_custom_operator_part(&self, c: char) -> bool {
        STOCK.is_custom_operator_part(c)
    }

    fn is_reserved_for_identifier(&self, keyword: Keyword) -> bool {
        STOCK.is_reserved_for_identifier(keyword)
    }

    fn get_next_precedence(&self, parser: &Parser<'_>) -> Option<Result<u8, ParserError>> {
        STOCK.get_next_precedence(parser)
    }

    fn prec_value(&self, precedence: Precedence) -> u8 {
        STOCK.prec_value(precedence)
    }

    forward_flags! {
        supports_unicode_string_literal,
        supports_filter_during_aggregation,
        supports_group_by_expr,
        allow_extract_custom,
        allow_extract_single_quotes,
        supports_create_index_with_clause,
        supports_explain_with_utility_options,
        supports_listen_notify,
        supports_factorial_operator,
        supports_bitwise_shift_operators,
        supports_comment_on,
        supports_load_extension,
        supports_named_fn_args_with_colon_operator,
        supports_empty_projections,
        supports_nested_comments,
        supports_string_escape_constant,
        supports_numeric_literal_underscores,
        supports_array_typedef_with_brackets,
        supports_geometric_types,
        supports_set_names,
        supports_alter_column_type_using,
        supports_notnull_operator,
        supports_interval_options,
        supports_insert_table_alias,
        supports_create_table_like_parenthesized,
        supports_select_wildcard_with_alias,
        supports_comma_separated_trim,
        supports_xml_expressions,
        supports_comment_optimizer_hint,
    }
}

#[cfg(test)]
mod tests {
    use crate::pg::parse::parse;
    use atoll_model::ErrorKind;

    fn nested(open: &str, innermost: &str, close: &str) -> String {
        format!("SELECT {}{innermost}{}", open.repeat(26), close.repeat(26))
    }

    /// Runs a test on a stack of the size that sessions have.
    fn on_session_stack(test: fn()) {
        let thread = std::thread::Builder::new().stack_size(atoll_ports::session::STACK_BYTES).spawn(test);
        thread.expect("a thread starts").join().expect("the test passes");
    }

    #[test]
    fn nested_calls_are_parsed_once() {
        on_session_stack(|| {
            assert!(parse(&nested("replace(", "s", ", 'a', 'b')")).is_ok());
            assert!(parse("SELECT make_interval(days => 1)").is_ok());
        });
    }

    #[test]
    fn other_backtracking_is_cut_off() {
        on_session_stack(|| {
            for sql in
                [nested("position(", "s", ", 'a')"), nested("* FROM ((SELECT ", "* FROM t", ") a JOIN b USING (x))")]
            {
                assert_eq!(
                    crate::pg::parse::parse_with_planner_grammar(&sql).err().map(|e| e.kind()),
                    Some(ErrorKind::ProgramLimit),
                    "{sql}"
                );
            }
        });
    }
}
