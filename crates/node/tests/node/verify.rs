//! Tests that VERIFY reports every change made directly at a site, and nothing else.

use crate::fixture::{self, derived, fully_replicated, insert, int, table, text};
use crate::rig::database::Database;
use crate::rig::*;
use atoll_model::{CatalogCommand, Error, ErrorKind, NewTable, RelationName, SqlType, TableChange, Value};
use atoll_ports::cluster::Cluster;
use atoll_ports::verify::{Finding, FindingKind, Summary, VerifyEvent};
use futures::TryStreamExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

over_engines!(
    each_engine: [
        reports_changed_rows,
        finds_few_differences_in_large_table,
        finds_many_differences_in_large_table,
        reports_misplaced_rows,
        reports_misplaced_derived_rows,
        reports_dropped_index,
        reports_changed_columns,
        reports_dropped_table,
        reports_orphaned_prepared_transactions,
    ],
    mixed_pair: [
        concurrent_writes_cause_no_findings,
        reports_unavailable_site,
    ],
);

/// Runs VERIFY and returns its findings and per-table summaries.
fn verify(rig: &Rig, tables: Option<&[&str]>) -> TestResult<(Vec<Finding>, Vec<Summary>)> {
    let tables = tables.map(|tables| tables.iter().map(|t| RelationName::public(t)).collect());
    let events: Vec<VerifyEvent> = rig.incarnation().block_on(rig.node().maintenance().verify(tables).try_collect())?;
    let mut findings = vec![];
    let mut summaries = vec![];
    for event in events {
        match event {
            VerifyEvent::Finding(finding) => findings.push(finding),
            VerifyEvent::Table(summary) => summaries.push(summary),
        }
    }
    Ok((findings, summaries))
}

/// Formats findings as `site kind object rows`.
fn format_findings(findings: &[Finding]) -> Vec<String> {
    let mut lines: Vec<String> = findings
        .iter()
        .map(|f| {
            let rows = f.rows.map_or("-".into(), |rows| rows.to_string());
            format!("{} {} {} {rows}", f.site, f.kind.name(), f.object.as_deref().unwrap_or("-"))
        })
        .collect();
    lines.sort();
    lines
}

/// Defines a table with a replica on every site.
fn replicated_table(columns: &str) -> NewTable {
    let mut table = fully_replicated(table("c", columns));
    table.sites = vec!["home".into(), "pa".into(), "pb".into()];
    table
}

fn row(id: i32) -> Vec<Value> {
    vec![int(id), int(id * 10), text(&format!("t{id}"))]
}

/// Creates table `c` with the rows 1 to `rows`.
fn create_filled_table(rig: &Rig, rows: i32) -> TestResult {
    rig.ddl(CatalogCommand::CreateTable(Box::new(replicated_table("id int key, n int, t text"))))?;
    insert_rows(rig, "c", (1..=rows).map(row).collect())
}

fn insert_rows(rig: &Rig, table: &str, rows: Vec<Vec<Value>>) -> TestResult {
    let node = rig.node();
    rig.incarnation().block_on(async {
        let txn = node.begin(long_lock_timeout());
        insert(&*txn, table, rows).await?;
        txn.commit().await?;
        Ok(())
    })
}

fn is_maria(rig: &Rig, database_index: usize) -> bool {
    Database::is_maria(&rig.databases[database_index].url())
}

/// Runs SQL directly on an external database, bypassing Atoll. `@f` stands for the fragment's table and `@name` for a
/// column.
fn run_directly(rig: &Rig, database_index: usize, table: &str, fragment: usize, sql: &str) -> TestResult {
    let catalog = rig.node().catalog();
    let table = catalog.table(RelationName::public(table)).ok_or("no such table")?;
    let maria = is_maria(rig, database_index);
    let id = table.fragments[fragment].id;
    let mut sql = sql.replace("@f", &if maria { format!("f{id}") } else { format!("atoll.f{id}") });
    for column in &table.columns {
        let name = if maria { format!("c{}", column.id) } else { column.name.clone() };
        sql = sql.replace(&format!("@{}", column.name), &name);
    }
    rig.control_runtime.block_on(rig.databases[database_index].run(&sql))
}

