//! Tests replica groups on each engine: crashes at every step of logging, committing and applying, locks lost with a
//! connection, and fencing of a group's driver (which orders its log) after another process has replaced it.

use crate::fixture::{self, list_fragment};
use crate::rig::*;
use atoll_model::{CatalogCommand, ErrorKind, NewTable, OptionChange, SiteEngine, SqlType, Value};
use atoll_node::Node;
use atoll_ports::cluster::{Cluster, MoveRequest};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_ports::verify::VerifyEvent;
use futures::TryStreamExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The engine of the members.
#[derive(Clone, Copy, PartialEq)]
enum MemberEngine {
    Embedded,
    External(Engine),
}

/// Creates account 0 on the home site, and accounts 1 and 4 in a group of `m1` (the leader), `m2` and `m3`. Members
/// that share a server use separate schemas.
fn rig_with_group(members: MemberEngine) -> TestResult<Rig> {
    rig_with_member_options(members, &[])
}

fn rig_with_member_options(members: MemberEngine, member_options: &[(&str, &str)]) -> TestResult<Rig> {
    let rig = match members {
        MemberEngine::Embedded => Rig::embedded()?,
        MemberEngine::External(engine) => Rig::with_engines([engine; 2])?,
    };
    for (name, server) in [("m1", 0), ("m2", 1), ("m3", 1)] {
        let mut command = create_site(name, rig.databases.get(server).map(|database| database.url()));
        if let (CatalogCommand::CreateSite { options, .. }, MemberEngine::External(_)) = (&mut command, members) {
            options.insert("schema".into(), format!("atoll_{name}"));
            options.extend(member_options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
        }
        rig.ddl(command)?;
    }
    let options = [("members".into(), "m1, m2, m3".into()), ("patience".into(), "2s".into())].into();
    rig.ddl(CatalogCommand::CreateSite { name: "g".into(), engine: SiteEngine::Quorum, options })?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(NewTable { sites: vec![], ..accounts("accounts") })))?;
    rig.ddl(list_fragment("accounts", "accounts_home", &["home"], "home"))?;
    rig.ddl(list_fragment("accounts", "accounts_g", &["pa"], "g"))?;
    rig.incarnation().block_on(async {
        let txn = rig.node().begin(long_lock_timeout());
        fixture::insert(&*txn, "accounts", [0, 1, 4].map(|id| account(id, INITIAL_BALANCE)).into()).await?;
        txn.commit().await
    })?;
    Ok(rig)
}

async fn run_transfer(node: Arc<Node>, isolation: Isolation, moves: &[(i32, i32)]) -> atoll_model::Result<()> {
    let txn = node.begin(BranchOptions { isolation, ..long_lock_timeout() });
    transfer(&*txn, moves).await?;
    txn.commit().await.map(drop)
}

fn assert_members_agree(incarnation: &NodeIncarnation) -> TestResult {
    let events: Vec<VerifyEvent> =
        incarnation.block_on(incarnation.node.maintenance().verify(Some(vec!["accounts".into()])).try_collect())?;
    assert!(matches!(events.as_slice(), [VerifyEvent::Table(_)]), "{events:?}");
    Ok(())
}

