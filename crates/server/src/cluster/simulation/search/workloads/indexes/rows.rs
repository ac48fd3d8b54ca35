//! The workload's own table, and the statements that change it.
//!
//! Invariant: each of the [`PERMANENT_VALUES`] is in column `u` of exactly one row, after every transaction.

use std::ops::RangeInclusive;
use std::time::Duration;

use atoll_model::{ErrorKind, probes};
use atoll_sim::Rng;

use super::definitions::Index;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Verdict, ensure};
use crate::cluster::simulation::search::workloads::application::index_at;

pub const TABLE: &str = "indexes_rows";

const MAX_KEY: u64 = 24;
/// The largest value of `u` in the rows that come and go. It is small enough for frequent conflicts.
const MAX_TEMPORARY_VALUE: u64 = 30;
const PERMANENT_VALUES: RangeInclusive<u64> = 101..=103;

#[derive(Clone, Copy, Debug)]
pub enum Write {
    Insert,
    Upsert,
    Delete,
    UpdateRow,
    UpdateRange,
    UpdateUnique,
    UpdateKey,
    /// Gives all rows other keys, so that some move behind the position of a build.
    ShiftKeys,
    /// Gives a permanent value to a row with another key.
    Reinsert,
    /// Lets the rows with permanent values exchange them.
    Rotate,
}

impl Write {
    pub const ALL: [Write; 10] = [
        Write::Insert,
        Write::Upsert,
        Write::Delete,
        Write::UpdateRow,
        Write::UpdateRange,
        Write::UpdateUnique,
        Write::UpdateKey,
        Write::ShiftKeys,
        Write::Reinsert,
        Write::Rotate,
    ];

    pub fn draw_statement(self, rng: &mut Rng) -> String {
        let key = rng.between(0, MAX_KEY);
        let other_key = rng.between(0, MAX_KEY);
        let temporary = rng.between(0, MAX_TEMPORARY_VALUE);
        let permanent = draw_permanent_value(rng);
        let (first, last) = PERMANENT_VALUES.into_inner();
        let is_temporary = format!("(u IS NULL OR u < {first})");
        let [a, t, w, tags, nick] = draw_values(rng);
        let insert = format!("INSERT INTO {TABLE} VALUES ({key}, {temporary}, {a}, {t}, {w}, {tags}, {nick})");
        let assignment = [format!("a = {a}"), format!("t = {t}, tags = {tags}, nick = {nick}"), format!("w = {w}")];
        let assignment = &assignment[rng.below(assignment.len())];
        match self {
            Write::Insert => format!("{insert} {}", one_of(rng, &["", "ON CONFLICT DO NOTHING"])),
            Write::Upsert => format!("{insert} ON CONFLICT ({}) DO UPDATE SET {assignment}", one_of(rng, &["id", "u"])),
            // The insertion keeps the table from running empty.
            Write::Delete => {
                format!(
                    "DELETE FROM {TABLE} WHERE id = {other_key} AND {is_temporary}; {insert} ON CONFLICT DO NOTHING"
                )
            }
            Write::UpdateRow => format!("UPDATE {TABLE} SET {assignment} WHERE id = {key}"),
            Write::UpdateRange => format!("UPDATE {TABLE} SET a = {a}, t = {t} WHERE id BETWEEN {key} AND {key} + 5"),
            Write::UpdateUnique => {
                let value = if rng.chance(200) { "NULL".to_owned() } else { temporary.to_string() };
                format!("UPDATE {TABLE} SET u = {value} WHERE id = {key} AND {is_temporary}")
            }
            Write::UpdateKey => {
                format!("UPDATE {TABLE} SET id = {key} WHERE u = {}", one_of(rng, &[temporary, permanent]))
            }
            Write::ShiftKeys => format!("UPDATE {TABLE} SET id = (id + {}) % {}", key.max(1), MAX_KEY + 1),
            Write::Reinsert => format!(
                "WITH old AS (DELETE FROM {TABLE} WHERE u = {permanent} RETURNING u) \
                 INSERT INTO {TABLE} SELECT {key}, u, {a}, {t}, {w}, {tags}, {nick} FROM old"
            ),
            // If this misses a row that has just moved, two rows have the same value, and the statement fails.
            Write::Rotate => {
                format!("UPDATE {TABLE} SET u = CASE u WHEN {last} THEN {first} ELSE u + 1 END WHERE u >= {first}")
            }
        }
    }
}