fn concurrent_writes_cause_no_findings(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 200)?;
    rig.create_accounts()?;
    let stop = Arc::<AtomicBool>::default();
    let commits = Arc::<AtomicU32>::default();
    let mut writers = vec![];
    for first in [1, 101] {
        let node = rig.node().clone();
        let stop = stop.clone();
        let commits = commits.clone();
        writers.push(rig.incarnation().spawn(async move {
            let mut rows: Vec<Vec<Value>> = (first..first + 100).map(row).collect();
            let mut n = 0;
            while !stop.load(Ordering::Relaxed) {
                n += 1;
                let row_index = n % rows.len();
                let mut new = rows[row_index].clone();
                new[1] = int(n as i32);
                let txn = node.begin(long_lock_timeout());
                let pending_write = async {
                    fixture::update(&*txn, "c", rows[row_index].clone(), new.clone()).await?;
                    insert(&*txn, "c", vec![row(1000 * first + n as i32)]).await?;
                    transfer(&*txn, &[(1, 1), (2, -1)]).await?;
                    txn.commit().await
                };
                if pending_write.await.is_ok() {
                    rows[row_index] = new;
                    commits.fetch_add(1, Ordering::Relaxed);
                }
            }
        }));
    }
    let mut compared = 0;
    while commits.load(Ordering::Relaxed) < 20 || compared < 5 * 600 {
        let (findings, summaries) = verify(&rig, None)?;
        assert_eq!(findings, vec![]);
        let summary_of = |name: &str| summaries.iter().find(|s| s.table == name).cloned().unwrap_or_default();
        assert_eq!(
            (summary_of("accounts").fragments, summary_of("accounts").replicas, summary_of("accounts").compared),
            (3, 3, 0)
        );
        assert_eq!((summary_of("c").fragments, summary_of("c").replicas, summary_of("c").findings), (1, 3, 0));
        compared += summary_of("c").compared;
    }
    stop.store(true, Ordering::Relaxed);
    rig.incarnation().block_on(async {
        for writer in writers {
            writer.await?;
        }
        TestResult::Ok(())
    })
}

fn reports_changed_rows(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 50)?;
    run_directly(&rig, 0, "c", 0, "UPDATE @f SET @t = CONCAT(@t, ' ') WHERE @id = 7")?;
    run_directly(&rig, 0, "c", 0, "UPDATE @f SET @n = NULL WHERE @id IN (8, 9)")?;
    run_directly(&rig, 0, "c", 0, "DELETE FROM @f WHERE @id = 20")?;
    run_directly(&rig, 1, "c", 0, "INSERT INTO @f (@id, @n, @t) VALUES (-1, 0, NULL)")?;
    let (findings, summaries) = verify(&rig, Some(&["c"]))?;
    assert_eq!(
        format_findings(&findings),
        ["pa different (id)=(7) (id)=(8) (id)=(9) 3", "pa missing (id)=(20) 1", "pb extra (id)=(-1) 1"]
    );
    let different = findings.iter().find(|f| f.kind == FindingKind::Different).ok_or("no finding of kind Different")?;
    assert_eq!(different.detail, "n, t different in the replica on site \"home\", which matches 1 of 3 replicas");
    assert_eq!((different.table.as_deref(), different.fragment.is_some()), (Some("c"), true));
    assert_eq!((summaries[0].replicas, summaries[0].compared, summaries[0].findings), (3, 50 + 49 + 51, 3));

    // VERIFY reports the replica that differs from the other two, whichever site it is on.
    for sql in [
        "UPDATE @f SET @t = 't7' WHERE @id = 7",
        "UPDATE @f SET @n = @id * 10 WHERE @id IN (8, 9)",
        "INSERT INTO @f (@id, @n, @t) VALUES (20, 200, 't20')",
    ] {
        run_directly(&rig, 0, "c", 0, sql)?;
    }
    assert_eq!(format_findings(&verify(&rig, None)?.0), ["pb extra (id)=(-1) 1"]);
    run_directly(&rig, 1, "c", 0, "DELETE FROM @f WHERE @id = -1")?;
    assert_eq!(verify(&rig, None)?.0, vec![]);
    let unknown =
        rig.incarnation().block_on(rig.node().maintenance().verify(Some(vec!["x".into()])).try_collect::<Vec<_>>());
    assert_eq!(unknown.err().map(|e| e.kind()), Some(ErrorKind::UndefinedTable));
    Ok(())
}

