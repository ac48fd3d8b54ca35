//! Checks of reading: by key, by index range, with every type, and with large results.

use crate::fixture::{
    Fixture, TestResult, account, begin, column, count, error_kind_of, full_scan, index, insert, key, lock, rows,
    table, text,
};
use atoll_model::{IndexId, Result, Row, SqlType, Value};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Isolation, KeyRange, Replica, RowChange, ScanRequest};
use futures::future::FusedFuture as _;
use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// Returns an ordinary and an extreme value of every storable type.
fn samples(special_floats: bool) -> Vec<(SqlType, [Value; 2])> {
    let list = |items: Vec<Value>| Value::Array(items);
    let array_of = |ty: SqlType| SqlType::Array(Box::new(ty));
    vec![
        (SqlType::Bool, [Value::Bool(true), Value::Bool(false)]),
        (SqlType::Int2, [Value::Int2(7), Value::Int2(i16::MIN)]),
        (SqlType::Int4, [Value::Int4(7), Value::Int4(i32::MAX)]),
        (SqlType::Int8, [Value::Int8(-7), Value::Int8(i64::MIN)]),
        (
            SqlType::Float4,
            [Value::Float4(0.1), Value::Float4(if special_floats { f32::NEG_INFINITY } else { f32::MIN })],
        ),
        (SqlType::Float8, [Value::Float8(0.1), Value::Float8(f64::MAX)]),
        (SqlType::Numeric(Some((10, 2))), [Value::Numeric(-12345, 2), Value::Numeric(9_999_999_999, 2)]),
        (SqlType::Numeric(None), [Value::Numeric(15 * 10i128.pow(9), 10), Value::Numeric(10i128.pow(38) - 1, 10)]),
        (SqlType::Text, [text("it's \"ä\\"), text("")]),
        (SqlType::Varchar(Some(5)), [text("äöüß "), text("x")]),
        (SqlType::Char(4), [text("ab"), text("äöüß")]),
        (SqlType::Bytea, [Value::Bytea(vec![0, 1, 255]), Value::Bytea(vec![])]),
        (SqlType::Date, [Value::Date(19_000), Value::Date(-100_000)]),
        (SqlType::Time(None), [Value::Time(1), Value::Time(86_399_999_999)]),
        (SqlType::Timestamp(None), [Value::Timestamp(1_700_000_000_123_456), Value::Timestamp(-1)]),
        (SqlType::TimestampTz(None), [Value::TimestampTz(1_700_000_000_123_456), Value::TimestampTz(-1)]),
        (SqlType::Uuid, [text("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"), text("00000000-0000-0000-0000-000000000000")]),
        (SqlType::Json, [text("{\"b\":1,  \"a\":[]}"), text("null")]),
        (SqlType::Jsonb, [text("{\"a\": [1, 2.50], \"bb\": null}"), text("\"x\"")]),
        (array_of(SqlType::Int4), [list(vec![Value::Int4(1), Value::Null, Value::Int4(-3)]), list(vec![])]),
        (
            array_of(SqlType::Text),
            [list(vec![text("a,b"), text("{\"}"), text("NULL"), Value::Null]), list(vec![text("")])],
        ),
        (array_of(SqlType::Numeric(Some((6, 1)))), [list(vec![Value::Numeric(15, 1)]), list(vec![Value::Null])]),
    ]
}

