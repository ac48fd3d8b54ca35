//! Compares the rows that an index finds with those of a scan in the same snapshot.

use std::collections::BTreeSet;

use atoll_model::{Row, Value, clock};

use super::definitions::{Entries, Index};
use super::rows::Write;
use crate::cluster::simulation::search::draw::{millis_between, one_of};
use crate::cluster::simulation::search::workload::{Context, Failure, Verdict, ensure};

const AVOID_INDEXES: &str = "SET LOCAL enable_indexscan = off; SET LOCAL enable_indexonlyscan = off";
const AVOID_SCANS: &str = "SET LOCAL enable_indexscan = on; SET LOCAL enable_seqscan = off";

/// The state in which a comparison reads.
#[derive(Clone, Copy, Debug)]
pub enum View {
    Present,
    /// The transaction waits after it has taken its snapshot, so the index may be built, rebuilt or dropped meanwhile.
    Aged,
    /// AS OF SYSTEM TIME, which may precede the index.
    Past,
    /// The transaction first makes a change of its own.
    Changed(Write),
}

/// What a comparison has seen, and only a valid index must rule out.
pub struct Observation {
    pub has_duplicates: bool,
    /// The plan of a lookup, for some of the comparisons in the present.
    pub plan: Option<String>,
}

pub async fn compare(cx: &mut Context, index: &Index, view: View) -> Verdict<Observation> {
    let result = compare_in_transaction(cx, index, view).await;
    let Err(Failure::Statement(error)) = &result else { return result };
    match (view, error.sqlstate()) {
        // The time precedes the table or the retention, or the clock has stepped back.
        (View::Past, "72000" | "22023") | (View::Changed(_), "23505") => Err(Failure::Pending(error.to_string())),
        _ => result,
    }
}

async fn begin(cx: &mut Context, view: View) -> Verdict {
    let mode = match view {
        View::Past => {
            let age = millis_between(&mut cx.rng, 20, 8000).as_micros() as i64;
            format!("AS OF SYSTEM TIME {}000", clock::now() - age)
        }
        View::Present | View::Aged if cx.rng.chance(500) => "ISOLATION LEVEL REPEATABLE READ READ ONLY".to_owned(),
        _ => "ISOLATION LEVEL REPEATABLE READ".to_owned(),
    };
    // The batch executor ignores the settings of the planner.
    cx.client.query(&format!("BEGIN {mode}; SET LOCAL atoll.executor = rows")).await?;
    if let View::Changed(write) = view {
        cx.client.query(&write.draw_statement(&mut cx.rng)).await?;
    }
    Ok(())
}

async fn compare_in_transaction(cx: &mut Context, index: &Index, view: View) -> Verdict<Observation> {
    let Index { table, key, value, other_column, predicate, .. } = index;
    begin(cx, view).await?;
    let sample = match index.entries {
        Entries::Whole => value.clone(),
        Entries::Elements => format!("{value}[1]"),
        Entries::Trigrams => format!("{value}::text"),
    };
    let samples = format!("{AVOID_INDEXES}; SELECT quote_literal({sample}) FROM {table} WHERE {predicate}");
    let rows = cx.client.query(&samples).await?;
    let literals: Vec<&str> = rows.iter().filter_map(text).collect();
    let has_duplicates = !matches!(view, View::Past) && literals.iter().collect::<BTreeSet<_>>().len() < literals.len();
    let Some(literal) = cx.rng.pick(&literals) else {
        cx.client.query("ROLLBACK").await?;
        return Ok(Observation { has_duplicates, plan: None });
    };
    let conditions = conditions(index, literal);
    // The scan has no WHERE clause that could use an index. The values show whether an entry is outdated.
    let columns = format!("{key}, {value}, {other_column} AS other");
    let flags = conditions.clone().map(|condition| format!("{predicate} AND {condition}")).join(", ");
    let scanned = cx.client.query(&format!("SELECT {columns}, {flags} FROM {table} ORDER BY {key}")).await?;

    if matches!(view, View::Aged) {
        tokio::time::sleep(millis_between(&mut cx.rng, 100, 3000)).await;
    }
    let index_only = one_of(&mut cx.rng, &["on", "off"]);
    cx.client.query(&format!("{AVOID_SCANS}; SET LOCAL enable_indexonlyscan = {index_only}")).await?;
    let lookups =
        conditions.map(|condition| format!("SELECT {columns} FROM {table} WHERE {predicate} AND {condition}"));
    for (position, lookup) in lookups.iter().enumerate() {
        let mut found = cx.client.query(lookup).await?;
        found.sort_by(|a, b| a[0].compare(&b[0]).expect("keys are comparable"));
        let matching = scanned.iter().filter(|row| row[3 + position] == Value::Bool(true));
        let expected: Vec<Row> = matching.map(|row| row[..3].to_vec()).collect();
        ensure(found == expected, || {
            format!("{lookup} returns {found:?}, but a scan finds {expected:?} ({view:?}, {index:?})")
        })?;
    }
    // EXPLAIN is costly, and only shows that the comparison is meaningful.
    if !matches!(view, View::Present) || cx.rng.chance(750) {
        cx.client.query("ROLLBACK").await?;
        return Ok(Observation { has_duplicates, plan: None });
    }
    let plan = cx.client.query(&format!("EXPLAIN (COSTS OFF) {}; COMMIT", lookups[0])).await?;
    let plan: Vec<&str> = plan.iter().filter_map(text).collect();
    Ok(Observation { has_duplicates, plan: Some(plan.join("\n")) })
}

/// Returns conditions that together read nearly all entries. The first is an equality, which a global index serves.
fn conditions(index: &Index, literal: &str) -> [String; 3] {
    let value = &index.value;
    match index.entries {
        Entries::Whole => ["=", "<", ">"].map(|operator| format!("{value} {operator} {literal}")),
        Entries::Elements => {
            let element = format!("ARRAY[{literal}::int]");
            [format!("{value} @> {element}"), format!("{value} && '{{0, 1, 2}}'"), format!("{value} && '{{3, 4, 5}}'")]
        }
        Entries::Trigrams => {
            [format!("{value} LIKE {literal}"), format!("{value} ILIKE 'a%'"), format!("{value}::text % 'b é'")]
        }
    }
}

fn text(row: &Row) -> Option<&str> {
    if let Some(Value::Text(text)) = row.first() { Some(text) } else { None }
}
