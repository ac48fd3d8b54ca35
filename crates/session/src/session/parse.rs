//! Parses a client's query string into statements.
//!
//! Invariant: a statement that raises a notice is parsed each time, so the client always gets the notice.

use super::bound::Syntax;
use super::template::Templated;
use crate::settings::Settings;
use crate::statement::SessionState;
use atoll_model::Result;
use atoll_ports::session::{Notice, Parsed};
use atoll_sql::syntax::{self, tree::Statement};
use std::sync::Arc;

/// The length up to which a text is likely to recur as it is, like `BEGIN` or `SELECT 1`.
const SHORT_TEXT_BYTES: usize = 16;
/// The length above which a statement without parameters is more likely to carry data than to recur.
const LONG_TEXT_BYTES: usize = 2 << 10;

/// Parses a query string. Each tree is a [`Syntax`] or a [`Templated`].
pub(super) fn parse(sql: &str, session: &SessionState, settings: &Settings) -> Result<Vec<Parsed>> {
    let cache = &session.shared.plans;
    let is_likely_to_recur = sql.len() <= SHORT_TEXT_BYTES || sql.contains("$1");
    let known = if is_likely_to_recur {
        cache.parsed(sql).or_else(|| Templated::parse(sql, cache))
    } else {
        Templated::parse(sql, cache).or_else(|| cache.parsed(sql))
    };
    if let Some(statement) = known {
        return Ok(vec![statement]);
    }
    let parsed = syntax::parse(sql)?;
    let may_recur = |statement: &Statement| {
        is_likely_to_recur || (sql.len() <= LONG_TEXT_BYTES && matches!(statement, Statement::Dml(_)))
    };
    let is_cacheable = matches!(&parsed[..], [only] if only.notices.is_empty() && may_recur(&only.statement));
    let text = Arc::<str>::from(sql);
    let mut statements = Vec::with_capacity(parsed.len());
    for syntax::Parsed { statement, span, notices } in parsed {
        for notice in notices {
            session.notice(settings, Notice::new(notice.severity, notice.sqlstate, notice.message));
        }
        let sql: Arc<str> = if span.len() == sql.len() { text.clone() } else { sql[span].into() };
        let statement = crate::ddl::select_into::desugar(statement);
        statements.push(Parsed { sql, tree: Arc::new(Syntax { statement, text: text.clone() }) });
    }
    if is_cacheable {
        cache.insert_parsed(sql, &statements[0]);
    }
    Ok(statements)
}

/// Wraps a tree that the server has built, as if it had been parsed.
pub(crate) fn generated(statement: Statement) -> Parsed {
    let text: Arc<str> = statement.to_string().into();
    Parsed { sql: text.clone(), tree: Arc::new(Syntax { statement, text }) }
}
