//! Differential tests that run random SQL programs on PostgreSQL and on Atoll.
//!
//! The seeds are fixed by default, so a failure is caused by a code change and not by chance. To run random seeds for a
//! given time, set `ATOLL_DIFF_SECONDS`, or `ATOLL_DIFF_SITES_SECONDS` for the tests with external databases.
//! `ATOLL_DIFF_SEED=N` runs the program for one seed.

use atoll_e2e::budget;
use atoll_e2e::diff::{Dialect, Program, RunStats, ServerPair};
use atoll_e2e::distributed::{DistributingCluster, MODES};
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use std::time::{Duration, Instant};

/// A family of generated programs. A program is a list of SQL statements that is derived from a seed.
struct ProgramFamily {
    /// Generates the program for a seed.
    generate: fn(u64) -> Program,
    /// At most one in this many statements may be rejected as unsupported.
    unsupported_one_in: usize,
    /// The first seed and the number of programs in a default run.
    default_run: (u64, usize),
    /// The number of programs when `ATOLL_TEST_THOROUGH` is set.
    thorough_count: usize,
}

const GENERAL_PROGRAMS: ProgramFamily =
    ProgramFamily { generate: Program::new, unsupported_one_in: 50, default_run: (1, 20), thorough_count: 60 };

/// The general programs for the tests that repeat them on other sites or another executor.
const FEWER_PROGRAMS: ProgramFamily = ProgramFamily { default_run: (1, 5), ..GENERAL_PROGRAMS };

const REPEATED_QUERY_PROGRAMS: ProgramFamily = ProgramFamily {
    generate: Program::with_repeated_queries,
    unsupported_one_in: 50,
    default_run: (1, 5),
    thorough_count: 40,
};

const NAME_RESOLUTION_PROGRAMS: ProgramFamily = ProgramFamily {
    generate: Program::name_resolution,
    unsupported_one_in: 30,
    default_run: (14, 5),
    thorough_count: 5,
};

/// Environment variables that switch from fixed to random seeds.
const TIME_BUDGET_VARIABLES: [&str; 3] = ["ATOLL_DIFF_SECONDS", "ATOLL_DIFF_SITES_SECONDS", "ATOLL_DIFF_SELF_SECONDS"];

fn compare(pair: ServerPair, programs: &ProgramFamily, test: &str, duration: Duration) -> RunStats {
    let explicit_seed: Option<u64> = std::env::var("ATOLL_DIFF_SEED").ok().and_then(|s| s.parse().ok());
    let uses_random_seeds = TIME_BUDGET_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
    let program_count = if atoll_e2e::is_thorough() { programs.thorough_count } else { programs.default_run.1 };
    let fixed_run = (explicit_seed.is_none() && !uses_random_seeds).then_some((programs.default_run.0, program_count));
    let first = explicit_seed.or(fixed_run.map(|(first, _)| first)).unwrap_or_else(Rng::fresh_seed);
    let started = Instant::now();
    let mut stats = RunStats::default();
    let mut count = 0;
    for seed in first.. {
        let program = (programs.generate)(seed);
        match pair.run(&program) {
            Ok(program_stats) => stats.add(program_stats),
            Err(difference) => {
                let (program, difference) = pair.shrink(&program, difference);
                let statements: Vec<String> = program.statements.iter().map(ToString::to_string).collect();
                panic!(
                    "seed {seed}: after\n\n{}\n\n{}\n\nto repeat: ATOLL_DIFF_SEED={seed} scripts/test --test e2e {test}",
                    statements.join("\n"),
                    difference.description
                );
            }
        }
        count += 1;
        if explicit_seed.is_some() || fixed_run.map_or(started.elapsed() > duration, |(_, programs)| count >= programs)
        {
            break;
        }
    }
    println!("from seed {first}: {count} programs, {stats:?}");
    stats
}

