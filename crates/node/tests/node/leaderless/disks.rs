//! Tests leaderless replicas on lost and restored disks, before and after splits. Uses three replicators with one store
//! each, over an in-memory network.
//!
//! Invariant: while an intact replica exists, no row is lost, and a replica that is marked stale returns all rows or an
//! error. If a damaged replica is not marked stale, the other replicas detect the data loss before a split or merge can
//! use it.

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::transport::memory::Network;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, FragmentId, NewColumn, NewFragmentation, NewIndex, NewTable, NodeId,
    ParticipantId, RepartitionOp, RepartitionStep, Replication, Result, Row, Site, SiteEngine, SiteId, SqlType, Table,
    Value,
};
use atoll_node::{Peers, Replicator};
use atoll_ports::site::{BranchOptions, KeyRange, Replica, RowChange, ScanRequest};
use atoll_ports::transport::{RpcHandlers, Service};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The keys and values of a node's site. An empty backup represents a blank disk.
type Backup = Vec<(Vec<u8>, Vec<u8>)>;

struct Node {
    engine: Arc<EmbeddedEngine>,
    replicator: Arc<Replicator>,
}

struct Cluster {
    network: Network,
    catalog: Arc<Catalog>,
    sites: Vec<SiteId>,
    nodes: Vec<Node>,
    /// The number of rows inserted so far. The table should contain all keys below this number.
    row_count: i64,
    directories: Vec<tempfile::TempDir>,
}

fn node_id(node_index: usize) -> NodeId {
    NodeId(node_index as u16 + 1)
}

fn row(key: i64) -> Row {
    vec![Value::Int8(key), Value::Int8(-key)]
}

/// Returns a catalog with table `t (k, v)`, whose two fragments are replicated to all nodes.
fn catalog() -> Result<Catalog> {
    let mut catalog = Catalog::initial();
    let sites: Vec<String> = (0..NODES).map(|node_index| format!("node{}", node_id(node_index))).collect();
    for (node_index, name) in sites.iter().cloned().enumerate() {
        let options = [(Site::NODE.to_owned(), node_id(node_index).to_string())].into();
        catalog = catalog.apply(&CatalogCommand::CreateSite { name, engine: SiteEngine::Embedded, options })?;
    }
    let column = |name: &str| {
        let name = name.to_owned();
        let missing = Value::Null;
        NewColumn { not_null: true, missing, ..NewColumn::new(name, SqlType::Int8) }
    };
    let new = NewTable {
        primary_key: Some((None, vec!["k".into()])),
        fragmentation: NewFragmentation::Hash(vec!["k".into()]),
        sites,
        fragments: Some(2),
        replicas: NODES as u32,
        replication: Replication::Leaderless(Box::default()),
        ..NewTable::new("t", vec![column("k"), column("v")])
    };
    catalog.apply(&CatalogCommand::CreateTable(Box::new(new)))
}

fn table_of(catalog: &Catalog) -> Arc<Table> {
    catalog.table("t").expect("the table is never dropped").clone()
}