pub async fn every_type(fixture: &Fixture) -> TestResult {
    let samples = samples(fixture.capabilities.special_floats);
    let mut columns = vec![column(1, "id", SqlType::Int4, true)];
    for (n, (ty, _)) in samples.iter().enumerate() {
        columns.push(column(n as u16 + 2, &format!("a \"{n}\""), ty.clone(), false));
    }
    let replica = fixture.create(&Arc::new(table("every type", columns, 1, vec![]))).await?;
    let mut all: Vec<Row> = (0..2)
        .map(|n| std::iter::once(Value::Int4(n)).chain(samples.iter().map(|(_, v)| v[n as usize].clone())).collect())
        .collect();
    all.push(std::iter::once(Value::Int4(2)).chain(samples.iter().map(|_| Value::Null)).collect());

    // Insert both a single row and several rows in one call.
    fixture.write(&replica, vec![RowChange::Insert(all[0].clone())]).await?;
    fixture.write(&replica, all[1..].iter().cloned().map(RowChange::Insert).collect()).await?;
    assert_eq!(fixture.rows(&replica).await?, all);
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    for (n, row) in all.iter().enumerate() {
        assert_eq!(branch.get(&replica, &key(n as i32)).await?.as_ref(), Some(row));
        let locked = lock(&*branch, &replica, n as i32).await?;
        assert_eq!(locked.row.as_ref(), Some(row));
    }
    // Swap the values, with a single-row and a multi-row update.
    let swapped: Vec<Row> = (0..3usize)
        .map(|n| std::iter::once(Value::Int4(n as i32)).chain(all[2 - n][1..].iter().cloned()).collect())
        .collect();
    let change = |n: usize| RowChange::Update { old: all[n].clone(), new: swapped[n].clone() };
    branch.apply(&replica, vec![change(0)]).await?;
    branch.apply(&replica, vec![change(1), change(2)]).await?;
    branch.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, swapped);

    // A batch has the requested columns, with their types.
    let request = ScanRequest { columns: vec![9, 0], limit: Some(1), ..full_scan(&replica) };
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let batches: Vec<_> = branch.scan(&replica, request)?.try_collect().await?;
    assert_eq!(batches[0].schema().field(0), &SqlType::Text.field("a \"8\"", true));
    assert_eq!(batches[0].schema().field(1), &SqlType::Int4.field("id", false));
    Ok(())
}

/// Checks that a time column stores its declared precision and compares correctly with more precise values.
pub async fn digits_of_seconds(fixture: &Fixture) -> TestResult {
    let columns = vec![
        column(1, "moment", SqlType::Timestamp(Some(0)), true),
        column(2, "zoned", SqlType::TimestampTz(Some(3)), false),
        column(3, "clock", SqlType::Time(Some(1)), false),
    ];
    let indexes = vec![index(1, "seconds_zoned", &[2], false), index(2, "seconds_clock", &[3], false)];
    let replica = fixture.create(&Arc::new(table("seconds", columns, 1, indexes))).await?;
    let units = [1_000_000, 1_000, 100_000];
    let value = |column: usize, micros: i64| match column {
        0 => Value::Timestamp(micros),
        1 => Value::TimestampTz(micros),
        _ => Value::Time(micros),
    };
    let all: Vec<Row> = (0..6).map(|n| (0..3).map(|column| value(column, n * units[column])).collect()).collect();
    fixture.write(&replica, all.iter().cloned().map(RowChange::Insert).collect()).await?;
    assert_eq!(fixture.rows(&replica).await?, all);

    let branch = fixture.begin(Isolation::RepeatableRead).await?;
    assert_eq!(branch.get(&replica, &[value(0, 2_000_000)]).await?.as_ref(), Some(&all[2]));
    assert_eq!(branch.get(&replica, &[value(0, 2_000_001)]).await?, None);
    assert_eq!(branch.get(&replica, &[value(0, 1_999_999)]).await?, None);
    for (index, column) in [(None, 0), (Some(IndexId(1)), 1), (Some(IndexId(2)), 2)] {
        let unit = units[column];
        let points =
            [2 * unit, 2 * unit + 1, 2 * unit + unit / 2, 3 * unit - 1, 4 * unit].map(|t| vec![value(column, t)]);
        let both = points.into_iter().flat_map(|v| [Bound::Included(v.clone()), Bound::Excluded(v)]);
        let bounds: Vec<_> = std::iter::once(Bound::Unbounded).chain(both).collect();
        for (lower, upper) in bounds.iter().flat_map(|l| bounds.iter().map(move |u| (l, u))) {
            let range = KeyRange { lower: lower.clone(), upper: upper.clone() };
            let expected: Vec<Row> =
                all.iter().filter(|row| is_in_range(&row[column..=column], &range)).cloned().collect();
            let actual =
                rows(&*branch, &replica, ScanRequest { index, range: range.clone(), ..full_scan(&replica) }).await?;
            assert_eq!(actual, expected, "{range:?} of {index:?}");
        }
    }
    Ok(())
}

