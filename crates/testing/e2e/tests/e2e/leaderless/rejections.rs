//! Tests that unsupported definitions and statements on leaderless tables are rejected without side effects.

use super::{NO_ROWS, Standalone, THREE_REPLICAS};
use atoll_e2e::server::PostgreSql;
use atoll_e2e::sql_helpers::expect_sql_error;

/// Runs each statement, and returns one line for each that does not fail with SQLSTATE `expected` and with the paired
/// keyword in the error text. A "not supported" error must also have a DETAIL or HINT.
fn check_rejections(server: &mut Standalone, expected: &str, statements: &[(String, &str)]) -> Vec<String> {
    let mut check = |(sql, keyword): &(String, &str)| {
        let outcome = server.client.query(sql);
        let detail_and_hint = server.client.detail_and_hint().to_owned();
        // Restore the initial state for the next statement.
        server.run("ROLLBACK");
        server.run("DROP TABLE IF EXISTS x");
        let Err(error) = outcome else { return Some(format!("{sql}: expected an error")) };
        let error_text = format!("{error} {detail_and_hint}");
        let is_expected = error.sqlstate() == Some(expected)
            && error_text.to_lowercase().contains(keyword)
            && (expected != "0A000" || !detail_and_hint.is_empty());
        (!is_expected).then(|| format!("{sql}: {error_text}"))
    };
    statements.iter().filter_map(&mut check).collect()
}

#[test]
fn rejects_features_that_require_replica_coordination() {
    let mut server = Standalone::start();
    server.run("CREATE TABLE plain (id int PRIMARY KEY, t_id int) PARTITION BY HASH (id) WITH (fragments = 2)");
    server.run("CREATE TABLE copied (id int PRIMARY KEY) WITH (sites = 'main, node2', replication = 'all')");
    server.run(&format!(
        "CREATE TABLE t (id int PRIMARY KEY, a int, b int, n counter, tags text_set) PARTITION BY HASH (id) \
         WITH ({THREE_REPLICAS}, fragments = 2, replicas = 3, conflict = 'crdt')"
    ));
    server.run("INSERT INTO t (id, a, b) VALUES (1, 1, 2); INSERT INTO plain VALUES (1, 1)");
    let create = |columns: &str| format!("CREATE TABLE x ({columns}) WITH ({THREE_REPLICAS}, conflict = 'crdt')");
    let hashed = |columns: &str| {
        format!("CREATE TABLE x ({columns}) PARTITION BY HASH (a) WITH ({THREE_REPLICAS}, fragments = 2, replicas = 3)")
    };
    let derived = |options: &str| format!("CREATE TABLE x (id int PRIMARY KEY) WITH (colocate_on = 'id', {options})");
    let serializable = |sql: &str| format!("BEGIN ISOLATION LEVEL SERIALIZABLE; {sql}; COMMIT");
    let statements = [
        (create("id int"), "primary key"),
        (create("id int PRIMARY KEY, a int UNIQUE"), "unique"),
        ("CREATE UNIQUE INDEX ON t (a)".into(), "unique"),
        ("ALTER TABLE t ADD UNIQUE (a)".into(), "unique"),
        (create("id int PRIMARY KEY, a int REFERENCES plain (id)"), "foreign key"),
        ("ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES plain (id)".into(), "foreign key"),
        ("CREATE TABLE x (id int PRIMARY KEY REFERENCES t (id))".into(), "foreign key"),
        ("ALTER TABLE plain ADD FOREIGN KEY (t_id) REFERENCES t (id)".into(), "foreign key"),
        (create("id int PRIMARY KEY, a int, b int, CHECK (a < b)"), "check"),
        ("ALTER TABLE t ADD CHECK (a < b)".into(), "check"),
        (create("id int PRIMARY KEY, n counter CHECK (n >= 0)"), "check"),
        ("ALTER TABLE t ADD CHECK (n >= 0)".into(), "check"),
        ("ALTER TABLE t ADD CHECK (cardinality(tags) < 3)".into(), "check"),
        ("ALTER TABLE t ADD CHECK ((to_jsonb(t) ->> 'n')::int >= 0)".into(), "check"),
        (create("id int PRIMARY KEY, n counter, CHECK ((to_jsonb(x) ->> 'n')::int >= 0)"), "check"),
        ("CREATE INDEX ON t (tags)".into(), "set"),
        (hashed("id int PRIMARY KEY, a int"), "key"),
        (derived("colocate_with = 't'"), "colocate_with"),
        (derived("colocate_with = 'plain', replication = 'leaderless'"), "colocate_with"),
        ("UPDATE t SET id = 2 WHERE id = 1".into(), "key"),
        ("UPDATE t SET id = id + 1".into(), "key"),
        ("INSERT INTO t (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET id = 2".into(), "key"),
        ("SELECT * FROM t WHERE id = 1 FOR UPDATE".into(), "for update"),
        ("SELECT * FROM t FOR SHARE".into(), "for share"),
        (serializable("SELECT * FROM t"), "serializable"),
        (serializable("SELECT * FROM t WHERE id = 1"), "serializable"),
        (serializable("INSERT INTO t (id) VALUES (2)"), "serializable"),
        ("ALTER TABLE t PARTITION BY HASH (a)".into(), "key"),
        ("ALTER TABLE t ALTER tags TYPE text".into(), "merge"),
    ];
    assert_eq!(check_rejections(&mut server, "0A000", &statements), NO_ROWS);
    assert_eq!(server.rows("SELECT * FROM t"), ["1,1,2,0,{}"]);
    assert_eq!(server.rows("SELECT count(*) FROM atoll.indexes"), ["0"]);

    // A constraint on a single plain column holds after any merge, so it is allowed.
    server.run("ALTER TABLE t ADD CHECK (a > 0)");
    assert_eq!(server.error_sqlstate("UPDATE t SET a = 0"), "23514");
    server.run(&hashed("id int, a int, PRIMARY KEY (id, a)"));
}

