//! Runs the sqllogictest scripts in `tests/slt` on PostgreSQL, and on Atoll under each layout. A layout is a way of
//! distributing a script's tables over sites.
//!
//! By default, every script runs on PostgreSQL and on one site. The other layouts run a rotating sample.
//! With `ATOLL_TEST_THOROUGH` or `ATOLL_SLT`, nothing is sampled.
//!
//! `ATOLL_SLT=name` runs only the scripts whose path contains `name`. Running the test `postgres` with
//! `ATOLL_SLT_BLESS=1` rewrites the expected results.

use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::distributed::{DistributingCluster, MODES};
use atoll_e2e::layout::Layout;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::slt::{Failure, Script, scripts};
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::{Client, Error, Protocol};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Returns the known differences from PostgreSQL for a layout, from `tests/slt/known-failures.txt`. Each line has the
/// layouts, script and statement, separated by tabs. The test fails on an unlisted failure and also on a listed
/// statement that passes, so the list cannot become stale.
fn known_failures(label: &str, script_paths: &[PathBuf]) -> BTreeSet<(String, String)> {
    let path = atoll_e2e::repository().join("tests/slt/known-failures.txt");
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let script_names: Vec<String> =
        script_paths.iter().filter_map(|p| Some(p.file_name()?.to_string_lossy().into_owned())).collect();
    text.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .filter_map(|line| {
            let mut fields = line.splitn(3, '\t');
            let layouts = fields.next()?;
            let script = fields.next()?;
            let sql = fields.next()?;
            let applies = layouts.split(',').any(|l| l == label) && script_names.iter().any(|c| c == script);
            applies.then(|| (script.to_string(), sql.to_string()))
        })
        .collect()
}

fn report(label: &str, script_paths: &[PathBuf], count: usize, failures: &[Failure]) {
    let key = |f: &Failure| {
        let script = f.location.rsplit_once(':').map_or(f.location.as_str(), |(script, _)| script);
        (script.to_string(), f.sql.split_whitespace().collect::<Vec<_>>().join(" "))
    };
    let expected_failures = known_failures(label, script_paths);
    let failed: BTreeSet<_> = failures.iter().map(key).collect();
    let new_failures: Vec<&Failure> = failures.iter().filter(|f| !expected_failures.contains(&key(f))).collect();
    println!("{label}: {count} records, {} failed, {} of them unexpectedly", failures.len(), new_failures.len());
    for failure in &new_failures {
        println!("\n{} [{label}]\n{}\n{}", failure.location, failure.sql, failure.difference);
    }
    let passing: Vec<_> = expected_failures.difference(&failed).collect();
    assert!(count > 0, "no record was run");
    assert!(new_failures.is_empty(), "{} of {count} records failed under layout {label}", new_failures.len());
    assert!(
        passing.is_empty(),
        "these statements now pass; remove them from tests/slt/known-failures.txt: {passing:#?}"
    );
}

fn on_atoll(layout: Layout, protocol: Protocol) {
    on_sites(layout, protocol, Vec::new);
}

fn is_sampling() -> bool {
    !atoll_e2e::is_thorough() && std::env::var_os("ATOLL_SLT").is_none()
}

/// Returns the scripts to run under a layout.
fn scripts_for(layout: Layout, protocol: Protocol) -> Vec<PathBuf> {
    let one_in: usize = match (layout, protocol) {
        _ if !is_sampling() => 1,
        (Layout::OneSite, Protocol::Simple) => 1,
        (Layout::Default, _) => 5,
        (Layout::Nodes | Layout::OtherNode | Layout::Spread, _) => 48,
        _ => 36,
    };
    let mut paths = scripts();
    paths.retain(|path| Script::read(path).is_for(layout));
    let sample = atoll_e2e::share(paths.clone(), layout as usize + protocol as usize, one_in);
    paths.retain(|path| sample.contains(path) || Script::read(path).is_specific_to(layout));
    paths
}

/// Runs each script on a new server created by `start`, so that its result does not depend on the sample.
fn on_fresh_servers<S: Server>(
    layout: Layout,
    protocol: Protocol,
    start: impl Fn() -> S,
    mut databases: impl FnMut() -> Vec<String>,
) {
    let mut count = 0;
    let mut failures = Vec::new();
    let script_paths = scripts_for(layout, protocol);
    for path in &script_paths {
        let server = start();
        let (n, failed) = Script::read(path).run(&server, layout, protocol, &databases());
        count += n;
        failures.extend(failed);
    }
    let label = match protocol {
        Protocol::Simple => layout.name().to_string(),
        Protocol::Extended => format!("{}-extended", layout.name()),
    };
    report(&label, &script_paths, count, &failures);
}

