//! Tests for the row layer: compares scans with point lookups, and indexed tables with a model. The property tests for
//! the encodings are in `src/rows/fuzzing.rs`.

use arrow_array::{Array, RecordBatch};
use atoll_defects as _;
use atoll_model::term_search::{TermClause, TermSearch, TermSet};
use atoll_model::{
    CollatedOrder, Column, ColumnId, ColumnMask, ErrorKind, ExactType, Fragment, FragmentBounds, FragmentId,
    HiddenValue, Index, IndexId, RelationId, Row, SORT_KEY_VERSION, SiteId, SqlType, Table, Value, packed,
};
use atoll_storage::rows::{Change, ScanPlan, TableCodec, WriteContext};
use atoll_storage::{Isolation, LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds as _};
use std::sync::Arc;
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const WAIT: LockWait = LockWait::Timeout(Duration::from_secs(10));
const FRAGMENT: u32 = 3;

fn column(id: u16, name: &str, ty: SqlType, not_null: bool) -> Column {
    Column { not_null, ..Column::new(ColumnId(id), name, ty) }
}

fn index(id: u16, name: &str, columns: &[u16], unique: bool) -> Index {
    let columns = columns.iter().map(|c| ColumnId(*c)).collect();
    Index { unique, constraint: unique, ..Index::new(IndexId(id), name, columns) }
}

fn table(columns: Vec<Column>, key: &[u16], indexes: Vec<Index>) -> Table {
    Table {
        next_column: columns.len() as u16,
        next_index: indexes.len() as u16 + 1,
        key: key.iter().map(|c| ColumnId(*c)).collect(),
        primary_key: Some("t_pkey".into()),
        indexes,
        fragments: vec![Fragment {
            id: FragmentId(FRAGMENT),
            name: "t".into(),
            bounds: FragmentBounds::All,
            replicas: vec![SiteId(1)],
            adopted: Default::default(),
            joining: Default::default(),
            stale_replicas: Default::default(),
            lost: false,
            original_id: None,
        }]
        .into(),
        ..Table::new(RelationId(9), "t".into(), columns)
    }
}

fn codec(table: Table) -> Arc<TableCodec> {
    Arc::new(TableCodec::new(Arc::new(table)).expect("layout"))
}

fn full_scan_plan(columns: usize) -> ScanPlan {
    ScanPlan {
        columns: (0..columns).collect(),
        index: 0,
        lower: Bound::Unbounded,
        upper: Bound::Unbounded,
        reverse: false,
        limit: None,
        batch_size: 3,
    }
}

fn store() -> Result<(tempfile::TempDir, Store, Arc<Space>), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
    let space = store.space("main")?;
    Ok((dir, store, space))
}

fn int4_column(batches: &[RecordBatch], column_index: usize) -> Vec<Option<i32>> {
    let column = |b: &RecordBatch| -> Vec<Option<i32>> {
        let array = b.column(column_index).as_any().downcast_ref::<arrow_array::Int32Array>().expect("int4");
        array.iter().collect()
    };
    batches.iter().flat_map(column).collect()
}

fn write_context<'a>(txn: &'a Txn, space: &'a Arc<Space>) -> WriteContext<'a> {
    WriteContext { txn, space, fragment: FRAGMENT, wait: WAIT }
}

/// Scans batches, and checks that a scan of rows agrees with them.
fn scan(
    codec: &Arc<TableCodec>,
    txn: &Txn,
    space: &Arc<Space>,
    plan: &ScanPlan,
) -> Result<Vec<RecordBatch>, atoll_model::Error> {
    let batches: Vec<RecordBatch> = codec.scan(txn, space, FRAGMENT, plan)?.collect::<Result<_, _>>()?;
    let lists: Vec<Vec<Row>> = codec.scan_rows(&txn.view(space), FRAGMENT, plan)?.collect::<Result<_, _>>()?;
    assert_eq!(lists.len(), batches.len());
    for (rows, batch) in lists.iter().zip(&batches) {
        assert_eq!(rows.len(), batch.num_rows());
        for (index, row) in rows.iter().enumerate() {
            assert_eq!(row.len(), batch.num_columns());
            for (value, array) in row.iter().zip(batch.columns()) {
                assert!(array_equals(&array.slice(index, 1), value), "{value:?} is not element {index} of {array:?}");
            }
        }
    }
    Ok(batches)
}

fn scalar() -> impl Strategy<Value = SqlType> {
    prop_oneof![
        Just(SqlType::Bool),
        Just(SqlType::Int2),
        Just(SqlType::Int4),
        Just(SqlType::Int8),
        Just(SqlType::Float4),
        Just(SqlType::Float8),
        Just(SqlType::Numeric(Some((30, 4)))),
        Just(SqlType::Numeric(None)),
        Just(SqlType::Text),
        Just(SqlType::Bytea),
        Just(SqlType::Date),
        Just(SqlType::Time(None)),
        Just(SqlType::Timestamp(None)),
        Just(SqlType::TimestampTz(None)),
    ]
}

fn sql_type() -> impl Strategy<Value = SqlType> {
    prop_oneof![4 => scalar(), 1 => scalar().prop_map(|item| SqlType::Array(Box::new(item)))]
}

