//! Monitoring and manual resolution of distributed transactions.

use crate::fixture::{self, int, list_fragment, ready_value, short_timeout_options, text};
use crate::rig::*;
use atoll_model::{CatalogCommand, Error, ErrorKind, FragmentBounds, NewFragment};
use atoll_ports::cluster::{Cluster, TransactionState};
use atoll_ports::site::{BranchOptions, ReadConsistency};
use std::time::Duration;

fn execute_on_site(rig: &Rig, database_index: usize, sql: &str) -> TestResult {
    rig.control_runtime.block_on(rig.databases[database_index].run(sql))
}

fn transfer_one(rig: &Rig, from: i32, to: i32) -> atoll_model::Result<()> {
    let node = rig.node().clone();
    rig.incarnation().block_on(async {
        let txn = node.begin(long_lock_timeout());
        transfer(&*txn, &[(from, -1), (to, 1)]).await?;
        txn.commit().await.map(|_| ())
    })
}

/// Waits for the background work that follows a commit.
fn eventually(condition: impl Fn() -> bool) -> TestResult {
    for _ in 0..1200 {
        if condition() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Err("timed out waiting for the condition".into())
}

#[test]
fn transaction_log_records_outcomes() -> TestResult {
    let mut rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.create_accounts()?;
    let before = ready_value(rig.node().views().transactions_log()).len();
    transfer_one(&rig, 0, 1)?;
    transfer_one(&rig, 1, 2)?;
    // A single-site transaction needs no two-phase commit and is not logged.
    transfer_one(&rig, 1, 1)?;
    eventually(|| ready_value(rig.node().views().transactions_log()).len() == before + 2)?;
    let log = ready_value(rig.node().views().transactions_log());
    assert_eq!(log[0].participants, ["pa", "pb"]);
    assert_eq!(log[1].participants, ["embedded", "pa"]);
    assert!(
        log.iter().all(|t| t.committed && t.reason.is_none() && t.started_at.is_some_and(|began| began <= t.ended_at))
    );

    rig.crash_database(1);
    let outcome = transfer_one(&rig, 0, 2);
    assert_eq!(outcome.err().map(|e| e.kind()), Some(ErrorKind::SiteUnavailable));
    rig.restart_database(1)?;
    rig.balances()?;
    // The crash came before anything was prepared, so there was nothing to resolve.
    std::thread::sleep(Duration::from_millis(500));
    let names =
        |rig: &Rig| ready_value(rig.node().views().transactions_log()).into_iter().map(|t| t.name).collect::<Vec<_>>();
    let before = names(&rig);
    rig.restart_node()?;
    assert_eq!(names(&rig), before);
    rig.wait_until_resolved()
}

#[test]
fn commit_in_progress_is_visible() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.create_accounts()?;
    let incarnation = rig.incarnation();
    incarnation.faults.pause_before("before finish");
    let node = rig.node().clone();
    let commit_task = incarnation.spawn(async move {
        let txn = node.begin(long_lock_timeout());
        transfer(&*txn, &[(1, -1), (2, 1)]).await?;
        txn.commit().await
    });
    incarnation.block_on(incarnation.faults.reached());
    let node = rig.node();
    let transactions: Vec<_> =
        ready_value(node.views().transactions()).into_iter().filter(|t| t.name.is_some()).collect();
    assert_eq!(transactions.len(), 1, "{transactions:?}");
    assert_eq!(
        (transactions[0].state, transactions[0].participants.clone()),
        (TransactionState::Committed, vec!["pa".into(), "pb".into()])
    );
    assert!(transactions[0].id.is_some() && transactions[0].started_at.is_some());
    let in_doubt = incarnation.block_on(node.views().in_doubt());
    assert_eq!(
        in_doubt.iter().map(|b| (b.site.as_str(), b.owner, b.decision)).collect::<Vec<_>>(),
        [("pa", Some("this run"), Some("open")), ("pb", Some("this run"), Some("open")),]
    );
    assert!(in_doubt.iter().all(|b| b.branch.as_ref().is_some_and(|b| b.prepared_at.is_some())));
    let name = transactions[0].name.clone().unwrap_or_default();
    let rejection = incarnation.block_on(node.maintenance().resolve(&name, true)).err().map(|e| e.kind());
    assert_eq!(rejection, Some(ErrorKind::NotInPrerequisiteState));
    incarnation.faults.resume();
    incarnation.block_on(commit_task)??;
    eventually(|| ready_value(node.views().transactions()).is_empty())?;
    assert!(incarnation.block_on(node.views().in_doubt()).is_empty());
    assert_eq!(rig.balances()?, [INITIAL_BALANCE, INITIAL_BALANCE - 1, INITIAL_BALANCE + 1]);
    Ok(())
}

