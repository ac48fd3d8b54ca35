//! Checks of every pushed-down operation, on values that engines by default compare, sort or compute differently from
//! Atoll.

use crate::fixture::{Fixture, TestResult, column, error_kind_of, table, text};
use atoll_model::text::parse;
use atoll_model::{ErrorKind, Result, Row, SiteEngine, SqlType, Value};
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, Output, SiteExpr, SiteQuery, SortKey, Source, SourceJoin};
use atoll_ports::rows::value_at;
use atoll_ports::site::{Branch, Isolation, Replica, RowChange};
use futures::TryStreamExt as _;
use std::sync::Arc;

/// Returns a query for all rows and columns of a replica.
pub fn select_all(replica: &Replica) -> SiteQuery {
    let column = |(position, c): (usize, &atoll_model::Column)| Output {
        expr: SiteExpr::Column { source: 0, position, ty: c.ty.clone() },
        name: c.name.clone(),
        ty: c.ty.clone(),
        nullable: true,
    };
    SiteQuery {
        sources: vec![Source { replica: replica.clone(), extra_fragments: vec![], join: SourceJoin::First }],
        filter: vec![],
        group: None,
        having: vec![],
        outputs: replica.table.columns.iter().enumerate().map(column).collect(),
        order: vec![],
        offset: 0,
        limit: None,
        batch_size: 3,
    }
}

/// Returns a query that evaluates the expressions for every row.
pub fn select_exprs(replica: &Replica, exprs: Vec<SiteExpr>) -> SiteQuery {
    let output = |(n, expr): (usize, SiteExpr)| Output { ty: expr.ty(), name: format!("c{n}"), expr, nullable: true };
    SiteQuery { outputs: exprs.into_iter().enumerate().map(output).collect(), ..select_all(replica) }
}

/// Returns a query that outputs the grouping keys and the expressions for each group.
fn grouped(replica: &Replica, keys: Vec<SiteExpr>, exprs: Vec<SiteExpr>) -> SiteQuery {
    SiteQuery { group: Some(keys.clone()), ..select_exprs(replica, keys.into_iter().chain(exprs).collect()) }
}

/// Runs a query, checks the types of its result columns, and returns the rows.
pub async fn query_rows(branch: &dyn Branch, query: SiteQuery) -> Result<Vec<Row>> {
    let types: Vec<SqlType> = query.outputs.iter().map(|output| output.ty.clone()).collect();
    let size = query.batch_size;
    let batches: Vec<_> = branch.query(query)?.try_collect().await?;
    let mut rows = vec![];
    for batch in batches {
        assert!(batch.num_rows() <= size);
        for (ty, field) in types.iter().zip(batch.schema().fields()) {
            assert_eq!(field.data_type(), &ty.arrow());
        }
        for n in 0..batch.num_rows() {
            let cells = types.iter().zip(batch.columns());
            rows.push(cells.map(|(ty, array)| value_at(array, n, ty)).collect::<Result<_>>()?);
        }
    }
    Ok(rows)
}

pub async fn run_query(fixture: &Fixture, query: SiteQuery) -> Result<Vec<Row>> {
    // Check that the site can translate the query, then run it.
    fixture.first_site().statement(&query)?;
    query_rows(&*fixture.begin(Isolation::ReadCommitted).await?, query).await
}

/// Runs a query and returns its rows in a canonical order.
pub async fn run_query_sorted(fixture: &Fixture, query: SiteQuery) -> Result<Vec<Row>> {
    let mut rows = run_query(fixture, query).await?;
    rows.sort_by_cached_key(|row| format!("{row:?}"));
    Ok(rows)
}

pub fn sorted(mut rows: Vec<Row>) -> Vec<Row> {
    rows.sort_by_cached_key(|row| format!("{row:?}"));
    rows
}

/// Returns true if the fixture's site executes queries. Embedded sites do not.
pub fn executes_queries(fixture: &Fixture) -> bool {
    fixture.first_site().engine() != SiteEngine::Embedded
}

pub fn compare(operator: Comparison, left: SiteExpr, right: SiteExpr) -> SiteExpr {
    SiteExpr::Compare(operator, Box::new(left), Box::new(right))
}

pub fn equal(left: SiteExpr, right: SiteExpr) -> SiteExpr {
    compare(Comparison::Equal, left, right)
}

pub fn text_literal(value: &str) -> SiteExpr {
    SiteExpr::Value(SqlType::Text, text(value))
}

pub fn int(value: i32) -> SiteExpr {
    SiteExpr::Value(SqlType::Int4, Value::Int4(value))
}

