//! Replication slots of a standalone node: their events, their starts, and what they keep.

use crate::fixture::{self, TestNode, int, repeatable_read_options, short_timeout_options, table, text};
use crate::rig::TestResult;
use atoll_model::{CatalogCommand, DatabaseId, ErrorKind, NewColumn, Result, SqlType, TableChange, Value};
use atoll_node::Node;
use atoll_ports::cluster::{Cluster as _, WriteMode};
use atoll_ports::site::RowChange;
use atoll_ports::slots::{LogicalMessage, Lsn, Slot, SlotDefinition, SlotEvent};
use futures::TryStreamExt as _;
use std::pin::pin;
use std::time::Duration;

fn definition(name: &str, needs_all_tables: bool) -> SlotDefinition {
    let database = DatabaseId::DEFAULT;
    SlotDefinition { name: name.into(), database, plugin: "test".into(), needs_all_tables, is_temporary: false }
}

fn describe_row(row: &[Value]) -> String {
    let describe = |value: &Value| match value {
        Value::Text(text) => format!("{} bytes", text.len()),
        other => other.as_i64().map_or("-".to_owned(), |number| number.to_string()),
    };
    Vec::from_iter(row.iter().map(describe)).join(",")
}

/// Returns the events up to the current end, each with its LSN, and checks that the LSNs grow.
async fn read(node: &Node, slot: &dyn Slot, from: Lsn) -> Result<Vec<(Lsn, String)>> {
    let end = node.slots().current_lsn().await?;
    let mut events = slot.read(from).await?;
    let mut lines: Vec<(Lsn, String)> = vec![];
    loop {
        let line = match events.try_next().await?.expect("the stream does not end") {
            SlotEvent::Progress(lsn) if lsn >= end => return Ok(lines),
            SlotEvent::Progress(_) => continue,
            SlotEvent::Begin(transaction) => (transaction.begin_lsn, "begin".to_owned()),
            SlotEvent::Commit(transaction) => (transaction.commit_lsn, "commit".to_owned()),
            SlotEvent::Message { lsn, message } => (lsn, message.prefix),
            SlotEvent::Truncate { lsn, tables, .. } => (lsn, format!("truncate {}", tables[0].table.name)),
            SlotEvent::Row { lsn, change, .. } => match change {
                RowChange::Insert(new) => (lsn, format!("+{}", describe_row(&new))),
                RowChange::Update { old, new } => (lsn, format!("{}>{}", describe_row(&old), describe_row(&new))),
                RowChange::Delete(old) => (lsn, format!("-{}", describe_row(&old))),
            },
        };
        assert!(lines.last().is_none_or(|(last, _)| *last < line.0), "{line:?} follows {lines:?}");
        lines.push(line);
    }
}

fn texts(lines: &[(Lsn, String)]) -> String {
    Vec::from_iter(lines.iter().map(|(_, text)| text.as_str())).join(" ")
}

async fn wait_until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition should come to hold");
}