#[test]
fn resolves_orphaned_transactions_manually() -> TestResult {
    let mut rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.create_accounts()?;
    let node = rig.node().clone();
    eventually(|| !ready_value(node.views().transactions_log()).is_empty())?;
    // Extract the cluster ID from a transaction name, which has the form `atoll_<cluster>_…`.
    let name = ready_value(node.views().transactions_log())[0].name.clone();
    let cluster = name.split('_').nth(1).ok_or("no cluster")?.to_owned();
    let site = node.catalog().sites().named("pa").map(|s| s.id.0).ok_or("no site")?;
    execute_on_site(&rig, 0, "CREATE TABLE marks (name text)")?;
    let prepare = |owner: &str, mark: &str| {
        let sql = format!("BEGIN; INSERT INTO marks VALUES ('{mark}'); PREPARE TRANSACTION 'atoll_{owner}_{site}'");
        execute_on_site(&rig, 0, &sql)
    };
    let other_node = format!("{cluster}_7-1_5");
    let earlier_incarnation = format!("{cluster}_1-0_5");
    prepare(&other_node, "other node")?;
    prepare(&earlier_incarnation, "earlier")?;
    prepare("00000000000000ff_1-1_5", "other cluster")?;
    execute_on_site(&rig, 0, "BEGIN; INSERT INTO marks VALUES ('no name'); PREPARE TRANSACTION 'atoll_what'")?;
    let incarnation = rig.incarnation();
    let in_doubt = incarnation.block_on(node.views().in_doubt());
    let mut in_doubt: Vec<_> = in_doubt.iter().map(|b| (b.site.as_str(), b.owner, b.decision)).collect();
    in_doubt.sort_unstable();
    assert_eq!(
        in_doubt,
        [
            ("pa", Some("an earlier run"), Some("rollback")),
            ("pa", Some("another cluster"), None),
            ("pa", Some("another node"), None),
            ("pa", Some("unknown"), None),
        ]
    );
    let resolve = |name: &str, commit| {
        incarnation.block_on(node.maintenance().resolve(name, commit)).map_err(|e: Error| e.kind())
    };
    assert_eq!(resolve("atoll_what", true), Err(ErrorKind::InvalidParameterValue));
    assert_eq!(resolve(&format!("atoll_{cluster}_7-1_6"), true), Err(ErrorKind::UndefinedObject));
    assert_eq!(resolve(&format!("atoll_{earlier_incarnation}"), true), Err(ErrorKind::NotInPrerequisiteState));
    assert_eq!(resolve(&format!("atoll_{earlier_incarnation}"), false), Ok(1));
    // The name of a branch is accepted too.
    assert_eq!(resolve(&format!("atoll_{other_node}_{site}"), true), Ok(1));
    assert_eq!(resolve("atoll_00000000000000ff_1-1_5", false), Ok(1));
    let count_sql = "SELECT count(*) FROM marks WHERE name = 'other node'";
    assert_eq!(rig.control_runtime.block_on(rig.databases[0].query_number(count_sql))?, 1);
    assert_eq!(ready_value(node.views().transactions_log())[0].reason.as_deref(), Some("resolved by hand"));
    execute_on_site(&rig, 0, "ROLLBACK PREPARED 'atoll_what'")?;

    // An unreachable site is reported, and nothing is resolved while it is down.
    drop(node);
    rig.crash_database(1);
    let node = rig.node();
    let in_doubt = rig.incarnation().block_on(node.views().in_doubt());
    assert!(
        in_doubt.len() == 1
            && in_doubt[0].site == "pb"
            && in_doubt[0].problem.is_some()
            && in_doubt[0].branch.is_none(),
        "{in_doubt:?}"
    );
    let rejection =
        rig.incarnation().block_on(node.maintenance().resolve(&format!("atoll_{earlier_incarnation}"), false));
    assert_eq!(rejection.err().map(|e| e.kind()), Some(ErrorKind::SiteUnavailable));
    Ok(())
}

