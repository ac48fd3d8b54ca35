//! Checks each combination of conflict and resolution policy: the visible row, its siblings and the lost updates.
//!
//! Each conflict runs twice with the sides swapped, so that ordering by site cannot be mistaken for ordering by time.

use super::{CUT, HEALING};
use crate::leaderless::nodes::stories::Cue;
use crate::leaderless::nodes::{Bed, NODES, site};
use crate::leaderless::{NOTHING, THREE};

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
pub struct Rule(&'static str, [Outcome; CONFLICTS.len()]);

pub const LWW: Rule = Rule(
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

pub const VECTOR: Rule = Rule(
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

pub const CRDT: Rule = Rule(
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
fn rows() -> impl Iterator<Item = (usize, usize, [usize; 2])> {
    let all = |(first, nodes)| (0..CONFLICTS.len()).map(move |conflict| (conflict, first + conflict, nodes));
    [(10, [1, 3]), (20, [3, 1])].into_iter().flat_map(all)
}

pub fn story(bed: &Bed, cue: &Cue, Rule(table, outcomes): &Rule) {
    let columns = "id int PRIMARY KEY, a text NOT NULL, b text";
    bed.run(2, &format!("CREATE TABLE {table} ({columns}) WITH ({THREE}, conflict = '{table}')"));
    let old = rows().filter(|(conflict, ..)| !CONFLICTS[*conflict][0].1.starts_with("INSERT"));
    let old: Vec<String> = old.map(|(_, id, _)| format!("({id}, 'old', 'old')")).collect();
    bed.run(2, &format!("INSERT INTO {table} VALUES {}", old.join(", ")));
    bed.shows(&NODES, &format!("SELECT count(*) FROM {table}"), &[old.len().to_string()]);

    cue.after(CUT);
    let now = || bed.run(1, "SELECT now()").concat();
    let began = now();
    for (conflict, id, nodes) in rows() {
        for (side, sql) in CONFLICTS[conflict] {
            let sql = sql.replace('@', table).replace('#', &id.to_string());
            assert_eq!(bed.run(nodes[*side as usize], &format!("{sql} RETURNING id")), [id.to_string()]);
        }
    }
    let ended = now();

    cue.after(HEALING);
    let (mut shown, mut siblings, mut lost) = (vec![], vec![], vec![]);
    for (conflict, id, nodes) in rows() {
        let Outcome(row, sibling, losses) = &outcomes[conflict];
        shown.extend(row.map(|row| format!("{id},{row}")));
        siblings.extend(sibling.map(|sibling| format!("{id},1,{sibling}")));
        for (side, loss) in *losses {
            lost.push(format!("{id},{},{loss},{}", site(nodes[*side as usize]), row.unwrap_or("-,-")));
        }
    }
    lost.sort();
    bed.ends_with(table, &format!("SELECT id, a, b FROM {table} ORDER BY id"), &shown);
    let losses = format!("FROM atoll.lost_updates WHERE table_name = '{table}'");
    let listed = format!(
        "SELECT key ->> 'id', site, operation, lost ->> 'a', lost ->> 'b', kept ->> 'a', kept ->> 'b' {losses} ORDER BY 1, 2, 3"
    );
    bed.ends_with(table, &listed, &lost);
    let is_sound = format!(
        "(lost IS NULL) = (operation = 'DELETE') AND written_at BETWEEN '{began}' AND '{ended}' AND noticed_at > '{ended}'"
    );
    assert_eq!(bed.run(2, &format!("SELECT * {losses} AND ({is_sound}) IS NOT TRUE")), NOTHING);

    if !siblings.is_empty() {
        let sql = format!(
            "SELECT id, jsonb_array_length(atoll_siblings), atoll_siblings -> 0 ->> 'a', atoll_siblings -> 0 ->> 'b' \
             FROM {table} WHERE atoll_siblings IS NOT NULL ORDER BY id"
        );
        bed.ends_with(table, &sql, &siblings);
        // Siblings use the table's current column names.
        bed.run(1, &format!("ALTER TABLE {table} RENAME COLUMN a TO z"));
        bed.ends_with(table, &sql.replace("'a'", "'z'"), &siblings);
        bed.run(1, &format!("ALTER TABLE {table} RENAME COLUMN z TO a"));
        // Any write resolves the siblings, even one that leaves the visible row unchanged.
        bed.run(2, &format!("UPDATE {table} SET a = a WHERE id < 20; DELETE FROM {table} WHERE id >= 20"));
        bed.ends_with(table, &sql, &NOTHING);
    }
    // A write that causally follows both sides wins without causing a lost update.
    bed.run(2, &format!("UPDATE {table} SET a = 'new', b = 'new'"));
    bed.ends_with(table, &format!("SELECT DISTINCT a, b FROM {table}"), &["new,new"]);
    assert_eq!(bed.run(3, &listed), lost);
}
