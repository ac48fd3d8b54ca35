//! Uses the parser of `atoll_sql` for syntax that sqlparser does not read.

use super::{Item, Statement};
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{self, Setting, TransactionControl, TransactionMode};

/// Returns the statements of `sql`, or `None` if one of them is invalid for both parsers.
pub(super) fn parse(sql: &str) -> Option<Vec<Item>> {
    let planner_item = |text: &str| super::parse_with_planner_grammar(text).ok()?.pop();
    let items = syntax::parse(sql).ok()?.into_iter().map(|syntax::Parsed { mut statement, span }| {
        let item = planner_item(&sql[span.clone()]).or_else(|| match &mut statement {
            tree::Statement::Dml(_) => Some(Item { statement: Statement::RowsOnly, text: 0..0, cut: vec![] }),
            tree::Statement::Transaction(TransactionControl::Begin(modes) | TransactionControl::Start(modes))
            | tree::Statement::Set {
                setting: Setting::Transaction(modes) | Setting::SessionCharacteristics(modes),
                ..
            } => {
                // DEFERRABLE only lets a transaction wait instead of failing with 40001, so it can be ignored.
                modes.retain(|mode| !matches!(mode, TransactionMode::Deferrable(_)));
                planner_item(&statement.to_string())
            }
            _ => None,
        })?;
        Some(Item { text: span, ..item })
    });
    items.collect()
}

/// Returns the text of the query or change within PREPARE, DECLARE, COPY or EXPLAIN, for the row executor.
pub(crate) fn inner_statement(sql: &str) -> Option<String> {
    match syntax::parse(sql).ok()?.pop()?.statement {
        tree::Statement::Prepare(prepare) => Some(prepare.statement.to_string()),
        tree::Statement::Copy(ref copy) if let tree::CopyRelation::Query(query) = &copy.relation => {
            Some(query.to_string())
        }
        tree::Statement::DeclareCursor(cursor) => Some(cursor.query.to_string()),
        tree::Statement::Explain { statement, .. } if matches!(*statement, tree::Statement::Dml(_)) => {
            Some(statement.to_string())
        }
        _ => None,
    }
}