fn constant(ty: SqlType, literal: &str) -> Result<SiteExpr> {
    let value = parse(&ty, literal)?;
    Ok(SiteExpr::Value(ty, value))
}

pub fn aggregate(function: Aggregate, argument: Option<SiteExpr>, ty: SqlType) -> SiteExpr {
    SiteExpr::Aggregate { function, argument: argument.map(Box::new), distinct: false, ty }
}

pub fn count() -> SiteExpr {
    aggregate(Aggregate::Count, None, SqlType::Int8)
}

fn count_distinct(argument: SiteExpr) -> SiteExpr {
    SiteExpr::Aggregate {
        function: Aggregate::Count,
        argument: Some(Box::new(argument)),
        distinct: true,
        ty: SqlType::Int8,
    }
}

fn arithmetic(operator: Arithmetic, left: SiteExpr, right: SiteExpr, ty: SqlType) -> SiteExpr {
    SiteExpr::Arithmetic(operator, Box::new(left), Box::new(right), ty)
}

pub fn sort_ascending(expr: SiteExpr) -> SortKey {
    SortKey { expr, descending: false, nulls_first: false }
}

/// Returns a column of the first source.
pub fn column_ref(replica: &Replica, position: usize) -> SiteExpr {
    SiteExpr::Column { source: 0, position, ty: replica.table.columns[position].ty.clone() }
}

/// Strings that collations, padding, escaping and drivers tend to mishandle.
pub const TRICKY_STRINGS: [&str; 12] =
    ["", " ", "a", "a ", "A", "ä", "Ä", "it's \"q\"", "back\\slash", "\\", "a:b ? -- /* # `", "100%_"];

/// Creates `(id int primary key, s text, v varchar(40))` with each tricky string twice and a row of NULLs.
pub async fn create_texts_table(fixture: &Fixture) -> Result<Replica> {
    let columns = vec![
        column(1, "id", SqlType::Int4, true),
        column(2, "s", SqlType::Text, false),
        column(3, "v `\"'", SqlType::Varchar(Some(40)), false),
    ];
    let replica = fixture.create(&Arc::new(table("texts", columns, 1, vec![]))).await?;
    let row = |(n, s): (usize, &&str)| RowChange::Insert(vec![Value::Int4(n as i32), text(s), text(s)]);
    let mut all: Vec<RowChange> = TRICKY_STRINGS.iter().chain(&TRICKY_STRINGS).enumerate().map(row).collect();
    all.push(RowChange::Insert(vec![Value::Int4(100), Value::Null, Value::Null]));
    fixture.write(&replica, all).await?;
    Ok(replica)
}

pub async fn unsupported_queries(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    let counted = select_exprs(&replica, vec![count()]);
    let counted = SiteQuery { group: Some(vec![]), ..counted };
    if executes_queries(fixture) {
        assert_eq!(run_query(fixture, counted).await?, [[Value::Int8(3)]]);
        return Ok(());
    }
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    if fixture.first_site().pushdown().is_some() {
        // A remote node has no query executor in these tests, so it rejects the query on receipt.
        assert_eq!(error_kind_of(query_rows(&*branch, counted).await), Some(ErrorKind::NotSupported));
        return Ok(());
    }
    assert_eq!(error_kind_of(fixture.first_site().statement(&counted)), Some(ErrorKind::NotSupported));
    assert_eq!(error_kind_of(branch.query(counted)), Some(ErrorKind::NotSupported));
    Ok(())
}