/// Generates values of a type, including extremes and frequent duplicates.
fn value(ty: &SqlType) -> BoxedStrategy<Value> {
    let non_null = match ty {
        SqlType::Bool => any::<bool>().prop_map(Value::Bool).boxed(),
        SqlType::Int2 => any::<i16>().prop_map(Value::Int2).boxed(),
        SqlType::Int4 => prop_oneof![-3..3i32, any::<i32>()].prop_map(Value::Int4).boxed(),
        SqlType::Int8 => prop_oneof![-3..3i64, any::<i64>()].prop_map(Value::Int8).boxed(),
        SqlType::Float4 => any::<f32>().prop_map(Value::Float4).boxed(),
        SqlType::Float8 => prop_oneof![Just(-0.0), Just(f64::NAN), Just(f64::NEG_INFINITY), any::<f64>()]
            .prop_map(Value::Float8)
            .boxed(),
        SqlType::Numeric(limits) => {
            let scale = limits.map_or(atoll_model::UNCONSTRAINED_SCALE, |(_, s)| s);
            let limit = 10i128.pow(30);
            prop_oneof![-2..2i128, -limit + 1..limit].prop_map(move |v| Value::Numeric(v, scale)).boxed()
        }
        SqlType::Text => "[a\u{0}é]{0,4}".prop_map(Value::Text).boxed(),
        SqlType::Bytea => {
            prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255)], 0..5).prop_map(Value::Bytea).boxed()
        }
        SqlType::Date => any::<i32>().prop_map(Value::Date).boxed(),
        SqlType::Time(_) => (0..86_400_000_000i64).prop_map(Value::Time).boxed(),
        SqlType::Timestamp(_) => any::<i64>().prop_map(Value::Timestamp).boxed(),
        SqlType::TimestampTz(_) => any::<i64>().prop_map(Value::TimestampTz).boxed(),
        SqlType::Array(item) => prop::collection::vec(value(item), 0..4).prop_map(Value::Array).boxed(),
        other => panic!("no strategy for {other}"),
    };
    prop_oneof![6 => non_null, 1 => Just(Value::Null)].boxed()
}

/// Generates a type and a few values of it.
fn typed_values() -> impl Strategy<Value = (SqlType, Vec<Value>)> {
    sql_type().prop_flat_map(|ty| (Just(ty.clone()), prop::collection::vec(value(&ty), 1..8)))
}

fn values_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Float4(a), Value::Float4(b)) => a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan()),
        (Value::Float8(a), Value::Float8(b)) => a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan()),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| values_equal(a, b)),
        _ => a == b,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    /// A scan, which returns Arrow arrays, yields the same data as point lookups, which return `Value`s.
    #[test]
    fn scans_agree_with_gets((ty, values) in typed_values()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        let (_dir, store, space) = store().expect("store");
        let codec = codec(table(vec![column(0, "k", SqlType::Int4, true), column(1, "v", ty.clone(), false)], &[0], vec![]));
        let txn = store.begin(TxnOptions::default());
        let changes: Vec<_> = values.iter().enumerate()
            .map(|(k, v)| Change::Insert(vec![Value::Int4(k as i32), v.clone()]))
            .collect();
        runtime.block_on(codec.apply(write_context(&txn, &space), &changes)).expect("apply");
        let batches = scan(&codec, &txn, &space, &full_scan_plan(2)).expect("scan");
        let mut n = 0;
        for batch in &batches {
            prop_assert_eq!(batch.schema().field(1).clone(), ty.field("v", true));
            for row in 0..batch.num_rows() {
                let array = batch.column(1);
                prop_assert_eq!(array.is_null(row), values[n].is_null());
                let single = array.slice(row, 1);
                let key = [Value::Int4(n as i32)];
                let row = codec.get(&txn, &space, FRAGMENT, &key, ColumnMask::ALL).expect("get").expect("row");
                prop_assert!(values_equal(&row[1], &values[n]));
                prop_assert!(array_equals(&single, &values[n]), "{:?} {:?}", single, values[n]);
                n += 1;
            }
        }
        prop_assert_eq!(n, values.len());
    }
}

/// Returns true if the single element of `array` equals `value`.
fn array_equals(array: &dyn Array, value: &Value) -> bool {
    use arrow_array::cast::AsArray;
    use arrow_array::types::*;
    match value {
        Value::Null => array.is_null(0),
        Value::Unread(_) => false,
        Value::Bool(v) => array.as_boolean().value(0) == *v,
        Value::Int2(v) => array.as_primitive::<Int16Type>().value(0) == *v,
        Value::Int4(v) => array.as_primitive::<Int32Type>().value(0) == *v,
        Value::Int8(v) => array.as_primitive::<Int64Type>().value(0) == *v,
        Value::Float4(v) => {
            values_equal(&Value::Float4(array.as_primitive::<Float32Type>().value(0)), &Value::Float4(*v))
        }
        Value::Float8(v) => {
            values_equal(&Value::Float8(array.as_primitive::<Float64Type>().value(0)), &Value::Float8(*v))
        }
        Value::Numeric(v, _) => array.as_primitive::<Decimal128Type>().value(0) == *v,
        Value::Text(v) => array.as_string::<i32>().value(0) == v,
        Value::Exact(v) => array.as_string::<i32>().value(0) == v.text(),
        Value::Bytea(v) => array.as_binary::<i32>().value(0) == v,
        Value::Date(v) => array.as_primitive::<Date32Type>().value(0) == *v,
        Value::Time(v) => array.as_primitive::<Time64MicrosecondType>().value(0) == *v,
        Value::Timestamp(v) | Value::TimestampTz(v) => array.as_primitive::<TimestampMicrosecondType>().value(0) == *v,
        Value::Array(items) => {
            let list = array.as_list::<i32>().value(0);
            list.len() == items.len() && items.iter().enumerate().all(|(i, v)| array_equals(&list.slice(i, 1), v))
        }
    }
}

#[tokio::test]
async fn exact_keys_ignore_the_scale_but_rows_keep_it() -> TestResult {
    let (_dir, store, space) = store()?;
    let ty = ExactType::Numeric(None);
    let columns = [(0, "k"), (1, "u")].map(|(id, name)| column(id, name, SqlType::Exact(ty.clone()), true));
    let codec = codec(table(columns.into(), &[0], vec![index(1, "t_u_key", &[1], true)]));
    let row = |texts: &[&str]| -> Row { texts.iter().map(|text| Value::exact(&ty, (*text).to_owned())).collect() };
    let old = row(&["1.0", "2.0"]);
    let new = row(&["1.00", "2"]);
    let txn = store.begin(TxnOptions::default());
    let context = write_context(&txn, &space);
    codec.apply(context, &[Change::Insert(old.clone())]).await?;
    codec.apply(context, &[Change::Update { old, new: new.clone() }]).await?;
    assert_eq!(codec.get(&txn, &space, FRAGMENT, &row(&["1"]), ColumnMask::ALL)?, Some(new.clone()));
    assert_eq!(codec.find_unique(context, 1, &row(&["2.000"]), LockMode::Shared, ColumnMask::ALL).await?, Some(new));
    for duplicate in [["1", "3"], ["4", "2.00"]] {
        let result = codec.apply(context, &[Change::Insert(row(&duplicate))]).await;
        assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::UniqueViolation));
    }
    Ok(())
}

