//! Tests of queries at MySQL sites: the exact SQL text, and tables with their own collations.

use crate::faults::adopted_replica;
use crate::fixture::{Fixture, TestResult, begin, column, error_kind_of, insert, key, mysql, table, text};
use crate::maria::Maria;
use crate::queries::{
    aggregate, column_ref, compare, count, equal, query_rows, select_all, select_exprs, text_literal,
};
use crate::reads::create_large_table;
use atoll_model::{ErrorKind, FragmentId, Row, SiteId, SqlType, Table, Value};
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, SiteExpr, SiteQuery, SortKey, Source, SourceJoin};
use atoll_ports::site::{Isolation, Replica, Site};
use futures::StreamExt as _;
use std::sync::Arc;
use std::time::Duration;

/// Returns a replica of `(id int primary key, s text, v varchar(20), n numeric(10,2), big numeric, b bool, c char(3))`
/// as fragment 7.
fn things_replica(adopted_as: Option<&str>) -> Replica {
    let columns = vec![
        column(1, "id", SqlType::Int4, true),
        column(2, "s", SqlType::Text, false),
        column(3, "v", SqlType::Varchar(Some(20)), false),
        column(4, "n", SqlType::Numeric(Some((10, 2))), false),
        column(5, "big", SqlType::Numeric(None), false),
        column(6, "b", SqlType::Bool, false),
        column(7, "c", SqlType::Char(3), false),
    ];
    let mut table: Table = table("things", columns, 1, vec![]);
    table.fragments[0].id = FragmentId(7);
    if let Some(name) = adopted_as {
        table.fragments[0].adopted.insert(SiteId(1), name.into());
    }
    Replica::new(SiteId(1), FragmentId(7), Arc::new(table))
}

fn site() -> atoll_model::Result<Arc<dyn Site>> {
    // No connection is ever opened.
    mysql(1, "mysql://app:secret@127.0.0.1:1/app", &[])
}

