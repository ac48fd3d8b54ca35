//! Tests of RESTORE. Each compares a restored state with what the original returned at that time.

mod change_log;
mod clocks;
mod encryption;
mod failures;
mod locations;
mod orphans;
mod partitions;
mod rounds;
mod sites;

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use tempfile::TempDir;

/// A repository in a temporary directory.
struct Vault {
    directory: TempDir,
    /// The location, as an SQL literal.
    url: String,
}

impl Vault {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("should create a directory");
        Vault { url: format!("'{}'", directory.path().display()), directory }
    }

    /// Turns the change log on, and waits for the backup that this starts.
    fn start_log(&self, client: &mut Client) {
        run(client, &format!("CREATE REPOSITORY vault OPTIONS (url {}, log 'on')", self.url));
        await_query_result(client, "SELECT count(*) FROM atoll.backups WHERE restorable_until IS NOT NULL", &["1"]);
    }
}

pub(super) fn now(client: &mut Client) -> String {
    rows(client, "SELECT clock_timestamp()").concat()
}

pub(super) fn await_archive(client: &mut Client) {
    let query = format!("SELECT archived_until >= '{}' FROM atoll.change_log", now(client));
    await_query_result(client, &query, &["t"]);
}

/// Creates one object of each kind.
pub(super) fn create_objects(server: &dyn Server) -> Client {
    let mut client = connect(server);
    include_str!("objects.sql").split_terminator(";\n").for_each(|sql| run(&mut client, sql));
    await_query_result(&mut client, "SELECT count(*) FROM clicked", &["2"]);
    client
}

/// Returns the permanent objects of the current database and their rows.
pub(super) fn state(client: &mut Client) -> Vec<String> {
    let is_permanent = "c.oid >= 16384 AND relpersistence = 'p' AND relnamespace <> 'atoll'::regnamespace";
    let relations =
        format!("SELECT oid::regclass FROM pg_class c WHERE {is_permanent} AND relkind IN ('r','p','v','m')");
    let contents = rows(client, &relations).into_iter().map(|name| format!("SELECT '{name}', * FROM {name}"));
    let definitions = [
        format!("SELECT oid::regclass, relacl, obj_description(oid, 'pg_class') FROM pg_class c WHERE {is_permanent}"),
        format!(
            "SELECT pg_get_constraintdef(k.oid) FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid AND {is_permanent}"
        ),
        "SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal".to_owned(),
        "TABLE pg_policies".to_owned(),
        "SELECT datname FROM pg_database".to_owned(),
    ];
    let mut lines: Vec<String> = contents.chain(definitions).flat_map(|query| rows(client, &query)).collect();
    lines.sort();
    lines
}

/// Checks that rows are in the right fragments, and that replicas agree.
pub(super) fn verify(client: &mut Client) {
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
}

/// Checks that the restored objects of `objects.sql` work.
pub(super) fn use_objects(client: &mut Client) {
    verify(client);
    assert_eq!(rows(client, "INSERT INTO customers (region, name) VALUES (0, 'New') RETURNING id"), ["10"]);
    assert_eq!(rows(client, "SELECT count(*) FROM notes"), ["10"]);
    assert_eq!(expect_sql_error(client, "INSERT INTO customers (region, name) VALUES (0, 'NAME 1')").0, "23505");
    assert_eq!(expect_sql_error(client, "DELETE FROM customers WHERE id = 1").0, "23503");
    assert_eq!(rows(client, "SELECT count(*) FROM shop.orders WHERE state > 'paid'"), ["7"]);
    assert_eq!(rows(client, "SELECT n FROM amounts WHERE doc @> '{\"a\": 1.5}'"), ["1.0"]);
    assert_eq!(rows(client, "UPDATE votes SET n = n + 1 WHERE id = 3 RETURNING n"), ["4"]);
    run(client, "INSERT INTO clicks (page) VALUES (3)");
    await_query_result(client, "SELECT page FROM clicked ORDER BY 1", &["1", "2", "3"]);
    run(client, "SET ROLE ann");
    assert_eq!(rows(client, "SELECT count(*) FROM customers"), ["4"]);
}