#[tokio::test]
async fn reads_rows_after_adding_and_dropping_columns() -> TestResult {
    let (_dir, store, space) = store()?;
    let v1 = codec(table(
        vec![
            column(0, "k", SqlType::Int4, true),
            column(1, "gone", SqlType::Text, false),
            column(2, "n", SqlType::Int4, false),
        ],
        &[0],
        vec![],
    ));
    let txn = store.begin(TxnOptions::default());
    let old = vec![Value::Int4(1), Value::Text("dropped".into()), Value::Int4(5)];
    v1.apply(write_context(&txn, &space), &[Change::Insert(old)]).await?;
    // Simulate `DROP COLUMN gone, ADD COLUMN added text[] DEFAULT '{x,NULL}'`.
    let missing = Value::Array(vec![Value::Text("x".into()), Value::Null]);
    let mut added = column(3, "added", SqlType::Array(Box::new(SqlType::Text)), false);
    added.missing = missing.clone();
    let v2 = codec(table(
        vec![column(0, "k", SqlType::Int4, true), column(2, "n", SqlType::Int4, false), added],
        &[0],
        vec![],
    ));
    let new = vec![Value::Int4(2), Value::Int4(6), Value::Null];
    v2.apply(write_context(&txn, &space), &[Change::Insert(new.clone())]).await?;
    let expected_old_row = vec![Value::Int4(1), Value::Int4(5), missing.clone()];
    assert_eq!(v2.get(&txn, &space, FRAGMENT, &[Value::Int4(1)], ColumnMask::ALL)?, Some(expected_old_row));
    assert_eq!(v2.get(&txn, &space, FRAGMENT, &[Value::Int4(2)], ColumnMask::ALL)?, Some(new));
    let batches = scan(&v2, &txn, &space, &full_scan_plan(3))?;
    assert_eq!(int4_column(&batches, 1), [Some(5), Some(6)]);
    assert!(array_equals(&batches[0].column(2).slice(0, 1), &missing));
    assert!(batches[0].column(2).is_null(1));
    Ok(())
}

#[tokio::test]
async fn large_default_limits_the_rows_of_a_batch() -> TestResult {
    let (_dir, store, space) = store()?;
    let key = column(0, "k", SqlType::Int4, true);
    let txn = store.begin(TxnOptions::default());
    let rows: Vec<Change> = (0..20).map(|k| Change::Insert(vec![Value::Int4(k)])).collect();
    codec(table(vec![key.clone()], &[0], vec![])).apply(write_context(&txn, &space), &rows).await?;
    let mut added = column(1, "added", SqlType::Text, false);
    added.missing = Value::Text("x".repeat(1 << 20));
    let altered = codec(table(vec![key, added], &[0], vec![]));
    let batches = scan(&altered, &txn, &space, &ScanPlan { batch_size: 1024, ..full_scan_plan(2) })?;
    assert_eq!(int4_column(&batches, 0).len(), 20);
    assert!(batches[0].num_rows() <= 16, "{} rows", batches[0].num_rows());
    Ok(())
}

#[tokio::test]
async fn enforces_primary_key_and_unique_indexes() -> TestResult {
    let (_dir, store, space) = store()?;
    let t = codec(table(
        vec![
            column(0, "k", SqlType::Int4, true),
            column(1, "u", SqlType::Text, false),
            column(2, "n", SqlType::Int4, false),
        ],
        &[0],
        vec![index(1, "t_u_key", &[1], true), index(2, "t_n", &[2], false)],
    ));
    let row = |k: i32, u: Option<&str>, n: i32| -> Row {
        vec![Value::Int4(k), u.map_or(Value::Null, |u| Value::Text(u.into())), Value::Int4(n)]
    };
    let txn = store.begin(TxnOptions::default());
    let rows = [row(1, Some("a"), 10), row(2, Some("b"), 10), row(3, None, 20), row(4, None, 20)];
    let inserts: Vec<_> = rows.iter().cloned().map(Change::Insert).collect();
    t.apply(write_context(&txn, &space), &inserts).await?;
    txn.commit().await?;
    assert_eq!(store.fragment_size(&space, FRAGMENT).rows, 4);

    let txn = store.begin(TxnOptions::default());
    let error = t.apply(write_context(&txn, &space), &[Change::Insert(row(1, Some("z"), 0))]).await.expect_err("key");
    assert_eq!((error.kind(), error.constraint_name()), (ErrorKind::UniqueViolation, Some("t_pkey")));
    assert_eq!(error.detail_text(), Some("Key (k)=(1) already exists."));
    let error = t.apply(write_context(&txn, &space), &[Change::Insert(row(9, Some("a"), 0))]).await.expect_err("value");
    assert_eq!((error.kind(), error.constraint_name()), (ErrorKind::UniqueViolation, Some("t_u_key")));
    txn.rollback();

    // One statement may swap unique values. The old values are available afterwards.
    let txn = store.begin(TxnOptions::default());
    let swap = [
        Change::Update { old: rows[0].clone(), new: row(1, Some("b"), 10) },
        Change::Update { old: rows[1].clone(), new: row(7, Some("a"), 11) },
        Change::Delete(rows[2].clone()),
    ];
    t.apply(write_context(&txn, &space), &swap).await?;
    let found = t
        .find_unique(write_context(&txn, &space), 1, &[Value::Text("a".into())], LockMode::Shared, ColumnMask::ALL)
        .await?;
    assert_eq!(found, Some(row(7, Some("a"), 11)));
    assert_eq!(
        t.find_unique(write_context(&txn, &space), 1, &[Value::Null], LockMode::Shared, ColumnMask::ALL).await?,
        None
    );
    assert_eq!(
        t.find_unique(write_context(&txn, &space), 0, &[Value::Int4(2)], LockMode::Shared, ColumnMask::ALL).await?,
        None
    );
    txn.commit().await?;
    assert_eq!(store.fragment_size(&space, FRAGMENT).rows, 3);

    // Inserting a value waits for a transaction that is removing it.
    let remover = store.begin(TxnOptions::default());
    t.apply(write_context(&remover, &space), &[Change::Delete(row(1, Some("b"), 10))]).await?;
    let inserter = store.begin(TxnOptions::default());
    let insert = [Change::Insert(row(8, Some("b"), 0))];
    let short_timeout = LockWait::Timeout(Duration::from_millis(20));
    let error = t
        .apply(WriteContext { wait: short_timeout, ..write_context(&inserter, &space) }, &insert)
        .await
        .expect_err("held");
    assert_eq!(error.kind(), ErrorKind::LockTimeout);
    inserter.rollback();
    remover.commit().await?;
    let inserter = store.begin(TxnOptions::default());
    t.apply(write_context(&inserter, &space), &insert).await?;
    inserter.commit().await?;

    // Index scans sort NULLs last and support both directions and bounds.
    let txn = store.begin(TxnOptions::default());
    let by_u = ScanPlan { index: 1, ..full_scan_plan(3) };
    assert_eq!(int4_column(&scan(&t, &txn, &space, &by_u)?, 0), [Some(7), Some(8), Some(4)]);
    let backwards = ScanPlan { reverse: true, limit: Some(2), ..by_u.clone() };
    assert_eq!(int4_column(&scan(&t, &txn, &space, &backwards)?, 0), [Some(4), Some(8)]);
    let bounded = ScanPlan {
        lower: Bound::Excluded(vec![Value::Text("a".into())]),
        upper: Bound::Excluded(vec![Value::Null]),
        ..by_u
    };
    assert_eq!(int4_column(&scan(&t, &txn, &space, &bounded)?, 0), [Some(8)]);
    let count = ScanPlan { columns: vec![], index: 2, ..full_scan_plan(0) };
    assert_eq!(scan(&t, &txn, &space, &count)?.iter().map(RecordBatch::num_rows).sum::<usize>(), 3);
    Ok(())
}