#[test]
fn generates_expected_sql() -> TestResult {
    let site = site()?;
    let managed = things_replica(None);
    let external = things_replica(Some("shop.Things"));
    let filtered = |replica: &Replica, filter: SiteExpr| SiteQuery {
        filter: vec![filter],
        ..select_exprs(replica, vec![column_ref(replica, 0)])
    };
    let sort = |expr: SiteExpr, descending: bool, nulls_first: bool| SortKey { expr, descending, nulls_first };
    let multiplied = |replica: &Replica, position: usize| {
        let ty = SqlType::Numeric(Some((38, 4)));
        SiteExpr::Arithmetic(
            Arithmetic::Multiply,
            Box::new(column_ref(replica, position)),
            Box::new(column_ref(replica, position)),
            ty,
        )
    };
    let like = |replica: &Replica, pattern: &str| {
        SiteExpr::Like(Box::new(column_ref(replica, 1)), Box::new(text_literal(pattern)))
    };
    let mut joined = select_exprs(
        &managed,
        vec![column_ref(&managed, 0), SiteExpr::Column { source: 1, position: 2, ty: SqlType::Text }],
    );
    joined.sources.push(Source {
        replica: external.clone(),
        extra_fragments: vec![],
        join: SourceJoin::Left(vec![equal(
            column_ref(&managed, 2),
            SiteExpr::Column { source: 1, position: 2, ty: SqlType::Text },
        )]),
    });
    let having = |replica: &Replica| SiteQuery {
        group: Some(vec![column_ref(replica, 1)]),
        having: vec![compare(Comparison::Greater, column_ref(replica, 1), text_literal("x"))],
        ..select_exprs(replica, vec![column_ref(replica, 1), count()])
    };
    let sum = SiteExpr::Arithmetic(
        Arithmetic::Add,
        Box::new(column_ref(&managed, 0)),
        Box::new(SiteExpr::Value(SqlType::Int4, Value::Int4(-1))),
        SqlType::Int4,
    );
    for (query, expected) in [
        (
            filtered(&managed, equal(column_ref(&managed, 1), text_literal("it's"))),
            "SELECT s0.`c1` FROM `app`.`f7` s0 WHERE (s0.`c2` = 'it''s')",
        ),
        (
            filtered(&managed, equal(column_ref(&managed, 1), text_literal("a\\"))),
            "SELECT s0.`c1` FROM `app`.`f7` s0 WHERE (s0.`c2` = X'615c')",
        ),
        (
            filtered(&external, equal(column_ref(&external, 1), text_literal("a"))),
            "SELECT s0.`id` FROM `shop`.`Things` s0 WHERE (CAST(s0.`s` AS BINARY) = 'a')",
        ),
        (
            filtered(&managed, like(&managed, "a%")),
            "SELECT s0.`c1` FROM `app`.`f7` s0 \
             WHERE ((s0.`c2` >= 'a') AND (s0.`c2` < 'b') AND concat(s0.`c2`) LIKE 'a%' ESCAPE X'5C')",
        ),
        (
            filtered(&external, like(&external, "a\\_")),
            "SELECT s0.`id` FROM `shop`.`Things` s0 WHERE (CONVERT(CAST(s0.`s` AS BINARY) USING utf8mb4) COLLATE utf8mb4_bin \
             LIKE CONVERT(X'615c5f' USING utf8mb4) COLLATE utf8mb4_bin ESCAPE X'5C')",
        ),
        (
            filtered(&external, column_ref(&external, 5)),
            "SELECT s0.`id` FROM `shop`.`Things` s0 WHERE (CASE WHEN s0.`b` IN (0, 1) OR s0.`b` IS NULL THEN s0.`b` \
             ELSE 9223372036854775807 + s0.`b` * s0.`b` END)",
        ),
        (
            SiteQuery {
                order: vec![sort(column_ref(&managed, 2), false, false), sort(column_ref(&managed, 0), true, true)],
                limit: Some(5),
                offset: 2,
                ..select_exprs(&managed, vec![column_ref(&managed, 0)])
            },
            "SELECT s0.`c1` FROM `app`.`f7` s0 ORDER BY s0.`c3` IS NULL, s0.`c3`, s0.`c1` DESC LIMIT 5 OFFSET 2",
        ),
        (
            SiteQuery {
                order: vec![
                    sort(column_ref(&managed, 2), true, true),
                    sort(column_ref(&managed, 3), true, false),
                    sort(column_ref(&managed, 5), false, true),
                ],
                offset: 2,
                ..select_exprs(&managed, vec![column_ref(&managed, 0)])
            },
            "SELECT s0.`c1` FROM `app`.`f7` s0 ORDER BY s0.`c3` IS NULL DESC, s0.`c3` DESC, s0.`c4` DESC, s0.`c6` \
             LIMIT 18446744073709551615 OFFSET 2",
        ),
        (
            joined,
            "SELECT s0.`c1`, s1.`v` FROM `app`.`f7` s0 LEFT JOIN `shop`.`Things` s1 ON ((s0.`c3` = CAST(s1.`v` AS BINARY)))",
        ),
        (
            having(&managed),
            "SELECT s0.`c2`, count(*), s0.`c2` AS atoll_k0 FROM `app`.`f7` s0 GROUP BY sha2(s0.`c2`, 256) HAVING (atoll_k0 > 'x')",
        ),
        (
            SiteQuery {
                group: Some(vec![column_ref(&external, 2)]),
                ..select_exprs(&external, vec![column_ref(&external, 2), count()])
            },
            "SELECT s0.`v`, count(*) FROM `shop`.`Things` s0 GROUP BY CAST(s0.`v` AS BINARY)",
        ),
        (
            SiteQuery { group: Some(vec![]), outputs: vec![], ..select_all(&managed) },
            "SELECT count(*) FROM (SELECT 1, count(*) FROM `app`.`f7` s0) t",
        ),
        (
            select_exprs(&managed, vec![sum]),
            "SELECT ((s0.`c1` + -1) + 9223372034707292160 - 9223372034707292160 - 9223372034707292160 + 9223372034707292160) \
             FROM `app`.`f7` s0",
        ),
        (select_exprs(&managed, vec![multiplied(&managed, 3)]), "SELECT (s0.`c4` * s0.`c4`) FROM `app`.`f7` s0"),
    ] {
        assert_eq!(site.statement(&query)?, expected);
    }
    // Queries that are not pushed down, and the reasons.
    for (query, reason) in [
        (select_all(&managed), "a full scan as a single query is not supported at a MySQL site"),
        (
            SiteQuery { order: vec![sort(column_ref(&managed, 1), false, false)], ..select_all(&managed) },
            "sorting by text values of unbounded length is not supported at a MySQL site",
        ),
        (
            select_exprs(&managed, vec![multiplied(&managed, 4), column_ref(&managed, 0)]),
            "multiplication at this precision is not supported at a MySQL site",
        ),
        (
            filtered(&managed, like(&managed, "a\\")),
            "a pattern that ends with a backslash is not supported at a MySQL site",
        ),
        (
            filtered(&managed, equal(column_ref(&managed, 6), text_literal("a"))),
            "an expression on type character(3) is not supported at a MySQL site",
        ),
    ] {
        let error = site.statement(&query).err().ok_or("taken")?;
        assert_eq!(error.kind(), ErrorKind::NotSupported);
        assert!(error.message().contains(reason), "{}", error.message());
    }
    Ok(())
}