#[test]
fn restores_all_objects_into_a_cluster_and_back_into_one_site() {
    let original = Atoll::start();
    let first = Vault::new();
    let second = Vault::new();
    let client = &mut create_objects(&original);
    run(client, "CREATE TEMP TABLE scratch (id serial PRIMARY KEY); CREATE TEMP VIEW seen AS TABLE customers");
    run(client, &format!("BACKUP TO {}", first.url));
    let expected = state(client);
    let original_status = format!("SELECT txid_status({})", rows(client, "SELECT txid_current()").concat());

    let cluster = Cluster::start_unreplicated(3);
    // This node has reserved IDs before the restore.
    let coordinator = &mut connect(cluster.node(cluster.coordinator().expect("coordinator")));
    run(coordinator, "SELECT txid_current()");
    let client = &mut connect(cluster.node(cluster.coordinator().expect("coordinator") % 3 + 1));
    run(client, &format!("RESTORE FROM {}", first.url));
    assert_eq!(client.notices(), [""; 0]);
    let own_status = format!("SELECT txid_status({})", rows(coordinator, "SELECT txid_current()").concat());
    assert_eq!(rows(client, &own_status), ["committed"]);
    assert_eq!(rows(client, &original_status), ["-"]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.group_members"), ["3"]);
    assert_eq!(state(&mut connect(&cluster)), expected);
    run(client, &format!("BACKUP TO {}", second.url));
    use_objects(client);

    let mut single = Atoll::start();
    let client = &mut connect(&single);
    run(client, &format!("RESTORE FROM {}", second.url));
    assert!(client.notices().iter().any(|notice| notice.contains("\"votes\" has fewer")), "{:?}", client.notices());
    single.terminate().and_then(|()| single.restart()).expect("server should restart");
    assert_eq!(state(&mut connect(&single)), expected);
    use_objects(&mut connect(&single));
}

#[test]
fn restores_tables_that_depend_on_temporary_objects() {
    let original = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&original);
    vault.start_log(client);
    run(client, "CREATE TEMP TABLE child (k int PRIMARY KEY, p int) WITH (fragments = 2)");
    run(client, "CREATE TEMP TABLE parent (k int PRIMARY KEY) WITH (fragments = 2)");
    run(client, "ALTER TABLE child SET (colocate_with = 'parent', colocate_on = 'p')");
    run(client, "DISCARD TEMP");

    // Dropping the type would replace the key.
    run(client, "CREATE TYPE pg_temp.letter AS ENUM ('a', 'b')");
    run(client, "CREATE TABLE keyed (k int, l pg_temp.letter, v int, PRIMARY KEY (k, l))");
    run(client, "INSERT INTO keyed VALUES (1, 'a', 0), (2, 'a', 0), (3, 'b', 0)");
    run(client, "BACKUP TO vault");
    run(client, "UPDATE keyed SET v = 1 WHERE k = 1");
    run(client, "RESTORE TABLE keyed AS restored FROM vault AS OF 'latest'");
    assert_eq!(rows(client, "SELECT k, v FROM restored ORDER BY k"), ["1,1", "2,0", "3,0"]);

    // Now the type cannot be dropped at all.
    run(client, "CREATE TABLE hashed (k int, l pg_temp.letter) PARTITION BY HASH (l) WITH (fragments = 2)");
    run(client, "INSERT INTO hashed VALUES (1, 'a')");
    run(client, "BACKUP TO vault");
    let target = Atoll::start();
    let client = &mut connect(&target);
    run(client, &format!("RESTORE FROM {}", vault.url));
    assert_eq!(rows(client, "SELECT k, l FROM hashed"), ["1,a"]);
}

