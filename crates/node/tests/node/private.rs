//! Tests that the rows of private temporary tables are purged.

use crate::fixture::{int, open, short_timeout_options, table};
use atoll_model::{
    BOOTSTRAP_ROLE, CatalogCommand, DatabaseId, Error, Footprint, NamespaceCommand, NewTable, RelationName, Result,
    SessionKey, Table,
};
use atoll_node::Node;
use atoll_ports::cluster::{Cluster, PrivateObjects, Transaction, WriteMode};
use atoll_ports::site::RowChange;
use std::sync::Arc;

async fn begin(node: &Node, objects: &Arc<PrivateObjects>) -> Result<Arc<dyn Transaction>> {
    let txn = node.begin(short_timeout_options());
    txn.attach_private(objects);
    txn.lock_footprint(&Footprint::default()).await?;
    Ok(txn)
}

/// Creates a session's schema, and a table with one row.
async fn create_table(node: &Node, objects: &Arc<PrivateObjects>) -> Result<Arc<Table>> {
    let txn = begin(node, objects).await?;
    let database = DatabaseId::DEFAULT;
    let temporary = Some(SessionKey { node: None, number: objects.session() });
    let create =
        NamespaceCommand::CreateSchema { database, name: "own".into(), owner: BOOTSTRAP_ROLE.into(), temporary };
    txn.apply(CatalogCommand::Namespace(create)).await?;
    let name = RelationName::new(txn.catalog().schemas().named(database, "own").expect("the schema exists").id, "t");
    let new = NewTable { name: name.clone(), sites: vec!["main".into()], ..table("t", "id int key") };
    txn.apply(CatalogCommand::CreateTable(Box::new(new))).await?;
    let created = txn.catalog().table(&name).cloned().expect("the table exists");
    txn.write(&created, vec![RowChange::Insert(vec![int(1)])], WriteMode::Plain).await?;
    txn.commit().await.map(|_| created)
}

fn stored_rows(node: &Node, tables: &[Arc<Table>]) -> Vec<u64> {
    tables.iter().map(|table| node.sites().statistics(table, table.fragments[0].id).rows).collect()
}

#[tokio::test]
async fn rows_are_purged_after_a_drop_a_disconnect_and_a_restart() -> Result<()> {
    let directory = tempfile::tempdir().map_err(|error| Error::internal(error.to_string()))?;
    let (store, node) = open(directory.path()).await?;
    let sessions = [0, 1, 2].map(|number| Arc::new(PrivateObjects::new(number)));
    let mut tables = vec![];
    for objects in &sessions {
        tables.push(create_table(&node, objects).await?);
    }
    let txn = begin(&node, &sessions[0]).await?;
    txn.apply(CatalogCommand::DropTable { name: tables[0].name.clone(), cascade: false }).await?;
    txn.commit().await?;
    assert_eq!(node.catalog().version().0, 1, "only the range of IDs is committed");
    assert_eq!(stored_rows(&node, &tables), [1, 1, 1]);
    node.maintenance().purge_private(Box::new(|session| session != 1)).await?;
    assert_eq!(stored_rows(&node, &tables), [0, 0, 1]);

    store.close()?;
    drop((txn, node, store));
    tokio::time::sleep(std::time::Duration::from_millis(700)).await;
    let (_store, node) = open(directory.path()).await?;
    assert!(node.catalog().next_id() > tables[2].fragments[0].id.0);
    assert_eq!(stored_rows(&node, &tables[2..]), [1]);
    node.maintenance().purge_private(Box::new(|_| false)).await?;
    assert_eq!(stored_rows(&node, &tables[2..]), [0]);
    Ok(())
}