/// Strings that are equal in the site's collation are still distinct in Atoll.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compares_bytewise_despite_table_collation() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let sql = "CREATE TABLE folded (id int PRIMARY KEY, x varchar(20) CHARACTER SET utf8mb3 COLLATE utf8mb3_general_ci); \
               INSERT INTO folded VALUES (1, 'ä'), (2, 'Ä'), (3, 'a'), (4, 'a '), (5, 'A'), (6, NULL)";
    server.run("app", sql).await?;
    let replica = adopted_replica(site.id(), "folded", SqlType::Varchar(Some(20)));
    let run = async |query: SiteQuery| {
        site.statement(&query)?;
        query_rows(&*begin(&site, Isolation::ReadCommitted).await?, query).await
    };
    let ids = |ids: &[i32]| ids.iter().map(|id| vec![Value::Int4(*id)]).collect::<Vec<Row>>();
    let x = || column_ref(&replica, 1);
    let order = || vec![SortKey { expr: column_ref(&replica, 0), descending: false, nulls_first: false }];
    for (filter, expected) in [
        (equal(x(), text_literal("a")), &[3][..]),
        (equal(x(), text_literal("ä")), &[1]),
        (compare(Comparison::Greater, x(), text_literal("a")), &[1, 2, 4]),
        (SiteExpr::In(Box::new(x()), vec![text_literal("A"), text_literal("Ä")]), &[2, 5]),
        (SiteExpr::Like(Box::new(x()), Box::new(text_literal("_"))), &[1, 2, 3, 5]),
        (SiteExpr::Like(Box::new(x()), Box::new(text_literal("A%"))), &[5]),
        (equal(SiteExpr::Coalesce(vec![x(), text_literal("A")], SqlType::Text), text_literal("A")), &[5, 6]),
    ] {
        let query = SiteQuery {
            filter: vec![filter.clone()],
            order: order(),
            ..select_exprs(&replica, vec![column_ref(&replica, 0)])
        };
        assert_eq!(run(query).await?, ids(expected), "{filter:?}");
    }
    let by_text = vec![SortKey { expr: x(), descending: true, nulls_first: false }];
    let query = SiteQuery { order: by_text, limit: Some(4), ..select_exprs(&replica, vec![column_ref(&replica, 0)]) };
    assert_eq!(run(query).await?, ids(&[1, 2, 4, 3]));
    let grouped = SiteQuery { group: Some(vec![x()]), ..select_exprs(&replica, vec![x(), count()]) };
    assert_eq!(run(grouped.clone()).await?.len(), 6);
    let having = vec![compare(Comparison::Less, x(), text_literal("a"))];
    assert_eq!(run(SiteQuery { having, ..grouped }).await?, [[text("A"), Value::Int8(1)]]);
    let extremes = [Aggregate::Min, Aggregate::Max].map(|f| aggregate(f, Some(x()), SqlType::Text)).to_vec();
    let query = SiteQuery { group: Some(vec![]), ..select_exprs(&replica, extremes) };
    assert_eq!(run(query).await?, [[text("A"), text("ä")]]);
    Ok(())
}

