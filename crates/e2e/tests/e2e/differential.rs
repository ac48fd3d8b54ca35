//! Differential tests that run random SQL programs on PostgreSQL and on Atoll.
//!
//! The seeds are fixed by default, so a failure is caused by a code change and not by chance. To run random seeds for a
//! given time, set `ATOLL_DIFF_SECONDS`, or `ATOLL_DIFF_SITES_SECONDS` for the tests with external databases.
//! `ATOLL_DIFF_SEED=N` runs the program for one seed.

use atoll_e2e::budget;
use atoll_e2e::diff::{Dialect, Pair, Program, Tally};
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use std::time::{Duration, Instant};

/// A family of generated programs.
struct Programs {
    /// Generates the program for a seed.
    of: fn(u64) -> Program,
    /// At most one in this many statements may be rejected as unsupported.
    refused: usize,
    /// The first seed and the number of programs in a default run.
    fixed: (u64, usize),
    /// The number of programs when `ATOLL_TEST_THOROUGH` is set.
    thorough: usize,
}

const OF_EVERYTHING: Programs = Programs { of: Program::new, refused: 50, fixed: (1, 20), thorough: 60 };

const OF_REPETITIONS: Programs = Programs { of: Program::of_repetitions, refused: 50, fixed: (1, 15), thorough: 40 };

const OF_NAMES: Programs = Programs { of: Program::of_names, refused: 30, fixed: (14, 5), thorough: 5 };

/// Environment variables that switch from fixed to random seeds.
const TIMES: [&str; 3] = ["ATOLL_DIFF_SECONDS", "ATOLL_DIFF_SITES_SECONDS", "ATOLL_DIFF_SELF_SECONDS"];

fn compare(pair: Pair, programs: &Programs, test: &str, time: Duration) -> Tally {
    let given: Option<u64> = std::env::var("ATOLL_DIFF_SEED").ok().and_then(|s| s.parse().ok());
    let explores = TIMES.iter().any(|name| std::env::var_os(name).is_some());
    let wanted = if atoll_e2e::is_thorough() { programs.thorough } else { programs.fixed.1 };
    let fixed = Some((programs.fixed.0, wanted)).filter(|_| given.is_none() && !explores);
    let first = given.or(fixed.map(|(first, _)| first)).unwrap_or_else(Rng::fresh_seed);
    let (began, mut tally, mut count) = (Instant::now(), Tally::default(), 0);
    for seed in first.. {
        let program = (programs.of)(seed);
        match pair.run(&program) {
            Ok(one) => tally.add(one),
            Err(difference) => {
                let (program, difference) = pair.shrink(&program, difference);
                let statements: Vec<String> = program.statements.iter().map(ToString::to_string).collect();
                panic!(
                    "seed {seed}: after\n\n{}\n\n{}\n\nto repeat: ATOLL_DIFF_SEED={seed} scripts/test --test e2e {test}",
                    statements.join("\n"),
                    difference.text
                );
            }
        }
        count += 1;
        if given.is_some() || fixed.map_or(began.elapsed() > time, |(_, programs)| count >= programs) {
            break;
        }
    }
    println!("from seed {first}: {count} programs, {tally:?}");
    tally
}

#[test]
fn postgres_equals_itself() {
    // Confirms that the programs' results are deterministic and that most of their statements succeed.
    let (a, b) = (PostgreSql::start(), PostgreSql::start());
    // Make the second server choose different plans, so that it returns rows in a different order.
    let mut client = b.connect().expect("should connect");
    for setting in ["hashjoin", "hashagg", "indexscan", "bitmapscan"] {
        client
            .query(&format!("ALTER DATABASE postgres SET enable_{setting} = off"))
            .expect("ALTER DATABASE should succeed");
    }
    let pair = Pair { original: &a, tested: &b, dialect: Dialect::PostgreSql };
    for programs in [OF_EVERYTHING, OF_NAMES] {
        let tally = compare(pair, &programs, "postgres_equals_itself", budget("ATOLL_DIFF_SELF_SECONDS", 5));
        assert!(tally.failed * 3 < tally.same, "most statements fail: {tally:?}");
    }
}

