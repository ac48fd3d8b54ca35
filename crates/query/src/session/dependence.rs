//! What the answer to a query depends on: tables, and whether on nothing else.

use super::{SqlSession, names};
use crate::{ddl, pg, syntax};
use atoll_model::{Catalog, RelationId, Result};
use datafusion::execution::SessionState;
use datafusion::logical_expr::Volatility;
use datafusion::sql::sqlparser::ast::{Expr, Statement as Ast};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Relations that a query reads, itself or through views.
#[derive(Default)]
pub(crate) struct Dependence {
    pub(crate) tables: BTreeSet<RelationId>,
    pub(crate) views: BTreeSet<RelationId>,
}

impl SqlSession {
    /// The relations whose rows decide a query's answer. `None`: something else may do so too, as the time, the session, chance or a system view.
    pub(crate) fn dependence(&self, catalog: &Arc<Catalog>, query: &Ast) -> Result<Option<Dependence>> {
        let state = self.state(catalog, false)?;
        let (mut found, mut views) = (Dependence::default(), vec![]);
        if !see(&state, catalog, query, &mut found, &mut views) {
            return Ok(None);
        }
        while let Some(view) = views.pop().and_then(|id| catalog.views.get(&id)) {
            if !see(&state, catalog, &pg::parse_one(&view.query)?, &mut found, &mut views) {
                return Ok(None);
            }
        }
        Ok(Some(found))
    }
}

/// Notes what a query names; whether that is all that it depends on.
fn see(
    state: &SessionState,
    catalog: &Catalog,
    query: &Ast,
    found: &mut Dependence,
    views: &mut Vec<RelationId>,
) -> bool {
    let is_settled = |name: &str| {
        let scalar = state.scalar_functions().get(name);
        scalar.map_or_else(
            || state.aggregate_functions().contains_key(name) || state.window_functions().contains_key(name),
            |function| function.signature().volatility == Volatility::Immutable,
        )
    };
    let changes = syntax::any_expression(query, |e| match e {
        Expr::Function(function) => {
            let name = function.name.0.last().and_then(|part| part.as_ident()).map(syntax::fold);
            !name.is_some_and(|name| is_settled(&name))
        }
        // 'today' and its like.
        Expr::Value(value) => value.value.clone().into_string().is_some_and(|text| tells_time(&text)),
        Expr::TypedString(typed) => typed.value.value.clone().into_string().is_some_and(|text| tells_time(&text)),
        _ => false,
    });
    let mut defined = vec![];
    if let Ast::Query(query) = query {
        ddl::collect_ctes(query, &mut defined);
    }
    let mut others = false;
    syntax::relations(query, |name| match names::relation(name) {
        Ok(name) => match (catalog.table(&name), catalog.view(&name)) {
            (Some(table), _) => {
                found.tables.insert(table.id);
                others |= catalog.at_broker(table.id).is_some();
            }
            (None, Some(view)) => {
                if found.views.insert(view.id) {
                    views.push(view.id);
                }
            }
            // A name of WITH may hide another relation's, within its own query too: then both count.
            (None, None) => others |= !defined.contains(&name) || name.starts_with("pg_"),
        },
        Err(_) => others = true,
    });
    !changes && !others
}

/// Whether a text means another time tomorrow, if it is taken for a time.
pub(super) fn tells_time(text: &str) -> bool {
    ["now", "today", "tomorrow", "yesterday"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}
