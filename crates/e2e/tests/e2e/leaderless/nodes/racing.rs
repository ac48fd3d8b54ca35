//! All nodes are there, and what is done at one meets changes that are on their way from another.

use super::stories::{Cue, Story, tell};
use super::{Bed, NODES};
use crate::leaderless::{NOTHING, THREE};
use atoll_e2e::asking::{refused, rows, run};
use atoll_e2e::cluster::Cluster;

const STORIES: &[Story] = &[
    ("locks", locks),
    ("a session that wanders", wandering),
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
    // The lock is that of one copy, and what arrives there meanwhile is not overwritten.
    bed.run(2, ADD);
    bed.shows(&[3], "SELECT n FROM seats", &["1"]);
    run(&mut holder, &format!("{ADD}; COMMIT"));
    bed.ends_with("seats", "SELECT n FROM seats", &["3"]);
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
    // So many rows that they are still on their way when the next statement begins.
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

/// What was lost are values of a table, and no more public than that.
fn privileges(bed: &Bed, _: &Cue) {
    const LOST: &str = "SELECT lost ->> 'word' FROM atoll.lost_updates WHERE table_name = 'secrets'";
    bed.run(1, &format!("CREATE TABLE secrets (id int PRIMARY KEY, word text) WITH ({THREE}); CREATE ROLE guest"));
    let (mut first, _) = bed.done(1, "BEGIN; INSERT INTO secrets VALUES (1, 'swordfish')");
    bed.run(2, "INSERT INTO secrets VALUES (1, 'sesame')");
    run(&mut first, "COMMIT");
    bed.ends_with("secrets", LOST, &["swordfish"]);
    let (mut guest, _) = bed.done(3, "SET ROLE guest");
    assert_eq!(refused(&mut guest, "SELECT * FROM secrets").0, "42501");
    match guest.query(LOST) {
        Ok(reply) => assert!(reply.rows.is_empty(), "{:?}", reply.rows),
        Err(error) => assert_eq!(error.sqlstate(), Some("42501")),
    }
}