/// The database of one script, reached through one node.
struct ScriptDatabase<'a> {
    node: &'a Node,
    /// The value of `atoll.relay`.
    relay: &'a str,
}

impl Server for ScriptDatabase<'_> {
    fn address(&self) -> SocketAddr {
        self.node.address()
    }

    fn user(&self) -> &str {
        self.node.user()
    }

    fn database(&self) -> &str {
        "script"
    }

    fn process_id(&self) -> Option<u32> {
        self.node.process_id()
    }

    fn crash_signal(&self) -> &str {
        self.node.crash_signal()
    }

    fn connect(&self) -> Result<Client, Error> {
        let mut client = Client::connect(self.address(), self.user(), self.database())?;
        client.query(&format!("SET atoll.relay = {}", self.relay))?;
        Ok(client)
    }
}

/// Runs each script in a new database of one cluster. The nodes take turns, so most scripts run away from their data.
fn in_fresh_databases(layout: Layout, cluster: &Cluster, script_paths: &[PathBuf], relay: &str) {
    let mut count = 0;
    let mut failures = Vec::new();
    let mut admin = connect(cluster);
    for (path, node) in script_paths.iter().zip((1..=cluster.size()).cycle()) {
        run(&mut admin, "CREATE DATABASE script");
        let database = ScriptDatabase { node: cluster.node(node), relay };
        let (n, failed) = Script::read(path).run(&database, layout, Protocol::Simple, &[]);
        run(&mut admin, "DROP DATABASE script WITH (FORCE)");
        count += n;
        failures.extend(failed);
    }
    report(layout.name(), script_paths, count, &failures);
}

/// Runs the scripts on Atoll. `databases` returns the URLs of fresh databases for each script, which become its first
/// sites.
fn on_sites(layout: Layout, protocol: Protocol, databases: impl FnMut() -> Vec<String>) {
    on_fresh_servers(layout, protocol, Atoll::start, databases);
}

#[test]
fn postgres() {
    let mut server = PostgreSql::start();
    let bless = std::env::var_os("ATOLL_SLT_BLESS").is_some();
    let mut count = 0;
    let mut failures = Vec::new();
    for path in scripts() {
        let mut script = Script::read(&path);
        if script.is_for(Layout::PostgreSql) {
            server.fresh_database();
            if bless {
                script.bless(&server);
                continue;
            }
            let (n, failed) = script.run(&server, Layout::PostgreSql, Protocol::Simple, &[]);
            count += n;
            failures.extend(failed);
        }
    }
    if !bless {
        report("postgres", &scripts(), count, &failures);
    }
}

#[test]
fn one_site() {
    on_atoll(Layout::OneSite, Protocol::Simple);
}

#[test]
fn one_site_with_the_extended_protocol() {
    on_atoll(Layout::OneSite, Protocol::Extended);
}

#[test]
fn three_sites_by_hash() {
    on_atoll(Layout::Hash, Protocol::Simple);
}

#[test]
fn three_sites_by_hash_with_the_extended_protocol() {
    on_atoll(Layout::Hash, Protocol::Extended);
}

#[test]
fn three_sites_by_list() {
    on_atoll(Layout::List, Protocol::Simple);
}

#[test]
fn three_sites_by_range() {
    on_atoll(Layout::Range, Protocol::Simple);
}

#[test]
fn colocated() {
    on_atoll(Layout::Colocated, Protocol::Simple);
}

#[test]
fn replicated_at_three_sites() {
    on_atoll(Layout::Replicated, Protocol::Simple);
}

#[test]
fn three_replica_groups() {
    on_atoll(Layout::Groups, Protocol::Simple);
}

#[test]
fn three_nodes() {
    on_fresh_servers(Layout::Nodes, Protocol::Simple, || Cluster::start_unreplicated(3), Vec::new);
}

#[test]
fn three_nodes_with_default_tables() {
    let paths = scripts_for(Layout::Default, Protocol::Simple);
    in_fresh_databases(Layout::Default, &Cluster::start(3), &paths, "auto");
}

#[test]
fn three_nodes_through_the_relay() -> std::io::Result<()> {
    let mut paths = scripts_for(Layout::Default, Protocol::Simple);
    if is_sampling() {
        paths = atoll_e2e::sample(paths, 12);
        // These run on different nodes, so at least one is away from its leader, whatever the sample is.
        paths.extend(["dml.slt", "transactions.slt"].map(|name| atoll_e2e::repository().join("tests/slt").join(name)));
    }
    let cluster = Cluster::start(3);
    in_fresh_databases(Layout::Default, &cluster, &paths, "on");
    let relayed = (1..=3).map(|node| cluster.node(node).relayed_statements()).sum::<std::io::Result<u64>>()?;
    assert!(relayed > 0 || !is_sampling(), "no statement was relayed");
    Ok(())
}

