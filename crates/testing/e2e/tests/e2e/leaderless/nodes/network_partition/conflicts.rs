//! Checks each combination of conflict and resolution policy: the visible row, its siblings (concurrent versions that
//! are kept), and the lost updates (writes that are discarded).
//!
//! Each conflict runs twice with the sides of the partition swapped, so that ordering by site cannot be mistaken for
//! ordering by time.

use super::{HEALED, PARTITIONED};
use crate::leaderless::nodes::scenarios::PhaseSync;
use crate::leaderless::nodes::{NODES, SharedCluster, site_name};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS};

/// The side of the partition that performs a write. `One` writes first.
#[derive(Clone, Copy)]
enum Side {
    One,
    Other,
}

use Side::{One, Other};

const DELETE: &str = "DELETE FROM @ WHERE id = #";

/// The writes of each conflict in chronological order. `@` stands for the table and `#` for the row's key. The row
/// starts as `(old, old)` unless the first write inserts it.
const CONFLICTS: [&[(Side, &str)]; 9] = [
    &[(One, "UPDATE @ SET a = 'one', b = 'one' WHERE id = #"), (Other, "UPDATE @ SET a = 'other' WHERE id = #")],
    &[(One, "UPDATE @ SET a = 'one' WHERE id = #"), (Other, "UPDATE @ SET b = 'other' WHERE id = #")],
    &[(One, "UPDATE @ SET a = 'one' WHERE id = #"), (Other, DELETE)],
    &[(One, DELETE), (Other, "UPDATE @ SET a = 'other' WHERE id = #")],
    &[(One, "INSERT INTO @ VALUES (#, 'one', 'one')"), (Other, "INSERT INTO @ VALUES (#, 'other', 'other')")],
    &[
        (One, "INSERT INTO @ VALUES (#, 'one', 'one')"),
        (Other, "INSERT INTO @ VALUES (#, 'other', 'other')"),
        (One, "UPDATE @ SET b = 'last' WHERE id = #"),
    ],
    &[(One, DELETE), (One, "INSERT INTO @ VALUES (#, 'one', 'one')"), (Other, DELETE)],
    &[(One, DELETE), (Other, DELETE), (Other, "INSERT INTO @ VALUES (#, 'other', 'other')")],
    &[(One, DELETE), (Other, DELETE)],
];

/// The expected result of a conflict: the visible row as `a,b`, its sibling in the same format, and each lost update as
/// its side and `operation,lost a,lost b`.
struct Outcome(Option<&'static str>, Option<&'static str>, &'static [(Side, &'static str)]);

