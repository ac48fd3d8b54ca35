//! The suite's fixture: two sites of one engine, and helpers for tables and rows.

use crate::faults::CheckResult;
use crate::maria::Maria;
use crate::remote::{RemoteEndpoint, site_handlers};
use crate::server::Server;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::mysql::MysqlSite;
use atoll_adapters::site::postgres::PostgresSite;
use atoll_adapters::site::remote::{Caller, Incarnations, ProbeTiming, RemoteNode};
use atoll_adapters::transport::tcp::RpcServer;
use atoll_model::{
    Column, ColumnId, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, Fragmentation, Index, IndexId,
    RelationId, RelationName, Result, Row, Site as Definition, SiteEngine, SiteId, SqlType, Table, Value,
};
use atoll_ports::rows::value_at;
use atoll_ports::site::{
    Branch, BranchOptions, Isolation, KeyRange, LockMode, LockWait, LockedRow, ParticipantId, Replica, RowChange,
    ScanRequest, Site, UpdatePushdown,
};
use atoll_ports::transport::RpcHandlers;
use atoll_storage::{Store, StoreOptions};
use futures::TryStreamExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::watch;

pub type TestResult = std::result::Result<(), Box<dyn std::error::Error>>;

/// The lock timeout of the suite's branches.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(150);

/// The behavior that the `Site` contract leaves to the engine.
#[derive(Clone, Copy)]
pub struct EngineCapabilities {
    /// True if branches can be prepared.
    pub supports_prepare: bool,
    /// True if `Serializable` reads a snapshot and validates it, instead of locking its reads.
    pub optimistic: bool,
    /// True if a dropped index stops being enforced immediately, not only at commit.
    pub drops_indexes_immediately: bool,
    /// True if NaN and infinity can be stored.
    pub special_floats: bool,
}

const EMBEDDED: EngineCapabilities = EngineCapabilities {
    supports_prepare: true,
    optimistic: true,
    drops_indexes_immediately: true,
    special_floats: true,
};

/// Creates an embedded engine in a temporary directory.
pub fn engine() -> CheckResult<(Arc<EmbeddedEngine>, TempDir)> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
    store.allow_large_values();
    Ok((EmbeddedEngine::new(Arc::new(store), ParticipantId(1), 16 << 20)?, dir))
}

/// The storage behind the sites.
enum Backend {
    Store,
    /// A store on another node, whose server listens until this value is dropped.
    Node {
        _listening: Option<RpcServer>,
    },
    Postgres(Server),
    Maria(Maria),
}

/// Two empty sites of one engine.
pub struct Fixture {
    pub sites: [Arc<dyn Site>; 2],
    /// The engine-specific behavior.
    pub capabilities: EngineCapabilities,
    server: Backend,
    /// The names of the sites' external databases, if any.
    databases: Vec<String>,
    // Removed when the fixture is dropped.
    _dir: Option<TempDir>,
}

