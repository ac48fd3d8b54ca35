//! Determines the relations that a query's result depends on, and whether it depends on anything else.

use super::{SqlSession, names};
use crate::{ddl, pg, syntax};
use atoll_model::{Catalog, RelationId, Result};
use datafusion::execution::SessionState;
use datafusion::logical_expr::Volatility;
use datafusion::sql::sqlparser::ast::{Expr, Statement as Ast};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The relations that a query reads, directly or through views.
#[derive(Default)]
pub(crate) struct QueryDependencies {
    pub(crate) tables: BTreeSet<RelationId>,
    pub(crate) views: BTreeSet<RelationId>,
}

impl SqlSession {
    /// Returns the relations that determine a query's result. Returns `None` if the result may also depend on something
    /// else, such as the time, the session, random values or a system view.
    pub(crate) fn query_dependencies(&self, catalog: &Arc<Catalog>, query: &Ast) -> Result<Option<QueryDependencies>> {
        let state = self.state(catalog, false)?;
        let (mut dependencies, mut views) = (QueryDependencies::default(), vec![]);
        if !collect_dependencies(&state, catalog, query, &mut dependencies, &mut views) {
            return Ok(None);
        }
        while let Some(view) = views.pop().and_then(|id| catalog.views.get(&id)) {
            if !collect_dependencies(&state, catalog, &pg::parse_one(&view.query)?, &mut dependencies, &mut views) {
                return Ok(None);
            }
        }
        Ok(Some(dependencies))
    }
}

/// Collects the relations that a query references. Returns true if its result depends on nothing else.
fn collect_dependencies(
    state: &SessionState,
    catalog: &Catalog,
    query: &Ast,
    dependencies: &mut QueryDependencies,
    views: &mut Vec<RelationId>,
) -> bool {
    let is_immutable = |name: &str| {
        let scalar = state.scalar_functions().get(name);
        scalar.map_or_else(
            || state.aggregate_functions().contains_key(name) || state.window_functions().contains_key(name),
            |function| function.signature().volatility == Volatility::Immutable,
        )
    };
    let is_mutable = syntax::any_expression(query, |e| match e {
        Expr::Function(function) => {
            let name = function.name.0.last().and_then(|part| part.as_ident()).map(syntax::fold);
            !name.is_some_and(|name| is_immutable(&name))
        }
        // Relative time literals such as 'today'.
        Expr::Value(value) => value.value.clone().into_string().is_some_and(|text| is_relative_time(&text)),
        Expr::TypedString(typed) => typed.value.value.clone().into_string().is_some_and(|text| is_relative_time(&text)),
        _ => false,
    });
    let mut cte_names = vec![];
    if let Ast::Query(query) = query {
        ddl::collect_ctes(query, &mut cte_names);
    }
    let mut has_other_inputs = false;
    syntax::relations(query, |name| match names::relation(name) {
        Ok(name) => match (catalog.table(&name), catalog.view(&name)) {
            (Some(table), _) => {
                dependencies.tables.insert(table.id);
                has_other_inputs |= catalog.broker_topic(table.id).is_some();
            }
            (None, Some(view)) => {
                if dependencies.views.insert(view.id) {
                    views.push(view.id);
                }
            }
            // A WITH name can shadow a relation that the WITH query itself reads. A name that matches a relation is
            // therefore always treated as that relation.
            (None, None) => has_other_inputs |= !cte_names.contains(&name) || name.starts_with("pg_"),
        },
        Err(_) => has_other_inputs = true,
    });
    !is_mutable && !has_other_inputs
}

/// Returns true if the text is a relative time literal, whose meaning changes over time.
pub(super) fn is_relative_time(text: &str) -> bool {
    ["now", "today", "tomorrow", "yesterday"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}