/// A value of the `conflict` option and its expected outcome for each of [`CONFLICTS`].
pub struct ConflictPolicy(&'static str, [Outcome; CONFLICTS.len()]);

pub const LWW: ConflictPolicy = ConflictPolicy(
    "lww",
    [
        Outcome(Some("other,one"), None, &[(One, "UPDATE,one,-")]),
        Outcome(Some("one,other"), None, &[]),
        Outcome(None, None, &[(One, "UPDATE,one,-")]),
        Outcome(None, None, &[(Other, "UPDATE,other,-")]),
        Outcome(Some("other,other"), None, &[(One, "INSERT,one,one")]),
        Outcome(Some("other,other"), None, &[(One, "INSERT,one,-"), (One, "UPDATE,-,last")]),
        Outcome(None, None, &[(One, "INSERT,one,one")]),
        Outcome(Some("other,other"), None, &[(One, "DELETE,-,-")]),
        Outcome(None, None, &[]),
    ],
);

pub const VECTOR: ConflictPolicy = ConflictPolicy(
    "vector",
    [
        Outcome(Some("other,old"), Some("one,one"), &[]),
        Outcome(Some("old,other"), Some("one,old"), &[]),
        Outcome(Some("one,old"), None, &[(Other, "DELETE,-,-")]),
        Outcome(Some("other,old"), None, &[(One, "DELETE,-,-")]),
        Outcome(Some("other,other"), Some("one,one"), &[]),
        Outcome(Some("one,last"), Some("other,other"), &[]),
        Outcome(Some("one,one"), None, &[(Other, "DELETE,-,-")]),
        Outcome(Some("other,other"), None, &[(One, "DELETE,-,-")]),
        Outcome(None, None, &[]),
    ],
);

pub const CRDT: ConflictPolicy = ConflictPolicy(
    "crdt",
    [
        Outcome(Some("other,one"), None, &[(One, "UPDATE,one,-")]),
        Outcome(Some("one,other"), None, &[]),
        Outcome(Some("one,old"), None, &[(Other, "DELETE,-,-")]),
        Outcome(Some("other,old"), None, &[(One, "DELETE,-,-")]),
        Outcome(Some("other,other"), None, &[(One, "INSERT,one,one")]),
        Outcome(Some("other,last"), None, &[(One, "INSERT,one,-"), (Other, "INSERT,-,other")]),
        Outcome(Some("one,one"), None, &[(Other, "DELETE,-,-")]),
        Outcome(Some("other,other"), None, &[(One, "DELETE,-,-")]),
        Outcome(None, None, &[]),
    ],
);

/// Returns each conflict's index, its row's key and the nodes of its two sides.
fn conflict_cases() -> impl Iterator<Item = (usize, usize, [usize; 2])> {
    let cases_for = |(first, nodes)| (0..CONFLICTS.len()).map(move |conflict| (conflict, first + conflict, nodes));
    [(10, [1, 3]), (20, [3, 1])].into_iter().flat_map(cases_for)
}

pub fn check_policy(cluster: &SharedCluster, phases: &PhaseSync, ConflictPolicy(table, outcomes): &ConflictPolicy) {
    let columns = "id int PRIMARY KEY, a text NOT NULL, b text";
    cluster.run(2, &format!("CREATE TABLE {table} ({columns}) WITH ({THREE_REPLICAS}, conflict = '{table}')"));
    let initial_rows = conflict_cases().filter(|(conflict, ..)| !CONFLICTS[*conflict][0].1.starts_with("INSERT"));
    let initial_rows: Vec<String> = initial_rows.map(|(_, id, _)| format!("({id}, 'old', 'old')")).collect();
    cluster.run(2, &format!("INSERT INTO {table} VALUES {}", initial_rows.join(", ")));
    cluster.await_rows(&NODES, &format!("SELECT count(*) FROM {table}"), &[initial_rows.len().to_string()]);

    phases.wait_for(PARTITIONED);
    let now = || cluster.run(1, "SELECT now()").concat();
    let partition_start = now();
    for (conflict, id, nodes) in conflict_cases() {
        for (side, sql) in CONFLICTS[conflict] {
            let sql = sql.replace('@', table).replace('#', &id.to_string());
            assert_eq!(cluster.run(nodes[*side as usize], &format!("{sql} RETURNING id")), [id.to_string()]);
        }
    }
    let partition_end = now();

    phases.wait_for(HEALED);
    let mut visible = vec![];
    let mut siblings = vec![];
    let mut lost = vec![];
    for (conflict, id, nodes) in conflict_cases() {
        let Outcome(row, sibling, losses) = &outcomes[conflict];
        visible.extend(row.map(|row| format!("{id},{row}")));
        siblings.extend(sibling.map(|sibling| format!("{id},1,{sibling}")));
        for (side, loss) in *losses {
            lost.push(format!("{id},{},{loss},{}", site_name(nodes[*side as usize]), row.unwrap_or("-,-")));
        }
    }
    lost.sort();
    cluster.assert_converges_to(table, &format!("SELECT id, a, b FROM {table} ORDER BY id"), &visible);
    let losses = format!("FROM atoll.lost_updates WHERE table_name = '{table}'");
    let lost_updates_sql = format!(
        "SELECT key ->> 'id', site, operation, lost ->> 'a', lost ->> 'b', kept ->> 'a', kept ->> 'b' {losses} ORDER BY 1, 2, 3"
    );
    cluster.assert_converges_to(table, &lost_updates_sql, &lost);
    let is_valid = format!(
        "(lost IS NULL) = (operation = 'DELETE') AND written_at BETWEEN '{partition_start}' AND '{partition_end}' AND noticed_at > '{partition_end}'"
    );
    assert_eq!(cluster.run(2, &format!("SELECT * {losses} AND ({is_valid}) IS NOT TRUE")), NO_ROWS);

    if !siblings.is_empty() {
        let sql = format!(
            "SELECT id, jsonb_array_length(atoll_siblings), atoll_siblings -> 0 ->> 'a', atoll_siblings -> 0 ->> 'b' \
             FROM {table} WHERE atoll_siblings IS NOT NULL ORDER BY id"
        );
        cluster.assert_converges_to(table, &sql, &siblings);
        // Siblings use the table's current column names.
        cluster.run(1, &format!("ALTER TABLE {table} RENAME COLUMN a TO z"));
        cluster.assert_converges_to(table, &sql.replace("'a'", "'z'"), &siblings);
        cluster.run(1, &format!("ALTER TABLE {table} RENAME COLUMN z TO a"));
        // Any write resolves the siblings, even one that leaves the visible row unchanged.
        cluster.run(2, &format!("UPDATE {table} SET a = a WHERE id < 20; DELETE FROM {table} WHERE id >= 20"));
        cluster.assert_converges_to(table, &sql, &NO_ROWS);
    }
    // A write that causally follows both sides wins without causing a lost update.
    cluster.run(2, &format!("UPDATE {table} SET a = 'new', b = 'new'"));
    cluster.assert_converges_to(table, &format!("SELECT DISTINCT a, b FROM {table}"), &["new,new"]);
    assert_eq!(cluster.run(3, &lost_updates_sql), lost);
}