impl Fixture {
    pub async fn embedded() -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let (engine, dir) = engine()?;
        let sites = [engine.site(SiteId(1))?, engine.site(SiteId(2))?];
        Ok(Fixture { sites, capabilities: EMBEDDED, server: Backend::Store, databases: vec![], _dir: Some(dir) })
    }

    /// Creates embedded sites on another node. `listen` serves that node's RPC handlers and returns its endpoint.
    pub async fn remote(
        listen: impl AsyncFnOnce(RpcHandlers) -> CheckResult<RemoteEndpoint>,
    ) -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let (engine, dir) = engine()?;
        let RemoteEndpoint { transport, address, server } = listen(site_handlers(&engine)).await?;
        let node = RemoteNode::new(
            transport,
            move || Some(address.clone()),
            || false,
            ParticipantId(1),
            Caller { epoch: 1, incarnation: 1 },
            ProbeTiming::default(),
            no_ended_incarnations(),
        );
        let sites = [node.site(SiteId(1)), node.site(SiteId(2))];
        Ok(Fixture {
            sites,
            capabilities: EMBEDDED,
            server: Backend::Node { _listening: server },
            databases: vec![],
            _dir: Some(dir),
        })
    }

    pub async fn postgres() -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let server = Server::start().await?;
        let databases = vec![server.create_database().await?, server.create_database().await?];
        let site = |n: usize| postgres(n as u32 + 1, &server.url(&databases[n]), &[]);
        let sites: [Arc<dyn Site>; 2] = [site(0)?, site(1)?];
        let capabilities = EngineCapabilities {
            supports_prepare: true,
            optimistic: true,
            drops_indexes_immediately: true,
            special_floats: true,
        };
        Ok(Fixture { sites, capabilities, server: Backend::Postgres(server), databases, _dir: None })
    }

    pub async fn mysql() -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let server = Maria::start().await?;
        let databases = vec![server.create_database().await?, server.create_database().await?];
        let site = |n: usize| mysql(n as u32 + 1, &server.url(&databases[n]), &[]);
        let sites: [Arc<dyn Site>; 2] = [site(0)?, site(1)?];
        let capabilities = EngineCapabilities {
            supports_prepare: true,
            optimistic: false,
            drops_indexes_immediately: false,
            special_floats: false,
        };
        Ok(Fixture { sites, capabilities, server: Backend::Maria(server), databases, _dir: None })
    }

    /// Returns the isolation levels that read a snapshot.
    pub fn snapshot_levels(&self) -> &'static [Isolation] {
        let all = &[Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
        if self.capabilities.optimistic { all } else { &all[..2] }
    }

    /// Updates the statistics on the first site's server.
    pub async fn analyze(&self, replica: &Replica) -> TestResult {
        match &self.server {
            Backend::Store | Backend::Node { .. } => Ok(()),
            Backend::Postgres(server) => server.run(&self.databases[0], "ANALYZE").await,
            Backend::Maria(server) => {
                server.run(&self.databases[0], &format!("ANALYZE TABLE f{}", replica.fragment)).await
            }
        }
    }

    /// Returns the first site, which most checks use.
    pub fn first_site(&self) -> &Arc<dyn Site> {
        &self.sites[0]
    }

    pub async fn begin(&self, isolation: Isolation) -> Result<Arc<dyn Branch>> {
        begin(self.first_site(), isolation).await
    }

    /// Creates replicas of a table's fragments at the first site, and returns the first one.
    pub async fn create(&self, table: &Arc<Table>) -> Result<Replica> {
        let branch = self.begin(Isolation::ReadCommitted).await?;
        for fragment_index in 0..table.fragments.len() {
            branch.define(&replica(table, fragment_index, self.first_site().id()), None).await?;
        }
        branch.commit().await?;
        Ok(replica(table, 0, self.first_site().id()))
    }

    /// Creates the `accounts` table with the given number of rows.
    pub async fn accounts(&self, rows: i32) -> Result<Replica> {
        let replica = self.create(&accounts()).await?;
        self.write(&replica, (1..=rows).map(|i| RowChange::Insert(account(i, &format!("{i}@x"), 100))).collect())
            .await?;
        Ok(replica)
    }

    /// Applies changes in their own transaction.
    pub async fn write(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        let branch = self.begin(Isolation::ReadCommitted).await?;
        branch.apply(replica, changes).await?;
        branch.commit().await.map(|_| ())
    }

    /// Returns the committed rows in key order.
    pub async fn rows(&self, replica: &Replica) -> Result<Vec<Row>> {
        rows(&*self.begin(Isolation::ReadCommitted).await?, replica, full_scan(replica)).await
    }
}

/// Returns a receiver that reports no ended incarnations.
pub fn no_ended_incarnations() -> watch::Receiver<Incarnations> {
    watch::channel(Incarnations::default()).1
}

/// Opens a PostgreSQL site.
pub fn postgres(id: u32, url: &str, options: &[(&str, &str)]) -> Result<Arc<dyn Site>> {
    Ok(PostgresSite::open(&definition(SiteEngine::Postgres, id, url, options), ParticipantId(id), None)?)
}

/// Opens a MySQL site.
pub fn mysql(id: u32, url: &str, options: &[(&str, &str)]) -> Result<Arc<dyn Site>> {
    Ok(MysqlSite::open(&definition(SiteEngine::Mysql, id, url, options), ParticipantId(id), None)?)
}

pub fn definition(engine: SiteEngine, id: u32, url: &str, options: &[(&str, &str)]) -> Definition {
    let url = ("url", url);
    let options = options.iter().chain(std::iter::once(&url)).map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    Definition { id: SiteId(id), name: format!("site{id}"), engine, options: options.collect() }
}

pub async fn begin(site: &Arc<dyn Site>, isolation: Isolation) -> Result<Arc<dyn Branch>> {
    site.begin(BranchOptions { isolation, lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() }).await
}

pub fn pushdown(branch: &Arc<dyn Branch>) -> &dyn UpdatePushdown {
    branch.update_pushdown().expect("the branch should accept pushed-down updates")
}

pub fn replica(table: &Arc<Table>, fragment_index: usize, site: SiteId) -> Replica {
    Replica::new(site, table.fragments[fragment_index].id, table.clone())
}

