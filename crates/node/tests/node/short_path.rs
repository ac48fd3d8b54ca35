//! Tests of the steps that short transactions take.

use crate::fixture::{TestNode, fully_replicated, insert, int, repeatable_read_options, short_timeout_options, table};
use atoll_model::{ColumnMask, Error, Result};
use atoll_ports::cluster::{Cluster, FragmentRef, TableLock, WriteMode};
use atoll_ports::site::{BranchOptions, Isolation, LockMode, LockWait};

async fn node_with_row() -> Result<(TestNode, FragmentRef)> {
    let test_node = TestNode::new().await?;
    test_node.create(fully_replicated(table("t", "id int key"))).await?;
    test_node.insert("t", vec![vec![int(1)]]).await?;
    let fragment = FragmentRef { table: test_node.table("t"), position: 0 };
    Ok((test_node, fragment))
}

#[tokio::test]
async fn only_a_reader_ends_without_a_commit() -> Result<()> {
    let (test_node, fragment) = node_with_row().await?;
    let serializable = BranchOptions { isolation: Isolation::Serializable, ..short_timeout_options() };
    for (options, ends) in [(short_timeout_options(), true), (repeatable_read_options(), true), (serializable, false)] {
        let txn = test_node.node.begin(options);
        assert_eq!(txn.get_single_row(&fragment, &[int(1)], &[0]).await?, Some(vec![int(1)]));
        assert_eq!(txn.end_if_read_only(), ends);
        assert_eq!(txn.get_single_row(&fragment, &[int(1)], &[0]).await.is_err(), ends);
    }

    let with_id = test_node.node.begin(short_timeout_options());
    with_id.public_id().await?;
    assert!(!with_id.end_if_read_only());

    let writer = test_node.node.begin(short_timeout_options());
    insert(&*writer, "t", vec![vec![int(2)]]).await?;
    assert!(!writer.end_if_read_only());
    assert_eq!(writer.get_single_row(&fragment, &[int(2)], &[0]).await?, Some(vec![int(2)]));
    writer.commit().await?;
    assert_eq!(test_node.rows("t").await?.len(), 2);
    Ok(())
}

#[tokio::test]
async fn futures_stay_within_their_budgets() -> Result<()> {
    let (test_node, fragment) = node_with_row().await?;
    let txn = test_node.node.begin(short_timeout_options());
    let sizes = [
        ("begin_statement", size_of_val(&*txn.begin_statement())),
        ("get_single_row", size_of_val(&*txn.get_single_row(&fragment, &[], &[]))),
        ("lock_table", size_of_val(&*txn.lock_table(&fragment.table, TableLock::Write))),
        ("lock", size_of_val(&*txn.lock(&fragment, &[], LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL))),
        ("update_row", size_of_val(&*txn.update_row(&fragment, &[], &[]))),
        ("write", size_of_val(&*txn.write(&fragment.table, Vec::new(), WriteMode::Plain))),
        ("commit", size_of_val(&*txn.commit())),
    ];
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/instructions/futures.txt");
    let budgets = std::fs::read_to_string(path).map_err(|error| Error::internal(error.to_string()))?;
    for (name, size) in sizes {
        let mut lines = budgets.lines().filter_map(|line| line.split_once(' '));
        let budget = lines.find(|(own, _)| *own == name).and_then(|(_, bytes)| bytes.parse::<usize>().ok());
        assert!(budget.is_some_and(|budget| size <= budget), "{name} exceeds {budget:?}: {sizes:?}");
    }
    Ok(())
}