#[tokio::test]
async fn scans_for_equal_keys_follow_own_and_committed_changes() -> TestResult {
    let (_dir, store, space) = store()?;
    let columns = vec![column(0, "a", SqlType::Int4, true), column(1, "b", SqlType::Int4, true)];
    let t = codec(table(columns, &[0, 1], vec![]));
    let row = |b: i32| -> Row { vec![Value::Int4(1), Value::Int4(b)] };
    let find = |txn: &Txn, key: &[Value], limit: Option<usize>| {
        let bound = Bound::Included(key.to_vec());
        let plan = ScanPlan { lower: bound.clone(), upper: bound, limit, ..full_scan_plan(2) };
        let found = scan(&t, txn, &space, &plan).expect("should scan");
        int4_column(&found, 1).into_iter().flatten().collect::<Vec<i32>>()
    };
    let check = |txn: &Txn, expected: &[i32]| {
        assert_eq!(find(txn, &[Value::Int4(1)], None), expected);
        for b in [1, 2] {
            assert_eq!(find(txn, &row(b), None), Vec::from_iter(expected.contains(&b).then_some(b)));
            assert!(find(txn, &row(b), Some(0)).is_empty());
        }
    };
    let mut before: Vec<i32> = Vec::new();
    for (change, after) in
        [(Change::Insert(row(1)), vec![1]), (Change::Insert(row(2)), vec![1, 2]), (Change::Delete(row(1)), vec![2])]
    {
        let old = store.begin(TxnOptions::default());
        let writer = store.begin(TxnOptions::default());
        t.apply(write_context(&writer, &space), &[change]).await?;
        check(&writer, &after);
        check(&old, &before);
        writer.commit().await?;
        check(&store.begin(TxnOptions::default()), &after);
        check(&old, &before);
        before = after;
    }
    Ok(())
}

