//! A test fixture: a node with embedded sites and private external servers, all of which can be crashed and restarted,
//! and a table of accounts.

#![allow(dead_code, unused_macros, unused_imports, reason = "each test file uses only part of the fixture")]

pub mod database;
pub mod faults;
#[path = "../../../../adapters/tests/conformance/maria.rs"]
pub mod maria;
#[path = "../../../../adapters/tests/conformance/server.rs"]
pub mod server;

use crate::fixture::{by_list, int, list_fragment, ready_value, short_timeout_options, table, text};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::mysql::MysqlSite;
use atoll_adapters::site::postgres::PostgresSite;
use atoll_model::{CatalogCommand, ColumnMask, ErrorKind, NewTable, Site as Definition, SiteEngine, Value};
use atoll_node::{Environment, Node, TransactionOptions};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction, WriteMode};
use atoll_ports::site::{BranchOptions, KeyRange, LockMode, LockWait, ParticipantId, RowChange, ScanRequest, Site};
use atoll_protocol::Backoff;
use atoll_storage::{Store, StoreOptions};
use database::Database;
pub use database::Engine;
use faults::{FaultInjector, FaultySite};
use futures::TryStreamExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Instantiates each test for three pairs of engines. A test is a function that takes two engines.
///
/// The default tier runs the tests in `each_engine` on two servers of each engine, and those in `mixed_pair` on one
/// server of each. The long tier runs the other pairs.
macro_rules! over_engines {
    (each_engine: [$($each:ident),* $(,)?], mixed_pair: [$($mixed:ident),* $(,)?] $(,)?) => {
        over_engines!(postgres: [Postgres, Postgres]; [$($each),*]; [$($mixed),*]);
        over_engines!(mysql: [Maria, Maria]; [$($each),*]; [$($mixed),*]);
        over_engines!(mixed: [Maria, Postgres]; [$($mixed),*]; [$($each),*]);
    };
    ($engines:ident: [$a:ident, $b:ident]; [$($test:ident),*]; [$($long_test:ident),*]) => {
        mod $engines {
            use crate::rig::{Engine, TestResult};
            $(
                #[test]
                fn $test() -> TestResult {
                    super::$test([Engine::$a, Engine::$b])
                }
            )*
            $(
                #[test]
                #[ignore = "long tier: repeats a test on another pair of engines"]
                fn $long_test() -> TestResult {
                    super::$long_test([Engine::$a, Engine::$b])
                }
            )*
        }
    };
}
pub(crate) use over_engines;

pub type TestResult<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The initial balance of each account.
pub const INITIAL_BALANCE: i32 = 1000;

struct FaultyEnvironment {
    engine: Arc<EmbeddedEngine>,
    faults: Arc<FaultInjector>,
}

impl Environment for FaultyEnvironment {
    fn open(&self, site: &Definition, _incarnation: u32) -> atoll_model::Result<Arc<dyn Site>> {
        let inner_site = atoll_adapters::site::open(&self.engine, site)?;
        Ok(Arc::new(FaultySite { site: inner_site, faults: self.faults.clone() }))
    }
}

/// One incarnation of a node, on its own runtime so that a crash stops all of its tasks.
pub struct NodeIncarnation {
    pub node: Arc<Node>,
    pub faults: Arc<FaultInjector>,
    store: Arc<Store>,
    runtime: Runtime,
}

impl NodeIncarnation {
    fn start(dir: &TempDir, timeout: Duration) -> TestResult<Self> {
        let runtime = runtime()?;
        let faults = Arc::<FaultInjector>::default();
        let (store, node) = runtime.block_on(async {
            let store = Arc::new(Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?);
            let engine = EmbeddedEngine::new(store.clone(), ParticipantId(0), 16 << 20)?;
            let options = TransactionOptions {
                timeout,
                retry: Backoff { initial_delay: Duration::from_millis(20), max_delay: Duration::from_millis(500) },
                ..TransactionOptions::default()
            };
            let environment = FaultyEnvironment { engine, faults: faults.clone() };
            let node = Node::open_with(Box::new(environment), options).await?;
            Ok::<_, atoll_model::Error>((store, node))
        })?;
        Ok(NodeIncarnation { node, faults, store, runtime })
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.runtime.spawn(future)
    }

    /// Marks the store's replica group members stale, as a node does when the cluster detects that its store was
    /// restored from an older backup.
    pub fn mark_group_members_stale(&self) -> TestResult {
        let engine = EmbeddedEngine::new(self.store.clone(), ParticipantId(0), 1 << 20)?;
        Ok(self.block_on(engine.mark_group_members_stale())?)
    }

    /// Simulates a crash by stopping all tasks.
    pub fn crash(self) {
        let NodeIncarnation { node, store, runtime, .. } = self;
        drop((node, store));
        runtime.shutdown_timeout(Duration::from_secs(10));
    }
}