#[test]
fn restores_into_other_engines_with_blobs() {
    let original = Atoll::start();
    let target = Atoll::start();
    let vault = Vault::new();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let client = &mut create_objects(&original);
    let upload = http::request(original.http_address(), &["POST /blobs", "Content-Type: image/png"], b"content");
    let blob = upload.expect("upload").field("id").expect("the response has an ID");
    run(client, "DROP TABLE likes");
    run(client, &format!("BACKUP TO {}", vault.url));
    let expected = state(client);

    let client = &mut connect(&target);
    run(client, &format!("CREATE SITE s1 ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, &format!("CREATE SITE m ENGINE mysql OPTIONS (url '{}')", mariadb.fresh_database().expect("database")));
    run(client, &format!("RESTORE FROM {} WITH (sites = 's2 = m, s1_s2_s3_group = m')", vault.url));
    assert_eq!(state(client), expected);
    assert_eq!(rows(client, "SELECT site FROM atoll.replicas WHERE table_name = 'customers' ORDER BY 1"), ["m", "s1"]);
    let download = http::request(target.http_address(), &[&format!("GET /blobs/{blob}")], b"");
    assert_eq!(download.expect("download").text(), "content");
    use_objects(client);
}

#[test]
fn restores_the_state_after_each_kind_of_change() {
    let original = Atoll::start();
    let vault = Vault::new();
    let client = &mut create_objects(&original);
    vault.start_log(client);
    let steps = [
        "SELECT 1",
        "UPDATE customers SET region = 1 - region; UPDATE amounts SET n = n * 1.0; UPDATE votes SET id = id + 10;
         DELETE FROM notes WHERE tags[1] = '1'; ALTER TABLE visits ADD seen int DEFAULT 7;
         UPDATE visits SET seen = 8 WHERE id = 2; REFRESH MATERIALIZED VIEW stored_sales",
        "UPDATE visits SET seen = id; CREATE UNIQUE INDEX ON visits ((-seen)); ALTER TABLE amounts DROP doc;
         DELETE FROM amounts WHERE n = 1; ALTER TABLE votes ALTER id TYPE text; TRUNCATE notes;
         INSERT INTO notes VALUES ('after'); CREATE TABLE later (id serial PRIMARY KEY);
         INSERT INTO later DEFAULT VALUES; ALTER TABLE clicked ADD PRIMARY KEY (page)",
        "DROP TABLE later; ALTER TABLE amounts RENAME TO later; ALTER TABLE visits UNSALT KEY (1);
         DELETE FROM visits WHERE id < 5; DROP SCHEMA shop CASCADE",
    ];
    let states = steps.map(|step| {
        step.split(';').for_each(|sql| run(client, sql));
        (state(client), now(client))
    });
    await_archive(client);
    for (expected, time) in &states {
        let target = Atoll::start();
        let client = &mut connect(&target);
        run(client, &format!("RESTORE FROM {} AS OF '{time}'", vault.url));
        assert_eq!(state(client), *expected);
        verify(client);
    }
    run(client, &format!("RESTORE TABLE later AS dropped FROM vault AS OF '{}'", states[2].1));
    assert_eq!(rows(client, "INSERT INTO dropped DEFAULT VALUES RETURNING id > 1"), ["t"]);
    for time in ["2001-01-01", "2999-01-01"] {
        assert_eq!(expect_sql_error(client, &format!("RESTORE TABLE notes AS n FROM vault AS OF '{time}'")).0, "55000");
    }
}

#[test]
fn restored_defaults_use_the_copies_of_owned_sequences() {
    let atoll = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&atoll);
    run(client, "CREATE SEQUENCE s; CREATE TABLE t (code text DEFAULT 'x' || nextval('s'))");
    run(client, "ALTER SEQUENCE s OWNED BY t.code; INSERT INTO t DEFAULT VALUES");
    run(client, &format!("BACKUP TO {}", vault.url));
    run(client, "DROP TABLE t; CREATE SCHEMA \"New\"");
    for name in ["\"New\".t", "t", "u"] {
        run(client, &format!("RESTORE TABLE t AS {name} FROM {}", vault.url));
        assert_eq!(rows(client, &format!("INSERT INTO {name} DEFAULT VALUES RETURNING code")), ["x2"]);
    }
}

#[test]
fn restored_table_follows_the_functions_and_extensions_of_the_target() {
    let atoll = Atoll::start();
    let vault = Vault::new();
    let url = &vault.url;
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE FUNCTION fold(text) RETURNS text IMMUTABLE RETURN lower($1);
         CREATE TEXT SEARCH CONFIGURATION words (COPY = english);
         CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         CREATE TABLE t (id int PRIMARY KEY, s text); CREATE INDEX ON t (fold(s));
         CREATE INDEX ON t USING gin (to_tsvector('words', s)); CREATE UNIQUE INDEX ON t (s COLLATE loose);
         INSERT INTO t VALUES (1, 'Running');
         CREATE EXTENSION citext; CREATE DOMAIN email AS citext;
         CREATE TABLE names (s citext); CREATE TABLE emails (s email)",
    );
    run(client, &format!("BACKUP TO {url}"));
    run(
        client,
        "DROP TABLE t; CREATE OR REPLACE FUNCTION fold(text) RETURNS text IMMUTABLE RETURN upper($1);
         ALTER TEXT SEARCH CONFIGURATION words ALTER MAPPING FOR asciiword WITH simple; DROP COLLATION loose;
         CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false)",
    );
    run(client, &format!("RESTORE TABLE t FROM {url}"));
    run(client, "SET enable_seqscan = off");
    assert_eq!(rows(client, "SELECT count(*) FROM pg_index WHERE indrelid = 't'::regclass"), ["4"]);
    assert_eq!(rows(client, "SELECT id FROM t WHERE fold(s) = 'RUNNING'"), ["1"]);
    assert_eq!(rows(client, "SELECT id FROM t WHERE to_tsvector('words', s) @@ 'running'"), ["1"]);
    assert_eq!(expect_sql_error(client, "INSERT INTO t VALUES (2, 'running')").0, "23505");

    run(client, "CREATE DATABASE other");
    let other = &mut Client::connect(atoll.address(), "atoll", "other").expect("should connect");
    for table in ["names", "emails"] {
        assert_eq!(expect_sql_error(other, &format!("RESTORE TABLE atoll.public.{table} FROM {url}")).0, "42704");
    }
    run(other, "CREATE EXTENSION citext");
    run(other, &format!("RESTORE TABLE atoll.public.emails FROM {url}"));
}

