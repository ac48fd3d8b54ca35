//! Atomicity of transactions across an embedded site and two external databases, under crashes.

use crate::fixture::{self, list_fragment, short_timeout_options};
use crate::rig::*;
use atoll_model::{CatalogCommand, ErrorKind, Outcome};
use atoll_ports::cluster::Cluster;
use std::time::Duration;

over_engines!(
    each_engine: [
        a_crash_at_any_step_with_the_embedded_site,
        a_server_dies_at_any_step,
        acknowledges_decided_commit_while_site_is_down,
        recovery_ignores_foreign_prepared_transactions,
    ],
    mixed_pair: [
        a_commit_reaches_all_participants_or_none,
        a_crash_at_any_step_between_servers,
        a_crash_at_any_step_with_three_participants,
        rejects_write_to_uncommitted_site,
    ],
);

const TOTAL: i32 = 3 * INITIAL_BALANCE;

fn a_commit_reaches_all_participants_or_none(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    let node = rig.node();
    rig.incarnation().block_on(async {
        for moves in [&[(0, -10), (1, 10)][..], &[(1, -20), (2, 20)], &[(0, -1), (1, -1), (2, 2)]] {
            let txn = node.begin(short_timeout_options());
            transfer(&*txn, moves).await?;
            txn.commit().await?;
        }
        let txn = node.begin(short_timeout_options());
        transfer(&*txn, &[(0, -500), (2, 500)]).await?;
        txn.rollback();
        // A rollback to a savepoint undoes later writes on all participants.
        let txn = node.begin(short_timeout_options());
        transfer(&*txn, &[(0, -5), (2, 5)]).await?;
        let savepoint = txn.savepoint();
        transfer(&*txn, &[(0, -100), (1, 100)]).await?;
        txn.rollback_to(savepoint);
        txn.commit().await?;
        Ok::<_, atoll_model::Error>(())
    })?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE - 16, INITIAL_BALANCE - 11, INITIAL_BALANCE + 27]);
    assert_eq!(rig.prepared_count()?, 0);
    Ok(())
}

/// Repeats a transfer, crashing the node one step later each time, until the transfer completes without a crash.
fn crash_at_every_step(engines: [Engine; 2], moves: &'static [(i32, i32)]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    let mut before = rig.balances()?;
    for step in 0.. {
        let incarnation = rig.incarnation();
        incarnation.faults.crash_at(step);
        let node = incarnation.node.clone();
        let faults = incarnation.faults.clone();
        let acknowledged = incarnation.block_on(async move {
            let txn = node.begin(long_lock_timeout());
            let pending_transfer = async {
                transfer(&*txn, moves).await?;
                txn.commit().await
            };
            tokio::select! {
                outcome = pending_transfer => outcome.map(|_| true),
                () = faults.reached() => Ok(false),
            }
        })?;
        let steps = incarnation.faults.steps();
        // The transfer may finish before it reaches the step at which the crash is injected.
        let completed = acknowledged && steps.len() <= step;
        rig.restart_node()?;
        rig.wait_until_resolved()?;
        let after = rig.balances()?;
        let deltas: Vec<i32> = after.iter().zip(&before).map(|(a, b)| a - b).collect();
        let mut committed_deltas = vec![0; 3];
        moves.iter().for_each(|(id, n)| committed_deltas[*id as usize] += n);
        let aborted_deltas = vec![0; 3];
        assert!(
            deltas == committed_deltas || (!acknowledged && deltas == aborted_deltas),
            "{deltas:?} after {steps:?}"
        );
        before = after;
        if completed {
            // Preparing, recording the decision and committing the branches take at least this many steps.
            assert!(step >= 6, "{steps:?}");
            return Ok(());
        }
    }
    Ok(())
}

fn a_crash_at_any_step_with_the_embedded_site(engines: [Engine; 2]) -> TestResult {
    crash_at_every_step(engines, &[(0, -10), (1, 10)])
}

fn a_crash_at_any_step_between_servers(engines: [Engine; 2]) -> TestResult {
    crash_at_every_step(engines, &[(1, -10), (2, 10)])
}

fn a_crash_at_any_step_with_three_participants(engines: [Engine; 2]) -> TestResult {
    crash_at_every_step(engines, &[(0, -10), (1, 3), (2, 7)])
}