pub async fn by_key(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(branch.get(&replica, &key(2)).await?, Some(account(2, "2@x", 100)));
    assert_eq!(branch.get(&replica, &key(9)).await?, None);
    Ok(())
}

/// The positions of all columns of an account.
const ALL_COLUMNS: [usize; 3] = [0, 1, 2];

/// Checks many concurrent point reads outside a transaction.
pub async fn committed_rows(fixture: &Fixture) -> TestResult {
    let replica = &fixture.accounts(40).await?;
    let site = fixture.first_site();
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch
        .apply(replica, vec![RowChange::Insert(account(50, "50@x", 1)), RowChange::Delete(account(7, "7@x", 100))])
        .await?;
    let expected = |n: i32| (n <= 40).then(|| account(n, &format!("{n}@x"), 100));
    let keys: Vec<Vec<Value>> = (1..=60).chain(1..=20).map(key).collect();
    let read = try_join_all(keys.iter().map(|key| site.read(replica, key, &ALL_COLUMNS))).await?;
    assert_eq!(read, (1..=60).chain(1..=20).map(expected).collect::<Vec<_>>());
    branch.commit().await?;
    // A read that starts after a commit sees it.
    let read =
        try_join_all([50, 7, 8, 50].map(|n| async move { site.read(replica, &key(n), &ALL_COLUMNS).await })).await?;
    assert_eq!(read, [Some(account(50, "50@x", 1)), None, expected(8), Some(account(50, "50@x", 1))]);
    // Only the requested columns are guaranteed. Readers of different column sets do not interfere, even if there are
    // more sets than the site caches.
    let sets: Vec<Vec<usize>> =
        (0..40).map(|n| [vec![2], vec![1], vec![1, 0, 1], vec![], vec![2; n + 1]][n % 5].clone()).collect();
    let read =
        try_join_all(sets.iter().map(|positions| async move { site.read(replica, &key(3), positions).await })).await?;
    for (row, positions) in read.into_iter().zip(&sets) {
        let row = row.expect("the row exists");
        let full_row = account(3, "3@x", 100);
        assert_eq!(row.len(), full_row.len());
        assert!(positions.iter().all(|position| row[*position] == full_row[*position]), "{positions:?}: {row:?}");
    }
    // Cancelling some reads does not affect the others.
    for round in 0..12 {
        let mut reads: Vec<_> =
            (21..=26).map(|n| async move { site.read(replica, &key(n), &ALL_COLUMNS).await }.boxed().fuse()).collect();
        for request in &mut reads {
            futures::future::poll_immediate(request).await;
        }
        let remaining = reads.split_off(round % 6);
        drop(reads);
        for mut request in remaining {
            // Skip the reads that completed at their first poll.
            if !request.is_terminated() {
                assert!((&mut request).await?.is_some());
            }
        }
    }
    Ok(())
}

/// Checks point reads with text keys that a site's collation might treat as equal.
pub async fn committed_texts(fixture: &Fixture) -> TestResult {
    let columns = vec![column(1, "word", SqlType::Text, true), column(2, "n", SqlType::Int4, false)];
    let replica = fixture.create(&Arc::new(table("words", columns, 1, vec![]))).await?;
    let words = ["a", "A", "a ", "ä", "", "it's", "\\", "{a,b}", "NULL"];
    let row = |n: usize| vec![text(words[n]), Value::Int4(n as i32)];
    fixture.write(&replica, (0..words.len()).map(|n| RowChange::Insert(row(n))).collect()).await?;
    let keys: Vec<Vec<Value>> = words.iter().chain(&["B", " a"]).map(|word| vec![text(word)]).collect();
    let read = try_join_all(keys.iter().map(|key| fixture.first_site().read(&replica, key, &[0, 1]))).await?;
    let expected: Vec<Option<Row>> = (0..words.len()).map(|n| Some(row(n))).chain([None, None]).collect();
    assert_eq!(read, expected);
    Ok(())
}