fn runtime() -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(2).enable_all().build()
}

/// A node with its data directory and external servers.
pub struct Rig {
    pub databases: Vec<Database>,
    pub control_runtime: Runtime,
    dir: TempDir,
    incarnation: Option<NodeIncarnation>,
    pub timeout: Duration,
}

impl Rig {
    /// Starts two servers, and creates the sites `home` (embedded), `pa` and `pb`.
    pub fn with_engines(engines: [Engine; 2]) -> TestResult<Self> {
        let control_runtime = runtime()?;
        let databases = control_runtime.block_on(async {
            TestResult::Ok(vec![Database::start(engines[0]).await?, Database::start(engines[1]).await?])
        })?;
        Self::from_databases(control_runtime, databases)
    }

    /// Starts two PostgreSQL servers with the given settings.
    pub fn with_postgres_settings(a: &[&str], b: &[&str]) -> TestResult<Self> {
        let control_runtime = runtime()?;
        let databases = control_runtime
            .block_on(async { TestResult::Ok(vec![Database::postgres(a).await?, Database::postgres(b).await?]) })?;
        Self::from_databases(control_runtime, databases)
    }

    /// Creates a fixture without external servers.
    pub fn embedded() -> TestResult<Self> {
        Self::from_databases(runtime()?, vec![])
    }

    /// Starts a node on a copy of an archived data directory.
    pub fn from_archive(archive: &Path) -> TestResult<Self> {
        let dir = tempfile::tempdir()?;
        assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(dir.path()).status()?.success());
        Self::start(runtime()?, vec![], dir)
    }

    fn start(control_runtime: Runtime, databases: Vec<Database>, dir: TempDir) -> TestResult<Self> {
        let timeout = Duration::from_secs(10);
        let incarnation = NodeIncarnation::start(&dir, timeout)?;
        Ok(Rig { databases, control_runtime, dir, incarnation: Some(incarnation), timeout })
    }

    fn from_databases(control_runtime: Runtime, databases: Vec<Database>) -> TestResult<Self> {
        let rig = Self::start(control_runtime, databases, tempfile::tempdir()?)?;
        rig.ddl(create_site("home", None))?;
        for (database, name) in rig.databases.iter().zip(["pa", "pb"]) {
            rig.ddl(create_site(name, Some(database.url())))?;
        }
        Ok(rig)
    }

    /// Crashes an external server.
    pub fn crash_database(&mut self, database_index: usize) {
        self.databases[database_index].crash();
    }

    /// Restarts a crashed external server.
    pub fn restart_database(&mut self, database_index: usize) -> TestResult {
        let Rig { databases, control_runtime, .. } = self;
        Ok(control_runtime.block_on(databases[database_index].restart())?)
    }

    pub fn incarnation(&self) -> &NodeIncarnation {
        self.incarnation.as_ref().expect("the node is running except during a restart")
    }

    pub fn node(&self) -> &Arc<Node> {
        &self.incarnation().node
    }

    /// Crashes and restarts the node.
    pub fn restart_node(&mut self) -> TestResult {
        if let Some(incarnation) = self.incarnation.take() {
            incarnation.crash();
        }
        self.incarnation = Some(NodeIncarnation::start(&self.dir, self.timeout)?);
        Ok(())
    }

    /// Starts a second node on a copy of the current data directory.
    pub fn start_on_copied_directory(&self) -> TestResult<(TempDir, NodeIncarnation)> {
        let dir = tempfile::tempdir()?;
        let copy_status = Command::new("cp").arg("-R").arg(self.dir.path().join(".")).arg(dir.path()).status()?;
        assert!(copy_status.success());
        let incarnation = NodeIncarnation::start(&dir, self.timeout)?;
        Ok((dir, incarnation))
    }

    pub fn ddl(&self, command: CatalogCommand) -> TestResult {
        let node = self.node();
        self.incarnation().block_on(async {
            let txn = node.begin(short_timeout_options());
            txn.apply(command).await?;
            txn.commit().await?;
            Ok(())
        })
    }

    /// Creates table `accounts` with one fragment and one account per site: 0 on `home`, 1 on `pa` and 2 on `pb`.
    pub fn create_accounts(&self) -> TestResult {
        self.ddl(CatalogCommand::CreateTable(Box::new(accounts("accounts"))))?;
        for site in ["home", "pa", "pb"] {
            self.ddl(list_fragment("accounts", &format!("accounts_{site}"), &[site], site))?;
        }
        let node = self.node();
        self.incarnation().block_on(async {
            let txn = node.begin(short_timeout_options());
            let rows = (0..3).map(|id| account(id, INITIAL_BALANCE)).collect();
            crate::fixture::insert(&*txn, "accounts", rows).await?;
            txn.commit().await?;
            Ok(())
        })
    }

    /// Returns the balances, waiting for unavailable sites to recover.
    pub fn balances(&self) -> TestResult<Vec<i32>> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.balances_now() {
                Err(error) if Instant::now() < deadline => {
                    let down = error.downcast::<atoll_model::Error>()?;
                    if down.kind() != ErrorKind::SiteUnavailable {
                        return Err(down);
                    }
                    std::thread::sleep(Duration::from_millis(100));
                }
                balances => return balances,
            }
        }
    }

    /// Returns the balances without waiting.
    pub fn balances_now(&self) -> TestResult<Vec<i32>> {
        let node = self.node().clone();
        Ok(self.incarnation().block_on(async move { balances(&*node.begin(long_lock_timeout())).await })?)
    }

    /// Returns the number of prepared transactions on the servers.
    pub fn prepared_count(&self) -> TestResult<i64> {
        self.control_runtime.block_on(async {
            let mut total = 0;
            for database in &self.databases {
                total += database.prepared_count().await?;
            }
            Ok(total)
        })
    }

    /// Waits until no prepared transaction is left.
    pub fn wait_until_resolved(&self) -> TestResult {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.prepared_count()? > 0 {
            if Instant::now() > deadline {
                return Err(format!("left in doubt: {:?}", ready_value(self.node().views().transactions())).into());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if let Some(incarnation) = self.incarnation.take() {
            incarnation.crash();
        }
    }
}

pub fn create_site(name: &str, url: Option<String>) -> CatalogCommand {
    let engine = match &url {
        None => SiteEngine::Embedded,
        Some(url) if Database::is_maria(url) => SiteEngine::Mysql,
        Some(_) => SiteEngine::Postgres,
    };
    let options = url.map(|url| ("url".to_owned(), url)).into_iter().collect();
    CatalogCommand::CreateSite { name: name.into(), engine, options }
}

pub fn accounts(name: &str) -> NewTable {
    let mut new = by_list(table(name, "id int key, region text, n int"), "region");
    new.sites = vec!["home".into(), "pa".into(), "pb".into()];
    new
}

fn region(id: i32) -> &'static str {
    ["home", "pa", "pb"][id as usize % 3]
}

