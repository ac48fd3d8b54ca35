//! Tables that are repartitioned, each with an unfragmented twin that receives the same statements in the same
//! transactions.
//!
//! Invariant: in any snapshot, a table and its twin have the same rows and return the same results.

use atoll_e2e::rng::Rng;
use atoll_e2e::sql_helpers::{rows, run, verify_findings};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::Worker;

/// The number of distinct fragmentation key values.
const KEY_COUNT: i64 = 40;

/// The initial number of rows per client.
const ROWS_PER_CLIENT: i64 = 150;

pub const CLIENTS: i64 = 3;

/// Returns two versions of `sql`. In the first, `$` is removed, which names the table. In the second, `$` becomes
/// `_twin`, which names its twin.
fn table_and_twin_sql(sql: &str) -> [String; 2] {
    [sql.replace('$', ""), sql.replace('$', "_twin")]
}

/// Creates `items`, fragmented by `k` as `placement` specifies, and `notes`, colocated with it on the given column.
/// Also creates their twins.
pub fn create(client: &mut Client, placement: &str, colocate_on: &str) {
    let [items, twin] = table_and_twin_sql(
        "CREATE TABLE items$ (id int PRIMARY KEY, k int NOT NULL, code int UNIQUE, n int, UNIQUE (k, id))",
    );
    format!("{items} {placement}").split(';').for_each(|sql| run(client, sql));
    run(client, &format!("{twin} WITH (fragments = 1)"));
    let [notes, twin] = table_and_twin_sql(
        "CREATE TABLE notes$ (note int PRIMARY KEY, k int, item int, \
         FOREIGN KEY (k, item) REFERENCES items$ (k, id) ON DELETE CASCADE ON UPDATE CASCADE)",
    );
    run(client, &format!("{notes} WITH (colocate_with = 'items', colocate_on = '{colocate_on}')"));
    run(client, &format!("{twin} WITH (fragments = 1)"));
    let last = CLIENTS * ROWS_PER_CLIENT - 1;
    let fill = [
        format!("INSERT INTO items$ SELECT g, g % {KEY_COUNT}, g, 0 FROM generate_series(0, {last}) g"),
        "INSERT INTO notes$ SELECT id, k, id FROM items$ WHERE id % 3 = 0".to_owned(),
    ];
    fill.iter().flat_map(|sql| table_and_twin_sql(sql)).for_each(|sql| run(client, &sql));
}

/// A client that modifies its own rows in every way that affects their placement.
pub struct Writer {
    first_id: i64,
    rng: Rng,
}

impl Writer {
    pub fn all(seed: u64) -> Vec<Writer> {
        (0..CLIENTS)
            .map(|n| Writer { first_id: n * ROWS_PER_CLIENT, rng: Rng::new(seed.wrapping_add(n as u64)) })
            .collect()
    }
}

impl Worker for Writer {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let id = self.first_id + self.rng.between(0, ROWS_PER_CLIENT - 1);
        let k = self.rng.between(0, 5) * self.rng.between(0, 7);
        let sql = match self.rng.below(7) {
            0 => format!("DELETE FROM items$ WHERE id = {id}"),
            1 => format!("UPDATE items$ SET k = {k} WHERE id = {id}"),
            2 => format!("UPDATE items$ SET code = -1 - code WHERE id = {id}"),
            3 => format!("UPDATE items$ SET n = n + 1 WHERE id = {id}"),
            4 => format!("INSERT INTO notes$ SELECT id, k, id FROM items$ WHERE id = {id} ON CONFLICT DO NOTHING"),
            _ => format!(
                "INSERT INTO items$ VALUES ({id}, {k}, {id}, 0) ON CONFLICT (id) DO UPDATE SET n = items$.n + 1"
            ),
        };
        client.query("BEGIN")?;
        let [table_sql, twin] = table_and_twin_sql(&sql);
        assert_eq!(client.query(&table_sql)?.tag, client.query(&twin)?.tag, "{table_sql}");
        client.query(if self.rng.chance(10) { "ROLLBACK" } else { "COMMIT" }).map(drop)
    }
}

/// A client that repeatedly compares a table with its twin in one statement.
pub struct Reader;

impl Worker for Reader {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let [table_sql, twin] = table_and_twin_sql("(SELECT sum(id + 1000 * k + 7 * n + code) FROM items$)");
        assert_eq!(client.query(&format!("SELECT {table_sql} - {twin}"))?.scalar(), Some("0"));
        Ok(())
    }
}

/// Compares the tables with their twins using every access path. There must be no concurrent writes.
pub fn audit(client: &mut Client) {
    let mut queries: Vec<String> = [
        "SELECT * FROM items$ ORDER BY id",
        "SELECT * FROM notes$ ORDER BY note",
        "SELECT k, count(*), sum(n) FROM items$ WHERE k BETWEEN 0 AND 9 GROUP BY k ORDER BY k",
        "SELECT id FROM items$ WHERE k IN (0, 4, 5) ORDER BY id",
        "SELECT a.k, count(*) FROM items$ a JOIN items$ b ON a.k = b.k GROUP BY 1 ORDER BY 1",
        "SELECT count(*) FROM items$ i JOIN notes$ n ON n.k = i.k WHERE i.k = 0",
        "SELECT i.id, n.note FROM items$ i JOIN notes$ n ON n.item = i.id ORDER BY 1, 2",
    ]
    .map(String::from)
    .to_vec();
    queries.extend((0..4).map(|n| format!("SELECT * FROM items$ WHERE k = 0 AND id = {}", n * KEY_COUNT)));
    for [table_sql, twin] in queries.iter().map(|sql| table_and_twin_sql(sql)) {
        assert_eq!(rows(client, &table_sql), rows(client, &twin), "{table_sql}");
    }
    assert_eq!(verify_findings(client, "VERIFY TABLE items, notes"), [""; 0]);
}
