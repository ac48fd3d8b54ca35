//! Prints expressions and queries with the parentheses and line breaks of `pg_get_expr` and `pg_get_viewdef`.
//!
//! Invariant: the output has the same meaning as the tree's [`Display`] form.

mod expr;
mod query;

use crate::syntax::tree::{Expr, Query};
use std::fmt::Display;

/// The indentation of a query's clauses.
const QUERY_INDENT: usize = 8;
/// Deeper nesting adds no indentation, so that the output stays linear in the size of the tree.
const MAX_INDENT: usize = 64;

/// Formats an expression. With `pretty`, most redundant parentheses are omitted.
pub fn format_expression(expr: &Expr, pretty: bool) -> String {
    let mut page = Page { pretty, ..Page::default() };
    expr::write(&mut page, expr);
    page.text
}

/// Like [`format_expression`], for the condition of a domain, whose only column is VALUE.
pub fn format_domain_check(expr: &Expr, pretty: bool) -> String {
    let mut page = Page { pretty, is_domain_check: true, ..Page::default() };
    expr::write(&mut page, expr);
    page.text
}

/// Formats a query. With `pretty`, most redundant parentheses are omitted.
pub fn format_query(query: &Query, pretty: bool) -> String {
    let mut page = Page { pretty, ..Page::default() };
    query::write(&mut page, query);
    page.text
}

/// The text so far.
#[derive(Default)]
struct Page {
    text: String,
    indent: usize,
    pretty: bool,
    is_domain_check: bool,
}

impl Page {
    fn put(&mut self, text: &str) {
        self.text.push_str(text);
    }

    fn put_if(&mut self, condition: bool, text: &str) {
        self.put(if condition { text } else { "" });
    }

    fn show(&mut self, value: impl Display) {
        self.put(&value.to_string());
    }

    /// Starts a line at the current indentation.
    fn line(&mut self, text: &str) {
        self.line_at(self.indent, text);
    }

    /// Starts a line at the left edge of the current query.
    fn clause(&mut self, text: &str) {
        self.line_at(self.indent.saturating_sub(QUERY_INDENT), text);
    }

    fn line_at(&mut self, indent: usize, text: &str) {
        self.text.truncate(self.text.trim_end_matches([' ', '\n']).len());
        self.text.push('\n');
        self.text.extend(std::iter::repeat_n(' ', indent.min(MAX_INDENT)));
        self.put(text);
    }

    fn list<T>(&mut self, items: &[T], separator: &str, write: impl Fn(&mut Page, &T)) {
        for (index, item) in items.iter().enumerate() {
            self.put_if(index > 0, separator);
            write(self, item);
        }
    }

    fn parentheses(&mut self, are_needed: bool, write: impl FnOnce(&mut Page)) {
        self.put_if(are_needed, "(");
        write(self);
        self.put_if(are_needed, ")");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::tree::{Dml, Statement};
    use crate::syntax::{parse, parse_query};

    #[test]
    fn formatted_queries_are_parsed_back() -> atoll_model::Result<()> {
        for parsed in include_str!("../../tests/accepted.sql").lines().flat_map(parse).flatten() {
            let Statement::Dml(Dml::Query(query)) = parsed.statement else { continue };
            for pretty in [false, true] {
                let text = format_query(&query, pretty);
                assert_eq!(format_query(&parse_query(&text)?, pretty), text);
            }
        }
        Ok(())
    }
}
