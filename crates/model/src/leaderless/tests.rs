//! Tests the row versions of leaderless tables: the algebraic laws of `Version::join` on histories of three replicas
//! with skewed clocks, and the result of each conflict policy.

use super::*;
use crate::{
    Catalog, CatalogCommand, Conflict, LeaderlessOptions, Merge, NewColumn, NewTable, Replication, Result, Row, SiteId,
    SqlType, Table, Value,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use std::sync::Arc;

/// Creates a table `(k, a, b)`, with an additional counter and set column for `crdt`.
fn table(conflict: Conflict) -> Result<Arc<Table>> {
    let column = |name: &str, ty, merge| {
        let name = name.to_owned();
        let missing = Value::Null;
        NewColumn { not_null: true, missing, merge, ..NewColumn::new(name, ty) }
    };
    let mut columns: Vec<_> = ["k", "a", "b"].map(|name| column(name, SqlType::Int8, None)).into();
    if conflict == Conflict::Crdt {
        columns.push(column("n", SqlType::Int8, Some(Merge::Counter)));
        columns.push(column("s", SqlType::Array(Box::new(SqlType::Text)), Some(Merge::Set)));
    }
    let new = NewTable {
        primary_key: Some((None, vec!["k".into()])),
        replication: Replication::Leaderless(Box::new(LeaderlessOptions { conflict, ..LeaderlessOptions::default() })),
        ..NewTable::new("t", columns)
    };
    let catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(new)))?;
    catalog.table("t").cloned().ok_or_else(|| crate::Error::internal("no table"))
}

fn rules(table: &Table) -> Rules<'_> {
    Rules::of(table).expect("the table should be leaderless")
}

/// Returns the version after `site` applies `change` at time `now` to the visible row, or to a new row of zeros.
fn after_write(
    table: &Table,
    before: &Version,
    (site, now): (u32, u64),
    change: impl FnOnce(&mut Row),
) -> Result<Version> {
    let zero = |column: &crate::Column| match column.ty {
        SqlType::Int8 => Value::Int8(0),
        SqlType::Array(_) => Value::Array(vec![]),
        _ => Value::Null,
    };
    let mut row = before.visible_row(rules(table)).unwrap_or_else(|| table.columns.iter().map(zero).collect());
    change(&mut row);
    let mut after = before.clone();
    after.write(rules(table), Writer { site: SiteId(site), now, purged_stamp: 0 }, Some(row))?;
    Ok(after)
}

fn after_delete(table: &Table, before: &Version, (site, now): (u32, u64)) -> Result<Version> {
    let mut after = before.clone();
    after.write(rules(table), Writer { site: SiteId(site), now, purged_stamp: 0 }, None)?;
    Ok(after)
}

fn joined(a: &Version, b: &Version) -> Version {
    let mut both = a.clone();
    both.join(b.clone());
    both
}

fn set(position: usize, to: i64) -> impl FnOnce(&mut Row) {
    move |row| row[position] = Value::Int8(to)
}

fn add(delta: i64) -> impl FnOnce(&mut Row) {
    move |row| row[3] = Value::Int8(row[3].as_i64().unwrap_or_default() + delta)
}

fn elements(texts: &[&str]) -> Value {
    Value::Array(texts.iter().map(|text| Value::Text((*text).to_owned())).collect())
}

/// Formats the discarded writes as the system view shows them.
fn losses(table: &Table, version: &Version) -> Vec<String> {
    let text = |loss: DiscardedWrite| format!("{} {}", loss.operation.name(), loss.lost_values().unwrap_or_default());
    version.losses(rules(table)).into_iter().map(text).collect()
}

proptest! {
    #![proptest_config(Config { cases: 300, rng_seed: RngSeed::Fixed(23), failure_persistence: None, ..Config::default() })]

    #[test]
    fn join_is_a_semilattice_and_writes_dominate_their_predecessors(
        conflict in prop::sample::select(vec![Conflict::Lww, Conflict::Vector, Conflict::Crdt]),
        steps in prop::collection::vec((0..3usize, 0..7u8, 0..3usize, 0..4u64), 1..25),
    ) {
        let table = table(conflict)?;
        let mut replicas = vec![Version::default(); 3];
        for (step, (replica, action, other, now)) in steps.into_iter().enumerate() {
            // The range of timestamps is small, so they collide and go backwards.
            let before = &replicas[replica];
            let writer = (replica as u32 + 1, now);
            let value = step as i64 + 1;
            let after = match action {
                0 | 1 => after_write(&table, before, writer, set(1 + usize::from(action), value))?,
                2 if conflict == Conflict::Crdt => after_write(&table, before, writer, add(value))?,
                3 if conflict == Conflict::Crdt => after_write(&table, before, writer, |row| row[4] = elements(&["x", "y", "z"][other..]))?,
                4 => after_delete(&table, before, writer)?,
                _ => joined(before, &replicas[other]),
            };
            prop_assert_eq!(&joined(before, &after), &after);
            prop_assert!(after.0.len() <= 3, "more siblings than replicas");
            replicas[replica] = after;
        }
        let [a, b, c] = [&replicas[0], &replicas[1], &replicas[2]];
        prop_assert_eq!(&joined(a, a), a);
        prop_assert_eq!(joined(a, b), joined(b, a));
        let all = joined(&joined(a, b), c);
        prop_assert_eq!(&all, &joined(a, &joined(b, c)));
        // Writing back the visible row changes nothing except the siblings.
        if let Some(mut visible) = all.visible_row(rules(&table)) {
            let rewritten = after_write(&table, &all, (1, 0), |_| {})?;
            if conflict == Conflict::Vector {
                visible[3] = Value::Null;
            }
            let other = joined(&rewritten, &after_write(&table, &all, (2, 0), |_| {})?);
            prop_assert_eq!(rewritten.visible_row(rules(&table)), Some(visible.clone()));
            prop_assert!(conflict == Conflict::Vector || other.visible_row(rules(&table)) == Some(visible));
        }
    }
}