/// Compares PostgreSQL with an Atoll server that has three sites. Each element of `sites` is the part of a CREATE SITE
/// statement after the name.
fn over(sites: [String; 3], programs: &Programs, test: &str, time: Duration) {
    over_sites_of(&Atoll::start(), sites, programs, test, time);
}

fn over_sites_of(atoll: &Atoll, sites: [String; 3], programs: &Programs, test: &str, time: Duration) {
    let postgres = PostgreSql::start();
    let mut client = atoll.connect().expect("should connect");
    for (n, site) in (1..).zip(sites) {
        client.query(&format!("CREATE SITE s{n} {site}")).expect("CREATE SITE should succeed");
    }
    let pair = Pair { original: &postgres, tested: atoll, dialect: Dialect::Atoll };
    let tally = compare(pair, programs, test, time);
    assert!(
        tally.unsupported * programs.refused < tally.same,
        "too many statements were rejected as unsupported: {tally:?}"
    );
}

fn embedded() -> String {
    "ENGINE embedded".to_owned()
}

fn database(server: &mut PostgreSql) -> String {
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
fn servers_time() -> Duration {
    budget("ATOLL_DIFF_SITES_SECONDS", 20)
}

#[test]
fn atoll_equals_postgres() {
    over([(); 3].map(|()| embedded()), &OF_EVERYTHING, "atoll_equals_postgres", budget("ATOLL_DIFF_SECONDS", 60));
}

#[test]
fn names_mean_the_same() {
    over([(); 3].map(|()| embedded()), &OF_NAMES, "name_resolution_matches_postgres", budget("ATOLL_DIFF_SECONDS", 20));
}

#[test]
fn over_postgresql_servers() {
    let (mut one, mut two) = (PostgreSql::start(), PostgreSql::start());
    over(
        [database(&mut one), database(&mut two), database(&mut one)],
        &OF_EVERYTHING,
        "over_postgresql_servers",
        servers_time(),
    );
}

#[test]
fn over_mariadb_servers() {
    let (mut one, mut two) = (mariadb(), mariadb());
    let sites = [mariadb_database(&mut one), mariadb_database(&mut two), mariadb_database(&mut one)];
    over(sites, &OF_EVERYTHING, "over_mariadb_servers", servers_time());
}

#[test]
fn over_an_engine_of_each_kind() {
    let (mut postgres, mut mariadb) = (PostgreSql::start(), mariadb());
    let sites = [database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    over(sites, &OF_EVERYTHING, "over_mixed_engines", servers_time());
}

#[test]
fn names_mean_the_same_over_an_engine_of_each_kind() {
    let (mut postgres, mut mariadb) = (PostgreSql::start(), mariadb());
    let sites = [database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    over(sites, &OF_NAMES, "name_resolution_matches_over_mixed_engines", servers_time());
}

/// More than one in this many cache lookups must be a hit.
const HITS: u64 = 5;

fn answers_that_are_kept(sites: [String; 3], test: &str) {
    let atoll = Atoll::start().with_setting("SET atoll.cache_ttl = '10min'");
    over_sites_of(&atoll, sites, &OF_REPETITIONS, test, servers_time());
    let found = atoll.connect().and_then(|mut client| client.query("SELECT hits, misses FROM atoll.cache"));
    let found = found.expect("atoll.cache should be readable");
    let number =
        |at: usize| found.rows[0][at].as_deref().and_then(|n| n.parse::<u64>().ok()).expect("value should be a number");
    let (hits, misses) = (number(0), number(1));
    println!("{hits} hits, {misses} misses");
    assert!(hits > (hits + misses) / HITS, "cache hit rate is too low: {hits} hits, {misses} misses");
}

#[test]
fn answers_that_are_kept_are_right() {
    answers_that_are_kept([(); 3].map(|()| embedded()), "cached_results_are_correct");
}

#[test]
fn answers_that_are_kept_of_an_engine_of_each_kind_are_right() {
    let (mut postgres, mut mariadb) = (PostgreSql::start(), mariadb());
    let sites = [database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    answers_that_are_kept(sites, "cached_results_are_correct_over_mixed_engines");
}