pub async fn texts(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    type Holds = fn(&str, &str) -> bool;
    let operators: [(Comparison, Holds); 6] = [
        (Comparison::Equal, |a, b| a == b),
        (Comparison::NotEqual, |a, b| a != b),
        (Comparison::Less, |a, b| a < b),
        (Comparison::LessOrEqual, |a, b| a <= b),
        (Comparison::Greater, |a, b| a > b),
        (Comparison::GreaterOrEqual, |a, b| a >= b),
    ];
    for position in [1, 2] {
        for tricky in TRICKY_STRINGS {
            for (operator, holds) in operators {
                let filter = vec![compare(operator, column_ref(&replica, position), text_literal(tricky))];
                let actual = run_query(fixture, SiteQuery { filter, ..select_exprs(&replica, vec![count()]) }).await?;
                let expected = 2 * TRICKY_STRINGS.iter().filter(|s| holds(s, tricky)).count() as i64;
                assert_eq!(actual, [[Value::Int8(expected)]], "{operator:?} {tricky:?}");
            }
        }
        let list = vec![text_literal("a"), text_literal("\\"), text_literal("x"), text_literal("it's \"q\"")];
        let in_list = SiteExpr::In(Box::new(column_ref(&replica, position)), list);
        let actual =
            run_query(fixture, SiteQuery { filter: vec![in_list.clone()], ..select_exprs(&replica, vec![count()]) })
                .await?;
        assert_eq!(actual, [[Value::Int8(6)]]);
        // NULL satisfies neither IN nor NOT IN.
        let filter = vec![SiteExpr::Not(Box::new(in_list))];
        let actual = run_query(fixture, SiteQuery { filter, ..select_exprs(&replica, vec![count()]) }).await?;
        assert_eq!(actual, [[Value::Int8(2 * TRICKY_STRINGS.len() as i64 - 6)]]);
        // A long IN list.
        let list =
            (0..3000).map(|n| text_literal(&format!("x{n}"))).chain(["a", "\\", "Ä"].map(text_literal)).collect();
        let filter = vec![SiteExpr::In(Box::new(column_ref(&replica, position)), list)];
        let actual = run_query(fixture, SiteQuery { filter, ..select_exprs(&replica, vec![count()]) }).await?;
        assert_eq!(actual, [[Value::Int8(6)]]);
        let extremes =
            [Aggregate::Min, Aggregate::Max].map(|f| aggregate(f, Some(column_ref(&replica, position)), SqlType::Text));
        let actual =
            run_query(fixture, SiteQuery { group: Some(vec![]), ..select_exprs(&replica, extremes.to_vec()) }).await?;
        assert_eq!(actual, [[text(""), text("ä")]]);
    }
    // Computed text is also compared bytewise.
    let case = SiteExpr::Case {
        branches: vec![(SiteExpr::IsNull(Box::new(column_ref(&replica, 1))), text_literal("NULL\\"))],
        otherwise: Some(Box::new(column_ref(&replica, 1))),
        ty: SqlType::Text,
    };
    let fallback = SiteExpr::Coalesce(vec![column_ref(&replica, 1), text_literal("NULL\\")], SqlType::Text);
    let filter = vec![equal(case.clone(), fallback.clone())];
    let actual =
        run_query_sorted(fixture, SiteQuery { filter, ..select_exprs(&replica, vec![case, fallback]) }).await?;
    let all = TRICKY_STRINGS.iter().chain(&TRICKY_STRINGS).chain(&["NULL\\"]).map(|s| vec![text(s), text(s)]);
    assert_eq!(actual, sorted(all.collect()));
    Ok(())
}

pub async fn patterns(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    for (pattern, expected) in [
        ("a", &["a"][..]),
        ("a_", &["a "]),
        ("_", &[" ", "a", "A", "ä", "Ä", "\\"]),
        ("ä", &["ä"]),
        ("%\\\\%", &["back\\slash", "\\"]),
        ("%\\%\\_", &["100%_"]),
        ("%'s%", &["it's \"q\""]),
        ("a:%", &["a:b ? -- /* # `"]),
        ("", &[""]),
    ] {
        let like = SiteExpr::Like(Box::new(column_ref(&replica, 1)), Box::new(text_literal(pattern)));
        let actual = run_query_sorted(
            fixture,
            SiteQuery { filter: vec![like], ..select_exprs(&replica, vec![column_ref(&replica, 2)]) },
        )
        .await?;
        let expected = expected.iter().flat_map(|s| [vec![text(s)], vec![text(s)]]).collect();
        assert_eq!(actual, sorted(expected), "{pattern:?}");
    }
    Ok(())
}

