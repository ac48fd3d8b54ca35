//! Tests of row placement, uniqueness, foreign keys and row movement across three embedded sites.

use crate::fixture::*;
use atoll_model::ReferentialAction::{Cascade, NoAction, SetNull};
use atoll_model::{CatalogCommand, ErrorKind, Result, Value};
use atoll_ports::cluster::{Cluster, WriteMode};
use atoll_ports::site::RowChange;

fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|e| e.kind())
}

/// Creates `users`, fragmented by region, and `reads`, which is co-located with it.
async fn news_fixture() -> Result<TestNode> {
    let test_node = TestNode::new().await?;
    test_node.create(by_list(table("users", "uid text key, region text"), "region")).await?;
    test_node.ddl(list_fragment("users", "users_bj", &["bj"], "s1")).await?;
    test_node.ddl(list_fragment("users", "users_hk", &["hk"], "s2")).await?;
    test_node.create(derived(table("reads", "rid int key, uid text"), "users", "uid")).await?;
    test_node.insert("users", vec![vec![text("a"), text("bj")], vec![text("b"), text("hk")]]).await?;
    test_node.insert("reads", vec![vec![int(1), text("a")], vec![int(2), text("b")], vec![int(3), text("a")]]).await?;
    Ok(test_node)
}

#[tokio::test]
async fn derived_rows_are_stored_with_their_parents() -> Result<()> {
    let test_node = news_fixture().await?;
    assert_eq!(test_node.rows("reads").await?, ["reads_bj: 1 a", "reads_bj: 3 a", "reads_hk: 2 b"]);
    assert_eq!(
        error_kind(test_node.insert("reads", vec![vec![int(4), text("x")]]).await),
        Some(ErrorKind::ForeignKeyViolation)
    );
    assert_eq!(
        error_kind(test_node.insert("reads", vec![vec![int(4), Value::Null]]).await),
        Some(ErrorKind::CheckViolation)
    );
    assert_eq!(
        error_kind(test_node.insert("users", vec![vec![text("c"), text("??")]]).await),
        Some(ErrorKind::CheckViolation)
    );
    Ok(())
}

#[tokio::test]
async fn keys_are_unique_across_fragments() -> Result<()> {
    let test_node = news_fixture().await?;
    let duplicate = test_node.insert("users", vec![vec![text("a"), text("hk")]]).await;
    assert_eq!(duplicate.as_ref().map_err(|e| e.detail_text()), Err(Some("Key (uid)=(a) already exists.")));
    assert_eq!(error_kind(duplicate), Some(ErrorKind::UniqueViolation));
    assert_eq!(
        error_kind(test_node.insert("reads", vec![vec![int(1), text("b")]]).await),
        Some(ErrorKind::UniqueViolation)
    );
    // Duplicates within a single call are also detected.
    let duplicates = vec![vec![text("z"), text("bj")], vec![text("z"), text("hk")]];
    assert_eq!(error_kind(test_node.insert("users", duplicates).await), Some(ErrorKind::UniqueViolation));
    Ok(())
}

#[tokio::test]
async fn children_follow_a_parent_that_moves() -> Result<()> {
    let test_node = news_fixture().await?;
    test_node.update("users", vec![text("a"), text("bj")], vec![text("a"), text("hk")]).await?;
    assert_eq!(test_node.rows("users").await?, ["users_hk: a hk", "users_hk: b hk"]);
    assert_eq!(test_node.rows("reads").await?, ["reads_hk: 1 a", "reads_hk: 2 b", "reads_hk: 3 a"]);
    assert_eq!(
        error_kind(test_node.delete("users", vec![vec![text("a"), text("hk")]]).await),
        Some(ErrorKind::ForeignKeyViolation)
    );
    test_node.delete("reads", vec![vec![int(1), text("a")], vec![int(3), text("a")]]).await?;
    test_node.delete("users", vec![vec![text("a"), text("hk")]]).await?;
    assert_eq!(test_node.rows("users").await?, ["users_hk: b hk"]);
    Ok(())
}

#[tokio::test]
async fn deletes_and_key_changes_cascade() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(fully_replicated(table("p", "id int key"))).await?;
    test_node.create(references(table("c", "id int key, p int"), "p", "p", Cascade, Cascade)).await?;
    test_node.create(references(table("n", "id int key, p int"), "p", "p", SetNull, SetNull)).await?;
    test_node.create(references(table("r", "id int key, p int"), "p", "p", NoAction, NoAction)).await?;
    test_node.insert("p", (1..=4).map(|i| vec![int(i)]).collect()).await?;
    test_node.insert("c", (1..=6).map(|i| vec![int(i), int(i % 2 + 1)]).collect()).await?;
    test_node.insert("n", vec![vec![int(1), int(1)], vec![int(2), int(2)]]).await?;
    test_node.insert("r", vec![vec![int(1), int(3)]]).await?;
    test_node.delete("p", vec![vec![int(1)]]).await?;
    let mut c: Vec<String> =
        test_node.rows("c").await?.iter().map(|r| r.split_once(": ").unwrap_or_default().1.to_string()).collect();
    c.sort();
    assert_eq!(c, ["1 2", "3 2", "5 2"]);
    test_node.update("p", vec![int(2)], vec![int(20)]).await?;
    let mut c: Vec<String> =
        test_node.rows("c").await?.iter().map(|r| r.split_once(": ").unwrap_or_default().1.to_string()).collect();
    c.sort();
    assert_eq!(c, ["1 20", "3 20", "5 20"]);
    let mut n: Vec<String> =
        test_node.rows("n").await?.iter().map(|r| r.split_once(": ").unwrap_or_default().1.to_string()).collect();
    n.sort();
    assert_eq!(n, ["1 -", "2 -"]);
    assert_eq!(error_kind(test_node.delete("p", vec![vec![int(3)]]).await), Some(ErrorKind::ForeignKeyViolation));
    assert_eq!(
        error_kind(test_node.update("p", vec![int(3)], vec![int(30)]).await),
        Some(ErrorKind::ForeignKeyViolation)
    );
    assert_eq!(
        error_kind(test_node.insert("r", vec![vec![int(2), int(99)]]).await),
        Some(ErrorKind::ForeignKeyViolation)
    );
    Ok(())
}