fn finds_few_differences_in_large_table(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 20_000)?;
    run_directly(&rig, 0, "c", 0, "UPDATE @f SET @n = -@n WHERE @id = 1")?;
    run_directly(&rig, 0, "c", 0, "DELETE FROM @f WHERE @id IN (10000, 20000)")?;
    run_directly(&rig, 1, "c", 0, "UPDATE @f SET @id = 20001 WHERE @id = 12345")?;
    let (findings, _) = verify(&rig, None)?;
    assert_eq!(
        format_findings(&findings),
        [
            "pa different (id)=(1) 1",
            "pa missing (id)=(10000) (id)=(20000) 2",
            "pb extra (id)=(20001) 1",
            "pb missing (id)=(12345) 1",
        ]
    );
    Ok(())
}

fn finds_many_differences_in_large_table(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 10_000)?;
    run_directly(&rig, 0, "c", 0, "DELETE FROM @f WHERE @id > 3000")?;
    run_directly(&rig, 1, "c", 0, "UPDATE @f SET @n = 0 WHERE @id <= 9000")?;
    let (findings, _) = verify(&rig, None)?;
    let keys = |from: i32| (from..from + 5).map(|n| format!("(id)=({n})")).collect::<Vec<_>>().join(" ");
    assert_eq!(
        format_findings(&findings),
        [format!("pa missing {} … 7000", keys(3001)), format!("pb different {} … 9000", keys(1))]
    );
    Ok(())
}

fn reports_misplaced_rows(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    // Fragments of `accounts`: home, pa, pb.
    run_directly(&rig, 0, "accounts", 1, "INSERT INTO @f (@id, @region, @n) VALUES (11, 'pb', 1)")?;
    run_directly(&rig, 1, "accounts", 2, "UPDATE @f SET @region = 'nowhere'")?;
    let (findings, summaries) = verify(&rig, Some(&["accounts"]))?;
    assert_eq!(format_findings(&findings), ["pa misplaced (id)=(11) 1", "pb misplaced (id)=(2) 1"]);
    let details: Vec<&str> = findings.iter().map(|f| f.detail.as_str()).collect();
    assert!(details.contains(&"does not belong to the fragment: (region)=(nowhere)"), "{details:?}");
    assert_eq!((summaries[0].fragments, summaries[0].replicas, summaries[0].compared), (3, 3, 0));
    Ok(())
}

fn reports_misplaced_derived_rows(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(derived(table("d", "k int key, id int"), "accounts", "id"))))?;
    insert_rows(&rig, "d", (0..30).map(|k| vec![int(k), int(k % 3)]).collect())?;
    assert_eq!(verify(&rig, Some(&["d"]))?.0, vec![]);
    run_directly(&rig, 0, "d", 1, "INSERT INTO @f (@k, @id) VALUES (100, 2)")?;
    run_directly(&rig, 1, "d", 2, "INSERT INTO @f (@k, @id) VALUES (101, 7), (102, NULL)")?;
    assert_eq!(
        format_findings(&verify(&rig, Some(&["d"]))?.0),
        ["pa misplaced (k)=(100) 1", "pb misplaced (k)=(101) … 2"]
    );
    Ok(())
}

/// Drops the n-th secondary index.
fn drop_index(rig: &Rig, database_index: usize, n: u32) -> TestResult {
    if !is_maria(rig, database_index) {
        let id = rig.node().catalog().table("c").ok_or("no table")?.fragments[0].id;
        return run_directly(rig, database_index, "c", 0, &format!("DROP INDEX atoll.f{id}_i{n}"));
    }
    let name = format!(
        "SELECT INDEX_NAME FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = DATABASE() \
         AND TABLE_NAME = '@f' AND INDEX_NAME LIKE 'i{n}|_%' ESCAPE '|' LIMIT 1"
    );
    let set_statement = format!("SET @made = CONCAT('DROP INDEX `', ({name}), '` ON @f')");
    run_directly(rig, database_index, "c", 0, &format!("{set_statement}; PREPARE p FROM @made; EXECUTE p"))
}

fn reports_dropped_index(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(replicated_table("id int key, n int unique, t text"))))?;
    let index = fixture::index(&["t", "n"], false);
    rig.ddl(CatalogCommand::CreateIndex { table: "c".into(), index })?;
    insert_rows(&rig, "c", (1..=5).map(row).collect())?;
    assert_eq!(verify(&rig, None)?.0, vec![]);
    drop_index(&rig, 0, 1)?;
    let (findings, summaries) = verify(&rig, None)?;
    assert_eq!(format_findings(&findings), ["pa drift (n) -"]);
    assert_eq!(findings[0].detail, "It has no unique index on (n).");
    // The rows are still compared.
    assert_eq!((summaries[0].replicas, summaries[0].compared), (3, 15));
    run_directly(&rig, 0, "c", 0, "INSERT INTO @f (@id, @n, @t) VALUES (9, 10, 'second')")?;
    drop_index(&rig, 1, 2)?;
    assert_eq!(format_findings(&verify(&rig, None)?.0), ["pa drift (n) -", "pa extra (id)=(9) 1", "pb drift (t, n) -"]);
    Ok(())
}