fn crash_at_every_step(members: MemberEngine) -> TestResult {
    let mut rig = rig_with_group(members)?;
    // Cover a commit within the group, one across two participants, and a serializable one, which the leader
    // validates first.
    let commits = [
        (Isolation::ReadCommitted, [(1, -1), (4, 1)], [0, -1, 1]),
        (Isolation::ReadCommitted, [(0, -1), (1, 1)], [-1, 1, 0]),
        (Isolation::Serializable, [(1, -1), (4, 1)], [0, -1, 1]),
    ];
    let commits = match members {
        MemberEngine::Embedded => commits.to_vec(),
        MemberEngine::External(engine) => atoll_e2e::share(commits, engine as usize, 3),
    };
    for (isolation, moves, committed_deltas) in commits {
        let mut step = 0;
        let mut acknowledged_steps = 0;
        // Keep injecting crashes at steps after the acknowledgement, because the tasks that apply the log on the three
        // members commit after it.
        while acknowledged_steps < 6 {
            let before = rig.balances()?;
            let incarnation = rig.incarnation();
            incarnation.faults.crash_at(step);
            let acknowledged = incarnation.block_on(async {
                let mut fault_reached = std::pin::pin!(incarnation.faults.reached());
                tokio::select! {
                    outcome = run_transfer(incarnation.node.clone(), isolation, &moves) => outcome?,
                    () = &mut fault_reached => return Ok::<_, atoll_model::Error>(false),
                }
                fault_reached.await;
                Ok(true)
            })?;
            let steps = incarnation.faults.steps();
            rig.restart_node()?;
            let deltas: Vec<i32> = rig.balances()?.iter().zip(&before).map(|(a, b)| a - b).collect();
            assert!(deltas == committed_deltas || (!acknowledged && deltas == [0; 3]), "{deltas:?} after {steps:?}");
            assert_members_agree(rig.incarnation())?;
            (step, acknowledged_steps) = (step + 1, acknowledged_steps + usize::from(acknowledged));
        }
    }
    rig.wait_until_resolved()
}

#[test]
fn survives_crash_at_any_step_with_embedded_members() -> TestResult {
    crash_at_every_step(MemberEngine::Embedded)
}

#[test]
fn survives_crash_at_any_step_with_postgres_members() -> TestResult {
    crash_at_every_step(MemberEngine::External(Engine::Postgres))
}

#[test]
fn survives_crash_at_any_step_with_mariadb_members() -> TestResult {
    crash_at_every_step(MemberEngine::External(Engine::Maria))
}

/// The transaction is logged in parts and prepared in the group, so the next leader may have to recreate it from them.
fn crash_at_every_step_of_large_transaction(members: MemberEngine) -> TestResult {
    let mut rig = rig_with_group(members)?;
    let table = NewTable { sites: vec!["g".into()], ..fixture::table("wide", "id int key, body text") };
    rig.ddl(CatalogCommand::CreateTable(Box::new(table)))?;
    for step in 0_u16.. {
        let before = rig.balances()?;
        let incarnation = rig.incarnation();
        let acknowledged = incarnation.block_on(async {
            let txn = incarnation.node.begin(long_lock_timeout());
            transfer(&*txn, &[(0, -2), (1, 1)]).await?;
            let savepoint = txn.savepoint();
            transfer(&*txn, &[(1, 100)]).await?;
            let row = vec![Value::Int4(step.into()), Value::Text("x".repeat(2 << 20))];
            fixture::insert(&*txn, "wide", vec![row]).await?;
            txn.rollback_to(savepoint);
            transfer(&*txn, &[(4, 1)]).await?;
            if members == MemberEngine::Embedded {
                // The node log receives only the writes that remain.
                let row = |id| vec![Value::Int4(2 * i32::from(step) + id), Value::Text("x".repeat(1 << 20))];
                fixture::insert(&*txn, "wide", vec![row(100_i32), row(101)]).await?;
            }
            incarnation.faults.crash_at(2 * usize::from(step));
            tokio::select! {
                outcome = txn.commit() => outcome.map(|_| true),
                () = incarnation.faults.reached() => Ok(false),
            }
        })?;
        rig.restart_node()?;
        let deltas: Vec<i32> = rig.balances()?.iter().zip(&before).map(|(a, b)| a - b).collect();
        assert!(deltas == [-2, 1, 1] || (!acknowledged && deltas == [0; 3]), "{deltas:?} at step {step}");
        assert_members_agree(rig.incarnation())?;
        if acknowledged {
            break;
        }
    }
    rig.wait_until_resolved()
}

#[test]
fn large_transaction_is_atomic_after_crash_at_any_step() -> TestResult {
    crash_at_every_step_of_large_transaction(MemberEngine::Embedded)
}

#[test]
fn large_transaction_in_the_log_table_is_atomic_after_crash_at_any_step() -> TestResult {
    crash_at_every_step_of_large_transaction(MemberEngine::External(Engine::Postgres))
}