/// Compares two values, with NULL last.
fn compare_nulls_last(a: &Value, b: &Value) -> Ordering {
    match (a.is_null(), b.is_null()) {
        (false, false) => a.compare(b).expect("values of one column can be compared"),
        (a, b) => a.cmp(&b),
    }
}

/// Compares an index entry with a bound, which may be a prefix of the entry.
fn compare_with_bound(entry: &[Value], bound: &[Value]) -> Ordering {
    entry.iter().zip(bound).map(|(a, b)| compare_nulls_last(a, b)).find(|o| o.is_ne()).unwrap_or(Ordering::Equal)
}

fn is_in_range(entry: &[Value], range: &KeyRange) -> bool {
    let satisfies_lower = match &range.lower {
        Bound::Unbounded => true,
        Bound::Included(b) => compare_with_bound(entry, b).is_ge(),
        Bound::Excluded(b) => compare_with_bound(entry, b).is_gt(),
    };
    satisfies_lower
        && match &range.upper {
            Bound::Unbounded => true,
            Bound::Included(b) => compare_with_bound(entry, b).is_le(),
            Bound::Excluded(b) => compare_with_bound(entry, b).is_lt(),
        }
}

/// Checks every range of a small table's key and index against a reference implementation.
pub async fn ranges(fixture: &Fixture) -> TestResult {
    // Strings whose dictionary order differs from their byte order, and one that padding would make equal to another.
    let letters = ["", "B", "_", "a", "a ", "ä"];
    let columns = vec![
        column(1, "n", SqlType::Int4, true),
        column(2, "letter", SqlType::Text, true),
        column(3, "x", SqlType::Text, false),
        column(4, "y", SqlType::Int8, false),
    ];
    let replica =
        fixture.create(&Arc::new(table("ranges", columns, 2, vec![index(1, "ranges_x_y", &[3, 4], false)]))).await?;
    let mut all = vec![];
    for n in 0..4i32 {
        for (i, letter) in letters.iter().enumerate() {
            let x = if (n + i as i32) % 3 == 0 { Value::Null } else { text(letters[(n as usize + i) % letters.len()]) };
            let y = if (n * 2 + i as i32) % 4 == 0 { Value::Null } else { Value::Int8(i64::from(n)) };
            all.push(vec![Value::Int4(n), text(letter), x, y]);
        }
    }
    fixture.write(&replica, all.iter().cloned().map(RowChange::Insert).collect()).await?;

    let branch = fixture.begin(Isolation::RepeatableRead).await?;
    let bounds = |first: &[Value], second: &[Value]| {
        let mut values: Vec<Vec<Value>> = first.iter().map(|v| vec![v.clone()]).collect();
        values.extend(first.iter().flat_map(|a| second.iter().map(|b| vec![a.clone(), b.clone()])));
        let both = values.into_iter().flat_map(|v| [Bound::Included(v.clone()), Bound::Excluded(v)]);
        std::iter::once(Bound::Unbounded).chain(both).collect::<Vec<_>>()
    };
    let by_key = bounds(&[Value::Int4(1), Value::Int4(2)], &[text("B"), text("_")]);
    let by_index = bounds(&[text("_"), text("a"), Value::Null], &[Value::Int8(2), Value::Null]);
    let mut range_count = 0;
    for (index, positions, bounds) in [(None, [0, 1], by_key), (Some(IndexId(1)), [2, 3], by_index)] {
        let entry = |row: &Row| positions.map(|p| row[p].clone());
        for lower in &bounds {
            for upper in &bounds {
                let range = KeyRange { lower: lower.clone(), upper: upper.clone() };
                let mut expected: Vec<Row> =
                    all.iter().filter(|row| is_in_range(&entry(row), &range)).cloned().collect();
                expected.sort_by(|a, b| {
                    compare_with_bound(&entry(a), &entry(b)).then_with(|| compare_with_bound(&a[..2], &b[..2]))
                });
                let reverse = range_count % 2 == 1;
                let request = ScanRequest { index, range: range.clone(), reverse, ..full_scan(&replica) };
                let mut actual = rows(&*branch, &replica, request).await?;
                if reverse {
                    expected.reverse();
                }
                // Equal index entries may be returned in any order.
                let entries = |rows: &[Row]| rows.iter().map(entry).collect::<Vec<_>>();
                assert_eq!(entries(&actual), entries(&expected), "{range:?} of {index:?}, reverse: {reverse}");
                let by_key = |a: &Row, b: &Row| compare_with_bound(&a[..2], &b[..2]);
                actual.sort_by(by_key);
                expected.sort_by(by_key);
                assert_eq!(actual, expected);
                range_count += 1;
            }
        }
    }
    assert!(range_count > 200, "{range_count} ranges");

    let limited = ScanRequest { limit: Some(3), reverse: true, batch_size: 2, ..full_scan(&replica) };
    let batches: Vec<_> = branch.scan(&replica, limited)?.try_collect().await?;
    assert_eq!(batches.iter().map(|b| b.num_rows()).sum::<usize>(), 3);
    assert!(batches.iter().all(|b| b.num_rows() <= 2));
    Ok(())
}