#[test]
fn lww_resolves_per_column_and_never_mixes_two_inserts() -> Result<()> {
    let t = table(Conflict::Lww)?;
    let empty = Version::default();
    let visible = |version: &Version| version.visible_row(rules(&t)).map(|row| (row[1].as_i64(), row[2].as_i64()));
    let row = after_write(&t, &empty, (1, 1), |_| {})?;
    let one = after_write(&t, &after_write(&t, &row, (1, 5), set(1, 10))?, (1, 6), set(2, 11))?;
    let both = joined(&one, &after_write(&t, &row, (2, 7), set(1, 20))?);
    assert_eq!((visible(&both), losses(&t, &both)), (Some((Some(20), Some(11))), vec![r#"UPDATE {"a": 10}"#.into()]));

    let tombstone = after_delete(&t, &row, (2, 2))?;
    assert_eq!((visible(&joined(&one, &tombstone)), losses(&t, &joined(&one, &tombstone)).len()), (None, 2));
    let reinserted = joined(&one, &after_write(&t, &tombstone, (2, 3), set(1, 30))?);
    assert_eq!(
        visible(&reinserted),
        Some((Some(30), Some(0))),
        "an update of the deleted row should not affect the reinserted row"
    );
    Ok(())
}

#[test]
fn siblings_are_visible_until_a_later_write_resolves_them() -> Result<()> {
    let t = table(Conflict::Vector)?;
    let empty = Version::default();
    let both = joined(&after_write(&t, &empty, (1, 1), set(1, 1))?, &after_write(&t, &empty, (2, 1), set(1, 2))?);
    let siblings = Value::Text(r#"[{"a": 1, "b": 0, "k": 0}]"#.into());
    assert_eq!(both.visible_row(rules(&t)), Some(vec![Value::Int8(0), Value::Int8(2), Value::Int8(0), siblings]));
    assert!(losses(&t, &both).is_empty());
    let resolved = after_write(&t, &both, (1, 0), set(1, 3))?;
    assert_eq!(joined(&resolved, &both).visible_row(rules(&t)).map(|row| row[3].clone()), Some(Value::Null));
    assert_eq!(losses(&t, &joined(&resolved, &after_delete(&t, &both, (2, 9))?)), ["DELETE "]);
    Ok(())
}

#[test]
fn delete_removes_only_observed_increments_and_elements() -> Result<()> {
    let t = table(Conflict::Crdt)?;
    let row = after_write(&t, &after_write(&t, &Version::default(), (1, 1), add(5))?, (1, 2), |row| {
        row[4] = elements(&["b", "a", "b"])
    })?;
    let more =
        after_write(&t, &after_write(&t, &row, (2, 3), add(2))?, (2, 4), |row| row[4] = elements(&["a", "b", "c"]))?;
    let less = after_write(&t, &after_write(&t, &row, (3, 3), add(-1))?, (3, 4), |row| row[4] = elements(&["b"]))?;
    let merged = |a, b| joined(a, b).visible_row(rules(&t)).map(|row| row[3..].to_vec());
    assert_eq!(merged(&more, &less), Some(vec![Value::Int8(6), elements(&["b", "c"])]));
    let tombstone = after_delete(&t, &row, (1, 9))?;
    assert_eq!(merged(&more, &tombstone), Some(vec![Value::Int8(2), elements(&["c"])]));
    let huge = |site| after_write(&t, &row, (site, 5), set(3, i64::MAX));
    assert_eq!(
        joined(&huge(2)?, &huge(3)?).visible_row(rules(&t)).map(|row| row[3].clone()),
        Some(Value::Int8(i64::MAX))
    );
    Ok(())
}

#[test]
fn insert_with_slow_clock_wins_over_purged_tombstone() -> Result<()> {
    for conflict in [Conflict::Lww, Conflict::Crdt] {
        let t = table(conflict)?;
        let first = after_write(&t, &Version::default(), (1, 100), |row| {
            row.iter_mut().skip(1).take(3).for_each(|v| *v = Value::Int8(7))
        })?;
        let tombstone = after_delete(&t, &first, (2, 200))?;
        let row = first.visible_row(rules(&t));
        let mut reinserted = Version::default();
        reinserted.write(
            rules(&t),
            Writer { site: SiteId(1), now: 150, purged_stamp: tombstone.stamp() },
            row.clone(),
        )?;
        assert_eq!(
            (joined(&tombstone, &reinserted).visible_row(rules(&t)), losses(&t, &joined(&tombstone, &reinserted))),
            (row, vec![])
        );
    }
    Ok(())
}

/// Increments the counter and sets a column at `site`. Returns the new version and the increment.
fn after_increment(table: &Table, before: &Version, (site, now): (u32, u64)) -> Result<(Version, Increment)> {
    let mut row = before.visible_row(rules(table)).expect("the row exists");
    add(1)(&mut row);
    set(1, now as i64)(&mut row);
    let mut after = before.clone();
    let (_, increments) = after.write(rules(table), Writer { site: SiteId(site), now, purged_stamp: 0 }, Some(row))?;
    Ok((after, increments[0]))
}

fn after_undo(table: &Table, before: &Version, (site, now): (u32, u64), increment: Increment) -> Result<Version> {
    let mut after = before.clone();
    assert!(after.undo(rules(table), Writer { site: SiteId(site), now, purged_stamp: 0 }, &increment)?);
    assert_eq!(joined(before, &after), after);
    Ok(after)
}

fn counter(table: &Table, version: &Version) -> Option<i64> {
    version.visible_row(rules(table)).and_then(|row| row[3].as_i64())
}

#[test]
fn an_undo_does_not_win_over_a_concurrent_delete() -> Result<()> {
    let t = table(Conflict::Crdt)?;
    let row = after_write(&t, &Version::default(), (1, 1), |_| {})?;
    let (original, _) = after_increment(&t, &row, (1, 2))?;
    let (duplicate, increment) = after_increment(&t, &row, (2, 3))?;
    let both = joined(&original, &duplicate);
    let undo = after_undo(&t, &both, (2, 9), increment)?;
    assert_eq!(counter(&t, &undo), Some(1));
    for seen in [&original, &both] {
        let tombstone = after_delete(&t, seen, (3, 5))?;
        let merged = joined(&tombstone, &undo);
        assert_eq!((counter(&t, &merged), losses(&t, &merged)), (None, vec![]));
        assert_eq!(counter(&t, &after_write(&t, &merged, (2, 10), add(7))?), Some(7), "inserted after the undo");
        assert_eq!(
            counter(&t, &joined(&after_write(&t, &tombstone, (3, 6), add(7))?, &undo)),
            Some(7),
            "inserted concurrently with the undo"
        );
    }
    // This DELETE did not see the original request, so the request wins like any concurrent UPDATE.
    assert_eq!(counter(&t, &joined(&after_delete(&t, &row, (3, 5))?, &undo)), Some(1));
    Ok(())
}

#[test]
fn undoing_the_duplicates_that_kept_a_deleted_row_deletes_it() -> Result<()> {
    let t = table(Conflict::Crdt)?;
    let row = after_write(&t, &Version::default(), (1, 1), add(5))?;
    let (once, first) = after_increment(&t, &row, (2, 2))?;
    let (twice, second) = after_increment(&t, &once, (2, 3))?;
    let surviving = joined(&twice, &after_delete(&t, &row, (1, 4))?);
    let half = after_undo(&t, &surviving, (2, 5), first)?;
    let none = after_undo(&t, &half, (2, 6), second)?;
    assert_eq!([&surviving, &half, &none].map(|version| counter(&t, version)), [Some(2), Some(1), None]);
    let updated = after_write(&t, &row, (3, 2), set(2, 8))?;
    assert_eq!(counter(&t, &joined(&none, &updated)), Some(0), "a concurrent client UPDATE must still win");
    Ok(())
}

#[test]
fn undo_records_are_bounded() -> Result<()> {
    let t = table(Conflict::Crdt)?;
    let mut version = after_write(&t, &Version::default(), (1, 1), add(5))?;
    for now in 2..200 {
        let (duplicate, increment) = after_increment(&t, &version, (2, now))?;
        version = after_undo(&t, &duplicate, (2, now), increment)?;
    }
    assert_eq!((counter(&t, &version), version.0[0].removed.len()), (Some(5), 65));
    assert!(after_write(&t, &version, (1, 1 << 40), add(1))?.0[0].removed.is_empty());
    Ok(())
}
