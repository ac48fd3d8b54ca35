//! Random programs on PostgreSQL and on Atoll: the same ones each time, so that a change fails for what it does.
//!
//! To look for more: `ATOLL_DIFF_SECONDS`, and `ATOLL_DIFF_SITES_SECONDS` for each kind of servers as sites, run others for so long.
//! `ATOLL_DIFF_SEED=N` runs the program of one seed.

use atoll_e2e::budget;
use atoll_e2e::diff::{Dialect, Pair, Program, Tally};
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use std::time::{Duration, Instant};

/// Programs of one kind.
struct Programs {
    /// That of a seed.
    of: fn(u64) -> Program,
    /// One in so many statements may be refused as not supported.
    refused: usize,
    /// Those that are run each time: from this seed on, so many.
    fixed: (u64, usize),
    /// How many with `ATOLL_TEST_THOROUGH`.
    thorough: usize,
}

const OF_EVERYTHING: Programs = Programs { of: Program::new, refused: 50, fixed: (1, 20), thorough: 60 };

const OF_REPETITIONS: Programs = Programs { of: Program::of_repetitions, refused: 50, fixed: (1, 15), thorough: 40 };

const OF_NAMES: Programs = Programs { of: Program::of_names, refused: 30, fixed: (14, 5), thorough: 5 };

/// What has other programs run than those that are run each time.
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
    // Shows that the programs' answers are determined; on the way, that not all of them fail.
    let (a, b) = (PostgreSql::start(), PostgreSql::start());
    // The other one plans otherwise, so that rows come in another order.
    let mut client = b.connect().expect("a new server answers");
    for setting in ["hashjoin", "hashagg", "indexscan", "bitmapscan"] {
        client.query(&format!("ALTER DATABASE postgres SET enable_{setting} = off")).expect("a setting");
    }
    let pair = Pair { original: &a, tested: &b, dialect: Dialect::PostgreSql };
    for programs in [OF_EVERYTHING, OF_NAMES] {
        let tally = compare(pair, &programs, "postgres_equals_itself", budget("ATOLL_DIFF_SELF_SECONDS", 5));
        assert!(tally.failed * 3 < tally.same, "most statements fail: {tally:?}");
    }
}

/// Atoll over three sites, each as the end of its CREATE SITE, beside PostgreSQL.
fn over(sites: [String; 3], programs: &Programs, test: &str, time: Duration) {
    over_sites_of(&Atoll::start(), sites, programs, test, time);
}

fn over_sites_of(atoll: &Atoll, sites: [String; 3], programs: &Programs, test: &str, time: Duration) {
    let postgres = PostgreSql::start();
    let mut client = atoll.connect().expect("a new server answers");
    for (n, site) in (1..).zip(sites) {
        client.query(&format!("CREATE SITE s{n} {site}")).expect("a site");
    }
    let pair = Pair { original: &postgres, tested: atoll, dialect: Dialect::Atoll };
    let tally = compare(pair, programs, test, time);
    assert!(tally.unsupported * programs.refused < tally.same, "too much is refused as not supported: {tally:?}");
}

fn embedded() -> String {
    "ENGINE embedded".to_owned()
}

fn database(server: &mut PostgreSql) -> String {
    server.fresh_database();
    format!("ENGINE postgres OPTIONS (url '{}')", server.url())
}

fn mariadb() -> MariaDb {
    MariaDb::start(&[]).unwrap_or_else(|e| panic!("a private MariaDB: {e}"))
}

fn mariadb_database(server: &mut MariaDb) -> String {
    let url = server.fresh_database().unwrap_or_else(|e| panic!("a database: {e}"));
    format!("ENGINE mysql OPTIONS (url '{url}')")
}

/// Time for each kind of servers as sites.
fn servers_time() -> Duration {
    budget("ATOLL_DIFF_SITES_SECONDS", 20)
}

#[test]
fn atoll_equals_postgres() {
    over([(); 3].map(|()| embedded()), &OF_EVERYTHING, "atoll_equals_postgres", budget("ATOLL_DIFF_SECONDS", 60));
}

#[test]
fn names_mean_the_same() {
    over([(); 3].map(|()| embedded()), &OF_NAMES, "names_mean_the_same", budget("ATOLL_DIFF_SECONDS", 20));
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
    over(sites, &OF_EVERYTHING, "over_an_engine_of_each_kind", servers_time());
}

#[test]
fn names_mean_the_same_over_an_engine_of_each_kind() {
    let (mut postgres, mut mariadb) = (PostgreSql::start(), mariadb());
    let sites = [database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    over(sites, &OF_NAMES, "names_mean_the_same_over_an_engine_of_each_kind", servers_time());
}

/// Of the questions to the cache, at least this part was answered from it.
const HITS: u64 = 5;

fn answers_that_are_kept(sites: [String; 3], test: &str) {
    let atoll = Atoll::start().with_setting("SET atoll.cache_ttl = '10min'");
    over_sites_of(&atoll, sites, &OF_REPETITIONS, test, servers_time());
    let found = atoll.connect().and_then(|mut client| client.query("SELECT hits, misses FROM atoll.cache"));
    let found = found.expect("the cache tells of itself");
    let number = |at: usize| found.rows[0][at].as_deref().and_then(|n| n.parse::<u64>().ok()).expect("a number");
    let (hits, misses) = (number(0), number(1));
    println!("{hits} hits, {misses} misses");
    assert!(hits > (hits + misses) / HITS, "hardly any answer was given again: {hits} hits, {misses} misses");
}

#[test]
fn answers_that_are_kept_are_right() {
    answers_that_are_kept([(); 3].map(|()| embedded()), "answers_that_are_kept_are_right");
}

#[test]
fn answers_that_are_kept_of_an_engine_of_each_kind_are_right() {
    let (mut postgres, mut mariadb) = (PostgreSql::start(), mariadb());
    let sites = [database(&mut postgres), mariadb_database(&mut mariadb), embedded()];
    answers_that_are_kept(sites, "answers_that_are_kept_of_an_engine_of_each_kind_are_right");
}