pub async fn groups(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    let expected_groups = |n: i64, null: i64| -> Vec<Row> {
        let texts = TRICKY_STRINGS.iter().map(|s| vec![text(s), Value::Int8(n)]);
        sorted(texts.chain([vec![Value::Null, Value::Int8(null)]]).collect())
    };
    for position in [1, 2] {
        let actual =
            run_query_sorted(fixture, grouped(&replica, vec![column_ref(&replica, position)], vec![count()])).await?;
        assert_eq!(actual, expected_groups(2, 1));
        let actual = run_query(
            fixture,
            SiteQuery {
                group: Some(vec![]),
                ..select_exprs(&replica, vec![count_distinct(column_ref(&replica, position))])
            },
        )
        .await?;
        assert_eq!(actual, [[Value::Int8(TRICKY_STRINGS.len() as i64)]]);
        // HAVING conditions on grouping keys and on aggregates.
        let key = SiteExpr::Coalesce(vec![column_ref(&replica, position), text_literal("none")], SqlType::Text);
        let having = vec![SiteExpr::Or(vec![
            equal(key.clone(), text_literal("a ")),
            equal(count(), SiteExpr::Value(SqlType::Int8, Value::Int8(1))),
        ])];
        let actual =
            run_query_sorted(fixture, SiteQuery { having, ..grouped(&replica, vec![key], vec![count()]) }).await?;
        assert_eq!(actual, [[text("a "), Value::Int8(2)], [text("none"), Value::Int8(1)]]);
    }
    // DISTINCT.
    let distinct =
        grouped(&replica, vec![column_ref(&replica, 2), SiteExpr::IsNull(Box::new(column_ref(&replica, 1)))], vec![]);
    assert_eq!(run_query(fixture, distinct).await?.len(), TRICKY_STRINGS.len() + 1);
    // Count the groups.
    let counted = SiteQuery { outputs: vec![], ..grouped(&replica, vec![column_ref(&replica, 1)], vec![]) };
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let batches: Vec<_> = branch.query(counted)?.try_collect().await?;
    assert_eq!(batches.iter().map(|b| b.num_rows()).sum::<usize>(), TRICKY_STRINGS.len() + 1);
    Ok(())
}

pub async fn orders(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_texts_table(fixture).await?;
    let mut texts: Vec<&str> = TRICKY_STRINGS.to_vec();
    texts.sort_unstable();
    let ascending: Vec<Value> = texts.iter().flat_map(|s| [text(s), text(s)]).collect();
    for descending in [false, true] {
        for nulls_first in [false, true] {
            let mut expected = ascending.clone();
            if descending {
                expected.reverse();
            }
            expected.insert(if nulls_first { 0 } else { expected.len() }, Value::Null);
            let order = vec![SortKey { expr: column_ref(&replica, 2), descending, nulls_first }];
            let ordered = SiteQuery { order, ..select_exprs(&replica, vec![column_ref(&replica, 2)]) };
            let all = |rows: Vec<Row>| rows.into_iter().flatten().collect::<Vec<_>>();
            assert_eq!(all(run_query(fixture, ordered.clone()).await?), expected);
            let first = SiteQuery { limit: Some(5), ..ordered.clone() };
            assert_eq!(all(run_query(fixture, first).await?), expected[..5]);
            let later = SiteQuery { limit: Some(4), offset: 20, ..ordered.clone() };
            assert_eq!(all(run_query(fixture, later).await?), expected[20..24]);
            assert_eq!(all(run_query(fixture, SiteQuery { offset: 22, ..ordered }).await?), expected[22..]);
        }
    }
    // Sort groups by an aggregate.
    let largest = aggregate(Aggregate::Max, Some(column_ref(&replica, 0)), SqlType::Int4);
    let order = vec![SortKey { expr: largest.clone(), descending: true, nulls_first: false }];
    let actual = run_query(
        fixture,
        SiteQuery { order, limit: Some(2), ..grouped(&replica, vec![column_ref(&replica, 2)], vec![largest]) },
    )
    .await?;
    assert_eq!(actual, [[Value::Null, Value::Int4(100)], [text("100%_"), Value::Int4(23)]]);
    Ok(())
}

/// Creates a table with an integer key and one column of each numeric type, including extreme values and a row of
/// NULLs.
async fn create_numbers_table(fixture: &Fixture) -> Result<Replica> {
    let types = [
        SqlType::Int2,
        SqlType::Int4,
        SqlType::Int8,
        SqlType::Numeric(Some((12, 3))),
        SqlType::Numeric(None),
        SqlType::Float4,
        SqlType::Float8,
    ];
    let mut columns = vec![column(1, "id", SqlType::Int4, true)];
    columns.extend(types.iter().enumerate().map(|(n, ty)| column(n as u16 + 2, &format!("x{n}"), ty.clone(), false)));
    let replica = fixture.create(&Arc::new(table("numbers", columns, 1, vec![]))).await?;
    let mut all = vec![];
    for (id, literals) in [
        ["-7", "-7", "-7", "-7.125", "-7.5", "-0.1", "-0.1"],
        ["32767", "2147483647", "9223372036854775807", "999999999.999", "1234567890123456789.0123456789", "0.1", "0.1"],
        ["-32768", "-2147483648", "-9223372036854775808", "-999999999.999", "-0.0000000001", "1e30", "1e300"],
        ["0", "0", "0", "0", "0", "0", "0"],
    ]
    .iter()
    .enumerate()
    {
        let values = types.iter().zip(literals).map(|(ty, text)| parse(ty, text));
        let row: Row = std::iter::once(Ok(Value::Int4(id as i32))).chain(values).collect::<Result<_>>()?;
        all.push(RowChange::Insert(row));
    }
    all.push(RowChange::Insert(std::iter::once(Value::Int4(4)).chain(types.iter().map(|_| Value::Null)).collect()));
    fixture.write(&replica, all).await?;
    Ok(replica)
}