#[test]
fn postgres_equals_itself() {
    // Confirms that the programs' results are deterministic and that most of their statements succeed.
    let a = PostgreSql::start();
    let b = PostgreSql::start();
    // Make the second server choose different plans, so that it returns rows in a different order.
    let mut client = b.connect().expect("should connect");
    for setting in ["hashjoin", "hashagg", "indexscan", "bitmapscan"] {
        client
            .query(&format!("ALTER DATABASE postgres SET enable_{setting} = off"))
            .expect("ALTER DATABASE should succeed");
    }
    let pair = ServerPair { reference: &a, under_test: &b, dialect: Dialect::PostgreSql };
    for programs in [GENERAL_PROGRAMS, NAME_RESOLUTION_PROGRAMS] {
        let stats = compare(pair, &programs, "postgres_equals_itself", budget("ATOLL_DIFF_SELF_SECONDS", 5));
        assert!(stats.failed_on_both * 3 < stats.matching, "most statements fail: {stats:?}");
    }
}

/// Compares PostgreSQL with an Atoll server that has three sites. Each element of `sites` is the part of a CREATE SITE
/// statement after the name.
fn compare_over_sites(sites: [String; 3], programs: &ProgramFamily, test: &str, duration: Duration) {
    compare_on_server(&Atoll::start(), sites, programs, test, duration);
}

fn compare_on_server(atoll: &Atoll, sites: [String; 3], programs: &ProgramFamily, test: &str, duration: Duration) {
    let postgres = PostgreSql::start();
    let mut client = atoll.connect().expect("should connect");
    for (n, site) in (1..).zip(sites) {
        client.query(&format!("CREATE SITE s{n} {site}")).expect("CREATE SITE should succeed");
    }
    let pair = ServerPair { reference: &postgres, under_test: atoll, dialect: Dialect::Atoll };
    let stats = compare(pair, programs, test, duration);
    assert!(
        stats.unsupported * programs.unsupported_one_in < stats.matching,
        "too many statements were rejected as unsupported: {stats:?}"
    );
}

#[test]
fn with_tiny_segments() {
    let programs = ProgramFamily { default_run: (1, 2), ..GENERAL_PROGRAMS };
    let atoll = Atoll::start_with_tiny_segments();
    let sites = [embedded(), embedded(), embedded()];
    compare_on_server(&atoll, sites, &programs, "with_tiny_segments", budget("ATOLL_DIFF_SECONDS", 5));
}

#[test]
fn distributed_over_three_nodes() {
    let postgres = PostgreSql::start();
    let mut nodes = DistributingCluster::start_unreplicated(vec![]);
    let mut client = nodes.connect().expect("should connect");
    for n in 1..=3 {
        client.query(&format!("CREATE SITE s{n} {}", embedded())).expect("CREATE SITE should succeed");
    }
    for (first_seed, mode) in atoll_e2e::share([1, 101].into_iter().zip(MODES), 1, 2) {
        nodes.mode = mode;
        let programs = ProgramFamily { default_run: (first_seed, 2), ..GENERAL_PROGRAMS };
        let tasks = nodes.started_tasks();
        let pair = ServerPair { reference: &postgres, under_test: &nodes, dialect: Dialect::Atoll };
        let stats = compare(pair, &programs, "distributed_over_three_nodes", budget("ATOLL_DIFF_SECONDS", 10) / 2);
        assert!(stats.unsupported * programs.unsupported_one_in < stats.matching, "{stats:?}");
        assert!(nodes.started_tasks() > tasks, "no query was distributed in mode {mode}");
    }
    println!("{} tasks, abandoned plans: {:#?}", nodes.started_tasks(), nodes.fallbacks());
    nodes.wait_until_idle("the programs");
}

fn embedded() -> String {
    "ENGINE embedded".to_owned()
}

fn postgres_database(server: &mut PostgreSql) -> String {
    server.fresh_database();
    format!("ENGINE postgres OPTIONS (url '{}')", server.url())
}

fn mariadb() -> MariaDb {
    MariaDb::start(&[]).unwrap_or_else(|e| panic!("could not start MariaDB: {e}"))
}