/// The LSM engine panics on keys of 64 KiB, so no code path may pass one to it.
#[tokio::test]
async fn oversized_keys_are_rejected_and_not_found() -> TestResult {
    let (_dir, store, space) = store()?;
    let t = codec(table(
        vec![column(0, "k", SqlType::Text, true), column(1, "u", SqlType::Text, false)],
        &[0],
        vec![index(1, "u", &[1], true)],
    ));
    let row = |k: &str, u: &str| -> Row { vec![Value::Text(k.into()), Value::Text(u.into())] };
    let long = "k".repeat(70_000);
    let txn = store.begin(TxnOptions::default());
    t.apply(write_context(&txn, &space), &[Change::Insert(row("a", "a")), Change::Insert(row("kk", "z"))]).await?;
    txn.commit().await?;
    let txn = store.begin(TxnOptions::default());
    for row in [row(&long, "x"), row("x", &long)] {
        let error = t.apply(write_context(&txn, &space), &[Change::Insert(row)]).await.expect_err("too long");
        assert_eq!(error.kind(), ErrorKind::ProgramLimit);
    }
    let key = [Value::Text(long)];
    assert_eq!(t.get(&txn, &space, FRAGMENT, &key, ColumnMask::ALL)?, None);
    assert_eq!(t.find_unique(write_context(&txn, &space), 1, &key, LockMode::Exclusive, ColumnMask::ALL).await?, None);
    assert_eq!(
        t.lock_rows(write_context(&txn, &space), &[key.to_vec()], LockMode::Exclusive, ColumnMask::ALL).await?[0].row,
        None
    );
    txn.rollback();
    let txn = store.begin(TxnOptions::default());
    for (index, smaller, greater) in [(0, 2, 0), (1, 1, 1)] {
        for bound in [Bound::Included(key.to_vec()), Bound::Excluded(key.to_vec())] {
            let below = ScanPlan { index, upper: bound.clone(), ..full_scan_plan(1) };
            let above = ScanPlan { index, lower: bound, ..full_scan_plan(1) };
            for (plan, rows) in [(below, smaller), (above, greater)] {
                let found = scan(&t, &txn, &space, &plan)?;
                assert_eq!(found.iter().map(RecordBatch::num_rows).sum::<usize>(), rows);
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn indexes_are_built_from_the_newest_rows() -> TestResult {
    let (_dir, store, space) = store()?;
    let columns = || vec![column(0, "k", SqlType::Int4, true), column(1, "n", SqlType::Int4, false)];
    let unindexed = codec(table(columns(), &[0], vec![]));
    let unique = codec(table(columns(), &[0], vec![index(1, "u", &[1], true)]));
    let row = |k: i32, n: i32| vec![Value::Int4(k), Value::Int4(n)];
    let builder = store.begin(TxnOptions { isolation: Isolation::RepeatableRead, ..TxnOptions::default() });
    assert_eq!(scan(&unindexed, &builder, &space, &full_scan_plan(2))?.len(), 0);
    let writer = store.begin(TxnOptions::default());
    unindexed.apply(write_context(&writer, &space), &[Change::Insert(row(1, 5)), Change::Insert(row(2, 6))]).await?;
    writer.commit().await?;
    unique.build_index(write_context(&builder, &space), 1).await?;
    builder.commit().await?;
    let txn = store.begin(TxnOptions::default());
    assert_eq!(
        int4_column(&scan(&unique, &txn, &space, &ScanPlan { index: 1, reverse: true, ..full_scan_plan(2) })?, 0),
        [Some(2), Some(1)]
    );
    let duplicate_writer = store.begin(TxnOptions::default());
    unindexed.apply(write_context(&duplicate_writer, &space), &[Change::Insert(row(3, 6))]).await?;
    let second_index = codec(table(columns(), &[0], vec![index(2, "again", &[1], true)]));
    let error = second_index
        .build_index(write_context(&duplicate_writer, &space), 2)
        .await
        .expect_err("the value 6 is duplicated");
    assert_eq!(error.detail_text(), Some("Key (n)=(6) is duplicated."));
    Ok(())
}

#[tokio::test]
async fn spilling_index_build_is_sorted_and_finds_a_single_duplicate() -> TestResult {
    const ROWS: i32 = 40_009;
    let dir = tempfile::tempdir()?;
    let options =
        StoreOptions { disk_reserve: 0, transaction_bytes: 4 << 20, bulk_keys: 500, ..StoreOptions::default() };
    let store = Store::open(dir.path(), options)?;
    let space = store.space("main")?;
    let columns = || vec![column(0, "k", SqlType::Int4, true), column(1, "n", SqlType::Int4, false)];
    let unindexed = codec(table(columns(), &[0], vec![]));
    let unique = codec(table(columns(), &[0], vec![index(1, "u", &[1], true)]));
    let insert = |k: i32| Change::Insert(vec![Value::Int4(k), Value::Int4(k * 7919 % ROWS)]);
    let txn = store.begin(TxnOptions::default());
    unindexed.apply(write_context(&txn, &space), &(0..ROWS).map(insert).collect::<Vec<_>>()).await?;
    let savepoint = txn.savepoint();
    // The first entry with the value is in the write map, in a spill file, and in the last unsorted layer.
    for first in [1, 1000, ROWS - 1] {
        unindexed.apply(write_context(&txn, &space), &[insert(ROWS + first)]).await?;
        let error = unique.build_index(write_context(&txn, &space), 1).await.expect_err("a value is duplicated");
        assert_eq!(error.detail_text(), Some(&*format!("Key (n)=({}) is duplicated.", first * 7919 % ROWS)));
        txn.rollback_to(savepoint);
    }
    unique.build_index(write_context(&txn, &space), 1).await?;
    txn.commit().await?;
    let plan = ScanPlan { index: 1, batch_size: 4096, ..full_scan_plan(2) };
    let batches = scan(&unique, &store.begin(TxnOptions::default()), &space, &plan)?;
    assert!(int4_column(&batches, 1).into_iter().eq((0..ROWS).map(Some)));
    Ok(())
}

#[tokio::test]
async fn locking_reports_changed_rows() -> TestResult {
    let (_dir, store, space) = store()?;
    let t = codec(table(vec![column(0, "k", SqlType::Int4, true), column(1, "n", SqlType::Int4, false)], &[0], vec![]));
    let row = |n: i32| vec![Value::Int4(1), Value::Int4(n)];
    let txn = store.begin(TxnOptions::default());
    t.apply(write_context(&txn, &space), &[Change::Insert(row(1))]).await?;
    txn.commit().await?;
    let keys = [vec![Value::Int4(1)]];
    let read_committed = store.begin(TxnOptions::default());
    let repeatable_read = store.begin(TxnOptions { isolation: Isolation::RepeatableRead, ..TxnOptions::default() });
    let first = store.begin(TxnOptions::default());
    let locked = t.lock_rows(write_context(&first, &space), &keys, LockMode::Exclusive, ColumnMask::ALL).await?;
    assert!(locked[0].locked && !locked[0].changed && locked[0].row == Some(row(1)));
    let skipped = t
        .lock_rows(
            WriteContext { wait: LockWait::Never, ..write_context(&read_committed, &space) },
            &keys,
            LockMode::Exclusive,
            ColumnMask::ALL,
        )
        .await?;
    assert!(!skipped[0].locked);
    t.apply(write_context(&first, &space), &[Change::Update { old: row(1), new: row(2) }]).await?;
    first.commit().await?;
    let locked =
        t.lock_rows(write_context(&read_committed, &space), &keys, LockMode::Exclusive, ColumnMask::ALL).await?;
    assert!(locked[0].changed && locked[0].row == Some(row(2)));
    read_committed.rollback();
    let error = t
        .lock_rows(write_context(&repeatable_read, &space), &keys, LockMode::Exclusive, ColumnMask::ALL)
        .await
        .expect_err("first updater wins");
    assert_eq!(error.kind(), ErrorKind::SerializationFailure);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    /// Compares a table that has a composite key, a unique index and a non-unique index with a sorted map, over many
    /// committed statements.
    #[test]
    fn tables_behave_as_maps(steps in prop::collection::vec((0..4u8, 0..3i32, 0..3i32, prop::option::of(0..5i32), 0..4i32), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        let (_dir, store, space) = store().expect("store");
        let t = codec(table(
            vec![
                column(0, "a", SqlType::Int4, true),
                column(1, "u", SqlType::Int4, false),
                column(2, "b", SqlType::Int4, true),
                column(3, "n", SqlType::Int4, false),
            ],
            &[0, 2],
            vec![index(1, "u", &[1], true), index(2, "n", &[3, 1], false)],
        ));
        let mut model: BTreeMap<(i32, i32), (Option<i32>, i32)> = BTreeMap::new();
        let row = |k: (i32, i32), v: (Option<i32>, i32)| -> Row {
            vec![Value::Int4(k.0), v.0.map_or(Value::Null, Value::Int4), Value::Int4(k.1), Value::Int4(v.1)]
        };
        for (operation, a, b, u, n) in steps {
            let key = (a, b);
            let new = (u, n);
            let is_duplicate = u.is_some() && model.iter().any(|(k, (other, _))| *other == u && *k != key);
            let (change, fails) = match (operation, model.get(&key)) {
                (0, None) => (Change::Insert(row(key, new)), is_duplicate),
                (0, Some(_)) => (Change::Insert(row(key, new)), true),
                (1 | 2, Some(old)) => (Change::Update { old: row(key, *old), new: row(key, new) }, is_duplicate),
                (3, Some(old)) => (Change::Delete(row(key, *old)), false),
                _ => continue,
            };
            let txn = store.begin(TxnOptions::default());
            let outcome = runtime.block_on(t.apply(write_context(&txn, &space), std::slice::from_ref(&change)));
            prop_assert_eq!(outcome.is_err(), fails, "{:?}", change);
            if fails {
                txn.rollback();
                continue;
            }
            runtime.block_on(txn.commit()).expect("commit");
            match change {
                Change::Delete(_) => model.remove(&key),
                _ => model.insert(key, new),
            };
        }
        let txn = store.begin(TxnOptions::default());
        prop_assert_eq!(store.fragment_size(&space, FRAGMENT).rows, model.len() as u64);
        let found = scan(&t, &txn, &space, &full_scan_plan(4)).expect("scan");
        let columns: Vec<_> = (0..4).map(|at| int4_column(&found, at)).collect();
        let rows: Vec<_> = (0..columns[0].len()).map(|i| [0, 1, 2, 3].map(|c: usize| columns[c][i])).collect();
        let expected: Vec<_> = model.iter().map(|(k, v)| [Some(k.0), v.0, Some(k.1), Some(v.1)]).collect();
        prop_assert_eq!(rows, expected);
        for n in 0..4 {
            let plan = ScanPlan {
                index: 2,
                lower: Bound::Included(vec![Value::Int4(n)]),
                upper: Bound::Included(vec![Value::Int4(n)]),
                ..full_scan_plan(4)
            };
            let found = scan(&t, &txn, &space, &plan).expect("by index");
            let mut expected: Vec<_> = model.iter().filter(|(_, v)| v.1 == n).map(|(k, v)| (v.0.is_none(), v.0, *k)).collect();
            expected.sort();
            prop_assert_eq!(int4_column(&found, 1), expected.iter().map(|e| e.1).collect::<Vec<_>>());
            prop_assert_eq!(int4_column(&found, 2), expected.iter().map(|e| Some(e.2.1)).collect::<Vec<_>>());
        }
        // Bounds on the first column of a composite key.
        let plan = ScanPlan { lower: Bound::Excluded(vec![Value::Int4(0)]), upper: Bound::Included(vec![Value::Int4(1)]), ..full_scan_plan(4) };
        let found = scan(&t, &txn, &space, &plan).expect("by prefix");
        prop_assert_eq!(int4_column(&found, 2), model.keys().filter(|k| k.0 == 1).map(|k| Some(k.1)).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn finds_indexes_that_do_not_match_their_rows() -> TestResult {
    let (_dir, store, space) = store()?;
    let with_indexes = |count: usize| {
        let columns = vec![column(0, "id", SqlType::Int4, true), column(1, "n", SqlType::Int4, false)];
        codec(table(columns, &[0], [index(1, "unique", &[1], true), index(2, "plain", &[1], false)][..count].to_vec()))
    };
    let complete = with_indexes(2);
    let txn = store.begin(TxnOptions::default());
    let row = |id| vec![Value::Int4(id), Value::Int4(id)];
    for (maintained, change, damaged) in [
        (2, Change::Insert(row(1)), ""),
        (2, Change::Insert(vec![Value::Int4(2), Value::Null]), ""),
        (1, Change::Insert(row(3)), "plain"),
        (0, Change::Delete(row(1)), "unique plain"),
    ] {
        with_indexes(maintained).apply(write_context(&txn, &space), &[change]).await?;
        let found = complete.find_damaged_indexes(&txn.view(&space), FRAGMENT).await?;
        assert_eq!(found.join(" "), damaged);
    }
    Ok(())
}

/// Returns a row whose terms are its remainders of 2, 7 and 31 and its low byte, each after its own first byte.
fn row_with_terms(id: i32, number: i32) -> Row {
    let terms = [[0, number % 2], [1, number % 7], [2, number % 31], [3, number % 256]];
    vec![Value::Int4(id), Value::Bool(true), packed::pack(terms.map(|term| term.map(|byte| byte as u8)))]
}

#[tokio::test]
async fn term_searches_return_each_matching_row_once() -> TestResult {
    const ROWS: i32 = 1000;
    let (_dir, store, space) = store()?;
    let columns = vec![
        column(0, "id", SqlType::Int4, true),
        column(1, "member", SqlType::Bool, false),
        column(2, "terms", SqlType::Bytea, false),
    ];
    let with_terms = |index: Index| Index { hidden: vec![(ColumnId(2), HiddenValue::Terms)], ..index };
    let indexes = [index(1, "inverted", &[], false), index(2, "with_btree", &[1], false)];
    let codec = codec(table(columns, &[0], indexes.map(with_terms).to_vec()));
    let txn = store.begin(TxnOptions::default());
    let inserts: Vec<Change> = (0..ROWS).map(|id| Change::Insert(row_with_terms(id, id))).collect();
    codec.apply(write_context(&txn, &space), &inserts).await?;
    txn.commit().await?;
    // These changes stay uncommitted.
    let txn = store.begin(TxnOptions::default());
    let current = |id: i32| row_with_terms(id, if id % 10 == 0 { id + 1 } else { id });
    let update = |id: i32| Change::Update { old: row_with_terms(id, id), new: current(id) };
    let updates: Vec<Change> = (0..ROWS).step_by(10).map(update).collect();
    codec.apply(write_context(&txn, &space), &updates).await?;
    let view = txn.view(&space);
    assert_eq!(codec.find_damaged_indexes(&view, FRAGMENT).await?, [""; 0]);

    let one = |first: u8, second: u8| TermSet::One(vec![first, second]);
    let range = |start: [u8; 2], end: [u8; 2]| TermSet::Range(start.to_vec(), end.to_vec());
    let region = |low: u8, high: u8| TermSet::Region { low: vec![3, low], high: vec![3, high], axes: 2 };
    let any = |sets: Vec<TermSet>| TermClause { sets, minimum: 1 };
    // Each search, and whether it is cheap enough to apply all its clauses.
    let cases = [
        (vec![any(vec![one(0, 0)])], true),
        (vec![any(vec![])], true),
        (vec![any(vec![one(1, 9)]), any(vec![one(0, 1)])], true),
        (vec![any(vec![one(0, 1)]), any(vec![one(1, 0), one(1, 3)]), any(vec![one(2, 30)])], true),
        (vec![TermClause { sets: vec![one(0, 0), one(1, 0), one(2, 0), one(3, 0)], minimum: 3 }], true),
        (vec![any((0..20).flat_map(|second| [one(2, second), one(3, second)]).collect())], true),
        (vec![any(vec![range([1, 5], [2, 3]), range([1, 6], [1, 7]), one(3, 255)])], true),
        (vec![any(vec![region(0x0f, 0xc0), region(0x15, 0x3f)])], true),
        (vec![any(vec![range([2, 0], [2, 4])]), any(vec![one(1, 2)]), any(vec![region(0, 0x7f)])], false),
        (vec![any(vec![range([2, 0], [2, 4])]), any(vec![one(1, 2)])], true),
        (vec![any(vec![range([0, 0], [1, 3])]), any(vec![one(3, 5)])], false),
        (vec![any(vec![one(0, 0), one(0, 1)]), any(vec![one(3, 1), one(3, 128)]), any(vec![one(1, 1)])], false),
    ];
    for (clauses, is_exact) in cases {
        let search = TermSearch(clauses);
        let expected: Vec<i32> = (0..ROWS).filter(|id| search.is_satisfied_by(&current(*id)[2])).collect();
        for index in [1, 2] {
            let plan = ScanPlan { index, lower: search.to_bound(), ..full_scan_plan(1) };
            let mut found: Vec<i32> =
                int4_column(&scan(&codec, &txn, &space, &plan)?, 0).into_iter().flatten().collect();
            found.sort_unstable();
            assert!(found.len() < ROWS as usize, "{search:?}");
            found.retain(|id| is_exact || expected.contains(id));
            assert_eq!(found, expected, "{search:?}");
        }
    }
    Ok(())
}

/// Returns a table of an ID, a padding and a name, with an index on the last two, and its collated order as index 2.
fn collated_table(version: u32) -> Arc<TableCodec> {
    let columns = vec![
        column(0, "id", SqlType::Int4, true),
        column(1, "padding", SqlType::Text, true),
        column(2, "name", SqlType::Text, false),
    ];
    let order = CollatedOrder {
        owner: Some(IndexId(1)),
        columns: vec![(ColumnId(1), None), (ColumnId(2), Some("en-US".to_owned()))],
        version,
    };
    let collated = Index { collated: Some(Box::new(order)), ..index(2, "", &[], false) };
    codec(table(columns, &[0], vec![index(1, "names", &[1, 2], false), collated]))
}

#[tokio::test]
async fn collated_scans_agree_with_sorting() -> TestResult {
    let (_dir, store, space) = store()?;
    let codec = collated_table(SORT_KEY_VERSION);
    // The sort key of this name exceeds the limit on keys. The others are in ascending order.
    let long = |end: &str| Value::Text(format!("b{}{end}", "\u{fdfa}".repeat(2000)));
    let short = |name: &str| Value::Text(name.to_owned());
    let names = [short("a"), short("A"), short("ä"), long("a"), long("B"), long("c"), short("Z"), Value::Null];
    // All entries with the long padding are truncated alike, and are too many to sort at once.
    let paddings = [short(""), short(&"x".repeat(9000))];
    let mut ranks: Vec<(usize, usize)> = (0..2 * names.len()).map(|id| (id % 2, id / 2 * 3 % names.len())).collect();
    ranks.extend((0..600).map(|id| (1, [7, 2, 0, 6, 1][id % 5])));
    let values = |(padding, name): (usize, usize)| vec![paddings[padding].clone(), names[name].clone()];
    let row = |id: usize| [vec![Value::Int4(id as i32)], values(ranks[id])].concat();
    let inserts: Vec<Change> = (0..ranks.len()).map(|id| Change::Insert(row(id))).collect();
    let txn = store.begin(TxnOptions::default());
    codec.apply(write_context(&txn, &space), &inserts).await?;
    txn.commit().await?;
    let txn = store.begin(TxnOptions::default());
    codec.apply(write_context(&txn, &space), &[Change::Delete(row(0)), Change::Delete(row(3))]).await?;
    let view = txn.view(&space);
    assert_eq!(codec.find_damaged_indexes(&view, FRAGMENT).await?, Vec::<String>::new());
    for range in [
        (Bound::Unbounded, Bound::Unbounded),
        (Bound::Excluded((0, 0)), Bound::Excluded((0, 5))),
        (Bound::Included((0, 4)), Bound::Included((0, 4))),
        (Bound::Excluded((0, 3)), Bound::Included((1, 1))),
        (Bound::Excluded((1, 0)), Bound::Excluded((1, 7))),
    ] {
        let mut ids: Vec<usize> = (1..ranks.len()).filter(|id| *id != 3 && range.contains(&ranks[*id])).collect();
        ids.sort_by_key(|id| ranks[*id]);
        let mut expected: Vec<Row> = ids.into_iter().map(row).collect();
        for reverse in [false, true] {
            let lower = range.0.map(values);
            let upper = range.1.map(values);
            let plan = ScanPlan { index: 2, lower, upper, reverse, ..full_scan_plan(3) };
            let found: Vec<Vec<Row>> = codec.scan_rows(&view, FRAGMENT, &plan)?.collect::<Result<_, _>>()?;
            assert!(found.concat() == expected, "{range:?}, {reverse}");
            expected.reverse();
        }
    }
    Ok(())
}

#[tokio::test]
async fn sort_keys_of_another_version_disable_only_the_collated_order() -> TestResult {
    let _tolerance = atoll_defects::tolerate();
    let (_dir, store, space) = store()?;
    let txn = store.begin(TxnOptions::default());
    let row = |id| vec![Value::Int4(id), Value::Text(String::new()), Value::Text("a".to_owned())];
    collated_table(SORT_KEY_VERSION).apply(write_context(&txn, &space), &[Change::Insert(row(1))]).await?;
    let outdated = collated_table(SORT_KEY_VERSION + 1);
    outdated.apply(write_context(&txn, &space), &[Change::Insert(row(2))]).await?;
    let plan = |index| ScanPlan { index, ..full_scan_plan(1) };
    assert_eq!(int4_column(&scan(&outdated, &txn, &space, &plan(1))?, 0), [Some(1), Some(2)]);
    assert!(scan(&outdated, &txn, &space, &plan(2)).is_err());
    assert_eq!(outdated.table().collated_orders().count(), 0);
    assert!(outdated.find_damaged_indexes(&txn.view(&space), FRAGMENT).await?.is_empty());
    Ok(())
}

/// Returns a table with the key `(a, b)`, an index on `(b, a)` and one on `a`. Both columns have type `integer`, or have
/// been widened from it.
fn integer_table(is_widened: bool) -> Arc<TableCodec> {
    let ty = if is_widened { SqlType::Int8 } else { SqlType::Int4 };
    let widened_from = is_widened.then_some(SqlType::Int4);
    let own = |id, name| Column { widened_from: widened_from.clone(), ..column(id, name, ty.clone(), true) };
    let indexes = vec![index(1, "b_a", &[1, 0], true), index(2, "a", &[0], false)];
    codec(table(vec![own(0, "a"), own(1, "b")], &[0, 1], indexes))
}

#[tokio::test]
async fn outdated_reader_misses_no_row() -> TestResult {
    let (_dir, store, space) = store()?;
    let outdated = integer_table(false);
    let current = integer_table(true);
    let txn = store.begin(TxnOptions::default());
    let rows =
        [[1, 2], [i64::from(i32::MAX), 3], [4, 1 << 40]].map(|row| Change::Insert(row.map(Value::Int8).to_vec()));
    current.apply(write_context(&txn, &space), &rows).await?;

    let get = |key: [i32; 2]| outdated.get(&txn, &space, FRAGMENT, &key.map(Value::Int4), ColumnMask::ALL);
    assert_eq!(get([1, 2])?, Some(vec![Value::Int4(1), Value::Int4(2)]));
    assert_eq!(get([i32::MIN, 3])?, None);
    assert_eq!(get([i32::MAX, 3]).map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));

    let search = |index: u16, values: &[i32]| {
        let bound = Bound::Included(values.iter().copied().map(Value::Int4).collect::<Row>());
        let plan = ScanPlan { index, lower: bound.clone(), upper: bound, ..full_scan_plan(2) };
        let lists = outdated.scan_rows(&txn.view(&space), FRAGMENT, &plan).and_then(Iterator::collect);
        lists.map(|lists: Vec<Vec<Row>>| lists.concat()).map_err(|error| error.kind())
    };
    assert_eq!(search(1, &[3]), Ok(vec![vec![Value::Int4(i32::MAX), Value::Int4(3)]]));
    assert_eq!(search(0, &[i32::MAX, 3]), Err(ErrorKind::SerializationFailure));
    assert_eq!(search(1, &[3, i32::MAX]), Err(ErrorKind::SerializationFailure));
    assert_eq!(search(2, &[4]), Err(ErrorKind::SerializationFailure));
    Ok(())
}

#[tokio::test]
async fn batch_of_locks_finds_what_single_locks_do() -> TestResult {
    let (_dir, store, space) = store()?;
    store.use_local_clock(true);
    let columns = vec![column(0, "id", SqlType::Int4, true), column(1, "n", SqlType::Int4, false)];
    let t = codec(table(columns, &[0], vec![]));
    let row = |id: i32, n: i32| -> Row { vec![Value::Int4(id), Value::Int4(n)] };
    let keys: Vec<Vec<Value>> = (0..300).map(|id| vec![Value::Int4(id)]).collect();
    let changes = |id: i32| {
        [
            Change::Update { old: row(id, 0), new: row(id, 1) },
            Change::Delete(row(id + 1, 0)),
            Change::Insert(row(id + 200, 1)),
        ]
    };
    let load = store.begin(TxnOptions::default());
    let rows: Vec<Change> = (0..200).map(|id| Change::Insert(row(id, 0))).collect();
    t.apply(write_context(&load, &space), &rows).await?;
    load.commit().await?;

    for (first, reads_at_time) in [(30, false), (60, true)] {
        let txn = store.begin(TxnOptions::default());
        if reads_at_time {
            txn.read_at(store.now().await?);
        }
        t.apply(write_context(&txn, &space), &changes(first)).await?;
        let other = store.begin(TxnOptions::default());
        t.apply(write_context(&other, &space), &changes(first + 10)).await?;
        other.commit().await?;
        let holder = store.begin(TxnOptions::default());
        t.lock_rows(write_context(&holder, &space), &keys[150..151], LockMode::Exclusive, ColumnMask::ALL).await?;

        let context = WriteContext { wait: LockWait::Never, ..write_context(&txn, &space) };
        let batch = t.lock_batch(context, &keys, LockMode::Exclusive, ColumnMask::ALL).await?;
        assert_eq!(batch, t.lock_rows(context, &keys, LockMode::Exclusive, ColumnMask::ALL).await?);
        assert_eq!(batch.iter().filter(|result| result.changed).count(), 3);
        assert_eq!(batch.iter().filter(|result| !result.locked).count(), 1);
    }
    Ok(())
}