/// Creates a table in the group, and returns true if that has logged nothing.
fn creates_table_without_logging(rig: &Rig, name: &str) -> TestResult<bool> {
    let committed = || rig.incarnation().block_on(rig.node().views().groups())[0].committed;
    let before = committed();
    let table = NewTable { sites: vec!["g".into()], ..fixture::table(name, "id int key") };
    rig.ddl(CatalogCommand::CreateTable(Box::new(table)))?;
    Ok(committed() == before)
}

#[test]
fn only_the_log_table_logs_new_tables() -> TestResult {
    assert!(creates_table_without_logging(&rig_with_group(MemberEngine::Embedded)?, "t")?);
    assert!(!creates_table_without_logging(&rig_with_group(MemberEngine::External(Engine::Postgres))?, "t")?);
    Ok(())
}

/// The first transaction loses its connection to the leader while its log entry is in flight. The second transaction
/// then acquires the row lock and reads the old row.
#[test]
fn no_lost_update_when_connection_loses_its_locks() -> TestResult {
    let rig = rig_with_group(MemberEngine::External(Engine::Postgres))?;
    let incarnation = rig.incarnation();
    let isolation = Isolation::ReadCommitted;
    let first = incarnation.node.begin(long_lock_timeout());
    incarnation.block_on(transfer(&*first, &[(1, 1)]))?;
    incarnation.faults.pause_at(0);
    let first = incarnation.spawn(async move { first.commit().await });
    // Find the transaction's backend: the only one that has written to two tables (the account's table and the one that
    // records the commit). Merely preparing a statement also takes the table lock, but execution follows immediately,
    // so require the backend to have been idle for a while.
    let kill = "SELECT count(pg_terminate_backend(pid)) FROM (\
        SELECT pid FROM pg_stat_activity JOIN pg_locks USING (pid) JOIN pg_class c ON c.oid = relation \
        WHERE state = 'idle in transaction' AND state_change < now() - interval '300 ms' \
        AND mode = 'RowExclusiveLock' AND relkind = 'r' GROUP BY pid HAVING count(*) = 2) marked";
    let killed = rig.control_runtime.block_on(async {
        for _ in 0..3000 {
            match rig.databases[0].query_number(kill).await? {
                0 => tokio::time::sleep(Duration::from_millis(10)).await,
                killed => return Ok(killed),
            }
        }
        TestResult::Ok(0)
    })?;
    assert_eq!(killed, 1);
    let second = incarnation.node.begin(long_lock_timeout());
    incarnation.block_on(transfer(&*second, &[(1, 10)]))?;
    let second = incarnation.spawn(async move { second.commit().await });
    incarnation.block_on(async { tokio::time::sleep(Duration::from_millis(100)).await });
    incarnation.faults.resume();
    incarnation.block_on(first)??;
    assert_eq!(incarnation.block_on(second)?.map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));
    incarnation.block_on(run_transfer(incarnation.node.clone(), isolation, &[(1, 10)]))?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE, INITIAL_BALANCE + 11, INITIAL_BALANCE]);
    assert_members_agree(incarnation)
}

/// The leader prepares a serializable transaction to validate it. If it is then missing, that is no internal error.
#[test]
fn commit_succeeds_if_another_session_resolves_its_prepared_transaction() -> TestResult {
    let rig = rig_with_group(MemberEngine::External(Engine::Postgres))?;
    let incarnation = rig.incarnation();
    let isolation = Isolation::Serializable;
    rig.wait_until_resolved()?;
    let txn = incarnation.node.begin(BranchOptions { isolation, ..long_lock_timeout() });
    incarnation.block_on(transfer(&*txn, &[(1, -1), (4, 1)]))?;
    incarnation.faults.pause_before("before finish");
    let commit = incarnation.spawn(async move { txn.commit().await });
    incarnation.block_on(incarnation.faults.reached());
    rig.control_runtime.block_on(rig.databases[0].commit_prepared())?;
    incarnation.faults.resume();
    incarnation.block_on(commit)??;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE, INITIAL_BALANCE - 1, INITIAL_BALANCE + 1]);
    Ok(())
}