fn mariadb_database(server: &mut MariaDb) -> String {
    let url = server.fresh_database().unwrap_or_else(|e| panic!("could not create a database: {e}"));
    format!("ENGINE mysql OPTIONS (url '{url}')")
}

/// Returns the time budget for each test with external databases.
fn external_sites_budget() -> Duration {
    budget("ATOLL_DIFF_SITES_SECONDS", 20)
}

#[test]
fn atoll_equals_postgres() {
    compare_over_sites(
        [(); 3].map(|()| embedded()),
        &GENERAL_PROGRAMS,
        "atoll_equals_postgres",
        budget("ATOLL_DIFF_SECONDS", 60),
    );
}

#[test]
fn name_resolution_matches_postgres() {
    compare_over_sites(
        [(); 3].map(|()| embedded()),
        &NAME_RESOLUTION_PROGRAMS,
        "name_resolution_matches_postgres",
        budget("ATOLL_DIFF_SECONDS", 20),
    );
}

#[test]
fn over_postgresql_servers() {
    let mut one = PostgreSql::start();
    let mut two = PostgreSql::start();
    compare_over_sites(
        [postgres_database(&mut one), postgres_database(&mut two), postgres_database(&mut one)],
        &FEWER_PROGRAMS,
        "over_postgresql_servers",
        external_sites_budget(),
    );
}

#[test]
fn over_mariadb_servers() {
    let mut one = mariadb();
    let mut two = mariadb();
    let sites = [mariadb_database(&mut one), mariadb_database(&mut two), mariadb_database(&mut one)];
    compare_over_sites(sites, &FEWER_PROGRAMS, "over_mariadb_servers", external_sites_budget());
}

#[test]
fn over_mixed_engines() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    let sites = [postgres_database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    compare_over_sites(sites, &FEWER_PROGRAMS, "over_mixed_engines", external_sites_budget());
}

#[test]
fn name_resolution_matches_over_mixed_engines() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    let sites = [postgres_database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    compare_over_sites(
        sites,
        &ProgramFamily { default_run: (14, 2), ..NAME_RESOLUTION_PROGRAMS },
        "name_resolution_matches_over_mixed_engines",
        external_sites_budget(),
    );
}

/// More than one in this many cache lookups must be a hit.
const MAX_LOOKUPS_PER_HIT: u64 = 5;

fn check_result_cache(sites: [String; 3], test: &str) {
    let atoll = Atoll::start().with_setting("SET atoll.cache_ttl = '10min'");
    compare_on_server(&atoll, sites, &REPEATED_QUERY_PROGRAMS, test, external_sites_budget());
    let stats = atoll.connect().and_then(|mut client| client.query("SELECT hits, misses FROM atoll.cache"));
    let stats = stats.expect("atoll.cache should be readable");
    let number = |column: usize| {
        stats.rows[0][column].as_deref().and_then(|n| n.parse::<u64>().ok()).expect("value should be a number")
    };
    let hits = number(0);
    let misses = number(1);
    println!("{hits} hits, {misses} misses");
    assert!(hits > (hits + misses) / MAX_LOOKUPS_PER_HIT, "cache hit rate is too low: {hits} hits, {misses} misses");
}

#[test]
fn cached_results_are_correct() {
    check_result_cache([(); 3].map(|()| embedded()), "cached_results_are_correct");
}

#[test]
fn cached_results_are_correct_over_mixed_engines() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    let sites = [postgres_database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    check_result_cache(sites, "cached_results_are_correct_over_mixed_engines");
}

/// By default, the planner runs most of the generated queries.
#[test]
fn on_the_row_executor() {
    let mut postgres = PostgreSql::start();
    let mut mariadb = mariadb();
    let sites = [embedded(), postgres_database(&mut postgres), mariadb_database(&mut mariadb)];
    let atoll = Atoll::start().with_setting("SET atoll.executor = rows");
    compare_on_server(&atoll, sites, &FEWER_PROGRAMS, "on_the_row_executor", external_sites_budget());
}