#[test]
fn three_nodes_with_spread_tables() {
    let paths = scripts_for(Layout::Spread, Protocol::Simple);
    in_fresh_databases(Layout::Spread, &Cluster::start_spread(3), &paths, "auto");
}

/// Runs the scripts with every query distributed that can be. By default, only `sample` runs.
fn with_distributed_queries(layout: Layout, mode: &'static str, sample: &[&str]) {
    let is_sampled = |path: &PathBuf| sample.iter().any(|name| path.ends_with(name));
    let mut paths = scripts();
    paths.retain(|path| (is_sampled(path) || !is_sampling()) && Script::read(path).is_for(layout));
    let mut count = 0;
    let mut failures = Vec::new();
    for path in &paths {
        let mut nodes = match layout {
            Layout::Spread => DistributingCluster::start_spread(),
            _ => DistributingCluster::start_unreplicated(vec![]),
        };
        nodes.mode = mode;
        let (records, failed) = Script::read(path).run(&nodes, layout, Protocol::Simple, &[]);
        let tasks = nodes.started_tasks();
        println!("{}: {tasks} tasks, abandoned plans: {:#?}", path.display(), nodes.fallbacks());
        assert!(tasks > 0 || !is_sampled(path), "no query was distributed");
        nodes.wait_until_idle("the script");
        count += records;
        failures.extend(failed);
    }
    report(layout.name(), &paths, count, &failures);
}

#[test]
fn three_nodes_with_broadcasts() {
    with_distributed_queries(Layout::Spread, MODES[0], &["joins.slt"]);
}

#[test]
fn three_nodes_with_shuffles() {
    with_distributed_queries(Layout::Nodes, MODES[1], &atoll_e2e::sample(["aggregates.slt", "subqueries.slt"], 2));
}

#[test]
fn one_node_queried_through_another() {
    on_fresh_servers(Layout::OtherNode, Protocol::Simple, || Cluster::start_unreplicated(2), Vec::new);
}

fn postgres_database(server: &mut PostgreSql) -> String {
    server.fresh_database();
    server.url()
}

fn mariadb() -> MariaDb {
    MariaDb::start(&[]).unwrap_or_else(|e| panic!("could not start MariaDB: {e}"))
}

fn mariadb_database(server: &mut MariaDb) -> String {
    server.fresh_database().unwrap_or_else(|e| panic!("could not create a database: {e}"))
}

#[test]
fn two_postgresql_servers() {
    let mut one = PostgreSql::start();
    let mut two = PostgreSql::start();
    on_sites(Layout::PostgreSqlSites, Protocol::Simple, || {
        vec![postgres_database(&mut one), postgres_database(&mut two), postgres_database(&mut one)]
    });
}

#[test]
fn two_mariadb_servers() {
    let mut one = mariadb();
    let mut two = mariadb();
    on_sites(Layout::MariaDbSites, Protocol::Simple, || {
        vec![mariadb_database(&mut one), mariadb_database(&mut two), mariadb_database(&mut one)]
    });
}

#[test]
fn mixed_engines() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    on_sites(Layout::Engines, Protocol::Simple, || {
        vec![postgres_database(&mut postgres), mariadb_database(&mut mariadb)]
    });
}

/// Runs the scripts with small plans, the fast path for queries over few rows, turned off. The scripts' tables are
/// small, so with embedded sites most of their queries would otherwise take that path and bypass the planner.
#[test]
fn without_small_plans() {
    on_fresh_servers(
        Layout::Hash,
        Protocol::Simple,
        || Atoll::start().with_setting("SET atoll.small_plans = off"),
        Vec::new,
    );
}

/// Runs the scripts on the row executor, which would otherwise get only the statements that suit it.
#[test]
fn on_the_row_executor() {
    on_fresh_servers(Layout::Hash, Protocol::Simple, || Atoll::start().with_setting(ROW_EXECUTOR), Vec::new);
}

#[test]
fn on_the_row_executor_with_mixed_engines() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    on_fresh_servers(
        Layout::Engines,
        Protocol::Extended,
        || Atoll::start().with_setting(ROW_EXECUTOR),
        || vec![postgres_database(&mut postgres), mariadb_database(&mut mariadb)],
    );
}

const ROW_EXECUTOR: &str = "SET atoll.executor = rows";
