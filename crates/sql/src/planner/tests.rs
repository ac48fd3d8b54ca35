//! Plans statements with given statistics, and compares the choices with recorded ones.

use super::shop::Shop;
use super::{Executors, Inputs, Location, Placement, Switches, Target, plan_for};
use crate::algebra::{self, Executor, Relation};
use crate::functions::testing::Session;
use crate::types::Datum;
use atoll_model::Result;

const REMOTE: Placement = Placement { location: Location::Remote, fragments: 3 };

/// What a statement is planned with.
#[derive(Clone, Copy)]
struct Setting<'a> {
    target: Target,
    placement: Placement,
    switches: Switches,
    parameters: &'a [Datum],
}

impl Default for Setting<'_> {
    fn default() -> Self {
        let target = Executors::Cheapest.into();
        Setting { target, placement: Placement::LOCAL, switches: Switches::default(), parameters: &[] }
    }
}

/// Compares the plans of statements with their summaries. These name the index or the table of each scan of the row
/// executor, and have `batches` for each part.
#[track_caller]
fn check(setting: Setting<'_>, cases: &[(&str, &str)]) -> Result<()> {
    let Setting { target, placement, switches, parameters } = setting;
    let shop = Shop::new();
    let session = Session::default();
    let mut wrong = Vec::new();
    for (text, expected) in cases {
        let bound = shop.bind(text)?;
        let inputs = Inputs { statistics: &shop, placements: &placement, switches, parameters, environment: &session };
        let physical = plan_for(target, &bound, inputs);
        algebra::verify(&physical.algebra)?;
        let mut words = Vec::new();
        summarize(&physical.algebra.root, physical.estimate.executor, &mut words);
        let actual = words.join(" ");
        if actual != *expected || physical.uses_batches != actual.contains("batches") {
            wrong.push(format!("{text}: {actual}, not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

fn summarize(relation: &Relation, executor: Executor, words: &mut Vec<String>) {
    if executor == Executor::Batch {
        words.push("batches".to_owned());
        return;
    }
    if let Relation::Scan(scan) = relation {
        let indexes = scan.paths.first().map(|path| path.indexes(&scan.table)).unwrap_or_default();
        words.push(indexes.first().map_or(&scan.table.name, |index| &index.name).as_str().to_owned());
    }
    relation.for_each_subplan(&mut |input| summarize(input, input.estimate().executor, words));
    relation.for_each_subquery(&mut |query| summarize(&query.relation, query.relation.estimate().executor, words));
}

#[test]
fn an_index_or_an_early_stop_keeps_a_query_on_the_row_executor() -> Result<()> {
    let cases = [
        ("SELECT note FROM orders WHERE customer = 7", "orders_customer"),
        ("SELECT note FROM orders WHERE id BETWEEN 500 AND 900", "orders_id"),
        ("SELECT note FROM orders ORDER BY placed DESC LIMIT 20", "orders_placed"),
        ("SELECT note FROM orders WHERE note IS NOT NULL LIMIT 20", "orders"),
        ("SELECT EXISTS (SELECT FROM orders WHERE note IS NULL)", "orders"),
        ("SELECT max(placed) FROM orders", "orders_placed"),
        (
            "SELECT region FROM customers c JOIN orders o ON c.id = customer ORDER BY placed DESC LIMIT 20",
            "orders_placed customers_id",
        ),
    ];
    check(Setting::default(), &cases)?;
    let first_row = Target { executors: Executors::Cheapest, max_rows: Some(1) };
    check(Setting { target: first_row, ..Setting::default() }, &[("SELECT note FROM orders", "orders")])
}

#[test]
fn large_reads_go_to_the_batch_executor() -> Result<()> {
    let reports = [
        "SELECT note FROM orders",
        "SELECT count(note) FROM orders WHERE status = 'done'",
        "SELECT id FROM orders ORDER BY note LIMIT 20",
        "SELECT region, count(note) FROM customers c JOIN orders o ON c.id = customer GROUP BY region",
        "SELECT id, (SELECT max(note) FROM orders WHERE customer = c.id) FROM customers c",
        "DELETE FROM orders WHERE note LIKE '%777%'",
    ];
    check(Setting::default(), &reports.map(|text| (text, "batches")))?;
    check(Setting { target: Executors::Rows.into(), ..Setting::default() }, &[(reports[0], "orders")])
}

#[test]
fn the_value_of_a_parameter_steers_the_choice() -> Result<()> {
    let latest = "SELECT note FROM orders WHERE status = $1 ORDER BY placed DESC LIMIT 5";
    let total = "SELECT count(note) FROM orders WHERE status = $1";
    for (value, for_latest, for_total) in
        [("lost", "orders_status", "orders_status"), ("done", "orders_placed", "batches")]
    {
        let parameters = [Datum::from(value)];
        check(Setting { parameters: &parameters, ..Setting::default() }, &[(latest, for_latest), (total, for_total)])?;
    }
    Ok(())
}

#[test]
fn an_optional_condition_uses_its_index_while_it_is_switched_on() -> Result<()> {
    let unless_null = "SELECT note FROM orders WHERE $1::text IS NULL OR status = $1";
    let unless_empty = "SELECT note FROM orders WHERE status = $1 OR $1 = ''";
    let coalesced = "SELECT note FROM orders WHERE status = coalesce($1, status)";
    for (text, value, expected) in [
        (coalesced, Datum::from("lost"), "orders_status"),
        (unless_null, Datum::from("lost"), "orders_status"),
        (unless_null, Datum::Null, "batches"),
        (unless_empty, Datum::from("lost"), "orders_status"),
        (unless_empty, Datum::from(""), "batches"),
    ] {
        check(Setting { parameters: &[value], ..Setting::default() }, &[(text, expected)])?;
    }
    Ok(())
}

#[test]
fn a_window_reads_only_the_rows_that_its_first_results_need() -> Result<()> {
    let cases = [
        ("SELECT lag(note) OVER (ORDER BY placed) FROM orders ORDER BY placed LIMIT 20 OFFSET 5", "orders_placed"),
        ("SELECT count(note) OVER (ORDER BY placed) FROM orders ORDER BY placed LIMIT 20", "orders_placed"),
        (
            "SELECT note FROM (SELECT note, row_number() OVER (ORDER BY placed) n FROM orders) o WHERE n <= 20",
            "orders_placed",
        ),
    ];
    check(Setting::default(), &cases)
}

#[test]
fn an_index_skips_duplicates_if_its_first_key_has_few_values() -> Result<()> {
    let cases = [
        ("SELECT DISTINCT status FROM orders", "orders_status"),
        ("SELECT status FROM orders WHERE status <> 'open' GROUP BY status", "orders_status"),
        ("SELECT DISTINCT placed FROM orders", "batches"),
        ("SELECT DISTINCT status FROM orders WHERE note IS NULL", "batches"),
        ("SELECT status, count(*) FROM orders GROUP BY status", "batches"),
    ];
    check(Setting::default(), &cases)
}

#[test]
fn only_narrow_reads_fetch_rows_from_other_nodes() -> Result<()> {
    let filter = "SELECT id FROM customers WHERE region + id = 7";
    let lookup = ("SELECT note FROM orders WHERE customer = 7", "orders_customer");
    check(Setting::default(), &[(filter, "customers"), lookup])?;
    let wide = ("SELECT count(note) FROM orders WHERE status = 'open'", "batches");
    check(Setting { placement: REMOTE, ..Setting::default() }, &[(filter, "batches"), lookup, wide])
}

#[test]
fn few_lookups_in_all_fragments_stay_on_the_row_executor() -> Result<()> {
    let counts = "SELECT id, (SELECT count(note) FROM orders WHERE customer = c.id) FROM customers c WHERE id < 30";
    let placement = Placement { fragments: 12, ..Placement::LOCAL };
    check(Setting { placement, ..Setting::default() }, &[(counts, "customers_id orders_customer")])
}

#[test]
fn switches_apply_to_both_executors() -> Result<()> {
    let with = |switches| Setting { switches, ..Setting::default() };
    let all = Switches::default();
    let common = "SELECT note FROM orders WHERE status = 'done'";
    let sorted = "SELECT note FROM orders ORDER BY placed";
    check(with(all), &[(common, "batches"), (sorted, "batches")])?;
    check(with(Switches { sort: false, ..all }), &[(sorted, "orders_placed")])?;
    check(with(Switches { seqscan: false, ..all }), &[(common, "orders_status")])?;
    check(with(Switches { indexscan: false, ..all }), &[("SELECT note FROM orders WHERE customer = 7", "batches")])
}