fn reports_changed_columns(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 5)?;
    for (database_index, site) in ["pa", "pb"].into_iter().enumerate() {
        let (widen_column, set_not_null) = if is_maria(&rig, database_index) {
            ("ALTER TABLE @f MODIFY @n BIGINT", "ALTER TABLE @f MODIFY @t LONGTEXT NOT NULL")
        } else {
            ("ALTER TABLE @f ALTER @n TYPE bigint", "ALTER TABLE @f ALTER @t SET NOT NULL")
        };
        run_directly(&rig, database_index, "c", 0, set_not_null)?;
        let findings = verify(&rig, None)?.0;
        assert!(format_findings(&findings).contains(&format!("{site} drift t -")), "{findings:?}");
        run_directly(&rig, database_index, "c", 0, widen_column)?;
        let findings = verify(&rig, None)?.0;
        assert!(format_findings(&findings).contains(&format!("{site} drift n -")), "{findings:?}");
        run_directly(&rig, database_index, "c", 0, "ALTER TABLE @f DROP COLUMN @n")?;
    }
    // Replicas that lack a column are not compared.
    let (findings, summaries) = verify(&rig, None)?;
    assert_eq!(format_findings(&findings), ["pa drift n -", "pa drift t -", "pb drift n -", "pb drift t -"]);
    assert!(findings.iter().any(|f| f.detail == "It has no column \"n\"."), "{findings:?}");
    assert_eq!((summaries[0].replicas, summaries[0].compared), (1, 0));
    Ok(())
}

fn reports_dropped_table(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 5)?;
    run_directly(&rig, 1, "c", 0, "DROP TABLE @f")?;
    run_directly(&rig, 0, "c", 0, "DELETE FROM @f WHERE @id = 5")?;
    let (findings, summaries) = verify(&rig, None)?;
    let kinds: Vec<_> = findings.iter().map(|f| (f.site.as_str(), f.kind)).collect();
    assert_eq!(kinds, [("pb", FindingKind::Drift), ("pa", FindingKind::Missing)]);
    assert_eq!(findings[0].detail, "There is no such table.");
    assert_eq!((summaries[0].replicas, summaries[0].compared), (2, 9));
    Ok(())
}

fn reports_unavailable_site(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 5)?;
    rig.create_accounts()?;
    run_directly(&rig, 0, "c", 0, "DELETE FROM @f WHERE @id = 5")?;
    rig.crash_database(1);
    let (findings, summaries) = verify(&rig, None)?;
    assert_eq!(
        format_findings(&findings),
        ["pa missing (id)=(5) 1", "pb unavailable - -", "pb unavailable - -", "pb unavailable - -"]
    );
    let unavailable_tables: Vec<_> = findings.iter().filter(|f| f.site == "pb").map(|f| f.table.as_deref()).collect();
    assert_eq!(unavailable_tables, [Some("accounts"), Some("c"), None]);
    assert!(findings.iter().all(|f| !f.detail.is_empty()), "{findings:?}");
    assert_eq!(summaries.iter().map(|s| s.replicas).collect::<Vec<_>>(), [2, 2]);
    rig.restart_database(1)?;
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(format_findings(&verify(&rig, None)?.0), ["pa missing (id)=(5) 1"]);
    Ok(())
}

fn reports_orphaned_prepared_transactions(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    create_filled_table(&rig, 5)?;
    let orphaned_gid = "atoll_00c0ffee00c0ffee_1-17_42_7";
    for name in [orphaned_gid, "atoll_mine"] {
        rig.control_runtime.block_on(rig.databases[0].prepare_foreign(name))?;
    }
    let (findings, _) = verify(&rig, Some(&["c"]))?;
    assert_eq!(
        format_findings(&findings),
        [format!("pa orphaned {orphaned_gid} -"), "pa orphaned atoll_mine -".to_owned()]
    );
    assert!(findings.iter().any(|f| f.detail.contains("another cluster")), "{findings:?}");
    Ok(())
}