#[tokio::test]
async fn writes_reach_every_replica() -> Result<()> {
    let test_node = TestNode::new().await?;
    test_node.create(fully_replicated(table("t", "id int key, n int"))).await?;
    test_node.insert("t", vec![vec![int(1), int(1)]]).await?;
    test_node.update("t", vec![int(1), int(1)], vec![int(1), int(2)]).await?;
    // Round-robin reads visit each of the three replicas.
    for _ in 0..6 {
        assert_eq!(test_node.rows("t").await?, ["t: 1 2"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn exactly_one_concurrent_insert_of_a_key_succeeds() -> Result<()> {
    let test_node = std::sync::Arc::new(news_fixture().await?);
    for round in 0..30 {
        let tasks: Vec<_> = (0..4)
            .map(|i| {
                let test_node = test_node.clone();
                tokio::spawn(async move {
                    let region = if i % 2 == 0 { "bj" } else { "hk" };
                    test_node.insert("users", vec![vec![text(&format!("new{round}")), text(region)]]).await
                })
            })
            .collect();
        let mut successes = 0;
        for task in tasks {
            match task.await.map_err(|e| atoll_model::Error::internal(e.to_string()))? {
                Ok(()) => successes += 1,
                Err(e) => assert_eq!(e.kind(), ErrorKind::UniqueViolation, "{e}"),
            }
        }
        assert_eq!(successes, 1);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_insert_and_parent_delete_leave_no_orphan() -> Result<()> {
    let test_node = std::sync::Arc::new(news_fixture().await?);
    for round in 0..30 {
        let uid = format!("u{round}");
        test_node.insert("users", vec![vec![text(&uid), text("bj")]]).await?;
        let inserting_node = test_node.clone();
        let deleting_node = test_node.clone();
        let u1 = uid.clone();
        let u2 = uid.clone();
        let child =
            tokio::spawn(async move { inserting_node.insert("reads", vec![vec![int(100 + round), text(&u1)]]).await });
        let parent =
            tokio::spawn(async move { deleting_node.delete("users", vec![vec![text(&u2), text("bj")]]).await });
        let join_error = |e: tokio::task::JoinError| atoll_model::Error::internal(e.to_string());
        let child = child.await.map_err(join_error)?;
        let parent = parent.await.map_err(join_error)?;
        let parents = test_node.rows("users").await?.iter().filter(|r| r.contains(&format!(" {uid} "))).count();
        let children = test_node.rows("reads").await?.iter().filter(|r| r.ends_with(&format!(" {uid}"))).count();
        assert!(children <= parents, "round {round}: {child:?} {parent:?}");
        assert_eq!((children == 1, parents == 0), (child.is_ok(), parent.is_ok()), "round {round}");
    }
    Ok(())
}

#[tokio::test]
async fn rollback_to_savepoint_undoes_writes_and_ddl() -> Result<()> {
    let test_node = news_fixture().await?;
    let txn = test_node.node.begin(short_timeout_options());
    let first = txn.savepoint();
    insert(&*txn, "reads", vec![vec![int(10), text("a")]]).await?;
    txn.apply(CatalogCommand::CreateTable(Box::new(table("x", "id int key")))).await?;
    insert(&*txn, "x", vec![vec![int(1)]]).await?;
    let second = txn.savepoint();
    txn.apply(CatalogCommand::DropTable { name: "x".into(), cascade: false }).await?;
    assert!(txn.catalog().table("x").is_none());
    txn.rollback_to(second);
    assert_eq!(rows(&*txn, "x").await?.len(), 1);
    txn.rollback_to(first);
    assert!(txn.catalog().table("x").is_none());
    assert_eq!(rows(&*txn, "reads").await?.len(), 3);
    assert!(!txn.has_writes());
    txn.commit().await?;
    assert!(test_node.node.catalog().table("x").is_none());
    Ok(())
}

#[tokio::test]
async fn each_mode_of_writing_obeys_the_rules() -> Result<()> {
    let test_node = news_fixture().await?;
    let users = test_node.table("users");
    for mode in [WriteMode::Plain, WriteMode::IndexValues, WriteMode::Load(0)] {
        // The sites do not learn of this setting, so they would accept the row.
        let txn = test_node.node.begin(short_timeout_options());
        txn.set_read_only(true);
        let changes = vec![RowChange::Insert(vec![text("c"), text("bj")])];
        assert_eq!(error_kind(txn.write(&users, changes, mode).await), Some(ErrorKind::ReadOnlyTransaction));
    }
    Ok(())
}