/// Crashes and restarts an external database server at each step of a commit.
fn a_server_dies_at_any_step(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    for moves in [&[(0, -10), (1, 10)][..], &[(1, -10), (2, 10)]] {
        for step in atoll_e2e::share(0..8, engines[0] as usize, 2) {
            let before = rig.balances()?;
            let incarnation = rig.incarnation();
            incarnation.faults.pause_at(step);
            let node = incarnation.node.clone();
            let faults = incarnation.faults.clone();
            let pending_transfer = incarnation.spawn(async move {
                let txn = node.begin(long_lock_timeout());
                transfer(&*txn, moves).await?;
                txn.commit().await
            });
            let paused = incarnation
                .block_on(async { tokio::time::timeout(Duration::from_secs(2), faults.reached()).await.is_ok() });
            if paused {
                rig.crash_database(0);
                rig.incarnation().faults.resume();
                std::thread::sleep(Duration::from_millis(100));
                rig.restart_database(0)?;
            } else {
                // A slow commit could still reach the step, and would then wait forever.
                rig.incarnation().faults.resume();
            }
            let outcome = rig.incarnation().block_on(pending_transfer)?;
            let steps = rig.incarnation().faults.steps();
            rig.wait_until_resolved()?;
            let after = rig.balances()?;
            assert_eq!(after.iter().sum::<i32>(), TOTAL, "{steps:?}");
            match outcome {
                Ok(_) => assert_ne!(after, before, "{steps:?}"),
                Err(error) if error.outcome() == Outcome::Determinate => assert_eq!(after, before, "{steps:?} {error}"),
                Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Once the commit decision is recorded, the commit is acknowledged after a timeout even if a site is down. Reads then
/// fail instead of returning the old rows.
fn acknowledges_decided_commit_while_site_is_down(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    rig.timeout = Duration::from_secs(2);
    rig.restart_node()?;
    rig.wait_until_resolved()?;
    let incarnation = rig.incarnation();
    incarnation.faults.pause_before("before finish");
    let node = incarnation.node.clone();
    let faults = incarnation.faults.clone();
    let pending_transfer = incarnation.spawn(async move {
        let txn = node.begin(long_lock_timeout());
        transfer(&*txn, &[(0, -10), (1, 10)]).await?;
        txn.commit().await
    });
    incarnation.block_on(faults.reached());
    rig.crash_database(0);
    rig.incarnation().faults.resume();
    rig.incarnation().block_on(pending_transfer)??;
    let read = rig.balances_now().map_err(|e| e.downcast::<atoll_model::Error>().map(|e| e.kind()).ok());
    assert_eq!(read.err(), Some(Some(ErrorKind::SiteUnavailable)));
    rig.restart_database(0)?;
    rig.wait_until_resolved()?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE - 10, INITIAL_BALANCE + 10, INITIAL_BALANCE]);
    Ok(())
}

/// Recovery ignores prepared transactions that this server did not create.
fn recovery_ignores_foreign_prepared_transactions(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    let foreign_gids = ["atoll_00000000deadbeef_1-1_7_3", "atoll_by_hand", "mine"];
    for gid in foreign_gids {
        rig.control_runtime.block_on(rig.databases[0].prepare_foreign(gid))?;
    }
    rig.restart_node()?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE; 3], "recovery has scanned the site by now");
    assert_eq!(rig.control_runtime.block_on(rig.databases[0].total_prepared_count())?, 3);
    Ok(())
}

#[test]
fn error_names_max_prepared_transactions_when_disabled() -> TestResult {
    let rig = Rig::with_postgres_settings(&["max_prepared_transactions=50"], &["max_prepared_transactions=0"])?;
    let rejection = rig.create_accounts().err().and_then(|e| e.downcast::<atoll_model::Error>().ok());
    let rejection = rejection.ok_or("creating a fragment on a site without prepared transactions must fail")?;
    assert_eq!(rejection.kind(), ErrorKind::NotInPrerequisiteState);
    assert!(rejection.message().contains("\"pb\""), "{rejection}");
    assert!(rejection.hint_text().is_some_and(|hint| hint.contains("max_prepared_transactions")), "{rejection:?}");
    assert!(
        rig.node().catalog().table("accounts").is_some_and(|t| t.fragments.len() == 2),
        "the other fragments were created"
    );
    // Transactions on the other sites still work.
    let node = rig.node();
    rig.incarnation().block_on(async {
        let txn = node.begin(short_timeout_options());
        fixture::insert(&*txn, "accounts", vec![account(0, 1), account(1, 1)]).await?;
        txn.commit().await
    })?;
    assert_eq!(rig.balances()?, [1, 1]);
    Ok(())
}

fn rejects_write_to_uncommitted_site(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    let url = rig.databases[0].url();
    let node = rig.node();
    let outcome = rig.incarnation().block_on(async {
        let txn = node.begin(short_timeout_options());
        txn.apply(create_site("pc", Some(url))).await?;
        txn.apply(CatalogCommand::CreateTable(Box::new(accounts("t")))).await?;
        txn.apply(list_fragment("t", "t_c", &["c"], "pc")).await?;
        txn.commit().await
    });
    assert_eq!(outcome.err().map(|e| e.kind()), Some(ErrorKind::NotSupported));
    assert!(node.catalog().sites().named("pc").is_none() && node.catalog().table("t").is_none());
    Ok(())
}
