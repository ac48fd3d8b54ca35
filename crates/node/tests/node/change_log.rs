//! Capture for the change log: replaying the log must give the table, with matching old rows at every step.

use crate::fixture::{self, TestNode, int, short_timeout_options, table, text};
use crate::rig::{Engine, Rig, TestResult, long_lock_timeout, transfer};
use atoll_model::{CatalogCommand, ErrorKind, OptionChange, RelationName, RepositoryChange, Row, Value};
use atoll_node::Node;
use atoll_ports::change_log::{LogEvent, LoggedAction, LoggedChange, SpanKind};
use atoll_ports::cluster::{Cluster as _, WriteMode};
use atoll_ports::site::RowChange;
use futures::TryStreamExt as _;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

fn turn_on() -> CatalogCommand {
    let options = [("url", "/unused"), ("log", "on")].map(|(name, value)| OptionChange::Add(name.into(), value.into()));
    CatalogCommand::Repository(RepositoryChange::Create { name: "vault".into(), options: options.into() })
}

/// The rows of the only table, by their first column.
#[derive(Default)]
struct Replay(BTreeMap<Option<i64>, Row>);

impl Replay {
    /// Applies and archives all changes so far.
    async fn catch_up(&mut self, node: &Node) -> TestResult {
        let capture = node.change_log();
        let mut status = capture.status().await?.expect("the log is on");
        let end = capture.position().await?.expect("the log is on").stamp;
        while status.archived.stamp < end {
            let mut segment = capture.read(&status).await?;
            assert_eq!(segment.span.kind, SpanKind::Complete);
            while let Some(event) = segment.events.try_next().await? {
                if let LogEvent::Change(bytes) = event {
                    self.apply(postcard::from_bytes(&bytes).expect("a change"));
                }
            }
            status.archived.stamp = segment.span.through;
        }
        capture.store(&status).await?;
        Ok(capture.trim(&status, status.archived.stamp).await?)
    }

    fn apply(&mut self, LoggedChange { action, .. }: LoggedChange) {
        let LoggedAction::Rows(rows) = action else { return self.0.clear() };
        for change in rows.changes {
            match change {
                RowChange::Insert(new) => assert_eq!(self.0.insert(new[0].as_i64(), new), None),
                RowChange::Update { old, new } => assert_eq!(self.0.insert(new[0].as_i64(), new), Some(old)),
                RowChange::Delete(old) => assert_eq!(self.0.remove(&old[0].as_i64()), Some(old)),
            }
        }
    }

    fn column(&self, position: usize) -> Vec<Value> {
        self.0.values().map(|row| row[position].clone()).collect()
    }
}

#[tokio::test]
async fn captures_replicated_rows_once_and_obeys_savepoints() -> TestResult {
    let test = TestNode::new().await?;
    let mut new = table("t", "id int key, body text");
    let mut replay = Replay::default();
    new.replicas = 2;
    test.create(new).await?;
    test.ddl(turn_on()).await?;
    // Several rows together, and the last one alone, exceed a piece.
    let row = |id: i32| vec![int(id), text(&"x".repeat(id as usize * 20_000))];
    let txn = test.node.begin(short_timeout_options());
    fixture::insert(&*txn, "t", vec![row(1)]).await?;
    txn.apply(CatalogCommand::Truncate {
        tables: vec![RelationName::public("t")],
        restart_identity: false,
        cascades: false,
    })
    .await?;
    fixture::insert(&*txn, "t", vec![row(1), row(2)]).await?;
    let savepoint = txn.savepoint();
    for last in [20, 4, 12] {
        fixture::insert(&*txn, "t", (3..last).map(row).collect()).await?;
        txn.rollback_to(savepoint);
    }
    let shift = [1, 2].map(|id| RowChange::Update { old: row(id), new: row(id + 1) });
    txn.write(txn.catalog().table(RelationName::public("t")).expect("the table"), shift.into(), WriteMode::Plain)
        .await?;
    fixture::insert(&*txn, "t", vec![row(40)]).await?;
    txn.commit().await?;
    replay.catch_up(&test.node).await?;
    assert!(replay.0.into_values().eq([2, 3, 40].map(row)));
    for (site, fragment) in test.node.catalog().logging().outboxes() {
        assert_eq!(test.store.fragment_size(&*test.store.space(&site.to_string())?, fragment.0).rows, 0);
    }
    Ok(())
}