pub async fn numbers(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_numbers_table(fixture).await?;
    let has_id = |n: i64| equal(column_ref(&replica, 0), int(n as i32));
    // An overflow is an error, both in the select list and in a condition.
    let one = |ty: &SqlType| constant(ty.clone(), "1");
    for (position, largest) in [(1, 32766i64), (2, 2_147_483_646), (3, 9_223_372_036_854_775_806)] {
        let ty = replica.table.columns[position].ty.clone();
        let minus_one = arithmetic(Arithmetic::Subtract, column_ref(&replica, position), one(&ty)?, ty.clone());
        let query = SiteQuery { filter: vec![has_id(1)], ..select_exprs(&replica, vec![minus_one.clone()]) };
        assert_eq!(run_query(fixture, query.clone()).await?, [[parse(&ty, &largest.to_string())?]]);
        let plus_one = arithmetic(Arithmetic::Add, column_ref(&replica, position), one(&ty)?, ty.clone());
        for overflowing in [
            SiteQuery { filter: vec![has_id(2)], ..select_exprs(&replica, vec![minus_one.clone()]) },
            SiteQuery { filter: vec![has_id(1)], ..select_exprs(&replica, vec![plus_one.clone()]) },
            SiteQuery { filter: vec![equal(plus_one, one(&ty)?)], ..select_exprs(&replica, vec![count()]) },
            SiteQuery {
                filter: vec![has_id(2)],
                ..select_exprs(
                    &replica,
                    vec![arithmetic(
                        Arithmetic::Multiply,
                        column_ref(&replica, position),
                        column_ref(&replica, position),
                        ty.clone(),
                    )],
                )
            },
        ] {
            assert_eq!(
                error_kind_of(run_query(fixture, overflowing).await),
                Some(ErrorKind::NumericOutOfRange),
                "{ty}"
            );
        }
    }
    // Sums have a wider type than their argument.
    let numeric = |p, s| SqlType::Numeric(Some((p, s)));
    let sum = |position: usize, ty: SqlType| aggregate(Aggregate::Sum, Some(column_ref(&replica, position)), ty);
    let sums = vec![
        sum(1, SqlType::Int8),
        sum(2, SqlType::Int8),
        sum(3, numeric(38, 0)),
        sum(4, numeric(22, 3)),
        sum(5, SqlType::Numeric(None)),
    ];
    let actual = run_query(fixture, SiteQuery { group: Some(vec![]), ..select_exprs(&replica, sums.clone()) }).await?;
    let expected: Result<Row> = sums
        .iter()
        .zip(["-8", "-8", "-8", "-7.125", "1234567890123456781.5123456788"])
        .map(|(sum, text)| parse(&sum.ty(), text))
        .collect();
    assert_eq!(actual, [expected?]);
    // Decimal arithmetic is exact, with no rounding or truncation.
    let n = || column_ref(&replica, 4);
    let product = arithmetic(Arithmetic::Multiply, n(), n(), numeric(25, 6));
    let total = arithmetic(
        Arithmetic::Add,
        product.clone(),
        SiteExpr::Widen(Box::new(column_ref(&replica, 3)), numeric(38, 6)),
        numeric(38, 6),
    );
    let actual = run_query(
        fixture,
        SiteQuery {
            order: vec![sort_ascending(column_ref(&replica, 0))],
            ..select_exprs(&replica, vec![product, total])
        },
    )
    .await?;
    let exact = |text: &str, p| parse(&numeric(p, 6), text);
    assert_eq!(actual[0], [exact("50.765625", 25)?, exact("43.765625", 38)?]);
    assert_eq!(actual[1], [exact("999999999998000000.000001", 25)?, exact("10223372036852775807.000001", 38)?]);
    assert_eq!(actual[4], [Value::Null, Value::Null]);
    // Numeric comparisons, including between different types.
    for (filter, expected) in [
        (compare(Comparison::Less, column_ref(&replica, 5), constant(SqlType::Numeric(None), "0")?), 2),
        (equal(column_ref(&replica, 5), constant(SqlType::Numeric(None), "1234567890123456789.0123456789")?), 1),
        (equal(column_ref(&replica, 3), constant(SqlType::Int8, "-9223372036854775808")?), 1),
        (compare(Comparison::Greater, column_ref(&replica, 3), constant(numeric(38, 1), "9223372036854775806.9")?), 1),
        (compare(Comparison::Greater, column_ref(&replica, 4), column_ref(&replica, 3)), 1),
        (equal(column_ref(&replica, 6), constant(SqlType::Float4, "0.1")?), 1),
        (equal(column_ref(&replica, 7), constant(SqlType::Float8, "0.1")?), 1),
        (equal(SiteExpr::Widen(Box::new(column_ref(&replica, 6)), SqlType::Float8), column_ref(&replica, 7)), 1),
        (compare(Comparison::Greater, column_ref(&replica, 7), constant(SqlType::Float8, "1e299")?), 1),
    ] {
        let actual =
            run_query(fixture, SiteQuery { filter: vec![filter.clone()], ..select_exprs(&replica, vec![count()]) })
                .await?;
        assert_eq!(actual, [[Value::Int8(expected)]], "{filter:?}");
    }
    // Floating point.
    let extremes = vec![
        aggregate(Aggregate::Max, Some(column_ref(&replica, 6)), SqlType::Float4),
        aggregate(Aggregate::Min, Some(column_ref(&replica, 7)), SqlType::Float8),
        aggregate(Aggregate::Sum, Some(column_ref(&replica, 7)), SqlType::Float8),
    ];
    let actual = run_query(fixture, SiteQuery { group: Some(vec![]), ..select_exprs(&replica, extremes) }).await?;
    assert_eq!(actual, [[Value::Float4(1e30), Value::Float8(-0.1), Value::Float8(1e300)]]);
    Ok(())
}

