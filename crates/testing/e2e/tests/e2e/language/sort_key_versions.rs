//! Tests indexes whose ICU sort keys come from another version of the library.

use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run, verify_findings};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use futures::executor::block_on;
use std::ops::Bound;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// The bytes before the checksum of a stored catalog, and those before its JSON.
const CHECKSUM_OFFSET: usize = 8;
const JSON_OFFSET: usize = 12;

/// Imitates an upgrade of the library: all indexes get another version, and the locales produce other keys.
fn change_library(atoll: &mut Atoll) -> TestResult {
    atoll.terminate()?;
    {
        let store = Store::open(atoll.data(), StoreOptions::default())?;
        let meta = store.space("meta")?;
        let txn = store.begin(TxnOptions::default());
        let scan =
            txn.scan(&meta, Bound::Included(b"catalog".as_slice()), Bound::Excluded(b"catalog0".as_slice()), false);
        for (key, value) in scan.collect::<Result<Vec<_>, _>>()? {
            let json = str::from_utf8(&value.payload()[JSON_OFFSET..])?
                .replace("\"hidden\":[", "\"sort_key_version\":0,\"hidden\":[")
                .replace("ks-level2", "ks-level1")
                .replace("de-DE", "sv-SE");
            let checksum = crc32fast::hash(json.as_bytes()).to_le_bytes();
            txn.put(
                &meta,
                &key,
                &[&value.payload()[..CHECKSUM_OFFSET], checksum.as_slice(), json.as_bytes()].concat(),
            )?;
        }
        block_on(txn.commit())?;
    }
    Ok(atoll.restart()?)
}

#[test]
fn keys_of_another_version_are_never_compared() -> TestResult {
    let mut atoll = Atoll::start();
    run(
        &mut atoll.connect()?,
        "CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         CREATE COLLATION european (provider = icu, locale = 'de-DE');
         CREATE TABLE users (name text COLLATE loose PRIMARY KEY, visits int);
         CREATE TABLE posts (id int PRIMARY KEY, author text COLLATE loose REFERENCES users);
         CREATE TABLE words (word text COLLATE european);
         CREATE INDEX early ON words ((word < 'm'));
         CREATE TABLE plain (word text);
         CREATE UNIQUE INDEX ON plain (lower(word));
         INSERT INTO users VALUES ('Ann', 0), ('Bob', 0);
         INSERT INTO posts VALUES (1, 'ANN');
         INSERT INTO words VALUES ('a'), ('ä'), ('z')",
    );
    change_library(&mut atoll)?;

    let client = &mut atoll.connect()?;
    let outdated = "SELECT table_name FROM atoll.outdated_indexes WHERE reason = 'other sort keys' ORDER BY 1";
    assert_eq!(rows(client, outdated), ["posts", "users", "words"]);
    let late_words = "SELECT word FROM words WHERE (word < 'm') = false ORDER BY word";
    run(client, "SET enable_seqscan = off");
    assert_eq!(rows(client, late_words), ["z", "ä"]);
    for change in [
        "INSERT INTO users VALUES ('ann', 0)",
        "INSERT INTO users VALUES ('ann', 0) ON CONFLICT DO NOTHING",
        "UPDATE users SET name = 'ann' WHERE name = 'bob'",
        "INSERT INTO words VALUES ('b')",
    ] {
        assert_eq!(expect_sql_error(client, change).0, "55000", "{change}");
    }
    run(client, "UPDATE users SET visits = 1; INSERT INTO plain VALUES ('a')");

    // The two sides of the foreign key now have different versions.
    run(client, "REINDEX TABLE posts");
    for change in ["INSERT INTO posts VALUES (2, 'bob')", "DELETE FROM users WHERE name = 'ann'"] {
        assert_eq!(expect_sql_error(client, change).0, "55000", "{change}");
    }

    run(client, "REINDEX TABLE CONCURRENTLY users");
    run(client, "REINDEX INDEX early");
    assert!(rows(client, outdated).is_empty());
    assert_eq!(rows(client, late_words), ["z", "ä"]);
    assert_eq!(expect_sql_error(client, "INSERT INTO users VALUES ('änn', 0)").0, "23505");
    assert_eq!(expect_sql_error(client, "DELETE FROM users WHERE name = 'ann'").0, "23503");
    run(client, "INSERT INTO posts VALUES (2, 'bob')");
    assert!(verify_findings(client, "VERIFY").is_empty());
    Ok(())
}
