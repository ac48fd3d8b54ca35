//! Draws a round whose statements can take a given route. Random statements seldom qualify for the short ones.

use super::choice::Choose as _;
use crate::routes::Route;
use crate::schedule::Step;
use crate::schedule::columns::HOT;
use crate::schedule::schema::{LOGGING_FUNCTION, Schema, TableId};
use crate::schedule::statement::{
    Assignment, Change, Condition, Isolation, Lock, Nesting, Select, Statement, Targets, Wait,
};
use atoll_e2e::rng::Rng;

/// Draws a statement that runs while a row has an uncommitted update, and one that follows the commit. They run on
/// different nodes, so that one of them is remote from the row.
pub fn draw(route: Route, schema: &Schema, rng: &mut Rng) -> Vec<Step> {
    let (holder, waiter) = rng.choose(&[(0, 1), (1, 2), (2, 0), (1, 3)]);
    let table = plainest_table(schema);
    let key = Condition::Key(rng.between(1, 2));
    let query = |output: &str, filter: &[Condition], lock: Option<Lock>| {
        Statement::Select(Select {
            table,
            output: output.to_owned(),
            joins: Vec::new(),
            filter: filter.to_vec(),
            order: None,
            limit: None,
            lock,
            nesting: Nesting::TopLevel,
        })
    };
    let by_key = |lock: Option<Lock>| query("t.id, t.v", std::slice::from_ref(&key), lock);
    let update = |value: &str| {
        Statement::Change(Change {
            table,
            assignments: vec![Assignment { column: HOT.name, value: value.to_owned(), reads: None }],
            targets: Targets::Matching(None, vec![key.clone()]),
            returns_rows: false,
            nesting: Nesting::TopLevel,
        })
    };
    let (during, after) = match route {
        Route::Scalar | Route::PostponedInsert => {
            let call = query(&format!("{LOGGING_FUNCTION}(sum(t.v))"), &[], None);
            (call.clone(), call)
        }
        Route::Cache | Route::FollowerRows | Route::Batches => {
            let totals = query("count(*), sum(t.v)", &[], None);
            (totals.clone(), totals)
        }
        Route::Call | Route::SiteUpdate => (update("t.v - 1"), update("t.v + 1")),
        Route::Bulk | Route::Point | Route::Rows => (update("t.v - 1"), by_key(None)),
        Route::Lookup => {
            let lock = Lock { strength: rng.choose(&["UPDATE", "SHARE"]), covers_joins: false, wait: Wait::Block };
            (by_key(Some(lock)), by_key(None))
        }
    };
    // Only a repeated query finds its result in the cache.
    let repetition = (route == Route::Cache).then(|| Step { session: holder, statement: after.clone() });
    let steps = [
        Step { session: holder, statement: Statement::Begin(Isolation::ReadCommitted) },
        Step { session: holder, statement: update("t.v + 1") },
        Step { session: waiter, statement: during },
        Step { session: holder, statement: Statement::Commit },
        Step { session: holder, statement: after },
    ];
    steps.into_iter().chain(repetition).collect()
}

/// Returns the table with the fewest features that keep a statement from a short route.
fn plainest_table(schema: &Schema) -> TableId {
    let obstacles = |id: &TableId| {
        let table = schema.table(*id);
        let has_expressions = table.has_generated_column || table.check.is_some();
        (table.lacks_primary_key, table.triggers.len(), has_expressions, table.indexes.len())
    };
    schema.table_ids().min_by_key(obstacles).expect("a schema should have a table")
}
