//! Tests for counter columns, set columns and the column `atoll_siblings` of leaderless tables, in the absence of
//! conflicts. A sibling is a concurrent version of a row that is kept alongside the visible one.

use super::{Standalone, THREE_REPLICAS};

fn start_with_carts_table() -> Standalone {
    let mut server = Standalone::start();
    server.run(&format!(
        "CREATE TABLE carts (id int PRIMARY KEY, n counter, tags text_set) WITH ({THREE_REPLICAS}, conflict = 'crdt')"
    ));
    server
}

#[test]
fn counter_behaves_as_bigint() {
    let mut server = start_with_carts_table();
    let reply = server
        .client
        .query("INSERT INTO carts (id) VALUES (1) RETURNING *")
        .expect("counter and set columns should have defaults");
    let types: Vec<u32> = reply.columns.iter().flatten().map(|column| column.type_oid).collect();
    assert_eq!(types, [23, 20, 1009]);
    for (change, expected) in [
        ("UPDATE carts SET n = n + 5", "5"),
        ("UPDATE carts SET n = n * -3", "-15"),
        ("UPDATE carts SET n = 7", "7"),
        ("INSERT INTO carts VALUES (1, 2) ON CONFLICT (id) DO UPDATE SET n = carts.n + excluded.n", "9"),
        ("UPDATE carts SET n = DEFAULT", "0"),
        // The differences between these values overflow `bigint`.
        ("UPDATE carts SET n = 9223372036854775807", "9223372036854775807"),
        ("UPDATE carts SET n = -9223372036854775807", "-9223372036854775807"),
        ("DELETE FROM carts; INSERT INTO carts VALUES (1, 3)", "3"),
    ] {
        assert_eq!(server.rows(&format!("{change} RETURNING n")), [expected], "{change}");
        assert_eq!(server.rows("SELECT n FROM carts"), [expected], "{change}");
    }
    assert_eq!(server.error_sqlstate("UPDATE carts SET n = NULL"), "23502");
    assert_eq!(server.error_sqlstate("UPDATE carts SET n = n + 9223372036854775807"), "22003");
    server.run("ALTER TABLE carts ADD COLUMN m counter");
    server.run("UPDATE carts SET m = m + 2");
    assert_eq!(server.rows("SELECT n, m FROM carts"), ["3,2"]);
    server.await_convergence("carts");
}

#[test]
fn set_behaves_as_sorted_array() {
    let mut server = start_with_carts_table();
    for (change, expected) in [
        ("INSERT INTO carts (id) VALUES (1)", "{}"),
        ("UPDATE carts SET tags = '{c,a,c,b}'", "{a,b,c}"),
        ("UPDATE carts SET tags = array_append(tags, 'a')", "{a,b,c}"),
        ("UPDATE carts SET tags = array_remove(tags, 'b') || ARRAY['']", r#"{"",a,c}"#),
        ("DELETE FROM carts; INSERT INTO carts VALUES (1, 0, '{z,y,z}')", "{y,z}"),
    ] {
        assert_eq!(server.rows(&format!("{change} RETURNING tags")), [expected], "{change}");
        assert_eq!(server.rows("SELECT tags FROM carts"), [expected], "{change}");
    }
    assert_eq!(server.error_sqlstate("UPDATE carts SET tags = NULL"), "23502");
    assert_eq!(server.error_sqlstate("UPDATE carts SET tags = '{a,NULL}'"), "23502");
    let large_set_sql = |count: usize| {
        format!("UPDATE carts SET tags = ARRAY(SELECT repeat('x', 1000) || g FROM generate_series(1, {count}) g)")
    };
    assert_eq!(server.error_sqlstate(&large_set_sql(70)), "54000");
    assert_eq!(server.rows("SELECT tags FROM carts"), ["{y,z}"]);
    server.run(&large_set_sql(50));
    assert_eq!(server.rows("SELECT cardinality(tags) FROM carts"), ["50"]);
    assert_eq!(server.error_sqlstate("ALTER TABLE carts ADD more text_set DEFAULT '{q,NULL}'"), "23502");
    server.run("ALTER TABLE carts ADD more text_set DEFAULT '{q,p,p}'");
    assert_eq!(server.rows("SELECT more FROM carts"), ["{p,q}"]);
    server.await_convergence("carts");
}

#[test]
fn only_conflicts_create_siblings() {
    let mut server = Standalone::start();
    server.run(&format!(
        "CREATE TABLE documents (id int PRIMARY KEY, body text) WITH ({THREE_REPLICAS}, conflict = 'vector')"
    ));
    server.run("INSERT INTO documents VALUES (1, 'draft')");
    // Writes in one session are causally ordered, whichever replicas they use.
    for round in 0..10 {
        server.run(&format!("UPDATE documents SET body = 'v{round}'"));
    }
    server.await_convergence("documents");
    assert_eq!(server.rows("SELECT * FROM documents"), ["1,v9,-"]);
    // Values written to `atoll_siblings` are ignored, so a dump can be loaded but siblings cannot be forged.
    server.run(r#"INSERT INTO documents VALUES (2, 'loaded', '[{"id": 2}]')"#);
    server.run(r#"UPDATE documents SET atoll_siblings = '[{"id": 1}]' WHERE id = 1"#);
    assert_eq!(server.rows("SELECT * FROM documents ORDER BY id"), ["1,v9,-", "2,loaded,-"]);
    for change in ["DROP COLUMN atoll_siblings", "RENAME atoll_siblings TO others", "ALTER atoll_siblings SET NOT NULL"]
    {
        let sqlstate = server.error_sqlstate(&format!("ALTER TABLE documents {change}"));
        assert!(matches!(&*sqlstate, "0A000" | "23502"), "{change}: {sqlstate}");
    }
}