/// Starts a second node on a copy of the data directory, and checks that the original node, which is still running, can
/// no longer commit.
fn check_replaced_driver_is_fenced(engine: Engine) -> TestResult {
    let rig = rig_with_group(MemberEngine::External(engine))?;
    let old_incarnation = rig.incarnation();
    let isolation = Isolation::ReadCommitted;
    let fenced_txn = old_incarnation.node.begin(long_lock_timeout());
    old_incarnation.block_on(transfer(&*fenced_txn, &[(1, 100)]))?;
    let (_directory, new_incarnation) = rig.start_on_copied_directory()?;
    new_incarnation.block_on(run_transfer(new_incarnation.node.clone(), isolation, &[(4, 1)]))?;
    assert!(old_incarnation.block_on(fenced_txn.commit()).is_err());
    new_incarnation.block_on(run_transfer(new_incarnation.node.clone(), isolation, &[(1, -1)]))?;
    assert_eq!(
        new_incarnation.block_on(async { balances(&*new_incarnation.node.begin(long_lock_timeout())).await })?,
        [INITIAL_BALANCE, INITIAL_BALANCE - 1, INITIAL_BALANCE + 1]
    );
    assert_members_agree(&new_incarnation)?;
    new_incarnation.crash();
    Ok(())
}

#[test]
fn replaced_driver_is_fenced_on_postgres() -> TestResult {
    check_replaced_driver_is_fenced(Engine::Postgres)
}

#[test]
fn replaced_driver_is_fenced_on_mariadb() -> TestResult {
    check_replaced_driver_is_fenced(Engine::Maria)
}

