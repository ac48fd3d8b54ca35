//! Statements that move unique values, *tokens*, between the rows of a table, look them up, and try to duplicate them.
//!
//! Invariant: no statement changes the set of permanent tokens. Every snapshot therefore has exactly one row for each.

use crate::rng::Rng;
use crate::wire::{Client, Error};

/// The tokens below this number are permanent. This one is inserted and deleted.
const CONTENDED: usize = 3;

/// Statements for the permanent token `:t` and the unused key `:id`, with the command tag that they must return.
const STATEMENTS: [(&str, Option<&str>); 12] = [
    ("SELECT id FROM tokens WHERE token = :t", Some("SELECT 1")),
    ("SELECT id FROM tokens WHERE token IN (0, 1, 2)", Some("SELECT 3")),
    ("SELECT id FROM generate_series(0, 2) n JOIN tokens ON token = n", Some("SELECT 3")),
    ("SELECT token FROM tokens GROUP BY token HAVING count(*) > 1", Some("SELECT 0")),
    ("INSERT INTO tokens VALUES (:id, :t) ON CONFLICT (token) DO NOTHING", Some("INSERT 0 0")),
    ("INSERT INTO tokens VALUES (:id, :t)", Some("no tag, because it must fail")),
    ("UPDATE tokens SET id = :id WHERE token = :t", None),
    (
        "WITH old AS (DELETE FROM tokens WHERE token = :t RETURNING token) INSERT INTO tokens SELECT :id, token FROM old",
        None,
    ),
    (
        "DO $$ DECLARE previous bigint; BEGIN
            UPDATE tokens SET token = NULL WHERE token = :t RETURNING id INTO previous;
            IF FOUND THEN
                INSERT INTO tokens VALUES (:id, NULL);
                UPDATE tokens SET token = :t WHERE id = :id;
                DELETE FROM tokens WHERE id = previous;
            END IF;
        END $$",
        None,
    ),
    ("INSERT INTO tokens VALUES (:id, 3)", None),
    ("INSERT INTO tokens VALUES (:id, 3) ON CONFLICT (token) DO UPDATE SET id = excluded.id", None),
    ("DELETE FROM tokens WHERE token = 3", None),
];

/// Returns the statements that create the table with the given placement clause.
pub(super) fn setup(placement: &str) -> [String; 2] {
    [
        format!("CREATE TABLE tokens (id bigint PRIMARY KEY, token int UNIQUE) {placement}"),
        format!("INSERT INTO tokens SELECT n, n FROM generate_series(0, {CONTENDED}) n"),
    ]
}

/// Runs a random statement in a transaction of its own.
///
/// # Panics
/// If its result shows that a token is missing or exists twice.
pub(super) fn run_statement(client: &mut Client, rng: &mut Rng) -> Result<(), Error> {
    let (template, expected) = *rng.pick(&STATEMENTS);
    let token = rng.below(CONTENDED).to_string();
    let id = rng.between(1 << 32, 1 << 60).to_string();
    let sql = template.replace(":t", &token).replace(":id", &id);
    let reply = client.query(&sql)?;
    assert!(expected.is_none_or(|tag| tag == reply.tag), "{sql}: {reply:?}");
    Ok(())
}

/// Checks the final rows without the index.
///
/// # Panics
/// If a token is missing or exists twice.
pub(super) fn check_rows(client: &mut Client) -> Result<(), Error> {
    let reply = client.query("SELECT string_agg(token::text, ' ' ORDER BY token + 0) FROM tokens")?;
    assert!(matches!(reply.scalar(), Some("0 1 2" | "0 1 2 3")), "{reply:?}");
    Ok(())
}