/// A value that only PostgreSQL can represent makes that replica unreadable but does not affect the others.
#[test]
fn reports_unreadable_replica() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(replicated_table("id int key, d numeric(5)"))))?;
    insert_rows(&rig, "c", (1..=5).map(|n| vec![int(n), Value::Numeric(n.into(), 0)]).collect())?;
    run_directly(&rig, 0, "c", 0, "UPDATE @f SET @d = 'NaN' WHERE @id = 1")?;
    run_directly(&rig, 1, "c", 0, "UPDATE @f SET @d = NULL WHERE @id = 2")?;
    let (findings, summaries) = verify(&rig, None)?;
    assert_eq!(format_findings(&findings), ["pa unreadable - -", "pb different (id)=(2) 1"]);
    assert!(findings[0].detail.contains("NaN"), "{findings:?}");
    assert_eq!((summaries[0].replicas, summaries[0].compared), (2, 10));
    Ok(())
}

#[test]
fn reports_invalid_stored_value() -> TestResult {
    let rig = Rig::with_engines([Engine::Maria, Engine::Maria])?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(replicated_table("id int key, b boolean"))))?;
    insert_rows(&rig, "c", (1..=5).map(|n| vec![int(n), Value::Bool(n == 1)]).collect())?;
    run_directly(&rig, 0, "c", 0, "UPDATE @f SET @b = 2 WHERE @id = 1")?;
    run_directly(&rig, 1, "c", 0, "UPDATE @f SET @b = 1 WHERE @id = 2")?;
    assert_eq!(format_findings(&verify(&rig, None)?.0), ["pa unreadable - -", "pb different (id)=(2) 1"]);
    Ok(())
}

/// Adopted tables keep their own names, and may have more indexes and stricter columns.
#[test]
fn verifies_adopted_tables() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Maria])?;
    let execute =
        |database_index: usize, sql: &str| rig.control_runtime.block_on(rig.databases[database_index].run(sql));
    execute(
        0,
        "CREATE TABLE old (id int PRIMARY KEY, n numeric(5,2) NOT NULL, t text); CREATE INDEX ON old (t); \
                INSERT INTO old VALUES (1, 1.5, 'a'), (2, -0.25, NULL)",
    )?;
    execute(
        1,
        "CREATE TABLE old (id int PRIMARY KEY, n decimal(5,2) NOT NULL, t text CHARACTER SET utf8mb3); \
                INSERT INTO old VALUES (1, 1.5, 'a'), (2, -0.25, NULL)",
    )?;
    for (name, site, adopted_name) in [("x", "pa", "public.old"), ("y", "pb", "old")] {
        let mut table = fully_replicated(table(name, "id int key, n numeric, t text"));
        table.columns[1].ty = SqlType::Numeric(Some((5, 2)));
        table.sites = vec![site.into()];
        table.adopted = Some(adopted_name.into());
        rig.ddl(CatalogCommand::CreateTable(Box::new(table)))?;
    }
    let (findings, summaries) = verify(&rig, None)?;
    assert_eq!((findings, summaries.iter().map(|s| s.replicas).collect::<Vec<_>>()), (vec![], vec![1, 1]));
    execute(0, "ALTER TABLE old ADD more int; ALTER TABLE old DROP CONSTRAINT old_pkey")?;
    execute(1, "ALTER TABLE old DROP PRIMARY KEY")?;
    assert_eq!(format_findings(&verify(&rig, None)?.0), ["pa drift (id) -", "pa drift more -", "pb drift (id) -"]);
    Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
}

/// A table's definition cannot change while it is being verified.
#[test]
fn concurrent_ddl_causes_no_findings() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Maria])?;
    create_filled_table(&rig, 3000)?;
    let node = rig.node().clone();
    let verifier = rig.incarnation().spawn(async move {
        for _ in 0..20 {
            let events: Vec<VerifyEvent> = node.maintenance().verify(None).try_collect().await?;
            if events.iter().any(|v| matches!(v, VerifyEvent::Finding(_))) {
                return Ok(Some(events));
            }
        }
        Ok::<_, Error>(None)
    });
    for n in 0..20 {
        let name = format!("more{n}");
        let change = TableChange::AddColumn(table("c", &format!("id int key, {name} text")).columns.remove(1));
        let node = rig.node();
        rig.incarnation().block_on(async {
            let txn = node.begin(long_lock_timeout());
            txn.apply(CatalogCommand::AlterTable { table: "c".into(), change }).await?;
            txn.commit().await.map(|_| ())
        })?;
    }
    let findings = rig.incarnation().block_on(verifier)??;
    assert_eq!(findings, None);
    Ok(())
}
