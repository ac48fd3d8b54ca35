//! Interaction of DDL with rows, other transactions and restarts.

use crate::fixture::*;
use atoll_model::{CatalogCommand, ErrorKind, FragmentBounds, NewFragment, Result, SiteEngine, TableChange, Value};
use atoll_ports::cluster::{Cluster, TableLock};
use std::ops::Bound;

fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|e| e.kind())
}

#[tokio::test]
async fn ddl_and_rows_commit_together_and_survive_restart() -> Result<()> {
    let test_node = TestNode::new().await?;
    let txn = test_node.node.begin(short_timeout_options());
    txn.apply(CatalogCommand::CreateTable(Box::new(table("t", "id int key, n int serial")))).await?;
    let sequence = txn.catalog().sequence("t_n_seq").map(|s| s.id).unwrap_or(atoll_model::RelationId(0));
    assert_eq!(test_node.node.sequences().next_values(sequence, 2).await?, 1);
    insert(&*txn, "t", vec![vec![int(1), int(1)]]).await?;
    assert!(test_node.node.catalog().table("t").is_none(), "an uncommitted table must not be visible");
    txn.commit().await?;
    assert_eq!(test_node.node.sequences().next_values(sequence, 1).await?, 3);
    let before = test_node.rows("t").await?;
    let hidden_row_id = test_node.node.sequences().row_ids(1);
    drop(txn);

    let TestNode { dir, store, node } = test_node;
    drop((store, node));
    tokio::time::sleep(std::time::Duration::from_millis(700)).await;
    let (store, node) = open(dir.path()).await?;
    let test_node = TestNode { dir, store, node };
    assert_eq!(test_node.rows("t").await?, before);
    assert!(test_node.node.catalog().sites().named("s3").is_some());
    assert!(test_node.node.sequences().next_values(sequence, 1).await? > 3, "a value is never returned twice");
    assert!(test_node.node.sequences().row_ids(1) > hidden_row_id);
    Ok(())
}

#[tokio::test]
async fn clean_shutdown_leaves_no_gap_in_sequences() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.ddl(CatalogCommand::CreateSequence(sequence("s"))).await?;
    let id = test_node.node.catalog().sequence("s").map(|s| s.id).unwrap_or(atoll_model::RelationId(0));
    assert_eq!(test_node.node.sequences().sequence_position(id).await?, (1, false));
    assert_eq!(test_node.node.sequences().next_values(id, 1).await?, 1);
    test_node.node.sequences().set_sequence(id, 41, true).await?;
    assert_eq!(test_node.node.sequences().next_values(id, 1).await?, 42);
    test_node.node.close().await?;
    let TestNode { dir, store, node } = test_node;
    drop((store, node));
    tokio::time::sleep(std::time::Duration::from_millis(700)).await;
    let (_store, node) = open(dir.path()).await?;
    assert_eq!(node.sequences().sequence_position(id).await?, (42, true));
    assert_eq!(node.sequences().next_values(id, 1).await?, 43);
    Ok(())
}