/// Atoll's session settings override the server's configuration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignores_server_configuration() -> TestResult {
    let server = Maria::start().await?;
    let engine_mode = if server.server.is_mysql() { "NO_UNSIGNED_SUBTRACTION" } else { "ORACLE" };
    let sql = format!(
        "CREATE TABLE some (id int AUTO_INCREMENT PRIMARY KEY, x varchar(20)); \
               INSERT INTO some VALUES (1, 'b'), (2, 'a\\\\'), (3, 'B'), (4, NULL); \
               SET GLOBAL sql_select_limit = 1, GLOBAL sql_auto_is_null = 1, GLOBAL max_sort_length = 64, GLOBAL sql_big_selects = 0, \
               GLOBAL max_join_size = 1, GLOBAL time_zone = '+05:00', GLOBAL sql_mode = 'ANSI_QUOTES,PIPES_AS_CONCAT,{engine_mode}'"
    );
    server.run("app", &sql).await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let replica = adopted_replica(site.id(), "some", SqlType::Varchar(Some(20)));
    let run = async |query: SiteQuery| query_rows(&*begin(&site, Isolation::ReadCommitted).await?, query).await;
    let order = vec![SortKey { expr: column_ref(&replica, 1), descending: false, nulls_first: false }];
    let query = SiteQuery { order, ..select_exprs(&replica, vec![column_ref(&replica, 1)]) };
    assert_eq!(run(query).await?, [[text("B")], [text("a\\")], [text("b")], [Value::Null]]);
    let is_null = |position: usize| SiteQuery {
        filter: vec![SiteExpr::IsNull(Box::new(column_ref(&replica, position)))],
        ..select_exprs(&replica, vec![column_ref(&replica, 0)])
    };
    assert_eq!(run(is_null(1)).await?, [[Value::Int4(4)]]);
    assert!(run(is_null(0)).await?.is_empty());
    Ok(())
}

/// A query that is abandoned before its first row is cancelled on the server, and the transaction can continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_query_abandoned_before_first_row() -> TestResult {
    let fixture = Fixture::mysql().await?;
    let replica = create_large_table(&fixture).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let branch = fixture.begin(isolation).await?;
        // The join produces billions of rows.
        let cross_join = Source { replica: replica.clone(), extra_fragments: vec![], join: SourceJoin::Inner(vec![]) };
        let mut counted = SiteQuery { group: Some(vec![]), ..select_exprs(&replica, vec![count()]) };
        counted.filter.push(compare(Comparison::NotEqual, column_ref(&replica, 1), text_literal("")));
        counted.sources.extend([cross_join.clone(), cross_join]);
        let mut abandoned = branch.query(counted)?;
        let first_batch = tokio::time::timeout(Duration::from_millis(500), abandoned.next()).await;
        assert!(first_batch.is_err(), "the query should still be running");
        drop(abandoned);
        let next = tokio::time::timeout(Duration::from_secs(30), branch.get(&replica, &key(7))).await??;
        assert!(next.is_some());
        branch.apply(&replica, vec![insert(-1, &format!("{isolation:?}"), 0)]).await?;
        branch.rollback();
    }
    Ok(())
}

/// A value other than 0 or 1 in a boolean column is an error, both in a scan and in an expression.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_booleans() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    server
        .run(
            "app",
            "CREATE TABLE flags (id int PRIMARY KEY, x tinyint(1)); INSERT INTO flags VALUES (1, 0), (2, 1), (3, NULL)",
        )
        .await?;
    let replica = adopted_replica(site.id(), "flags", SqlType::Bool);
    let query =
        SiteQuery { filter: vec![column_ref(&replica, 1)], ..select_exprs(&replica, vec![column_ref(&replica, 0)]) };
    let run = async || query_rows(&*begin(&site, Isolation::ReadCommitted).await?, query.clone()).await;
    assert_eq!(run().await?, [[Value::Int4(2)]]);
    for number in [2, -1] {
        server.run("app", &format!("REPLACE INTO flags VALUES (4, {number})")).await?;
        assert_eq!(error_kind_of(run().await), Some(ErrorKind::NumericOutOfRange));
    }
    Ok(())
}