/// Checks values of every comparable type as constants, and in conditions, groups, sorts, min/max and expressions.
pub async fn values_of_every_kind(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    // Each pair is in ascending order.
    let kinds = [
        (SqlType::Bool, ["false", "true"]),
        (SqlType::Int2, ["-1", "1"]),
        (SqlType::Int8, ["-9223372036854775808", "9223372036854775807"]),
        (SqlType::Numeric(Some((10, 2))), ["-1.50", "2.00"]),
        (SqlType::Text, ["Z ", "a'\\"]),
        (SqlType::Bytea, ["\\x", "\\x00275cff"]),
        (SqlType::Date, ["0001-01-01", "9999-12-31"]),
        (SqlType::Time(None), ["00:00:00", "23:59:59.999999"]),
        (SqlType::Timestamp(None), ["1969-12-31 23:59:59.999999", "2040-02-29 12:00:00.5"]),
        (SqlType::TimestampTz(None), ["1969-12-31 23:59:59.999999+00", "2040-02-29 12:00:00.5+02"]),
        (SqlType::Uuid, ["00000000-0000-0000-0000-00000000000a", "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11"]),
    ];
    let mut columns = vec![column(1, "id", SqlType::Int4, true)];
    columns
        .extend(kinds.iter().enumerate().map(|(n, (ty, _))| column(n as u16 + 2, &format!("x{n}"), ty.clone(), false)));
    let replica = fixture.create(&Arc::new(table("kinds", columns, 1, vec![]))).await?;
    let row = |id: i32, value_index: usize| -> Result<RowChange> {
        let values = kinds.iter().map(|(ty, values)| values.get(value_index).map_or(Ok(Value::Null), |v| parse(ty, v)));
        Ok(RowChange::Insert(std::iter::once(Ok(Value::Int4(id))).chain(values).collect::<Result<_>>()?))
    };
    fixture.write(&replica, vec![row(1, 0)?, row(2, 1)?, row(3, 1)?, row(4, 2)?]).await?;
    for (n, (ty, literals)) in kinds.iter().enumerate() {
        let tested_column = || column_ref(&replica, n + 1);
        let [low, high] = [parse(ty, literals[0])?, parse(ty, literals[1])?];
        let [low_literal, high_literal] =
            [SiteExpr::Value(ty.clone(), low.clone()), constant(ty.clone(), literals[1])?];
        let counted = async |filter: SiteExpr| {
            run_query(fixture, SiteQuery { filter: vec![filter], ..select_exprs(&replica, vec![count()]) }).await
        };
        assert_eq!(counted(equal(tested_column(), high_literal.clone())).await?, [[Value::Int8(2)]], "{ty}");
        assert_eq!(
            counted(compare(Comparison::Less, low_literal.clone(), tested_column())).await?,
            [[Value::Int8(2)]],
            "{ty}"
        );
        let in_list = SiteExpr::In(
            Box::new(tested_column()),
            vec![low_literal.clone(), SiteExpr::Value(ty.clone(), Value::Null)],
        );
        assert_eq!(counted(in_list).await?, [[Value::Int8(1)]], "{ty}");
        let actual = run_query_sorted(fixture, grouped(&replica, vec![tested_column()], vec![count()])).await?;
        let expected = [(low.clone(), 1), (high.clone(), 2), (Value::Null, 1)];
        assert_eq!(actual, sorted(expected.map(|(v, n)| vec![v, Value::Int8(n)]).to_vec()), "{ty}");
        // Computed values have the requested type.
        let fallback = SiteExpr::Coalesce(vec![tested_column(), low_literal.clone()], ty.clone());
        let is_low = equal(tested_column(), low_literal.clone());
        let case = SiteExpr::Case { branches: vec![(is_low, high_literal)], otherwise: None, ty: ty.clone() };
        let query = SiteQuery {
            order: vec![sort_ascending(column_ref(&replica, 0))],
            ..select_exprs(&replica, vec![fallback, case])
        };
        let actual = run_query(fixture, query).await?;
        let expected = [
            [low.clone(), high.clone()],
            [high.clone(), Value::Null],
            [high.clone(), Value::Null],
            [low.clone(), Value::Null],
        ];
        assert_eq!(actual, expected, "{ty}");
        let functions = match ty {
            SqlType::Bool => [Aggregate::Every, Aggregate::Any],
            SqlType::Uuid | SqlType::Bytea => continue,
            _ => [Aggregate::Min, Aggregate::Max],
        };
        let extremes = functions.map(|f| aggregate(f, Some(tested_column()), ty.clone())).to_vec();
        let actual = run_query(fixture, SiteQuery { group: Some(vec![]), ..select_exprs(&replica, extremes) }).await?;
        assert_eq!(actual, [[low, high]], "{ty}");
    }
    // Conditions as values, with three-valued logic.
    let flag = column_ref(&replica, 1);
    let negated = SiteExpr::Not(Box::new(flag.clone()));
    let both = SiteExpr::And(vec![flag.clone(), negated.clone()]);
    let either = SiteExpr::Or(vec![flag, negated.clone()]);
    let query = SiteQuery {
        order: vec![sort_ascending(column_ref(&replica, 0))],
        ..select_exprs(&replica, vec![negated, both, either])
    };
    let actual = run_query(fixture, query).await?;
    let [yes, no] = [Value::Bool(true), Value::Bool(false)];
    assert_eq!(actual[0], [yes.clone(), no.clone(), yes.clone()]);
    assert_eq!(actual[1], [no.clone(), no, yes]);
    assert_eq!(actual[3], [Value::Null, Value::Null, Value::Null]);
    Ok(())
}