/// Single-site transactions work. A distributed one is rejected with the site's name and a hint, and the rejection is
/// logged.
#[test]
fn server_without_prepared_transactions_allows_only_single_site_writes() -> TestResult {
    let rig = Rig::with_postgres_settings(&["max_prepared_transactions=0"], &["max_prepared_transactions=50"])?;
    execute_on_site(
        &rig,
        0,
        "CREATE TABLE kept (region text, id int, PRIMARY KEY (region, id)); INSERT INTO kept VALUES ('pa', 1)",
    )?;
    // The key includes the fragmentation column, so an insert needs no lock on other fragments.
    let mut new_table = fixture::by_list(fixture::table("kept", "region text key, id int key"), "region");
    new_table.sites = vec!["home".into()];
    rig.ddl(CatalogCommand::CreateTable(Box::new(new_table)))?;
    let fragment = NewFragment {
        name: "kept_pa".into(),
        bounds: FragmentBounds::List(vec![text("pa")]),
        sites: vec!["pa".into()],
        adopted: Some("kept".into()),
        parent: None,
        key: None,
        regions: Default::default(),
    };
    rig.ddl(CatalogCommand::CreateFragment { table: "kept".into(), fragment })?;
    for site in ["home", "pb"] {
        rig.ddl(list_fragment("kept", &format!("kept_{site}"), &[site], site))?;
    }
    let node = rig.node().clone();
    let insert = |rows: &[(&str, i32)]| {
        let rows = rows.iter().map(|(region, id)| vec![text(region), int(*id)]).collect();
        rig.incarnation().block_on(async {
            let txn = node.begin(short_timeout_options());
            fixture::insert(&*txn, "kept", rows).await?;
            txn.commit().await.map(|_| ())
        })
    };
    insert(&[("pa", 2), ("pa", 3)])?;
    insert(&[("home", 1), ("pb", 1)])?;
    let error = insert(&[("home", 2), ("pa", 4)]).expect_err("the site has prepared transactions disabled");
    assert_eq!(error.kind(), ErrorKind::NotInPrerequisiteState);
    assert_eq!(error.message(), "prepared transactions are disabled at site \"pa\"");
    assert!(error.hint_text().is_some_and(|hint| hint.contains("max_prepared_transactions")));
    let rows =
        rig.incarnation().block_on(async { fixture::rows(&*node.begin(short_timeout_options()), "kept").await })?;
    assert_eq!(rows.len(), 5, "{rows:?}");
    eventually(|| {
        let log = ready_value(node.views().transactions_log());
        log[0].participants == ["embedded", "pa"]
            && !log[0].committed
            && log[0].reason.as_deref() == Some("55000: prepared transactions are disabled at site \"pa\"")
    })?;
    // Creating a table on `pa` is a distributed transaction between that site and the catalog.
    let mut external_table = fixture::fully_replicated(fixture::table("there", "id int key"));
    external_table.sites = vec!["pa".into()];
    let rejection =
        rig.ddl(CatalogCommand::CreateTable(Box::new(external_table))).err().ok_or("the table was created")?;
    assert!(rejection.to_string().contains("prepared transactions are disabled at site \"pa\""), "{rejection}");
    rig.wait_until_resolved()
}

/// With `ReadConsistency::Site`, each site responds immediately with its own state. With `ReadConsistency::Cluster`, a
/// read waits for a commit in progress.
#[test]
fn read_consistency_controls_waiting_for_commits() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.create_accounts()?;
    let incarnation = rig.incarnation();
    incarnation.faults.pause_before("before finish");
    let node = rig.node().clone();
    let commit_task = incarnation.spawn(async move {
        let txn = node.begin(long_lock_timeout());
        transfer(&*txn, &[(1, -1), (2, 1)]).await?;
        txn.commit().await
    });
    incarnation.block_on(incarnation.faults.reached());
    let read = |read_consistency, timeout_ms: u64| {
        let txn = rig.node().begin(BranchOptions { read_consistency, ..long_lock_timeout() });
        incarnation.block_on(async { tokio::time::timeout(Duration::from_millis(timeout_ms), balances(&*txn)).await })
    };
    assert!(read(ReadConsistency::Cluster, 1000).is_err(), "the read did not wait for the commit");
    assert_eq!(read(ReadConsistency::Site, 8000)??, [INITIAL_BALANCE; 3]);
    incarnation.faults.resume();
    incarnation.block_on(commit_task)??;
    assert_eq!(read(ReadConsistency::Cluster, 8000)??, [INITIAL_BALANCE, INITIAL_BALANCE - 1, INITIAL_BALANCE + 1]);
    rig.wait_until_resolved()
}
