//! The database as the sessions of a node have it: whichever [`Node`] runs transactions there now.
//!
//! With each term comes another one. Sessions outlive that: what they begin next, they begin at the new one.

use std::sync::Arc;

use arc_swap::ArcSwap;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::{Catalog, FragmentId, RelationId, Result, SiteId, Table};
use atoll_node::Node;
use atoll_ports::advisory::AdvisoryLock;
use atoll_ports::cluster::{
    Cluster, DataDirectory, EndedTransaction, InDoubt, MoveInfo, MoveOrder, NodeInfo, RebalanceOrder, Transaction,
    TransactionAt, TransactionInfo,
};
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::leaderless::{CopyInfo, LostUpdate};
use atoll_ports::query::SiteQuery;
use atoll_ports::repair::Repair;
use atoll_ports::site::{BranchOptions, FragmentStatistics, SiteTable};
use atoll_ports::splits::Splitter;
use atoll_ports::verify::Verified;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

/// The node of the present term, or of the last one.
pub struct Current(ArcSwap<Node>);

impl Current {
    /// Begins with the node of the first term.
    pub fn new(node: Arc<Node>) -> Arc<Current> {
        Arc::new(Current(ArcSwap::new(node)))
    }

    /// Another term has begun.
    pub fn is(&self, node: Arc<Node>) {
        self.0.store(node);
    }

    /// The node.
    pub fn node(&self) -> Arc<Node> {
        self.0.load_full()
    }
}

#[dyn_async]
impl Cluster for Current {
    fn catalog(&self) -> Arc<Catalog> {
        self.0.load().catalog()
    }

    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction> {
        self.0.load().begin(options)
    }

    async fn next_values(&self, sequence: RelationId, count: u32) -> Result<i64> {
        self.node().next_values(sequence, count).await
    }

    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()> {
        self.node().set_sequence(sequence, value, called).await
    }

    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)> {
        self.node().sequence_position(sequence).await
    }

    fn row_ids(&self, count: u32) -> i64 {
        self.0.load().row_ids(count)
    }

    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics {
        self.0.load().statistics(table, fragment)
    }

    fn is_down(&self, site: SiteId) -> bool {
        self.0.load().is_down(site)
    }

    async fn waits(&self) -> Vec<(TransactionAt, TransactionAt)> {
        self.node().waits().await
    }

    fn answers_queries(&self, site: SiteId) -> bool {
        self.0.load().answers_queries(site)
    }

    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String> {
        self.0.load().statement(site, query)
    }

    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>> {
        self.node().site_tables(site, schema).await
    }

    async fn move_fragment(&self, order: MoveOrder) -> Result<()> {
        self.node().move_fragment(order).await
    }

    async fn cancel_move(&self, table: &str, fragment: &str) -> Result<()> {
        self.node().cancel_move(table, fragment).await
    }

    async fn repair(&self, repair: Repair) -> Result<Vec<String>> {
        self.node().repair(repair).await
    }

    async fn moves(&self) -> Vec<MoveInfo> {
        self.node().moves().await
    }

    fn splitter(&self) -> Option<Arc<dyn Splitter>> {
        self.node().splitter()
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        self.node().groups().await
    }

    async fn leaderless_copies(&self) -> Vec<CopyInfo> {
        self.node().leaderless_copies().await
    }

    async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate> {
        self.node().lost_updates(table).await
    }

    fn is_everywhere(&self, fragment: FragmentId, clock: &Clock) -> bool {
        self.0.load().is_everywhere(fragment, clock)
    }

    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.node().elect(group, policy).await
    }

    async fn add_node(&self, address: &str) -> Result<()> {
        self.node().add_node(address).await
    }

    async fn rebalance(&self, order: RebalanceOrder) -> Result<()> {
        self.node().rebalance(order).await
    }

    async fn set_aside(&self, site: SiteId) -> Result<()> {
        self.node().set_aside(site).await
    }

    fn leads(&self) -> bool {
        self.0.load().leads()
    }

    fn term(&self) -> u64 {
        self.0.load().term()
    }

    fn data_directory(&self) -> Option<DataDirectory> {
        self.0.load().data_directory()
    }

    async fn take_advisory(&self, lock: AdvisoryLock) -> Result<bool> {
        self.node().take_advisory(lock).await
    }

    fn give_advisory(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        self.0.load().give_advisory(locks)
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.0.load().nodes()
    }

    async fn transactions(&self) -> Vec<TransactionInfo> {
        self.node().transactions().await
    }

    async fn in_doubt(&self) -> Vec<InDoubt> {
        self.node().in_doubt().await
    }

    async fn transactions_log(&self) -> Vec<EndedTransaction> {
        self.node().transactions_log().await
    }

    async fn resolve(&self, name: &str, commit: bool) -> Result<u64> {
        self.node().resolve(name, commit).await
    }

    fn verify(&self, tables: Option<Vec<String>>) -> BoxStream<'static, Result<Verified>> {
        self.0.load().verify(tables)
    }
}
