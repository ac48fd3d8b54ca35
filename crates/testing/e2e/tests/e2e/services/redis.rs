//! Tests for the result cache in Redis. Results are never stale, and queries still succeed when Redis is down.

use atoll_e2e::redis::Redis;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::time::{Duration, Instant};

/// Repeats `query` until it is served from the cache. Every result must equal `expected`.
#[track_caller]
fn await_cache_hit(client: &mut Client, query: &str, expected: &str) {
    let started = Instant::now();
    let hits = rows(client, "SELECT hits FROM atoll.cache");
    while rows(client, "SELECT hits FROM atoll.cache") == hits {
        assert_eq!(rows(client, query), [expected], "{query}");
        assert!(started.elapsed() < Duration::from_secs(30), "{query} was not cached");
    }
}

#[test]
fn results_are_correct_despite_cache_server_faults() {
    let mut atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut redis = Redis::start();
    let mut client = connect(&atoll);
    let create = format!("CREATE SITE c ENGINE redis OPTIONS (url '{}')", redis.url());
    for login in [":wrong@", ""] {
        let (sqlstate, message) = expect_sql_error(&mut client, &create.replace(":secret@", login));
        assert!(sqlstate == "28P01" && !message.contains("wrong"), "{sqlstate} {message}");
    }
    run(&mut client, &create);
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    for (table, site) in [("here", "main"), ("there", "pg")] {
        run(
            &mut client,
            &format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, n numeric(5,2)) WITH (cache_ttl = '5 min') TABLESPACE {site}"
            ),
        );
        run(&mut client, &format!("INSERT INTO {table} VALUES (1, 0)"));
    }
    let queries = ["SELECT sum(n) FROM here", "SELECT sum(n) FROM there", "SELECT n FROM there WHERE id = 1"];
    for n in 1..=6 {
        run(&mut client, &format!("UPDATE here SET n = {n}; UPDATE there SET n = {n}"));
        match n {
            // Restart Atoll. The data version numbers that validate cached results then start over, while Redis still
            // has entries with the old numbers.
            2 | 3 => {
                atoll.restart().expect("server should restart");
                client = connect(&atoll);
            }
            4 => redis
                .run_command(&["KEYS", "*"])
                .lines()
                .for_each(|key| _ = redis.run_command(&["SETRANGE", key, "200", "damage"])),
            5 => {
                redis.kill();
                assert_eq!(rows(&mut client, queries[0]), ["5.00"]);
                redis.restart();
            }
            _ => {}
        }
        queries.iter().for_each(|query| await_cache_hit(&mut client, query, &format!("{n}.00")));
    }
    let keys = redis.run_command(&["KEYS", "atoll-*"]);
    assert_eq!(keys.lines().count(), queries.len());
    assert!(keys.lines().all(|key| {
        redis.run_command(&["TTL", key]).trim().parse().is_ok_and(|ttl_seconds| (200..=300).contains(&ttl_seconds))
    }));
    assert_eq!(rows(&mut client, "SELECT answers FROM atoll.cache"), ["0"]);
}