pub async fn no_columns(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(7).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let no_columns_request = || ScanRequest { columns: vec![], batch_size: 2, ..full_scan(&replica) };
    let key_range = KeyRange { lower: Bound::Excluded(key(1)), upper: Bound::Included(key(4)) };
    assert_eq!(count(&*branch, &replica, no_columns_request()).await?, 7);
    assert_eq!(count(&*branch, &replica, ScanRequest { range: key_range, ..no_columns_request() }).await?, 3);
    assert_eq!(count(&*branch, &replica, ScanRequest { limit: Some(5), ..no_columns_request() }).await?, 5);
    Ok(())
}

/// Enough rows to fill several pages of any size.
pub const LARGE_ROW_COUNT: i32 = 20_000;

pub async fn create_large_table(fixture: &Fixture) -> Result<Replica, atoll_model::Error> {
    let replica = fixture.create(&crate::fixture::accounts()).await?;
    let filler = "x".repeat(200);
    let all = (0..LARGE_ROW_COUNT).map(|i| insert(i, &format!("{i}{filler}"), i64::from(i))).collect();
    fixture.write(&replica, all).await?;
    Ok(replica)
}

pub async fn large_scans(fixture: &Fixture) -> TestResult {
    let replica = create_large_table(fixture).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let actual = rows(&*branch, &replica, ScanRequest { columns: vec![0], ..full_scan(&replica) }).await?;
    assert!(
        actual.iter().map(|row| row[0].as_i64()).eq((0..i64::from(LARGE_ROW_COUNT)).map(Some)),
        "rows must be in key order"
    );
    let backwards = ScanRequest { columns: vec![2], reverse: true, limit: Some(15_000), ..full_scan(&replica) };
    let actual = rows(&*branch, &replica, backwards).await?;
    assert_eq!((actual.len(), actual[14_999][0].as_i64()), (15_000, Some(i64::from(LARGE_ROW_COUNT) - 15_000)));
    Ok(())
}

