//! Tests in which all nodes are up and a statement on one node races with changes that are being replicated from
//! another.

use super::stories::{Cue, Story, tell};
use super::{Bed, NODES};
use crate::leaderless::{NOTHING, THREE};
use atoll_e2e::asking::{refused, rows, run};
use atoll_e2e::cluster::Cluster;

const STORIES: &[Story] = &[
    ("locks", locks),
    ("three writers", three_writers),
    ("long keys", long_keys),
    ("a session that moves between nodes", wandering),
    ("definitions", definitions),
    ("privileges", privileges),
];

#[test]
fn changes_on_their_way_are_not_overtaken() {
    tell(&Bed::of(Cluster::start(NODES.len())), STORIES, &[]);
}

fn locks(bed: &Bed, _: &Cue) {
    const ADD: &str = "UPDATE seats SET n = n + 1 WHERE id = 1";
    bed.run(1, &format!("CREATE TABLE seats (id int PRIMARY KEY, n counter) WITH ({THREE}, conflict = 'crdt')"));
    bed.run(1, "INSERT INTO seats VALUES (1, 0)");
    bed.settle("seats");
    let (mut holder, _) = bed.done(1, &format!("BEGIN; {ADD}"));
    assert_eq!(bed.refused(1, &format!("SET lock_timeout = '50ms'; {ADD}")), "55P03");
    // The lock applies to one replica only. A change that is replicated there in the meantime is not overwritten.
    bed.run(2, ADD);
    bed.shows(&[3], "SELECT n FROM seats", &["1"]);
    run(&mut holder, &format!("{ADD}; COMMIT"));
    bed.ends_with("seats", "SELECT n FROM seats", &["3"]);
}

fn three_writers(bed: &Bed, _: &Cue) {
    bed.run(1, &format!("CREATE TABLE pairs (id int PRIMARY KEY, a int, b int) WITH ({THREE})"));
    bed.run(1, "INSERT INTO pairs VALUES (1, 0, 0)");
    bed.settle("pairs");
    let (mut last, _) = bed.done(3, "BEGIN");
    let (mut first, _) = bed.done(1, "BEGIN; UPDATE pairs SET a = 1, b = 1");
    run(&mut last, "UPDATE pairs SET b = 3");
    bed.run(2, "UPDATE pairs SET a = 2");
    run(&mut first, "COMMIT");
    // The first write loses one column's value now and the other later.
    bed.shows(&[1, 2], "SELECT a, b FROM pairs", &["2,1"]);
    run(&mut last, "COMMIT");
    bed.ends_with("pairs", "SELECT a, b FROM pairs", &["2,3"]);
    let lost = "SELECT site, lost ->> 'a', lost ->> 'b' FROM atoll.lost_updates WHERE table_name = 'pairs'";
    bed.ends_with("pairs", lost, &["main,1,1"]);
}

/// Every replica must accept whatever one replica accepted, because a failed merge would fail forever.
fn long_keys(bed: &Bed, _: &Cue) {
    bed.run(1, &format!("CREATE TABLE long (id text PRIMARY KEY, a text, b text) WITH ({THREE})"));
    bed.run(1, "CREATE INDEX ON long (a, b)");
    bed.run(1, "INSERT INTO long VALUES ('', '', '')");
    bed.settle("long");
    // Finds the longest form of a statement that is accepted.
    let longest = |sql: &dyn Fn(usize) -> String| {
        let mut client = bed.session(1);
        let is_taken = |length: &usize| {
            let outcome = client.query(&format!("BEGIN; {}", sql(*length)));
            run(&mut client, "ROLLBACK");
            outcome.inspect_err(|error| assert_eq!(error.sqlstate(), Some("54000"), "{error}")).is_ok()
        };
        sql((1..=1 << 17).collect::<Vec<usize>>().partition_point(is_taken))
    };
    let [a, b] =
        ["a", "b"].map(|column| longest(&|length| format!("UPDATE long SET {column} = repeat('x', {length})")));
    bed.race([(1, &a), (2, &b)]);
    bed.ends_with("long", "SELECT a = b, a > '' FROM long", &["t,t"]);
    let insert = longest(&|length| format!("INSERT INTO long VALUES (repeat('x', {length}), random()::text)"));
    bed.race([(1, &insert), (2, &insert)]);
    bed.ends_with("long", "SELECT count(*) FROM long", &["2"]);
}

