//! Tests for the result cache in Redis. Results are never stale, and queries still succeed when Redis is down.

use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::redis::Redis;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::wire::Client;
use std::time::{Duration, Instant};

/// Repeats `query` until it is served from the cache. Every result must equal `expected`.
#[track_caller]
fn is_kept(client: &mut Client, query: &str, expected: &str) {
    let (began, hits) = (Instant::now(), rows(client, "SELECT hits FROM atoll.cache"));
    while rows(client, "SELECT hits FROM atoll.cache") == hits {
        assert_eq!(rows(client, query), [expected], "{query}");
        assert!(began.elapsed() < Duration::from_secs(30), "{query} was not cached");
    }
}

#[test]
fn answers_are_right_whatever_happens_to_the_server_that_keeps_them() {
    let (mut atoll, postgres, mut redis) = (Atoll::start(), PostgreSql::start(), Redis::start());
    let mut client = connect(&atoll);
    let create = format!("CREATE SITE c ENGINE redis OPTIONS (url '{}')", redis.url());
    for login in [":wrong@", ""] {
        let (sqlstate, message) = refused(&mut client, &create.replace(":secret@", login));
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
            // Version numbers start over after a restart, while Redis still has entries with the old ones.
            2 | 3 => {
                atoll.restart().expect("server should restart");
                client = connect(&atoll);
            }
            4 => redis.ask(&["KEYS", "*"]).lines().for_each(|key| _ = redis.ask(&["SETRANGE", key, "200", "damage"])),
            5 => {
                redis.kill();
                assert_eq!(rows(&mut client, queries[0]), ["5.00"]);
                redis.restart();
            }
            _ => {}
        }
        queries.iter().for_each(|query| is_kept(&mut client, query, &format!("{n}.00")));
    }
    let keys = redis.ask(&["KEYS", "atoll-*"]);
    assert_eq!(keys.lines().count(), queries.len());
    assert!(
        keys.lines().all(|key| redis.ask(&["TTL", key]).trim().parse().is_ok_and(|left| (200..=300).contains(&left)))
    );
    assert_eq!(rows(&mut client, "SELECT answers FROM atoll.cache"), ["0"]);
}