pub async fn joins(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let one = create_texts_table(fixture).await?;
    let other = create_texts_table(fixture).await?;
    let right =
        |position: usize| SiteExpr::Column { source: 1, position, ty: other.table.columns[position].ty.clone() };
    let joined = |join: SourceJoin| {
        let outputs = vec![count(), aggregate(Aggregate::Count, Some(right(0)), SqlType::Int8)];
        let mut query = SiteQuery { group: Some(vec![]), ..select_exprs(&one, outputs) };
        query.sources.push(Source { replica: other.clone(), extra_fragments: vec![], join });
        query
    };
    let on = vec![equal(column_ref(&one, 1), right(2))];
    let pairs = 4 * TRICKY_STRINGS.len() as i64;
    let actual = run_query(fixture, joined(SourceJoin::Inner(on.clone()))).await?;
    assert_eq!(actual, [[Value::Int8(pairs), Value::Int8(pairs)]]);
    let actual = run_query(fixture, joined(SourceJoin::Left(on.clone()))).await?;
    assert_eq!(actual, [[Value::Int8(pairs + 1), Value::Int8(pairs)]]);
    let restricted_on = on.into_iter().chain([equal(right(1), text_literal("A"))]).collect();
    let actual = run_query(fixture, joined(SourceJoin::Left(restricted_on))).await?;
    assert_eq!(actual, [[Value::Int8(23 + 4), Value::Int8(4)]]);
    // NULLs from an outer join sort last, even if the column is declared NOT NULL.
    let mut query = select_exprs(&one, vec![column_ref(&one, 0), right(0)]);
    let on = vec![equal(column_ref(&one, 0), right(0)), compare(Comparison::Less, right(0), int(2))];
    query.sources.push(Source { replica: other.clone(), extra_fragments: vec![], join: SourceJoin::Left(on) });
    let query = SiteQuery {
        order: vec![sort_ascending(right(0)), sort_ascending(column_ref(&one, 0))],
        limit: Some(3),
        ..query
    };
    let actual = run_query(fixture, query).await?;
    let row = |a: i32, b: Value| vec![Value::Int4(a), b];
    assert_eq!(actual, [row(0, Value::Int4(0)), row(1, Value::Int4(1)), row(2, Value::Null)]);
    // A cross join.
    let actual = run_query(fixture, joined(SourceJoin::Inner(vec![]))).await?;
    assert_eq!(actual, [[Value::Int8(625), Value::Int8(625)]]);
    Ok(())
}

