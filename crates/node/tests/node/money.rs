//! Concurrent transfers between participants, with reads across all of them. The total is conserved, and no read sees a
//! partial transfer.
#![allow(clippy::print_stderr, reason = "the tests print their statistics")]

use crate::fixture;
use crate::rig::*;
use atoll_model::{ErrorKind, Outcome};
use atoll_ports::cluster::Cluster;
use atoll_ports::site::{BranchOptions, Isolation};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

over_engines!(
    no_statement_sees_half_a_transfer,
    no_transaction_sees_half_a_transfer,
    money_is_conserved_across_crashes,
    rejects_inconsistent_late_snapshot,
);

const TOTAL: i32 = 3 * INITIAL_BALANCE;

/// Statistics of a workload, and the flag that stops it.
#[derive(Default)]
struct Counts {
    stop: AtomicBool,
    moved: AtomicU64,
    read: AtomicU64,
    /// Reads that failed with a retryable error.
    rejected: AtomicU64,
    unknown: AtomicU64,
}

/// Returns true if the error is retryable or caused by a site that is down.
fn is_retryable(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::SerializationFailure
            | ErrorKind::Deadlock
            | ErrorKind::LockTimeout
            | ErrorKind::SiteUnavailable
            | ErrorKind::StatementCompletionUnknown
    )
}

fn start(run: &Run, counts: &Arc<Counts>, isolation: Isolation) -> Vec<tokio::task::JoinHandle<Result<(), String>>> {
    let mut tasks = vec![];
    for (at, moves) in [[(0, -1), (1, 1)], [(1, -1), (2, 1)], [(0, 2), (2, -2)]].into_iter().enumerate() {
        let (node, counts) = (run.node.clone(), counts.clone());
        tasks.push(run.spawn(async move {
            while !counts.stop.load(Ordering::Relaxed) {
                let txn = node.begin(long_lock_timeout());
                let moving = async {
                    transfer(&*txn, &moves).await?;
                    txn.commit().await
                };
                match moving.await {
                    Ok(_) => drop(counts.moved.fetch_add(1, Ordering::Relaxed)),
                    Err(e) if e.outcome() == Outcome::Indeterminate => {
                        counts.unknown.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(e) if is_retryable(e.kind()) => tokio::time::sleep(Duration::from_millis(5)).await,
                    Err(e) => return Err(format!("writer {at}: {e:?}")),
                }
            }
            Ok(())
        }));
    }
    for _ in 0..2 {
        let (node, counts) = (run.node.clone(), counts.clone());
        tasks.push(run.spawn(async move {
            while !counts.stop.load(Ordering::Relaxed) {
                let txn = node.begin(BranchOptions { isolation, read_only: true, ..long_lock_timeout() });
                let reading = async {
                    let all = balances(&*txn).await?;
                    // At the stricter isolation levels, the next statement must see the same balances.
                    let again = balances(&*txn).await?;
                    txn.commit().await?;
                    Ok::<_, atoll_model::Error>([all, again])
                };
                match reading.await {
                    Ok(read) => {
                        for all in &read {
                            counts.read.fetch_add(1, Ordering::Relaxed);
                            if all.iter().sum::<i32>() != TOTAL || all.len() != 3 {
                                return Err(format!("read saw a partial transfer: {all:?}"));
                            }
                        }
                        if isolation != Isolation::ReadCommitted && read[0] != read[1] {
                            return Err(format!("repeated read returned different balances: {read:?}"));
                        }
                    }
                    Err(e) if is_retryable(e.kind()) => {
                        counts.rejected.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(Duration::from_millis(2)).await;
                    }
                    Err(e) => return Err(format!("reader: {e:?}")),
                }
            }
            Ok(())
        }));
    }
    tasks
}

fn end(rig: &Rig, counts: &Counts, tasks: Vec<tokio::task::JoinHandle<Result<(), String>>>) -> TestResult {
    counts.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        rig.run().block_on(task)??;
    }
    rig.wait_until_resolved()?;
    assert_eq!(rig.balances()?.iter().sum::<i32>(), TOTAL);
    let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
    eprintln!(
        "{} transfers, {} unknown, {} reads, {} rejected",
        count(&counts.moved),
        count(&counts.unknown),
        count(&counts.read),
        count(&counts.rejected)
    );
    Ok(())
}