#[tokio::test]
async fn delivers_whole_transactions_with_the_definitions_of_their_rows() -> TestResult {
    let test = TestNode::new().await?;
    let mut new = table("t", "id int key");
    new.replicas = 2;
    test.create(new).await?;
    let slot = test.node.slots().create(definition("s", true), 1, None).await?;

    let txn = test.node.begin(short_timeout_options());
    fixture::insert(&*txn, "t", [3, 1, 2].map(|id| vec![int(id)]).into()).await?;
    let shift = [1, 2, 3].map(|id| RowChange::Update { old: vec![int(id)], new: vec![int(id + 1)] });
    txn.write(&test.table("t"), shift.into(), WriteMode::Plain).await?;
    let change = TableChange::AddColumn(NewColumn::new("body", SqlType::Text));
    txn.apply(CatalogCommand::AlterTable { table: "t".into(), change }).await?;
    let savepoint = txn.savepoint();
    fixture::insert(&*txn, "t", vec![vec![int(5), Value::Null]]).await?;
    txn.rollback_to(savepoint);
    // This row takes many chunks, and more than one write of the merger.
    fixture::insert(&*txn, "t", vec![vec![int(6), text(&"x".repeat(2_500_000))]]).await?;
    txn.commit().await?;

    let txn = test.node.begin(short_timeout_options());
    let message = LogicalMessage {
        database: DatabaseId::DEFAULT,
        is_transactional: true,
        prefix: "note".into(),
        content: vec![],
    };
    test.node.slots().emit(&*txn, message).await?;
    txn.commit().await?;
    test.ddl(CatalogCommand::Truncate { tables: vec!["t".into()], restart_identity: false, cascades: false }).await?;
    test.ddl(CatalogCommand::DropTable { name: "t".into(), cascade: false }).await?;

    let all = read(&test.node, &*slot, Lsn(0)).await?;
    let first = "begin +3 +1 +2 3>4 2>3 1>2 +6,2500000 bytes commit";
    assert_eq!(texts(&all), format!("{first} begin note commit begin truncate t commit"));
    // A position within a transaction, up to its commit, repeats the whole transaction.
    let (commit, _) = all[8];
    assert_eq!(read(&test.node, &*slot, commit).await?, all);
    slot.confirm(Lsn(commit.0 + 1)).await?;
    assert_eq!(read(&test.node, &*slot, Lsn(0)).await?, all[9..]);

    slot.confirm(Lsn(u64::MAX)).await?;
    let end = test.node.slots().current_lsn().await?;
    assert_eq!(slot.confirmed(), end);
    let catalog = test.node.catalog();
    let stream = &catalog.logging().stream().expect("the stream has a table").fragments[0];
    let mut rows = vec![];
    for (site, fragment) in catalog.logging().outboxes().chain([(stream.replicas[0], stream.id)]) {
        rows.push((test.store.space(&site.to_string())?, fragment.0));
    }
    // Only the head remains.
    wait_until(|| rows.iter().map(|(space, id)| test.store.fragment_size(space, *id).rows).sum::<u64>() == 1).await;
    slot.remove().await?;
    wait_until(|| test.node.catalog().logging().id().is_none()).await;
    assert!(test.node.slots().current_lsn().await? >= end);
    Ok(())
}

#[tokio::test]
async fn slot_starts_after_the_writers_that_it_has_missed() -> TestResult {
    let test = TestNode::new().await?;
    let slots = test.node.slots();
    test.create(table("t", "id int key")).await?;
    let published = slots.create(definition("published", false), 1, None).await?;
    let writer = test.node.begin(short_timeout_options());
    fixture::insert(&*writer, "t", vec![vec![int(1)]]).await?;

    let reader = test.node.begin(repeatable_read_options());
    let temporary = SlotDefinition { is_temporary: true, ..definition("all", true) };
    let mut creation = pin!(slots.create(temporary, 2, Some(reader.clone())));
    let is_widened = || test.node.catalog().logging().is_streamed(&test.table("t"));
    let other_write = async {
        wait_until(is_widened).await;
        test.insert("t", vec![vec![int(2)]]).await?;
        slots.current_lsn().await
    };
    tokio::select! {
        _ = &mut creation => panic!("the slot has started while a writer was open"),
        written = other_write => { written?; }
    }
    writer.commit().await?;
    let all = creation.await?;
    test.insert("t", vec![vec![int(3)]]).await?;
    assert_eq!(fixture::rows(&*reader, "t").await?.len(), 2);
    assert_eq!(texts(&read(&test.node, &*all, Lsn(0)).await?), "begin +3 commit");
    assert_eq!(texts(&read(&test.node, &*published, Lsn(0)).await?), "begin +2 commit begin +3 commit");

    assert_eq!(slots.acquire("published", 3).await.err().map(|error| error.kind()), Some(ErrorKind::ObjectInUse));
    published.release().await?;
    let successor = slots.acquire("published", 3).await?;
    assert!(published.confirm(Lsn(u64::MAX)).await.is_err());
    drop(all);
    wait_until(|| !is_widened()).await;
    let listed = slots.list().await?;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|slot| (slot.active_pid, slot.confirmed))),
        [(Some(3), Some(successor.confirmed()))]
    );
    Ok(())
}