fn fresh_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(20_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub fn column(id: u16, name: &str, ty: SqlType, not_null: bool) -> Column {
    Column { not_null, ..Column::new(ColumnId(id), name, ty) }
}

pub fn index(id: u16, name: &str, columns: &[u16], unique: bool) -> Index {
    Index {
        unique,
        constraint: unique,
        ..Index::new(IndexId(id), name, columns.iter().map(|c| ColumnId(*c)).collect())
    }
}

/// Builds a table whose primary key consists of its first `key` columns.
pub fn table(name: &str, columns: Vec<Column>, key: usize, indexes: Vec<Index>) -> Table {
    Table {
        next_column: 100,
        next_index: 100,
        key: columns[..key].iter().map(|c| c.id).collect(),
        primary_key: Some(format!("{name}_pkey")),
        indexes,
        fragments: vec![fragment(name, FragmentBounds::All)].into(),
        ..Table::new(RelationId(fresh_id()), RelationName::public(name), columns)
    }
}

pub fn fragment(name: &str, bounds: FragmentBounds) -> Fragment {
    Fragment {
        id: FragmentId(fresh_id()),
        name: name.into(),
        bounds,
        replicas: vec![SiteId(1), SiteId(2)],
        adopted: Default::default(),
        joining: Default::default(),
        stale_replicas: Default::default(),
        lost: false,
        original_id: None,
    }
}

/// Builds `accounts (id int primary key, email text unique, balance bigint)`.
pub fn accounts() -> Arc<Table> {
    let columns = vec![
        column(1, "id", SqlType::Int4, true),
        column(2, "email", SqlType::Text, false),
        column(3, "balance", SqlType::Int8, false),
    ];
    Arc::new(table("accounts", columns, 1, vec![index(1, "accounts_email_key", &[2], true)]))
}

/// Like `accounts`, but in two fragments by `id`, so that the uniqueness of `email` spans fragments.
pub fn fragmented_accounts() -> Arc<Table> {
    let mut table = (*accounts()).clone();
    table.fragmentation = Fragmentation::Hash(vec![ColumnId(1)]);
    table.fragments =
        (0..2).map(|n| fragment(&format!("accounts_{n}"), FragmentBounds::Hash { modulus: 2, remainder: n })).collect();
    Arc::new(table)
}

pub fn account(id: i32, email: &str, balance: i64) -> Row {
    vec![Value::Int4(id), Value::Text(email.into()), Value::Int8(balance)]
}

pub fn key(id: i32) -> Vec<Value> {
    vec![Value::Int4(id)]
}

pub fn text(text: &str) -> Value {
    Value::Text(text.into())
}

pub fn insert(id: i32, email: &str, balance: i64) -> RowChange {
    RowChange::Insert(account(id, email, balance))
}

pub fn update(old: Row, new: Row) -> RowChange {
    RowChange::Update { old, new }
}

/// Returns a request to scan all rows and columns.
pub fn full_scan(replica: &Replica) -> ScanRequest {
    ScanRequest {
        columns: (0..replica.table.columns.len()).collect(),
        index: None,
        range: KeyRange::ALL,
        reverse: false,
        limit: None,
        batch_size: 1024,
    }
}

/// Runs a scan and returns its rows.
pub async fn rows(branch: &dyn Branch, replica: &Replica, request: ScanRequest) -> Result<Vec<Row>> {
    let columns = request.columns.clone();
    let batches: Vec<_> = branch.scan(replica, request)?.try_collect().await?;
    let mut rows = vec![];
    for batch in batches {
        for n in 0..batch.num_rows() {
            let cells = columns.iter().zip(batch.columns());
            rows.push(
                cells
                    .map(|(position, array)| value_at(array, n, &replica.table.columns[*position].ty))
                    .collect::<Result<_>>()?,
            );
        }
    }
    Ok(rows)
}

/// Runs a scan and returns its row count.
pub async fn count(branch: &dyn Branch, replica: &Replica, request: ScanRequest) -> Result<usize> {
    let batches: Vec<_> = branch.scan(replica, request)?.try_collect().await?;
    Ok(batches.iter().map(|batch| batch.num_rows()).sum())
}

pub async fn lock(branch: &dyn Branch, replica: &Replica, id: i32) -> Result<LockedRow> {
    let mut locked = branch.lock(replica, &[key(id)], LockMode::Exclusive, LockWait::Wait).await?;
    locked.pop().ok_or_else(|| Error::internal("lock returned no result for the key"))
}

/// Locks an account and sets its balance.
pub async fn set_balance(branch: &dyn Branch, replica: &Replica, id: i32, balance: i64) -> Result<()> {
    let old = lock(branch, replica, id).await?.row.ok_or_else(|| Error::internal("no such row"))?;
    let mut new = old.clone();
    new[2] = Value::Int8(balance);
    branch.apply(replica, vec![update(old, new)]).await
}

/// Returns the error kind, or `None` on success.
pub fn error_kind_of<T>(outcome: Result<T>) -> Option<ErrorKind> {
    outcome.map_err(|e| e.kind()).err()
}
