//! Clients race to insert unique values, *tokens*, and then move them from row to row.
//!
//! Invariant under test: once a token is inserted, every snapshot has exactly one row with it. That row has the ID of
//! its last writer, and lists all earlier ones.

use std::collections::BTreeMap;

use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_sim::Rng;

use super::application::{Application, Transaction, has_sqlstate, index_at, text_at};
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const TABLE: &str = "constraints_tokens";

const ROUTINE: &str = "
    CREATE FUNCTION constraints_hand_over(value int, heir int) RETURNS SETOF int LANGUAGE plpgsql AS $$
    DECLARE old constraints_tokens;
    BEGIN
        UPDATE constraints_tokens SET token = NULL WHERE token = value RETURNING * INTO old;
        IF FOUND THEN
            INSERT INTO constraints_tokens VALUES (heir, NULL, old.writers || ' ' || heir);
            UPDATE constraints_tokens SET token = value WHERE id = heir;
            DELETE FROM constraints_tokens WHERE id = old.id;
            RETURN NEXT heir;
        END IF;
    END $$";

/// The ways to keep the tokens unique. Only the first is an arbiter of ON CONFLICT.
const CONSTRAINTS: [&str; 5] = [
    "ALTER TABLE constraints_tokens ADD UNIQUE (token)",
    "ALTER TABLE constraints_tokens ADD UNIQUE (token) DEFERRABLE",
    "ALTER TABLE constraints_tokens ADD EXCLUDE (token WITH =)",
    "CREATE UNIQUE INDEX ON constraints_tokens (token) WHERE token IS NOT NULL",
    "CREATE UNIQUE INDEX ON constraints_tokens ((token + 0))",
];

/// Statements that insert token `:t` in row `:id`, unless it exists. They then fail or change nothing.
const INSERTS: [&str; 2] = [
    "INSERT INTO constraints_tokens VALUES (:id, :t, ' :id')",
    "INSERT INTO constraints_tokens VALUES (:id, :t, ' :id') ON CONFLICT (token) DO NOTHING",
];

/// Statements that move token `:t` to row `:id`. They change nothing only if the token does not exist.
const MOVES: [&str; 4] = [
    "UPDATE constraints_tokens SET id = :id, writers = writers || ' :id' WHERE token = :t",
    "WITH old AS (DELETE FROM constraints_tokens WHERE token = :t RETURNING *) \
     INSERT INTO constraints_tokens SELECT :id, token, writers || ' :id' FROM old",
    "INSERT INTO constraints_tokens AS old VALUES (:id, :t, ' :id') \
     ON CONFLICT (token) DO UPDATE SET id = excluded.id, writers = old.writers || excluded.writers",
    "SELECT * FROM constraints_hand_over(:t, :id)",
];

/// Conditions that find the tokens from `:t` on, each with their number. The last one cannot use the index.
const LOOKUPS: [(&str, usize); 5] = [
    ("token = :t", 1),
    ("token IN (:t, :t + 1, :t + 2)", 3),
    ("token IN (SELECT generate_series(:t, :t + 1))", 2),
    ("token BETWEEN :t AND :t + 3", 4),
    ("token - :t IN (0, 1, 2)", 3),
];

/// The token that a transaction inserts or moves.
type Token = Option<usize>;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let constraint = if rng.chance(550) { CONSTRAINTS[0] } else { one_of(rng, &CONSTRAINTS) };
    let usable = |forms: &[&'static str]| -> Vec<&'static str> {
        forms.iter().copied().filter(|form| constraint == CONSTRAINTS[0] || !form.contains("ON CONFLICT")).collect()
    };
    Some(Box::new(Tokens {
        application: Application::draw("unique", rng),
        placement: Placement::draw(shape, rng),
        constraint,
        inserts: subset(rng, &usable(&INSERTS)),
        moves: subset(rng, &usable(&MOVES)),
        transactions_per_token: one_of(rng, &[4, 10, 30]),
    }))
}

struct Tokens {
    application: Application<Token>,
    placement: Placement,
    constraint: &'static str,
    inserts: Vec<&'static str>,
    moves: Vec<&'static str>,
    /// The number of transactions after which a new token replaces the oldest of the two in use.
    transactions_per_token: usize,
}