#[test]
fn restored_table_needs_the_same_case_mapping() {
    let atoll = Atoll::start();
    let vault = Vault::new();
    let admin = &mut connect(&atoll);
    run(admin, "CREATE DATABASE turkish LOCALE 'tr_TR.UTF-8'");
    run(admin, "CREATE DATABASE same LOCALE 'tr_TR.utf8'");
    run(admin, "CREATE DATABASE mixed LC_COLLATE 'tr_TR.UTF-8' LC_CTYPE 'en_US.UTF-8'");
    let connect_to = |database: &str| Client::connect(atoll.address(), "atoll", database).expect("should connect");
    run(
        &mut connect_to("turkish"),
        "CREATE TABLE t (s text, lowered text GENERATED ALWAYS AS (lower(s)) STORED); INSERT INTO t VALUES ('I')",
    );
    run(admin, &format!("BACKUP TO {}", vault.url));

    let restore = format!("RESTORE TABLE turkish.public.t FROM {}", vault.url);
    assert_eq!(expect_sql_error(&mut connect_to("mixed"), &restore).0, "42P21");
    let same = &mut connect_to("same");
    run(same, &restore);
    assert_eq!(rows(same, "SELECT lowered, lower(s) FROM t"), ["ı,ı"]);
}

#[test]
fn restores_one_table_beside_the_original() {
    let atoll = Atoll::start();
    let vault = Vault::new();
    let client = &mut create_objects(&atoll);
    let url = &vault.url;
    run(client, &format!("BACKUP TO {url}"));
    let before = state(client);
    for table in ["customers", "shop.orders", "notes", "votes", "likes", "visits", "stored_sales", "clicks"] {
        run(client, &format!("RESTORE TABLE {table} AS old FROM {url}"));
        assert_eq!(rows(client, "TABLE old ORDER BY 1, 2"), rows(client, &format!("TABLE {table} ORDER BY 1, 2")));
        if table == "customers" {
            assert_eq!(rows(client, "INSERT INTO old_east (region, name) VALUES (0, 'New') RETURNING id"), ["10"]);
            assert_eq!(expect_sql_error(client, "INSERT INTO old (name) VALUES ('NAME 3')").0, "23505");
            assert_eq!(expect_sql_error(client, "INSERT INTO old (name) VALUES ('')").0, "23514");
        }
        verify(client);
        run(client, "DROP TABLE old");
    }
    assert_eq!(state(client), before);
    assert_eq!(expect_sql_error(client, &format!("RESTORE TABLE notes FROM {url}")).0, "42P07");
    assert_eq!(expect_sql_error(client, &format!("RESTORE TABLE sales AS t FROM {url}")).0, "42P01");
    run(client, "ALTER DOMAIN price ADD CHECK (VALUE < 100)");
    assert_eq!(expect_sql_error(client, &format!("RESTORE TABLE shop.orders AS t FROM {url}")).0, "42804");

    // Missing types are created, but functions are not.
    let other = &mut Client::connect(atoll.address(), "atoll", "other").expect("should connect");
    run(other, &format!("RESTORE TABLE atoll.shop.orders AS orders FROM {url}"));
    assert_eq!(rows(other, "SELECT count(*) FROM orders WHERE state > 'paid'"), ["7"]);
    assert_eq!(expect_sql_error(other, &format!("RESTORE TABLE atoll.public.customers FROM {url}")).0, "42883");
    use_objects(client);
}