/// Retries an operation while it fails because a replica is stale or is still marked as down.
async fn retry_while_unavailable<T>(operation: impl AsyncFn() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match operation().await {
            Err(error) if error.kind() == ErrorKind::SiteUnavailable && start.elapsed() < TIMEOUT => {}
            outcome => return outcome,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Cluster {
    async fn new() -> Result<Cluster> {
        let catalog = Arc::new(catalog()?);
        let sites = catalog.sites().values().filter(|site| site.node().is_some()).map(|site| site.id).collect();
        let mut cluster =
            Cluster { network: Network::default(), catalog, sites, nodes: vec![], row_count: 0, directories: vec![] };
        for node_index in 0..NODES {
            let node = cluster.launch(node_index, &Backup::new(), false).await?;
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    async fn launch(&mut self, node_index: usize, backup: &Backup, mark_stale: bool) -> Result<Node> {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directory = directory.map_err(|error| Error::internal(error.to_string()))?;
        let store = Store::open(directory.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        self.directories.push(directory);
        let space = store.space(&self.sites[node_index].to_string())?;
        let txn = store.begin(TxnOptions::default());
        backup.iter().try_for_each(|(key, value)| txn.put(&space, key, value))?;
        txn.commit().await?;
        let engine = EmbeddedEngine::new(Arc::new(store), ParticipantId(0), 0)?;
        if mark_stale {
            engine.mark_leaderless_replicas_stale().await?;
        }
        let local_node = node_id(node_index);
        let address = node_id(node_index).to_string();
        let transport = self.network.transport(local_node, &address);
        let peers = Peers { me: local_node, transport, address: Box::new(|node: NodeId| Some(node.to_string())) };
        let replicator = Replicator::new(engine.clone(), Some(peers));
        self.network.listen(&address, RpcHandlers::default().with(Service::Leaderless, replicator.clone()));
        replicator.apply_catalog(&self.catalog);
        Ok(Node { engine, replicator })
    }

    /// Takes a node off the network. Its store can still be written and backed up.
    fn stop(&self, node_index: usize) {
        self.nodes[node_index].replicator.stop();
        self.network.kill(&node_id(node_index).to_string());
    }

    /// Starts a stopped node from a backup. If `mark_stale` is true, its replicas are marked stale, as when the cluster
    /// detects the restore.
    async fn restore(&mut self, node_index: usize, backup: &Backup, mark_stale: bool) -> Result<()> {
        let node = self.launch(node_index, backup, mark_stale).await?;
        self.nodes[node_index] = node;
        Ok(())
    }

    fn backup(&self, node_index: usize) -> Result<Backup> {
        let store = self.nodes[node_index].engine.store();
        let space = store.space(&self.sites[node_index].to_string())?;
        let txn = store.begin(TxnOptions::default());
        let entries = txn.scan(&space, Bound::Unbounded, Bound::Unbounded, false);
        entries.map(|entry| entry.map(|(key, stored)| (key.to_vec(), stored.payload().to_vec()))).collect()
    }

    fn replica(&self, node_index: usize, table: &Arc<Table>, fragment: FragmentId) -> Replica {
        Replica::new(self.sites[node_index], fragment, table.clone())
    }

    fn replica_of_key(&self, node_index: usize, key: i64) -> Replica {
        let table = table_of(&self.catalog);
        let position = table.place_key(&[&Value::Int8(key)]).expect("hash fragments cover every key");
        self.replica(node_index, &table, table.fragments[position].id)
    }

    async fn insert(&mut self, node_index: usize, count: i64) -> Result<()> {
        let branch =
            self.nodes[node_index].engine.site(self.sites[node_index])?.begin(BranchOptions::default()).await?;
        for key in self.row_count..self.row_count + count {
            branch.apply(&self.replica_of_key(node_index, key), vec![RowChange::Insert(row(key))]).await?;
        }
        self.row_count += count;
        branch.commit().await.map(drop)
    }

    async fn read_rows(&self, node_index: usize) -> Result<Vec<Row>> {
        let branch =
            self.nodes[node_index].engine.site(self.sites[node_index])?.begin(BranchOptions::default()).await?;
        let mut rows = vec![];
        for key in 0..self.row_count {
            rows.extend(branch.get(&self.replica_of_key(node_index, key), &[Value::Int8(key)]).await?);
        }
        Ok(rows)
    }

    async fn assert_complete(&self, context: &str) -> Result<()> {
        for node_index in 0..NODES {
            assert_eq!(
                self.read_rows(node_index).await?.len() as i64,
                self.row_count,
                "{context}: rows at node {}",
                node_id(node_index)
            );
        }
        Ok(())
    }

    /// Waits until all replicas have converged. Every schema change of the table starts with this step.
    async fn converge(&self, node_index: usize) -> Result<()> {
        let table = table_of(&self.catalog);
        for fragment in &table.fragments {
            retry_while_unavailable(async || {
                self.nodes[node_index].replicator.converge(fragment.id, &self.sites).await
            })
            .await?;
        }
        Ok(())
    }

    fn publish(&mut self, catalog: Catalog) {
        self.catalog = Arc::new(catalog);
        self.nodes.iter().for_each(|node| node.replicator.apply_catalog(&self.catalog));
    }

    /// Splits or merges fragments as a transaction does, reading from the replicas on node `source`. Returns the names
    /// of the target fragments.
    async fn repartition(&mut self, source: usize, operation: RepartitionOp) -> Result<Vec<String>> {
        self.converge(source).await?;
        let command = |step| CatalogCommand::Repartition { table: "t".into(), step };
        let repartitioning_catalog =
            self.catalog.apply(&command(RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] }))?;
        let table = table_of(&repartitioning_catalog);
        let rows = self.read_rows(source).await?;
        let unversioned = Arc::new(Table { replication: Replication::All, ..(*table).clone() });
        let is_moved = |row: &&Row| {
            table.place_key(&[&row[0]]).is_some_and(|position| table.source_positions().contains(&position))
        };
        for node_index in 0..NODES {
            let branch =
                self.nodes[node_index].engine.site(self.sites[node_index])?.begin(BranchOptions::default()).await?;
            for (position, target) in table.target_fragments().iter().enumerate() {
                branch.define(&self.replica(node_index, &table, target.id), None).await?;
                let target_rows = rows.iter().filter(is_moved).filter(|row| table.target_of(row) == Some(position));
                branch
                    .apply(
                        &self.replica(node_index, &unversioned, target.id),
                        target_rows.cloned().map(RowChange::Insert).collect(),
                    )
                    .await?;
            }
            branch.commit().await?;
        }
        self.publish(repartitioning_catalog.apply(&command(RepartitionStep::Switch))?);
        Ok(table.target_fragments().iter().map(|target| target.name.clone()).collect())
    }

    async fn split(&mut self, source: usize) -> Result<Vec<String>> {
        let fragment = table_of(&self.catalog).fragments[0].name.clone();
        self.repartition(source, RepartitionOp::Split { fragment, at: None }).await
    }

    /// Accepts the data loss of every fragment, and returns the number of fragments that required it.
    async fn accept_loss(&self) -> Result<usize> {
        let table = table_of(&self.catalog);
        let mut accepted = 0;
        for fragment in &table.fragments {
            accepted += usize::from(
                retry_while_unavailable(async || self.nodes[0].replicator.accept_loss(fragment.id).await).await?,
            );
        }
        Ok(accepted)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node_index| self.stop(node_index));
    }
}

/// Runs one scenario. The low three bits of the seed select the kind of scenario, and the other choices are random.
async fn run_disk_loss_scenario(seed: u64) -> Result<()> {
    let is_split_first = seed & 1 == 0;
    let is_blank = seed & 2 == 0;
    let mark_stale = seed & 4 == 0;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::new().await?;
    let victim = rng.random_range(0..NODES);
    let context = format!("seed {seed}");
    let mut backups = vec![];
    let mut targets = vec![];
    for round in 0..3 {
        cluster.insert(rng.random_range(0..NODES), rng.random_range(10..30)).await?;
        cluster.converge(rng.random_range(0..NODES)).await?;
        backups.push(cluster.backup(victim)?);
        if is_split_first && targets.is_empty() && (round == 2 || rng.random_bool(0.3)) {
            targets = cluster.split(rng.random_range(0..NODES)).await?;
        }
    }
    let backup = if is_blank { Backup::new() } else { backups.swap_remove(rng.random_range(0..backups.len())) };
    cluster.stop(victim);
    cluster.insert((victim + 1) % NODES, rng.random_range(0..5)).await?;
    cluster.restore(victim, &backup, mark_stale).await?;
    if mark_stale && let Ok(rows) = cluster.read_rows(victim).await {
        assert_eq!(rows.len() as i64, cluster.row_count, "{context}: a stale replica served a read");
    }
    if targets.is_empty() {
        targets = cluster.split(victim).await?;
        cluster.assert_complete(&context).await?;
    }
    cluster.repartition(victim, RepartitionOp::Merge(targets[0].clone(), targets[1].clone())).await?;
    cluster.assert_complete(&context).await?;
    cluster.insert(victim, 5).await?;
    cluster.converge(victim).await?;
    cluster.assert_complete(&context).await
}

#[tokio::test]
async fn lost_or_restored_disk_loses_no_rows_before_or_after_split() {
    let seeds: u64 = std::env::var("ATOLL_LEADERLESS_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(8);
    for seed in 0..seeds {
        run_disk_loss_scenario(seed).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[tokio::test]
async fn restored_replica_retains_unreplicated_writes() -> Result<()> {
    let mut cluster = Cluster::new().await?;
    cluster.insert(2, 10).await?;
    cluster.converge(0).await?;
    cluster.stop(2);
    cluster.insert(2, 10).await?;
    let backup = cluster.backup(2)?;
    cluster.insert(0, 10).await?;
    cluster.restore(2, &backup, true).await?;
    cluster.converge(0).await?;
    cluster.assert_complete("after the restore").await
}

#[tokio::test]
async fn rebuilds_replica_restored_from_before_schema_change() -> Result<()> {
    let mut cluster = Cluster::new().await?;
    cluster.insert(0, 10).await?;
    let mut backups = vec![];
    for column in ["k", "v"] {
        cluster.converge(0).await?;
        backups.push(cluster.backup(2)?);
        let before = table_of(&cluster.catalog);
        let index = NewIndex::new(vec![column.into()]);
        let next_catalog = cluster.catalog.apply(&CatalogCommand::CreateIndex { table: "t".into(), index })?;
        let table = table_of(&next_catalog);
        for node_index in 0..NODES {
            let branch = cluster.nodes[node_index]
                .engine
                .site(cluster.sites[node_index])?
                .begin(BranchOptions::default())
                .await?;
            for fragment in &table.fragments {
                let replica = cluster.replica(node_index, &table, fragment.id);
                branch.define(&replica, Some(&*before)).await?;
                branch.build_index(&replica, table.indexes[before.indexes.len()].id).await?;
            }
            branch.commit().await?;
        }
        cluster.publish(next_catalog);
    }
    // Rebuild first from an intact replica, then by accepting the data loss.
    for lost_nodes in [2..NODES, 0..NODES] {
        lost_nodes.clone().for_each(|node_index| cluster.stop(node_index));
        for node_index in lost_nodes {
            let backup = if node_index == 2 { backups[1].clone() } else { Backup::new() };
            cluster.restore(node_index, &backup, true).await?;
        }
        cluster.accept_loss().await?;
        cluster.converge(0).await?;
        let table = table_of(&cluster.catalog);
        let mut indexed_rows = 0;
        let branch = cluster.nodes[2].engine.site(cluster.sites[2])?.begin(BranchOptions::default()).await?;
        for fragment in &table.fragments {
            let index = Some(table.indexes[1].id);
            let range = KeyRange::ALL;
            let request = ScanRequest { columns: vec![0], index, range, reverse: false, limit: None, batch_size: 64 };
            let batches: Vec<_> = branch.scan(&cluster.replica(2, &table, fragment.id), request)?.try_collect().await?;
            indexed_rows += batches.iter().map(|batch| batch.num_rows()).sum::<usize>();
        }
        assert_eq!(indexed_rows, 10);
    }
    Ok(())
}

#[tokio::test]
async fn rejects_reads_without_intact_replica_until_loss_is_accepted() -> Result<()> {
    let mut cluster = Cluster::new().await?;
    cluster.insert(2, 20).await?;
    cluster.split(0).await?;
    cluster.converge(0).await?;
    assert_eq!(cluster.accept_loss().await?, 0, "all replicas are intact");
    (0..NODES).for_each(|node_index| cluster.stop(node_index));
    for node_index in 0..2 {
        cluster.insert(node_index, 10).await?;
        let backup = cluster.backup(node_index)?;
        cluster.restore(node_index, &backup, true).await?;
    }
    let table = table_of(&cluster.catalog);
    let first = &table.fragments[0];
    let error = cluster.nodes[0]
        .replicator
        .accept_loss(first.id)
        .await
        .expect_err("node 3 is down and may have an intact replica");
    assert!(error.message().contains(&first.name), "{error}");

    cluster.restore(2, &Backup::new(), true).await?;
    for node_index in 0..NODES {
        let error = cluster.read_rows(node_index).await.expect_err("the replica is stale");
        assert!(table.fragments.iter().any(|fragment| error.message().contains(&fragment.name)), "{error}");
        assert!(cluster.nodes[node_index].replicator.converge(first.id, &cluster.sites).await.is_err());
    }
    assert_eq!(cluster.accept_loss().await?, table.fragments.len());
    cluster.converge(0).await?;
    cluster.assert_complete("after accepting the loss").await
}
