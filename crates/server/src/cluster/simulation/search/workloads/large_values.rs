//! Changes rows with two values that the store keeps inline, or apart from the row in one or several chunks.
//!
//! Each row lists its writers. A reader replays their changes, and so knows every byte that it must find, also in an
//! old snapshot and after updates that have neither read nor written a value.

use atoll_macros::dyn_async;
use atoll_model::{MAX_INLINE_BYTES, Row, probes};
use atoll_sim::Rng;

use super::application::{Application, Transaction, TransactionId, index_at, text_at};
use crate::cluster::simulation::search::draw::{one_of, scaled_between, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const ROWS: usize = 3;
const COLUMNS: [&str; 2] = ["head", "tail"];

/// The size of the store's chunks.
const CHUNK_BYTES: usize = 32 << 10;

/// The length of the text that a value repeats. It is a prime, so no two chunks of a value are equal.
const PATTERN_BYTES: usize = 101;

/// A change of one row. `column` is a position in [`COLUMNS`].
#[derive(Clone, Copy, Debug)]
enum Change {
    Set { column: usize, length: usize },
    Extend { column: usize, length: usize },
    Swap,
    Keep,
}

/// How a statement applies its assignments.
#[derive(Clone, Copy)]
enum Form {
    Update,
    Upsert,
    /// The row gets another key, which may be in another fragment, and then its own again.
    Detour,
    /// A second update changes both values, and is rolled back to a savepoint.
    Overwritten,
}

/// The row that a transaction changes.
type Write = Option<(usize, Change)>;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(LargeValues {
        application: Application::draw("large_values", rng),
        placement: Placement::draw(shape, rng),
        forms: subset(rng, &[Form::Update, Form::Update, Form::Upsert, Form::Detour, Form::Overwritten]),
        boundaries: subset(rng, &[MAX_INLINE_BYTES, MAX_INLINE_BYTES, CHUNK_BYTES, 2 * CHUNK_BYTES]),
    }))
}

struct LargeValues {
    application: Application<Write>,
    placement: Placement,
    forms: Vec<Form>,
    /// The lengths around which the values lie.
    boundaries: Vec<usize>,
}

