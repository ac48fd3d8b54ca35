//! Table-driven tests of run comparison. A run is written as `key=value` pairs, followed by `…` if it is truncated.

use super::*;
use crate::background::replicas::checkpoint::{BackfillCheckpoint, ChunkProgress, Pass};
use crate::rows::{AfterImage, after_images, row_change};
use atoll_model::{CatalogVersion, Column, ColumnId, RelationId, SqlType, Value};
use atoll_ports::site::RowChange;

fn table() -> Table {
    let column = |id: u16, name: &str, ty| Column { not_null: id == 1, ..Column::new(ColumnId(id), name, ty) };
    Table {
        next_column: 3,
        key: vec![ColumnId(1)],
        primary_key: Some("t_pkey".into()),
        ..Table::new(RelationId(1), "t".into(), vec![column(1, "k", SqlType::Int4), column(2, "v", SqlType::Float8)])
    }
}

fn row(text: &str) -> Row {
    let (key, value) = text.split_once('=').unwrap_or_else(|| panic!("{text}"));
    let value =
        if value == "-" { Value::Null } else { Value::Float8(value.parse().unwrap_or_else(|_| panic!("{text}"))) };
    vec![Value::Int4(key.parse().unwrap_or_else(|_| panic!("{text}"))), value]
}

fn run(text: &str) -> RowRun {
    let rows = text.split_whitespace().filter(|word| *word != "…").map(row).collect();
    RowRun { rows, reaches_end: !text.ends_with('…') }
}

/// Compares two runs and formats the result as `differing keys; end; rows`.
fn format_diff(source: &str, target: &str) -> String {
    match compare(&table(), &run(source), &run(target)) {
        Ok(chunk) => {
            let key = |key: &Key| key[0].as_i64().map_or_else(String::new, |k| k.to_string());
            let differing: Vec<String> = chunk.differing.iter().map(key).collect();
            format!("{}; {}; {}", differing.join(" "), chunk.end.as_ref().map_or("all".into(), key), chunk.rows)
        }
        Err(error) => error.message().to_owned(),
    }
}

#[test]
fn compares_runs_over_their_common_range() {
    let _tolerance = atoll_defects::tolerate();
    for (source, target, expected) in [
        ("", "", "; all; 0"),
        ("1=1 2=2 3=3", "1=1 2=2 3=3", "; all; 3"),
        // Missing, different and extra rows.
        ("1=1 2=2 3=3", "", "1 2 3; all; 3"),
        ("1=1 2=2 3=3", "1=1 2=5 3=3", "2; all; 3"),
        ("2=2", "1=1 2=2 3=3", "1 3; all; 1"),
        ("1=1 3=3 5=-", "2=2 3=4 5=-", "1 2 3; all; 3"),
        // A difference between two NaNs could never be repaired.
        ("1=NaN 2=-0", "1=NaN 2=0", "2; all; 2"),
        ("1=-", "1=0", "1; all; 1"),
        // A truncated run provides no information about later keys.
        ("1=1 2=2 …", "1=1 2=2 3=3 4=4", "; 2; 2"),
        ("1=1 2=2 …", "1=1 2=2 3=3 …", "; 2; 2"),
        ("1=1 2=2 9=9 …", "1=1 2=2 3=3 …", "3; 3; 2"),
        ("5=5 6=6 …", "1=1 2=2 …", "1 2; 2; 0"),
        ("7=7 8=8 …", "", "7 8; 8; 2"),
        ("", "1=1 2=2 …", "1 2; 2; 0"),
        ("2=2 1=1", "", "a site returned rows of table \"t\" out of order"),
        ("", "1=1 1=2", "a site returned rows of table \"t\" out of order"),
    ] {
        assert_eq!(format_diff(source, target), expected, "[{source}] and [{target}]");
    }
}

#[test]
fn computes_change_from_current_to_desired_row() {
    let a = row("1=1");
    let b = row("1=2");
    assert_eq!(row_change(None, None), None);
    assert_eq!(row_change(None, Some(a.clone())), Some(RowChange::Insert(a.clone())));
    assert_eq!(row_change(Some(a.clone()), None), Some(RowChange::Delete(a.clone())));
    assert_eq!(row_change(Some(a.clone()), Some(a.clone())), None);
    assert_eq!(row_change(Some(a.clone()), Some(b.clone())), Some(RowChange::Update { old: a, new: b }));
}

#[test]
fn sign_of_zero_is_copied_but_not_verified() {
    let is_ignored = |old: &str, new: &str| {
        row_change(Some(row(old)), Some(row(new))).map(|change| changes_only_zero_signs(&change))
    };
    assert_eq!(is_ignored("1=0", "1=-0"), Some(true));
    assert_eq!(is_ignored("1=0", "1=1"), Some(false));
    assert_eq!(is_ignored("1=-", "1=0"), Some(false));
}

#[test]
fn changes_produce_one_image_per_key() {
    let update = |old: &str, new: &str| RowChange::Update { old: row(old), new: row(new) };
    let format_images = |changes| -> Vec<String> {
        let format_image = |image: &AfterImage| {
            let row = image.row.as_ref().map_or("gone".into(), |row| format!("{:?}", row[1]));
            format!("{}: {row}", image.key[0].as_i64().unwrap_or_default())
        };
        after_images(&table(), changes).iter().map(format_image).collect()
    };
    assert_eq!(
        format_images(vec![RowChange::Insert(row("1=1")), RowChange::Delete(row("0=0"))]),
        ["0: gone", "1: Float8(1.0)"]
    );
    // Two rows swap keys, and a third gets a new key.
    assert_eq!(
        format_images(vec![update("1=1", "2=1"), update("2=2", "1=2"), update("3=3", "4=3")]),
        ["1: Float8(2.0)", "2: Float8(1.0)", "3: gone", "4: Float8(3.0)"]
    );
    assert_eq!(format_images(vec![RowChange::Delete(row("1=1")), RowChange::Insert(row("1=5"))]), ["1: Float8(5.0)"]);
}

#[test]
fn checkpoint_advances_from_copy_to_verify() {
    let mut checkpoint = BackfillCheckpoint::new(CatalogVersion(7), 0);
    let chunk =
        |end: Option<i32>, rows, written| ChunkProgress { end: end.map(|k| vec![Value::Int4(k)]), rows, written };
    checkpoint.advance(chunk(Some(10), 10, 10));
    assert_eq!((checkpoint.pass, checkpoint.rows, checkpoint.written), (Pass::Copy, 10, 10));
    checkpoint.advance(chunk(None, 5, 4));
    assert_eq!(
        (checkpoint.pass, checkpoint.rows, checkpoint.written, &checkpoint.last_key),
        (Pass::Verify, 0, 14, &None)
    );
    checkpoint.advance(chunk(Some(15), 15, 0));
    assert_eq!((checkpoint.pass, checkpoint.rows), (Pass::Verify, 15));
    checkpoint.advance(chunk(None, 0, 0));
    assert_eq!(checkpoint.pass, Pass::Done);
}