#[tokio::test]
async fn truncated_rows_are_invisible_and_purged() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(table("t", "id int key")).await?;
    test_node.insert("t", (0..50).map(|i| vec![int(i)]).collect()).await?;
    let mut settings = test_node.node.catalog().cluster_settings().clone();
    settings.snapshots.retention = std::time::Duration::from_secs(1);
    test_node.ddl(CatalogCommand::SetClusterSettings(settings)).await?;
    let old_table = test_node.table("t");
    let reader = test_node.node.begin(repeatable_read_options());
    assert_eq!(rows(&*reader, "t").await?.len(), 50);
    test_node
        .ddl(CatalogCommand::Truncate { tables: vec!["t".into()], restart_identity: false, cascades: false })
        .await?;
    assert_eq!(test_node.rows("t").await?.len(), 0);
    // An older snapshot still sees the rows.
    assert_eq!(rows(&*reader, "t").await?.len(), 50);
    drop(reader);
    test_node.insert("t", vec![vec![int(1)]]).await?;
    let remaining_rows =
        || old_table.fragments.iter().map(|f| test_node.node.sites().statistics(&old_table, f.id).rows).sum::<u64>();
    for _ in 0..600 {
        if remaining_rows() == 0 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(remaining_rows(), 0, "the truncated rows must be purged in the background");
    assert_eq!(test_node.rows("t").await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn entries_of_a_dropped_index_are_purged_after_older_transactions() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(table("t", "id int key, n int, m int")).await?;
    for column in ["n", "m"] {
        test_node.ddl(CatalogCommand::CreateIndex { table: "t".into(), index: index(&[column], false) }).await?;
    }
    test_node.insert("t", (0..50).map(|i| vec![int(i); 3]).collect()).await?;
    let old = test_node.table("t");
    let entries = |position: usize| -> Result<usize> {
        let txn = test_node.store.begin(atoll_storage::TxnOptions::default());
        let mut count = 0;
        for fragment in &old.fragments {
            let space = test_node.store.space(&fragment.replicas[0].to_string())?;
            let id = old.indexes[position].id.0;
            let [from, to] = [id, id + 1].map(|id| atoll_storage::rows::key_prefix(fragment.id.0, id));
            count += txn.scan(&space, Bound::Included(&from[..]), Bound::Excluded(&to[..]), false).count();
        }
        Ok(count)
    };
    let reader = test_node.node.begin(short_timeout_options());
    test_node.ddl(CatalogCommand::DropIndex { name: old.name.sibling(&old.indexes[0].name) }).await?;
    reader.begin_statement().await?;
    tokio::time::sleep(std::time::Duration::from_millis(2500)).await;
    assert_eq!(entries(0)?, 50);
    drop(reader);
    for _ in 0..600 {
        if entries(0)? == 0 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!((entries(0)?, entries(1)?, test_node.rows("t").await?.len()), (0, 50, 50));
    Ok(())
}

#[tokio::test]
async fn rejects_writer_with_outdated_definition() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(table("t", "id int key")).await?;
    let old_table = test_node.table("t");
    let change = TableChange::SetDefault { column: "id".into(), default: Some("1".into()) };
    test_node.ddl(CatalogCommand::AlterTable { table: "t".into(), change }).await?;
    let txn = test_node.node.begin(short_timeout_options());
    assert_eq!(error_kind(txn.lock_table(&old_table, TableLock::Write).await), Some(ErrorKind::SerializationFailure));
    txn.lock_table(&test_node.table("t"), TableLock::Write).await
}

#[tokio::test]
async fn ddl_waits_for_writers_and_writers_for_ddl() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(table("t", "id int key, n int")).await?;
    let writer = test_node.node.begin(short_timeout_options());
    writer.lock_table(&test_node.table("t"), TableLock::Write).await?;
    insert(&*writer, "t", vec![vec![int(1), int(1)]]).await?;
    let create = || CatalogCommand::CreateIndex { table: "t".into(), index: index(&["n"], true) };
    assert_eq!(error_kind(test_node.ddl(create()).await), Some(ErrorKind::LockTimeout));
    writer.commit().await?;
    let ddl = test_node.node.begin(short_timeout_options());
    ddl.apply(create()).await?;
    assert_eq!(error_kind(test_node.insert("t", vec![vec![int(2), int(2)]]).await), Some(ErrorKind::LockTimeout));
    let other = test_node.node.begin(short_timeout_options());
    let site = CatalogCommand::CreateSite { name: "x".into(), engine: SiteEngine::Embedded, options: [].into() };
    assert_eq!(
        error_kind(other.apply(site).await),
        Some(ErrorKind::LockTimeout),
        "only one catalog change runs at a time"
    );
    ddl.commit().await?;
    assert_eq!(error_kind(test_node.insert("t", vec![vec![int(2), int(1)]]).await), Some(ErrorKind::UniqueViolation));
    Ok(())
}

#[tokio::test]
async fn rejects_unique_index_with_duplicates_across_fragments() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(table("t", "id int key, n int")).await?;
    // With three hash fragments on id, some equal values of n are in different fragments.
    test_node.insert("t", (0..12).map(|i| vec![int(i), int(i / 2)]).collect()).await?;
    test_node.insert("t", vec![vec![int(100), Value::Null], vec![int(101), Value::Null]]).await?;
    let unique = || CatalogCommand::CreateIndex { table: "t".into(), index: index(&["n"], true) };
    assert_eq!(error_kind(test_node.ddl(unique()).await), Some(ErrorKind::UniqueViolation));
    for i in 0..12 {
        if i % 2 == 1 {
            test_node.delete("t", vec![vec![int(i), int(i / 2)]]).await?;
        }
    }
    test_node.ddl(unique()).await?;
    assert_eq!(error_kind(test_node.insert("t", vec![vec![int(7), int(3)]]).await), Some(ErrorKind::UniqueViolation));
    Ok(())
}

#[tokio::test]
async fn rejects_new_fragment_that_covers_rows_of_default_fragment() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(by_list(table("t", "id int key, region text"), "region")).await?;
    let default_fragment = NewFragment {
        name: "t_rest".into(),
        bounds: FragmentBounds::Default,
        sites: vec![],
        adopted: None,
        parent: None,
        key: None,
        regions: Default::default(),
    };
    test_node.ddl(CatalogCommand::CreateFragment { table: "t".into(), fragment: default_fragment }).await?;
    test_node.insert("t", vec![vec![int(1), text("x")]]).await?;
    assert_eq!(
        error_kind(test_node.ddl(list_fragment("t", "t_x", &["x"], "s1")).await),
        Some(ErrorKind::CheckViolation)
    );
    test_node.ddl(list_fragment("t", "t_y", &["y"], "s1")).await?;
    test_node.insert("t", vec![vec![int(2), text("y")]]).await?;
    assert_eq!(test_node.rows("t").await?, ["t_rest: 1 x", "t_y: 2 y"]);
    Ok(())
}