/// Checks aggregates over no rows.
pub async fn no_rows(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = fixture.accounts(3).await?;
    let empty_filter = vec![compare(Comparison::Less, column_ref(&replica, 0), int(0))];
    let aggregates = vec![
        count(),
        aggregate(Aggregate::Sum, Some(column_ref(&replica, 2)), SqlType::Numeric(Some((38, 0)))),
        aggregate(Aggregate::Max, Some(column_ref(&replica, 1)), SqlType::Text),
        count_distinct(column_ref(&replica, 1)),
    ];
    let all =
        SiteQuery { filter: empty_filter.clone(), group: Some(vec![]), ..select_exprs(&replica, aggregates.clone()) };
    assert_eq!(run_query(fixture, all.clone()).await?, [[Value::Int8(0), Value::Null, Value::Null, Value::Int8(0)]]);
    let having = vec![compare(Comparison::Greater, count(), SiteExpr::Value(SqlType::Int8, Value::Int8(0)))];
    assert!(run_query(fixture, SiteQuery { having, ..all.clone() }).await?.is_empty());
    let by_key =
        SiteQuery { filter: empty_filter.clone(), ..grouped(&replica, vec![column_ref(&replica, 1)], aggregates) };
    assert!(run_query(fixture, by_key).await?.is_empty());
    // An empty grouping yields one row even without an aggregate.
    let constant = SiteQuery { filter: empty_filter, group: Some(vec![]), ..select_exprs(&replica, vec![int(5)]) };
    assert_eq!(run_query(fixture, constant.clone()).await?, [[Value::Int4(5)]]);
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let batches: Vec<_> = branch.query(SiteQuery { outputs: vec![], ..constant })?.try_collect().await?;
    assert_eq!(batches.iter().map(|b| b.num_rows()).sum::<usize>(), 1);
    Ok(())
}

/// Checks strings that differ only after a long prefix, because a server may compare only a prefix.
pub async fn long_texts(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "s", SqlType::Text, false)];
    let replica = fixture.create(&Arc::new(table("long", columns, 1, vec![]))).await?;
    let long = |end: &str| format!("{}{end}", "x".repeat(10_000));
    let row = |(n, end): (usize, &&str)| RowChange::Insert(vec![Value::Int4(n as i32), text(&long(end))]);
    fixture.write(&replica, ["b", "a", "b", "a "].iter().enumerate().map(row).collect()).await?;
    let actual = run_query_sorted(fixture, grouped(&replica, vec![column_ref(&replica, 1)], vec![count()])).await?;
    let group = |end: &str, n: i64| vec![text(&long(end)), Value::Int8(n)];
    assert_eq!(actual, sorted(vec![group("a", 1), group("a ", 1), group("b", 2)]));
    let outputs = vec![
        count_distinct(column_ref(&replica, 1)),
        aggregate(Aggregate::Max, Some(column_ref(&replica, 1)), SqlType::Text),
    ];
    let actual = run_query(fixture, SiteQuery { group: Some(vec![]), ..select_exprs(&replica, outputs) }).await?;
    assert_eq!(actual, [[Value::Int8(3), text(&long("b"))]]);
    // The site must either sort correctly or reject the query.
    let ordered = SiteQuery {
        order: vec![sort_ascending(column_ref(&replica, 1)), sort_ascending(column_ref(&replica, 0))],
        limit: Some(3),
        ..select_exprs(&replica, vec![column_ref(&replica, 0)])
    };
    match run_query(fixture, ordered).await {
        Ok(rows) => assert_eq!(rows, [1, 3, 0].map(|id| vec![Value::Int4(id)])),
        Err(error) => assert_eq!(error.kind(), ErrorKind::NotSupported),
    }
    Ok(())
}
