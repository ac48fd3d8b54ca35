//! Tests for counter, set and sibling columns in the absence of conflicts.

use super::{Alone, THREE};

fn carts() -> Alone {
    let mut alone = Alone::start();
    alone.run(&format!(
        "CREATE TABLE carts (id int PRIMARY KEY, n counter, tags text_set) WITH ({THREE}, conflict = 'crdt')"
    ));
    alone
}

#[test]
fn a_counter_is_a_bigint() {
    let mut alone = carts();
    let reply = alone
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
        assert_eq!(alone.rows(&format!("{change} RETURNING n")), [expected], "{change}");
        assert_eq!(alone.rows("SELECT n FROM carts"), [expected], "{change}");
    }
    assert_eq!(alone.refused("UPDATE carts SET n = NULL"), "23502");
    assert_eq!(alone.refused("UPDATE carts SET n = n + 9223372036854775807"), "22003");
    alone.run("ALTER TABLE carts ADD COLUMN m counter");
    alone.run("UPDATE carts SET m = m + 2");
    assert_eq!(alone.rows("SELECT n, m FROM carts"), ["3,2"]);
    alone.settle("carts");
}

#[test]
fn a_set_is_a_sorted_array() {
    let mut alone = carts();
    for (change, expected) in [
        ("INSERT INTO carts (id) VALUES (1)", "{}"),
        ("UPDATE carts SET tags = '{c,a,c,b}'", "{a,b,c}"),
        ("UPDATE carts SET tags = array_append(tags, 'a')", "{a,b,c}"),
        ("UPDATE carts SET tags = array_remove(tags, 'b') || ARRAY['']", r#"{"",a,c}"#),
        ("DELETE FROM carts; INSERT INTO carts VALUES (1, 0, '{z,y,z}')", "{y,z}"),
    ] {
        assert_eq!(alone.rows(&format!("{change} RETURNING tags")), [expected], "{change}");
        assert_eq!(alone.rows("SELECT tags FROM carts"), [expected], "{change}");
    }
    assert_eq!(alone.refused("UPDATE carts SET tags = NULL"), "23502");
    assert_eq!(alone.refused("UPDATE carts SET tags = '{a,NULL}'"), "23502");
    let large = |count: usize| {
        format!("UPDATE carts SET tags = ARRAY(SELECT repeat('x', 1000) || g FROM generate_series(1, {count}) g)")
    };
    assert_eq!(alone.refused(&large(70)), "54000");
    assert_eq!(alone.rows("SELECT tags FROM carts"), ["{y,z}"]);
    alone.run(&large(50));
    assert_eq!(alone.rows("SELECT cardinality(tags) FROM carts"), ["50"]);
    alone.settle("carts");
}

#[test]
fn siblings_come_of_conflicts_alone() {
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE documents (id int PRIMARY KEY, body text) WITH ({THREE}, conflict = 'vector')"));
    alone.run("INSERT INTO documents VALUES (1, 'draft')");
    // Writes in one session are causally ordered, whichever replicas they use.
    for round in 0..10 {
        alone.run(&format!("UPDATE documents SET body = 'v{round}'"));
    }
    alone.settle("documents");
    assert_eq!(alone.rows("SELECT * FROM documents"), ["1,v9,-"]);
    // Values written to `atoll_siblings` are ignored, so a dump can be loaded but siblings cannot be forged.
    alone.run(r#"INSERT INTO documents VALUES (2, 'loaded', '[{"id": 2}]')"#);
    alone.run(r#"UPDATE documents SET atoll_siblings = '[{"id": 1}]' WHERE id = 1"#);
    assert_eq!(alone.rows("SELECT * FROM documents ORDER BY id"), ["1,v9,-", "2,loaded,-"]);
    for change in ["DROP COLUMN atoll_siblings", "RENAME atoll_siblings TO others", "ALTER atoll_siblings SET NOT NULL"]
    {
        let sqlstate = alone.refused(&format!("ALTER TABLE documents {change}"));
        assert!(matches!(&*sqlstate, "0A000" | "23502"), "{change}: {sqlstate}");
    }
}