fn wandering(bed: &Bed, _: &Cue) {
    let options = format!("{THREE}, fragments = 4, replicas = 3, topology = 'ring'");
    bed.run(1, &format!("CREATE TABLE steps (id int PRIMARY KEY, n int) PARTITION BY HASH (id) WITH ({options})"));
    let (mut client, _) = bed.done(1, "INSERT INTO steps SELECT g, 0 FROM generate_series(1, 10) g");
    let mut others = [bed.session(2), bed.session(3)];
    for step in 1..=30 {
        let clock = rows(&mut client, "SHOW atoll.session_clock").concat();
        std::mem::swap(&mut client, &mut others[step / 3 % 2]);
        run(&mut client, &format!("SET atoll.session_clock = '{clock}'"));
        assert_eq!(rows(&mut client, "UPDATE steps SET n = n + 1 RETURNING n"), vec![step.to_string(); 10]);
    }
    bed.ends_with("steps", "SELECT sum(n) FROM steps", &["300"]);
    assert_eq!(bed.run(1, "SELECT * FROM atoll.lost_updates WHERE table_name = 'steps'"), NOTHING);
}

fn definitions(bed: &Bed, _: &Cue) {
    // Insert enough rows that they are still being replicated when the next statement starts.
    let load =
        |value: &str| bed.run(3, &format!("INSERT INTO forms SELECT g, {value} FROM generate_series(1, 3000) g"));
    bed.run(1, &format!("CREATE TABLE forms (id int PRIMARY KEY, a int) WITH ({THREE}, topology = 'ring')"));
    for (value, change, sqlstate) in
        [("NULL", "ALTER COLUMN a SET NOT NULL", "23502"), ("0", "ADD CHECK (a > 0)", "23514")]
    {
        load(value);
        assert_eq!(bed.refused(2, &format!("ALTER TABLE forms {change}")), sqlstate);
        bed.run(2, "TRUNCATE forms");
    }
    load("1");
    bed.run(2, "TRUNCATE forms");
    bed.ends_with("forms", "SELECT count(*) FROM forms", &["0"]);
    load("g");
    bed.run(2, "CREATE INDEX ON forms (a)");
    bed.run(3, "UPDATE forms SET a = -a");
    bed.run(2, "ALTER TABLE forms ADD COLUMN b int NOT NULL DEFAULT 7");
    bed.ends_with("forms", "SELECT * FROM forms WHERE a IN (3000, -3000)", &["3000,-3000,7"]);
}

/// Lost updates contain table data, so they require the same privileges as the table.
fn privileges(bed: &Bed, _: &Cue) {
    const LOST: &str = "SELECT lost ->> 'word' FROM atoll.lost_updates WHERE table_name = 'secrets'";
    bed.run(1, &format!("CREATE TABLE secrets (id int PRIMARY KEY, word text) WITH ({THREE}); CREATE ROLE guest"));
    bed.race([(1, "INSERT INTO secrets VALUES (1, 'swordfish')"), (2, "INSERT INTO secrets VALUES (1, 'sesame')")]);
    bed.ends_with("secrets", LOST, &["swordfish"]);
    let (mut guest, _) = bed.done(3, "SET ROLE guest");
    assert_eq!(refused(&mut guest, "SELECT * FROM secrets").0, "42501");
    match guest.query(LOST) {
        Ok(reply) => assert!(reply.rows.is_empty(), "{:?}", reply.rows),
        Err(error) => assert_eq!(error.sqlstate(), Some("42501")),
    }
}