#[test]
fn rejects_invalid_options() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE_REPLICAS})"));
    let options = [
        ("write_quorum = 4", "write_quorum"),
        ("write_quorum = 0", "write_quorum"),
        ("write_quorum = -1", "write_quorum"),
        ("write_quorum = 'most'", "write_quorum"),
        ("write_quorum = 257", "write_quorum"),
        ("read_quorum = 4", "read_quorum"),
        ("read_quorum = 0", "read_quorum"),
        ("sloppy_quorum = 'perhaps'", "sloppy_quorum"),
        ("topology = 'torus'", "torus"),
        ("topology = ''", "topology"),
        ("topology = 'main ->'", "topology"),
        // These topologies have no path back to `main` and no path to `node3`, respectively.
        ("topology = 'main -> node2, node2 -> node3'", "topology"),
        ("topology = 'main -> node2, node2 -> main'", "topology"),
    ];
    let create = |options: &str| format!("CREATE TABLE x (id int PRIMARY KEY) WITH ({options})");
    let create_and_alter = |(option, keyword)| {
        [(create(&format!("{THREE_REPLICAS}, {option}")), keyword), (format!("ALTER TABLE t SET ({option})"), keyword)]
    };
    let mut statements = options.map(create_and_alter).concat();
    statements.extend([
        (create(&format!("{THREE_REPLICAS}, conflict = 'coin'")), "coin"),
        (create("sites = 'main, node2', replication = 'all', write_quorum = 1"), "write_quorum"),
        (create("conflict = 'crdt'"), "conflict"),
    ]);
    assert_eq!(check_rejections(&mut server, "22023", &statements), NO_ROWS);
    let (_, message) =
        expect_sql_error(&mut server.client, &create(&format!("{THREE_REPLICAS}, topology = 'main -> nowhere'")));
    assert!(message.contains("nowhere"), "{message}");
    server.run("INSERT INTO t VALUES (1)");
    server.await_convergence("t");
}

#[test]
fn counter_and_set_columns_require_crdt() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE_REPLICAS})"));
    for kind in ["counter", "text_set"] {
        for sql in [
            format!("CREATE TABLE x (id int PRIMARY KEY, c {kind})"),
            format!("CREATE TABLE x (id int PRIMARY KEY, c {kind}) WITH ({THREE_REPLICAS})"),
            format!("CREATE TABLE x (id int PRIMARY KEY, c {kind}) WITH ({THREE_REPLICAS}, conflict = 'vector')"),
            format!("ALTER TABLE t ADD COLUMN c {kind}"),
        ] {
            let (_, message) = expect_sql_error(&mut server.client, &sql);
            let error_text = message + server.client.detail_and_hint();
            assert!(error_text.contains("crdt"), "{sql}: {error_text}");
        }
        let primary_key_sql =
            format!("CREATE TABLE x (c {kind} PRIMARY KEY) WITH ({THREE_REPLICAS}, conflict = 'crdt')");
        let (_, message) = expect_sql_error(&mut server.client, &primary_key_sql);
        assert!(message.contains("key"), "{primary_key_sql}: {message}");
    }
}

#[test]
fn rejects_invalid_settings() {
    let mut server = Standalone::start();
    let statements = [
        (format!("SET atoll.request_id = '{}'", "é".repeat(128)), "request_id"),
        ("SET atoll.session_clock = 'half past three'".into(), "session_clock"),
        ("SET atoll.report_writes = 'loudly'".into(), "report_writes"),
    ];
    assert_eq!(check_rejections(&mut server, "22023", &statements), NO_ROWS);
    server.run(&format!("SET atoll.request_id = '{}'", "x".repeat(255)));
    assert_eq!(server.error_sqlstate("SET atoll.last_write = 'natural=3 hinted=0'"), "55P02");
}

#[test]
fn rejects_replicas_on_postgresql() {
    let mut server = Standalone::start();
    let postgresql = PostgreSql::start();
    server.run(&format!("CREATE SITE far ENGINE postgres OPTIONS (url '{}')", postgresql.url()));
    server.run("CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'main, node2', replication = 'leaderless')");
    let create = "CREATE TABLE x (id int PRIMARY KEY) WITH (sites = 'main, far', replication = 'leaderless')";
    let statements = [(create.into(), "far"), ("MOVE FRAGMENT t FROM node2 TO far".into(), "far")];
    assert_eq!(check_rejections(&mut server, "0A000", &statements), NO_ROWS);
}