#[test]
fn regclass_columns_keep_naming_their_objects() {
    let original = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&original);
    run(
        client,
        "CREATE TABLE parted (k int) PARTITION BY LIST (k); CREATE TABLE part PARTITION OF parted FOR VALUES IN (1);
         CREATE TABLE tracked (rel regclass PRIMARY KEY, types regtype[]); INSERT INTO tracked VALUES ('part', '{int4}');
         TRUNCATE parted; ALTER TABLE parted ADD n serial; CREATE UNIQUE INDEX ON tracked (cardinality(types))",
    );
    assert_eq!(rows(client, "SELECT relname FROM tracked JOIN pg_class c ON c.oid = rel"), ["part"]);
    run(client, &format!("BACKUP TO {}", vault.url));
    for (scope, expected) in [("", "part,{integer},regclass"), ("TABLE tracked", "part,{integer},text")] {
        let target = Atoll::start();
        let client = &mut connect(&target);
        run(client, &format!("RESTORE {scope} FROM {}", vault.url));
        assert_eq!(rows(client, "SELECT *, pg_typeof(rel) FROM tracked"), [expected]);
        assert_eq!(rows(client, "SELECT rel FROM tracked WHERE cardinality(types) = 1"), ["part"]);
        assert_eq!(expect_sql_error(client, "INSERT INTO tracked VALUES ('tracked', '{text}')").0, "23505");
    }
    // Events cannot be updated when an ID changes, so topics store names.
    run(client, "CREATE TOPIC mentions (rel regclass)");
    run(client, "ALTER TABLE mentions ADD types regtype[]");
    let types = "SELECT pg_typeof((SELECT rel FROM mentions)), pg_typeof((SELECT types FROM mentions))";
    assert_eq!(rows(client, types), ["text,text[]"]);
}