fn no_read_is_torn(engines: [Engine; 2], isolation: Isolation) -> TestResult {
    let rig = Rig::of(engines)?;
    rig.accounts()?;
    let counts = Arc::<Counts>::default();
    let tasks = start(rig.run(), &counts, isolation);
    // Set `ATOLL_TEST_READS` for a longer run.
    let wanted = std::env::var("ATOLL_TEST_READS").ok().and_then(|n| n.parse().ok()).unwrap_or(300);
    let deadline = Instant::now() + Duration::from_secs(600);
    let enough = || counts.read.load(Ordering::Relaxed) >= wanted && counts.moved.load(Ordering::Relaxed) > 10;
    while !enough() && Instant::now() < deadline {
        if tasks.iter().any(tokio::task::JoinHandle::is_finished) {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    end(&rig, &counts, tasks)?;
    assert!(counts.read.load(Ordering::Relaxed) >= wanted);
    assert!(counts.moved.load(Ordering::Relaxed) > 10);
    assert_eq!(counts.unknown.load(Ordering::Relaxed), 0);
    Ok(())
}

fn no_statement_sees_half_a_transfer(engines: [Engine; 2]) -> TestResult {
    no_read_is_torn(engines, Isolation::ReadCommitted)
}

fn no_transaction_sees_half_a_transfer(engines: [Engine; 2]) -> TestResult {
    no_read_is_torn(engines, Isolation::RepeatableRead)
}

/// Crashes and restarts the servers and the node during transfers and reads.
fn money_is_conserved_across_crashes(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::of(engines)?;
    rig.accounts()?;
    for round in 0..6 {
        let counts = Arc::<Counts>::default();
        let tasks = start(rig.run(), &counts, Isolation::ReadCommitted);
        std::thread::sleep(Duration::from_millis(400 + 37 * round));
        match round % 3 {
            2 => {
                rig.restart()?;
                rig.wait_until_resolved()?;
                assert_eq!(rig.balances()?.iter().sum::<i32>(), TOTAL);
            }
            at => {
                rig.crash(at as usize);
                std::thread::sleep(Duration::from_millis(200));
                rig.start_again(at as usize)?;
                std::thread::sleep(Duration::from_millis(600));
                end(&rig, &counts, tasks)?;
            }
        }
    }
    Ok(())
}

/// A transaction reads participant A. Then a transfer commits on both A and B. The transaction's first read of B must
/// fail, because its snapshot of B would be inconsistent with that of A.
fn rejects_inconsistent_late_snapshot(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::of(engines)?;
    rig.accounts()?;
    let node = rig.node();
    rig.run().block_on(async {
        let reader = node.begin(BranchOptions { isolation: Isolation::RepeatableRead, ..long_lock_timeout() });
        reader.begin_statement().await?;
        let table = node.catalog().table("accounts").expect("the table was created").clone();
        let fragment = |at: usize| atoll_ports::cluster::FragmentRef { table: table.clone(), at };
        let get = async |at: usize| reader.get(&fragment(at), &[fixture::int(at as i32)]).await;
        assert!(get(1).await?.is_some());
        for moves in [[(0, -1), (1, 1)], [(1, -1), (0, 1)]] {
            let mover = node.begin(long_lock_timeout());
            transfer(&*mover, &moves).await?;
            mover.commit().await?;
        }
        // The transfers spanned sites 0 and 1. A new snapshot of site 2 is therefore consistent with the earlier
        // snapshot of site 1, but a new snapshot of site 0 is not.
        assert!(get(2).await?.is_some());
        assert_eq!(get(0).await.err().map(|e| e.kind()), Some(ErrorKind::SerializationFailure));
        Ok::<_, atoll_model::Error>(())
    })?;
    Ok(())
}