/// Checks that a scan does not wait for the consumer of another scan in the same branch.
pub async fn concurrent_scans(fixture: &Fixture) -> TestResult {
    let replica = create_large_table(fixture).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let branch = fixture.begin(isolation).await?;
        let mut first = branch.scan(&replica, full_scan(&replica))?;
        let mut second = branch.scan(&replica, ScanRequest { reverse: true, ..full_scan(&replica) })?;
        let mut actual = first.next().await.ok_or("rows")??.num_rows();
        // The first scan still has a fetch in progress.
        assert_eq!(branch.get(&replica, &key(5)).await?.map(|row| row[2].clone()), Some(Value::Int8(5)));
        let mut other = 0;
        while let Some(batch) = second.next().await {
            other += batch?.num_rows();
        }
        while let Some(batch) = first.next().await {
            actual += batch?.num_rows();
        }
        assert_eq!((actual, other), (LARGE_ROW_COUNT as usize, LARGE_ROW_COUNT as usize));
    }
    Ok(())
}

/// Checks that abandoning a scan leaves the branch usable.
pub async fn abandoned_scans(fixture: &Fixture) -> TestResult {
    let replica = create_large_table(fixture).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
        let branch = fixture.begin(isolation).await?;
        for _ in 0..20 {
            let mut scan = branch.scan(&replica, full_scan(&replica))?;
            scan.next().await.ok_or("rows")??;
        }
        let savepoint = branch.savepoint();
        let mut open = branch.scan(&replica, full_scan(&replica))?;
        open.next().await.ok_or("rows")??;
        assert!(error_kind_of(branch.apply(&replica, vec![insert(1, "taken", 0)]).await).is_some());
        branch.rollback_to(savepoint);
        drop(open);
        branch.apply(&replica, vec![insert(-1, &format!("{isolation:?}"), 0)]).await?;
        branch.rollback();
    }
    // An open scan remains valid after the next statement starts.
    let branch = begin(fixture.first_site(), Isolation::ReadCommitted).await?;
    let mut cursor = branch.scan(&replica, full_scan(&replica))?;
    let mut actual = cursor.next().await.ok_or("rows")??.num_rows();
    branch.begin_statement();
    assert!(branch.get(&replica, &key(1)).await?.is_some());
    lock(&*branch, &replica, 2).await?;
    while let Some(batch) = cursor.next().await {
        actual += batch?.num_rows();
    }
    assert_eq!(actual, LARGE_ROW_COUNT as usize);
    Ok(())
}

/// Checks that a scan does not see writes made after it started.
pub async fn scans_and_later_writes(fixture: &Fixture) -> TestResult {
    let replica = create_large_table(fixture).await?;
    let first = ScanRequest { columns: vec![0], ..full_scan(&replica) };
    let read = |branch: &dyn Branch| branch.scan(&replica, first.clone());
    check_later_writes_are_invisible(fixture, &replica, &[Isolation::ReadCommitted, Isolation::RepeatableRead], read)
        .await
}

/// Reads all rows, writes after the first batch, and checks that the write is not visible.
pub async fn check_later_writes_are_invisible(
    fixture: &Fixture,
    replica: &Replica,
    levels: &[Isolation],
    read: impl Fn(&dyn Branch) -> Result<BatchStream>,
) -> TestResult {
    for isolation in levels.iter().copied() {
        for has_own_write in [false, true] {
            let branch = fixture.begin(isolation).await?;
            let id = 2 * LARGE_ROW_COUNT;
            if has_own_write {
                branch.apply(replica, vec![insert(id, "before", 0)]).await?;
                branch.begin_statement();
            }
            let mut batches = read(&*branch)?;
            let mut actual = batches.next().await.ok_or("rows")??.num_rows();
            branch.apply(replica, vec![insert(id + 1, "after", 0)]).await?;
            while let Some(batch) = batches.next().await {
                actual += batch?.num_rows();
            }
            assert_eq!(
                actual,
                LARGE_ROW_COUNT as usize + usize::from(has_own_write),
                "{isolation:?}, written: {has_own_write}"
            );
        }
    }
    Ok(())
}