#[dyn_async]
impl Workload for Tokens {
    fn clients(&self) -> usize {
        5
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: TABLE.into(), key: "id", indexable: vec!["token", "writers"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id int PRIMARY KEY, token int, writers text";
        let create = format!("CREATE TABLE {TABLE} ({columns}) {}", self.placement.clause("id"));
        self.application.set_up(cx, &[create, self.constraint.to_owned(), ROUTINE.to_owned()]).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let token = self.oldest_token() + cx.rng.below(2);
        match cx.rng.below(10) {
            0..3 => self.insert(cx, token).await,
            3..7 => self.move_token(cx, token).await,
            _ => self.read_latest(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        let token = self.oldest_token() + cx.rng.below(2);
        let mut txn = self.application.start(cx, None).await?;
        if txn.rng().chance(300) {
            txn.begin_snapshot().await?;
        }
        look_up(&mut txn, token).await?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let count = self.oldest_token() + 2;
        let all: Vec<String> = (0..count).map(|token| token.to_string()).collect();
        for condition in ["true".to_owned(), format!("token IN ({})", all.join(", "))] {
            let mut txn = self.application.start(cx, None).await?;
            read(&mut txn, &condition, 0..count).await?;
            txn.end().await?;
        }
        Ok(())
    }
}

impl Tokens {
    fn oldest_token(&self) -> usize {
        self.application.with_records(<[_]>::len) / self.transactions_per_token
    }

    async fn insert(&self, cx: &mut Context, token: usize) -> Verdict {
        let mut txn = self.application.start(cx, Some(token)).await?;
        txn.begin_sometimes().await?;
        let sql = fill(one_of(txn.rng(), &self.inserts), token, txn.id);
        let result = txn.query(&sql).await;
        let is_rejected = has_sqlstate(&result, "23505") || has_sqlstate(&result, "23P01");
        if is_rejected && !sql.contains("ON CONFLICT") {
            txn.roll_back().await?;
        } else if result?.count == 0 {
            txn.change_write(|token| *token = None);
            txn.end().await?;
        } else {
            return txn.end().await;
        }
        probes::rare("workload unique: a token is taken");
        let rejected = txn.id;
        let mut txn = self.application.start(cx, None).await?;
        let exists = look_up(&mut txn, token).await?;
        txn.ensure_about(&[rejected], exists, || format!("token {token} was rejected, but does not exist"))?;
        txn.end().await
    }

    async fn move_token(&self, cx: &mut Context, token: usize) -> Verdict {
        let mut txn = self.application.start(cx, Some(token)).await?;
        txn.begin_sometimes().await?;
        let sql = fill(one_of(txn.rng(), &self.moves), token, txn.id);
        let count = txn.query(&sql).await?.count;
        txn.ensure(count <= 1, || format!("token {token} has several rows"))?;
        if count == 0 {
            txn.change_write(|token| *token = None);
            txn.observe(&[], |written| *written == Some(token))?;
        } else {
            probes::rare("workload unique: moves a token");
        }
        txn.end().await
    }
}

fn fill(form: &str, token: usize, id: usize) -> String {
    form.replace(":t", &token.to_string()).replace(":id", &id.to_string())
}

/// Reads a token and some of the next ones. Returns true if the first exists.
async fn look_up(txn: &mut Transaction<'_, Token>, token: usize) -> Verdict<bool> {
    let (condition, count) = one_of(txn.rng(), &LOOKUPS);
    let found = read(txn, &condition.replace(":t", &token.to_string()), token..token + count).await?;
    Ok(found.contains(&token))
}

/// Checks the rows that a condition finds, which must be those of `tokens`. Returns the tokens that exist.
async fn read(
    txn: &mut Transaction<'_, Token>,
    condition: &str,
    tokens: std::ops::Range<usize>,
) -> Verdict<Vec<usize>> {
    let reply = txn.query(&format!("SELECT id, token, writers FROM {TABLE} WHERE {condition}")).await?;
    txn.ensure(reply.rows.iter().all(|row| !row[1].is_null()), || "a row has no token".into())?;
    let rows: BTreeMap<usize, _> = reply.rows.iter().map(|row| (index_at(row, 1), row)).collect();
    txn.ensure(rows.len() == reply.rows.len(), || "a token has several rows".into())?;
    txn.ensure(rows.keys().all(|token| tokens.contains(token)), || "a row does not meet the condition".into())?;
    for token in tokens {
        let row = rows.get(&token);
        let writers = txn.observe_writers(row.map_or("", |row| text_at(row, 2)), |written| *written == Some(token))?;
        let id = row.map(|row| index_at(row, 0));
        txn.ensure(writers.last().copied() == id, || format!("token {token} is not in the row of its last writer"))?;
    }
    Ok(rows.into_keys().collect())
}