#[test]
fn group_stays_closed_when_all_members_are_marked_stale() -> TestResult {
    let mut rig = rig_with_group(MemberEngine::Embedded)?;
    rig.incarnation().mark_group_members_stale()?;
    rig.restart_node()?;
    let is_reported = || {
        let groups = rig.incarnation().block_on(rig.node().views().groups());
        groups
            .iter()
            .filter_map(|group| group.problem.as_ref())
            .any(|problem| problem.matches("has lost data").count() == 3)
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_reported() {
        assert!(Instant::now() < deadline, "{:?}", rig.incarnation().block_on(rig.node().views().groups()));
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn commit_succeeds_while_transactions_hold_all_connections() -> TestResult {
    let rig = rig_with_member_options(MemberEngine::External(Engine::Postgres), &[("pool_size", "4")])?;
    let notes = NewTable { sites: vec!["home".into()], ..fixture::table("notes", "id int key") };
    rig.ddl(CatalogCommand::CreateTable(Box::new(notes)))?;
    rig.incarnation().block_on(async {
        let mut writers = vec![];
        for id in [7, 10, 13, 16] {
            let txn = rig.node().begin(long_lock_timeout());
            // Admission control reserves the last connection, except from a transaction that already has a branch.
            fixture::rows(&*txn, "notes").await?;
            fixture::insert(&*txn, "accounts", vec![account(id, 0)]).await?;
            writers.push(txn);
        }
        for txn in writers {
            txn.commit().await?;
        }
        Ok(())
    })
}

/// A group whose members have a newer definition than the catalog does not open.
#[test]
fn definition_never_commits_before_the_catalog() -> TestResult {
    let mut rig = rig_with_group(MemberEngine::Embedded)?;
    for step in 0_u16.. {
        let incarnation = rig.incarnation();
        let table = NewTable { sites: vec!["g".into()], ..fixture::table(&format!("t{step}"), "id int key") };
        let acknowledged = incarnation.block_on(async {
            let txn = incarnation.node.begin(long_lock_timeout());
            txn.apply(CatalogCommand::CreateTable(Box::new(table))).await?;
            fixture::insert(&*txn, &format!("t{step}"), vec![vec![Value::Int4(1)]]).await?;
            incarnation.faults.crash_at(2 * usize::from(step));
            tokio::select! {
                outcome = txn.commit() => outcome.map(|_| true),
                () = incarnation.faults.reached() => Ok(false),
            }
        })?;
        rig.restart_node()?;
        assert_eq!(rig.balances()?, [INITIAL_BALANCE; 3], "at step {step}");
        if acknowledged {
            break;
        }
    }
    Ok(())
}

#[test]
fn comparison_of_members_commits_nothing() -> TestResult {
    let rig = rig_with_group(MemberEngine::Embedded)?;
    let position = || {
        let group = rig.incarnation().block_on(rig.node().views().groups()).remove(0);
        // Each leader logs one empty batch.
        group.committed - group.elections
    };
    let before = position();
    assert_members_agree(rig.incarnation())?;
    assert_eq!(position(), before);
    Ok(())
}

#[test]
fn leader_keeps_its_role_while_all_members_hang() -> TestResult {
    let rig = rig_with_group(MemberEngine::Embedded)?;
    let incarnation = rig.incarnation();
    incarnation.faults.pause_at(0);
    // Longer than the interval between probes and the group's failure timeout together.
    std::thread::sleep(Duration::from_secs(3));
    let groups = incarnation.block_on(rig.node().views().groups());
    incarnation.faults.resume();
    assert!(groups[0].leader.is_some(), "{groups:?}");
    Ok(())
}

/// The nominee responds and lags by only one entry, but takes arbitrarily long to apply it, as after a large load.
#[test]
fn current_member_leads_instead_of_a_lagging_nominee() -> TestResult {
    const DELAY_WRITES: &str = "
        CREATE SEQUENCE public.resumed;
        CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            WHILE NOT (SELECT is_called FROM public.resumed) LOOP PERFORM pg_sleep(0.05); END LOOP;
            RETURN NULL;
        END $$;
        DO $$ BEGIN EXECUTE (
            SELECT DISTINCT format('CREATE TRIGGER delay AFTER INSERT OR UPDATE ON atoll_m2.%I
                EXECUTE FUNCTION public.delay()', table_name)
            FROM information_schema.columns
            WHERE table_schema = 'atoll_m2' AND table_name ~ '^f[0-9]+$' AND data_type = 'integer');
        END $$";
    let rig = rig_with_group(MemberEngine::External(Engine::Postgres))?;
    let incarnation = rig.incarnation();
    let deposit = || incarnation.block_on(run_transfer(incarnation.node.clone(), Isolation::ReadCommitted, &[(1, 1)]));
    assert_members_agree(incarnation)?;
    rig.control_runtime.block_on(rig.databases[1].run(DELAY_WRITES))?;
    deposit()?;
    assert!(incarnation.block_on(rig.node().maintenance().elect("g", Some("member:m2"))).is_err());
    wait_for_members(&rig, "m1, m2, m3");
    deposit()?;
    rig.control_runtime.block_on(rig.databases[1].run("SELECT nextval('public.resumed')"))?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE, INITIAL_BALANCE + 2, INITIAL_BALANCE]);
    assert_members_agree(incarnation)
}

fn set_members(rig: &Rig, members: &str) -> TestResult {
    let changes = vec![OptionChange::Set("members".into(), members.into())];
    rig.ddl(CatalogCommand::AlterSite { name: "g".into(), changes })
}

fn wait_for_members(rig: &Rig, members: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let groups = rig.incarnation().block_on(rig.node().views().groups());
        if groups[0].leader.is_some()
            && groups[0].members.iter().map(|member| member.name.as_str()).eq(members.split(", "))
        {
            break;
        }
        assert!(Instant::now() < deadline, "{groups:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn interrupted_replacement_copies_all_rows_and_spares_other_tables() -> TestResult {
    let mut rig = rig_with_group(MemberEngine::Embedded)?;
    let table = NewTable { sites: vec!["m3".into()], ..fixture::table("other", "id int key") };
    rig.ddl(CatalogCommand::CreateTable(Box::new(table)))?;
    let insert = |rig: &Rig| {
        rig.incarnation().block_on(async {
            let txn = rig.node().begin(long_lock_timeout());
            fixture::insert(&*txn, "other", vec![vec![Value::Int4(1)]]).await?;
            txn.commit().await
        })
    };
    insert(&rig)?;
    for step in (0..20).step_by(3) {
        let members = format!("m1, m2, new{step}");
        rig.ddl(create_site(&format!("new{step}"), None))?;
        set_members(&rig, &members)?;
        rig.incarnation().faults.crash_at(step);
        rig.incarnation().block_on(rig.incarnation().faults.reached());
        rig.restart_node()?;
        wait_for_members(&rig, &members);
        assert_members_agree(rig.incarnation())?;
    }
    assert!(insert(&rig).is_err_and(|error| error.kind() == ErrorKind::UniqueViolation));
    Ok(())
}

#[test]
fn open_transaction_survives_changes_of_members() -> TestResult {
    let rig = rig_with_group(MemberEngine::Embedded)?;
    ["m4", "m5", "m6"].into_iter().try_for_each(|name| rig.ddl(create_site(name, None)))?;
    let incarnation = rig.incarnation();
    let txn = rig.node().begin(long_lock_timeout());
    for members in ["m1, m2, m4", "m1, m5, m6"] {
        incarnation.block_on(transfer(&*txn, &[(1, -1), (4, 1)]))?;
        set_members(&rig, members)?;
        wait_for_members(&rig, members);
    }
    incarnation.block_on(txn.commit())?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE, INITIAL_BALANCE - 2, INITIAL_BALANCE + 2]);
    assert_members_agree(incarnation)
}

fn is_in_use(outcome: TestResult) -> bool {
    outcome.is_err_and(|error| {
        error.downcast_ref::<atoll_model::Error>().is_some_and(|e| e.kind() == ErrorKind::ObjectInUse)
    })
}

/// A site stores a fragment under its ID, so purging the old replica would delete the new one.
#[test]
fn rejects_replica_on_site_with_pending_purge_of_same_fragment() -> TestResult {
    let rig = rig_with_group(MemberEngine::Embedded)?;
    let move_to = |site: &str| {
        let request = MoveRequest {
            table: "accounts".into(),
            fragment: "accounts_g".into(),
            from: None,
            to: site.into(),
            wait: true,
        };
        TestResult::Ok(rig.incarnation().block_on(rig.node().maintenance().move_fragment(request))?)
    };
    let eventually = |attempt: &dyn Fn() -> TestResult| {
        (0..1200).any(|_| attempt().inspect_err(|_| std::thread::sleep(Duration::from_millis(50))).is_ok())
    };
    rig.ddl(create_site("m4", None))?;

    // While an older transaction is open, nothing is purged.
    let older_txn = rig.node().begin(long_lock_timeout());
    move_to("m4")?;
    assert!(is_in_use(set_members(&rig, "m4, m2, m3")));
    older_txn.rollback();
    assert!(eventually(&|| move_to("g")));

    // The membership change and the move are in one transaction, so the change cannot have finished.
    assert!(eventually(&|| {
        rig.incarnation().block_on(async {
            let txn = rig.node().begin(long_lock_timeout());
            let changes = vec![OptionChange::Set("members".into(), "m1, m2, m4".into())];
            txn.apply(CatalogCommand::AlterSite { name: "g".into(), changes }).await?;
            let table = "accounts".into();
            let fragment = "accounts_g".into();
            let move_result =
                txn.apply(CatalogCommand::BeginMove { table, fragment, from: None, to: "m3".into() }).await;
            assert!(is_in_use(move_result.map_err(Into::into)));
            Ok(txn.commit().await.map(drop)?)
        })
    }));
    assert!(eventually(&|| move_to("m3")));
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(rig.balances()?, [INITIAL_BALANCE; 3]);
    Ok(())
}

#[test]
fn equal_keys_with_different_bytes_are_one_key() -> TestResult {
    [MemberEngine::Embedded, MemberEngine::External(Engine::Postgres)].into_iter().try_for_each(check_equal_keys)
}

fn check_equal_keys(members: MemberEngine) -> TestResult {
    let rig = rig_with_group(members)?;
    let mut table = fixture::table("f", "id int key");
    (table.sites, table.columns[0].ty) = (vec!["g".into()], SqlType::Float8);
    rig.ddl(CatalogCommand::CreateTable(Box::new(table)))?;
    rig.incarnation().block_on(async {
        let txn = rig.node().begin(long_lock_timeout());
        for key in [f64::NAN, 0.0] {
            fixture::insert(&*txn, "f", vec![vec![Value::Float8(key)]]).await?;
            fixture::update(&*txn, "f", vec![Value::Float8(key)], vec![Value::Float8(-key)]).await?;
        }
        txn.commit().await
    })?;
    assert_members_agree(rig.incarnation())
}