#[dyn_async]
impl Workload for LargeValues {
    fn clients(&self) -> usize {
        3
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "large_values".into(), key: "id", indexable: vec!["writers"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id int PRIMARY KEY, writers text, head text, tail text";
        let statements = [
            format!("CREATE TABLE large_values ({columns}) {}", self.placement.clause("id")),
            format!("INSERT INTO large_values SELECT id, '', '', '' FROM generate_series(0, {ROWS} - 1) id"),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let row = cx.rng.below(ROWS);
        if cx.rng.chance(600) {
            return self.write(cx, row).await;
        }
        let mut txn = self.application.start(cx, None).await?;
        let mut clause = one_of(txn.rng(), &["", "", "FOR SHARE"]);
        if txn.rng().chance(500) {
            // The snapshot ages before the values are read.
            txn.begin_snapshot().await?;
            txn.query("SELECT count(*) FROM large_values").await?;
            clause = "";
        }
        self.read(&mut txn, &format!("SELECT * FROM large_values WHERE id = {row} {clause}"), 1).await?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        self.read(&mut txn, "SELECT * FROM large_values", ROWS).await?;
        txn.end().await
    }
}

impl LargeValues {
    fn draw_change(&self, rng: &mut Rng) -> Change {
        let column = rng.below(COLUMNS.len());
        let boundary = one_of(rng, &self.boundaries);
        match rng.below(8) {
            0 | 1 => Change::Set { column, length: boundary - 1 + rng.below(3) },
            2 | 3 => Change::Set { column, length: scaled_between(rng, 1, 2 * boundary as u64) as usize },
            4 => Change::Extend { column, length: scaled_between(rng, 1, 1000) as usize },
            5 => Change::Swap,
            _ => Change::Keep,
        }
    }

    async fn write(&self, cx: &mut Context, row: usize) -> Verdict {
        let change = self.draw_change(&mut cx.rng);
        let mut txn = self.application.start(cx, Some((row, change))).await?;
        let set = assignments(txn.id, change);
        let returning = one_of(txn.rng(), &["", "RETURNING *"]);
        let update = format!("UPDATE large_values AS own SET {set} WHERE id = {row} {returning}");
        let statements = match one_of(txn.rng(), &self.forms) {
            Form::Update => vec![update],
            Form::Upsert => {
                vec![format!("INSERT INTO large_values AS own VALUES ({row}) ON CONFLICT (id) DO UPDATE SET {set}")]
            }
            Form::Detour => {
                let other = row + ROWS * (1 + txn.rng().below(10));
                vec![
                    format!("UPDATE large_values SET id = {other} WHERE id = {row}"),
                    format!("UPDATE large_values AS own SET id = {row}, {set} WHERE id = {other} {returning}"),
                ]
            }
            Form::Overwritten => {
                let overwrite = format!("UPDATE large_values SET head = tail || head, tail = '' WHERE id = {row}");
                let read = format!("SELECT * FROM large_values WHERE id = {row}");
                vec![update, format!("SAVEPOINT a; {overwrite}; ROLLBACK TO a; {read}")]
            }
        };
        if statements.len() > 1 {
            txn.begin().await?;
        }
        for sql in &statements {
            let reply = txn.query(sql).await?;
            txn.ensure(reply.count == 1, || format!("row {row} does not exist once"))?;
            reply.rows.iter().try_for_each(|row| self.check_row(&txn, row))?;
        }
        txn.end().await
    }

    async fn read(&self, txn: &mut Transaction<'_, Write>, sql: &str, count: usize) -> Verdict {
        let reply = txn.query(sql).await?;
        txn.ensure(reply.rows.len() == count, || format!("expected {count} rows"))?;
        reply.rows.iter().try_for_each(|row| self.check_row(txn, row))
    }

    fn check_row(&self, txn: &Transaction<'_, Write>, row: &Row) -> Verdict {
        let key = index_at(row, 0);
        let writers = txn.observe_writers(text_at(row, 1), |write| write.is_some_and(|(own, _)| own == key))?;
        let changes: Vec<(TransactionId, Change)> = self
            .application
            .with_records(|records| writers.iter().filter_map(|id| Some((*id, records[*id].write?.1))).collect());
        for (column, expected) in replay(&changes).iter().enumerate() {
            let found = text_at(row, 2 + column);
            txn.ensure(found == expected, || {
                let offset = found.bytes().zip(expected.bytes()).take_while(|(a, b)| a == b).count();
                let lengths = format!("has {} bytes, should have {}", found.len(), expected.len());
                format!("{} of row {key} {lengths}, and differs from byte {offset} on: {changes:?}", COLUMNS[column])
            })?;
            if found.len() > CHUNK_BYTES {
                probes::rare("workload large_values: reads a value of several chunks");
            }
        }
        Ok(())
    }
}

/// Returns the text that a transaction's values repeat.
fn pattern(id: TransactionId) -> String {
    let mut rng = Rng::new(id as u64);
    (0..PATTERN_BYTES).map(|_| char::from(b'a' + rng.below(26) as u8)).collect()
}

fn assignments(id: TransactionId, change: Change) -> String {
    let value =
        |length: usize| format!("left(repeat('{}', {}), {length})", pattern(id), length.div_ceil(PATTERN_BYTES));
    let values = match change {
        Change::Set { column, length } => format!(", {} = {}", COLUMNS[column], value(length)),
        Change::Extend { column, length } => format!(", {0} = own.{0} || {1}", COLUMNS[column], value(length)),
        Change::Swap => ", head = own.tail, tail = own.head".to_owned(),
        Change::Keep => String::new(),
    };
    format!("writers = own.writers || ' {id}'{values}")
}

/// Returns the values of a row after some changes.
fn replay(changes: &[(TransactionId, Change)]) -> [String; 2] {
    let mut values = [String::new(), String::new()];
    for &(id, change) in changes {
        let value = |length: usize| pattern(id).repeat(length.div_ceil(PATTERN_BYTES))[..length].to_owned();
        match change {
            Change::Set { column, length } => values[column] = value(length),
            Change::Extend { column, length } => values[column].push_str(&value(length)),
            Change::Swap => values.reverse(),
            Change::Keep => {}
        }
    }
    values
}