#[tokio::test]
async fn stores_only_the_changes_of_the_catalog() -> TestResult {
    let test = TestNode::new().await?;
    test.ddl(turn_on()).await?;
    let capture = test.node.change_log();
    let mut expected = vec![test.node.catalog()];
    for number in 0..100 {
        test.create(table(&format!("t{number}"), "id int key")).await?;
        expected.push(test.node.catalog());
    }
    let status = capture.status().await?.expect("the log is on");
    // Whole catalogs would take fifty times the size of the last one.
    let limit = 15 * serde_json::to_vec(&*test.node.catalog())?.len();
    assert_eq!(capture.overflow(&status, limit as u64).await?, None);
    let stamps = capture.read(&status).await?.catalogs;
    assert_eq!(stamps.len(), expected.len());
    for position in (0..100).step_by(9) {
        capture.trim(&status, stamps[position]).await?;
        for read in [position + 1, position] {
            assert_eq!(capture.catalog(&status, stamps[read]).await?, expected[read].without_secrets());
        }
    }
    Ok(())
}

#[tokio::test]
async fn has_no_position_while_an_earlier_writer_is_open() -> TestResult {
    let test = TestNode::new().await?;
    test.create(table("t", "id int key")).await?;
    let writer = test.node.begin(short_timeout_options());
    let reader = test.node.begin(fixture::repeatable_read_options());
    fixture::insert(&*writer, "t", vec![vec![int(1)]]).await?;
    test.ddl(turn_on()).await?;
    fixture::insert(&*reader, "t", vec![vec![int(2)]]).await?;
    reader.commit().await?;
    assert_eq!(test.node.change_log().position().await.map_err(|error| error.kind()), Err(ErrorKind::LockTimeout));
    writer.commit().await?;
    let mut replay = Replay::default();
    replay.catch_up(&test.node).await?;
    assert_eq!(replay.column(0), [int(2)]);
    Ok(())
}

#[test]
fn matches_the_rows_after_paused_cancelled_and_crashed_commits() -> TestResult {
    let mut rig = Rig::with_engines([Engine::Maria, Engine::Postgres])?;
    let mut replay = Replay::default();
    rig.ddl(turn_on())?;
    rig.create_accounts()?;
    rig.incarnation().block_on(async {
        let node = rig.node();
        let faults = &rig.incarnation().faults;
        for (account, is_cancelled) in [(0, false), (0, true), (1, true), (2, true)] {
            replay.catch_up(node).await?;
            let capture = node.change_log();
            let txn = node.begin(long_lock_timeout());
            let status = capture.status().await?.expect("the log is on");
            transfer(&*txn, &[(account, 1)]).await?;
            faults.pause_before("before commit");
            let mut commit = txn.commit();
            let mut read = pin!(capture.read(&status));
            tokio::select! { _ = &mut commit => panic!("the commit was not paused"), () = faults.reached() => {} }
            let early = tokio::time::timeout(Duration::from_millis(100), &mut read).await;
            assert!(early.is_err(), "a segment has passed a commit in progress");
            faults.resume();
            if is_cancelled {
                drop(commit)
            } else {
                commit.await.map(drop)?
            }
            // The site cannot be read until the stamp of a cancelled commit is sealed.
            let mut result = read.await;
            for _ in 0..500 {
                if result.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    result = capture.read(&status).await;
                }
            }
            result?;
        }
        TestResult::Ok(())
    })?;
    for step in 0..10 {
        let incarnation = rig.incarnation();
        incarnation.faults.crash_at(step);
        incarnation.block_on(async {
            let txn = incarnation.node.begin(long_lock_timeout());
            transfer(&*txn, &[(0, -2), (1, 1), (2, 1)]).await?;
            tokio::select! { outcome = txn.commit() => outcome.map(drop), () = incarnation.faults.reached() => Ok(()) }
        })?;
        rig.restart_node()?;
        rig.wait_until_resolved()?;
    }
    rig.incarnation().block_on(replay.catch_up(rig.node()))?;
    assert_eq!(replay.column(2), rig.balances()?.into_iter().map(int).collect::<Vec<_>>());
    Ok(())
}