pub fn account(id: i32, n: i32) -> Vec<Value> {
    vec![int(id), text(region(id)), int(n)]
}

pub fn long_lock_timeout() -> BranchOptions {
    BranchOptions { lock_timeout: Duration::from_secs(10), ..BranchOptions::default() }
}

/// Applies `(account, difference)` pairs, in account order to avoid deadlocks.
pub async fn transfer(txn: &dyn Transaction, moves: &[(i32, i32)]) -> atoll_model::Result<()> {
    let table = txn.catalog().table("accounts").expect("the table was created").clone();
    let mut moves = moves.to_vec();
    moves.sort_unstable();
    for (id, difference) in moves {
        let fragment_index = txn.place(&table, &account(id, 0)).await?;
        let fragment = FragmentRef { table: table.clone(), position: fragment_index };
        let locked =
            txn.lock(&fragment, &[vec![int(id)]], LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
        let old = locked.into_iter().find_map(|l| l.row).expect("accounts are never deleted");
        let Value::Int4(n) = old[2] else { unreachable!("n is an int") };
        let new = account(id, n + difference);
        txn.write(&table, vec![RowChange::Update { old, new }], WriteMode::Plain).await?;
    }
    Ok(())
}

/// Reads all balances in one statement.
pub async fn balances(txn: &dyn Transaction) -> atoll_model::Result<Vec<i32>> {
    txn.begin_statement().await?;
    let table = txn.catalog().table("accounts").expect("the table was created").clone();
    let fragments: Vec<FragmentRef> =
        (0..table.fragments.len()).map(|position| FragmentRef { table: table.clone(), position }).collect();
    for fragment in &fragments {
        txn.site_for_read(fragment);
    }
    let mut accounts = vec![];
    for fragment in &fragments {
        let request = ScanRequest {
            columns: vec![0, 2],
            index: None,
            range: KeyRange::ALL,
            reverse: false,
            limit: None,
            batch_size: 100,
        };
        let mut batches = txn.scan(fragment, request)?.1;
        while let Some(batch) = batches.try_next().await? {
            for row in 0..batch.num_rows() {
                let cell = |position: usize, ty| atoll_ports::rows::value_at(batch.column(position), row, ty);
                let ty = &table.columns[0].ty;
                let (Value::Int4(id), Value::Int4(n)) = (cell(0, ty)?, cell(1, ty)?) else {
                    unreachable!("both are ints")
                };
                accounts.push((id, n));
            }
        }
    }
    accounts.sort_unstable();
    Ok(accounts.into_iter().map(|(_, n)| n).collect())
}