fn draw_permanent_value(rng: &mut Rng) -> u64 {
    rng.between(*PERMANENT_VALUES.start(), *PERMANENT_VALUES.end())
}

/// Returns literals for the columns `a`, `t`, `w`, `tags` and `nick`.
fn draw_values(rng: &mut Rng) -> [String; 5] {
    let values = [
        (100, "int", rng.below(4).to_string()),
        (100, "text", format!("'{}'", one_of(rng, &["a", "A", "b", "B", "ab", "é"]))),
        (400, "int", rng.below(12).to_string()),
        (100, "int[]", format!("ARRAY[{}, {}]", rng.below(6), rng.below(6))),
        (100, "citext", format!("'{}'", one_of(rng, &["a", "A", "aB", "é", "É"]))),
    ];
    values.map(|(null_share, ty, value)| if rng.chance(null_share) { format!("NULL::{ty}") } else { value })
}

pub async fn create_table(cx: &mut Context, placement: &Placement) -> Verdict {
    cx.client.query("CREATE EXTENSION IF NOT EXISTS citext").await?;
    cx.client.query("CREATE EXTENSION IF NOT EXISTS pg_trgm").await?;
    let unique = format!("CONSTRAINT {} UNIQUE", Index::permanent().name());
    let columns = format!("id int PRIMARY KEY, u int {unique}, a int, t text, w int, tags int[], nick citext");
    cx.client.query(&format!("CREATE TABLE {TABLE} ({columns}) {}", placement.clause("id"))).await?;
    let mut rows = vec![];
    for (position, value) in PERMANENT_VALUES.chain(1..=9).enumerate() {
        rows.push(format!("({}, {value}, {})", 2 * position, draw_values(&mut cx.rng).join(", ")));
    }
    cx.client.query(&format!("INSERT INTO {TABLE} VALUES {}", rows.join(", "))).await?;
    Ok(())
}

/// Runs one or more of the `writes` as a transaction.
pub async fn write(cx: &mut Context, writes: &[Write]) -> Verdict {
    let rng = &mut cx.rng;
    let mut statements = vec![one_of(rng, writes).draw_statement(rng)];
    if rng.chance(500) {
        let isolation = one_of(rng, &["READ COMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]);
        // The snapshot is then older than what a build does before the first write.
        statements.insert(0, format!("BEGIN ISOLATION LEVEL {isolation}; SELECT a FROM {TABLE} WHERE id = 0"));
        let second = one_of(rng, writes).draw_statement(rng);
        statements.push(if rng.chance(300) { format!("SAVEPOINT s; {second}; ROLLBACK TO s") } else { second });
        statements.push(one_of(rng, &["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"]).to_owned());
    }
    let pause = one_of(rng, &[0, 5, 30, 200]);
    for (position, statement) in statements.iter().enumerate() {
        if position > 0 {
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        match cx.client.query(statement).await {
            Err(error) if error.kind() == ErrorKind::UniqueViolation => {
                probes::rare("workload indexes: a write violates a unique index");
                return Ok(());
            }
            result => drop(result?),
        }
    }
    Ok(())
}

/// Lets a unique index on `w` be built, unless a concurrent writer adds a duplicate again.
pub async fn remove_duplicates(cx: &mut Context) -> Verdict {
    let earlier = format!("SELECT FROM {TABLE} earlier WHERE earlier.w = later.w AND earlier.id < later.id");
    cx.client.query(&format!("UPDATE {TABLE} later SET w = NULL WHERE EXISTS ({earlier})")).await?;
    Ok(())
}

/// Looks up a value outside a transaction, where a global index is read without a snapshot.
pub async fn look_up_permanent_value(client: &mut Client, rng: &mut Rng) -> Verdict {
    let value = draw_permanent_value(rng);
    let lookup = format!("SELECT u, id, a FROM {TABLE} WHERE u = {value}");
    let rows = client.query(&lookup).await?;
    let is_correct = rows.len() == 1 && !rows[0][0].is_null() && index_at(&rows[0], 0) as u64 == value;
    ensure(is_correct, || format!("{lookup} returns {rows:?} instead of one row with that value"))
}
