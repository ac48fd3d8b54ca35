//! Checks of window functions that partition and sort by strings that collations, padding and drivers tend to
//! mishandle.

use crate::fixture::{Fixture, TestResult};
use crate::queries::{
    TRICKY_STRINGS, column_ref, create_texts_table, executes_queries, int, run_query, run_query_sorted, select_exprs,
    sort_ascending, sorted,
};
use atoll_model::{Row, SqlType, Value};
use atoll_ports::query::{Aggregate, Arithmetic, SiteExpr, SiteQuery, SortKey, WindowFunction};

fn window(function: WindowFunction, partition: Vec<SiteExpr>, order: Vec<SortKey>) -> SiteExpr {
    SiteExpr::Window { function, partition, order, ty: SqlType::Int8 }
}

fn window_aggregate(
    function: Aggregate,
    argument: Option<SiteExpr>,
    partition: Vec<SiteExpr>,
    order: Vec<SortKey>,
) -> SiteExpr {
    window(WindowFunction::Aggregate(function, argument.map(Box::new)), partition, order)
}

/// Builds the expected result for the table of strings. `row` receives each row's id, its string, and the number of
/// distinct smaller strings.
fn expected_rows(row: impl Fn(i32, Option<(&str, i64)>) -> Row) -> Vec<Row> {
    let mut texts = TRICKY_STRINGS.to_vec();
    texts.sort_unstable();
    let smaller = |text: &str| texts.iter().filter(|other| **other < text).count() as i64;
    let twice = TRICKY_STRINGS.iter().chain(&TRICKY_STRINGS).zip(0..);
    let mut rows: Vec<Row> = twice.map(|(text, id)| row(id, Some((text, smaller(text))))).collect();
    rows.push(row(100, None));
    sorted(rows)
}

fn ints<const N: usize>(id: i32, values: [i64; N]) -> Row {
    std::iter::once(Value::Int4(id)).chain(values.map(Value::Int8)).collect()
}

pub async fn numbers_and_ranks(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    let by_id_descending = || vec![SortKey { expr: column_ref(&replica, 0), descending: true, nulls_first: false }];
    let by_text = |nulls_first| vec![SortKey { expr: column_ref(&replica, 2), descending: false, nulls_first }];
    let exprs = vec![
        column_ref(&replica, 0),
        window(WindowFunction::RowNumber, vec![column_ref(&replica, 1)], by_id_descending()),
        window(WindowFunction::RowNumber, vec![column_ref(&replica, 2)], by_id_descending()),
        window(WindowFunction::Rank, vec![], by_text(true)),
        window(WindowFunction::DenseRank, vec![], by_text(false)),
    ];
    let actual = run_query_sorted(fixture, select_exprs(&replica, exprs)).await?;
    let expected = expected_rows(|id, text| match text {
        Some((_, smaller)) => {
            let number = if id < TRICKY_STRINGS.len() as i32 { 2 } else { 1 };
            ints(id, [number, number, 2 + 2 * smaller, 1 + smaller])
        }
        None => ints(id, [1, 1, 1, 1 + TRICKY_STRINGS.len() as i64]),
    });
    assert_eq!(actual, expected);
    Ok(())
}

pub async fn aggregates(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    let by_text = || vec![SortKey { expr: column_ref(&replica, 2), descending: true, nulls_first: true }];
    let counted = window_aggregate(Aggregate::Count, None, vec![], by_text());
    let one = SiteExpr::Widen(Box::new(int(1)), SqlType::Int8);
    let exprs = vec![
        column_ref(&replica, 0),
        window_aggregate(Aggregate::Count, Some(column_ref(&replica, 1)), vec![column_ref(&replica, 1)], vec![]),
        window_aggregate(Aggregate::Sum, Some(column_ref(&replica, 0)), vec![column_ref(&replica, 1)], vec![]),
        window_aggregate(Aggregate::Max, Some(column_ref(&replica, 0)), vec![], vec![]),
        // The default frame ends at the last row that ties with the current row in the window's order.
        SiteExpr::Arithmetic(Arithmetic::Add, Box::new(counted), Box::new(one), SqlType::Int8),
    ];
    let actual = run_query_sorted(fixture, select_exprs(&replica, exprs)).await?;
    let texts = TRICKY_STRINGS.len() as i64;
    let expected = expected_rows(|id, text| match text {
        Some((_, smaller)) => {
            let first = i64::from(id) % texts;
            ints(id, [2, 2 * first + texts, 100, 1 + 2 * (texts - smaller) + 1])
        }
        None => ints(id, [0, 100, 100, 2]),
    });
    assert_eq!(actual, expected);
    Ok(())
}

pub async fn order_by_window_with_limit(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    let number = window(WindowFunction::RowNumber, vec![], vec![sort_ascending(column_ref(&replica, 0))]);
    let order = vec![SortKey { expr: number.clone(), descending: true, nulls_first: false }];
    let query =
        SiteQuery { order, limit: Some(2), offset: 1, ..select_exprs(&replica, vec![column_ref(&replica, 0), number]) };
    assert_eq!(run_query(fixture, query).await?, [ints(23, [24]), ints(22, [23])]);
    Ok(())
}
