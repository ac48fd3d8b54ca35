//! Reads an application's SQL files and applies the statements that the database does not have yet.
//!
//! Invariant: each statement is applied once, in the same transaction as its record in the table [`APPLIED_TABLE`], so
//! an interrupted `atoll up` resumes where it stopped. A changed endpoint or consumer replaces the old one. A changed
//! definition of any other object is rejected, because the object may contain rows.

use std::fmt;
use std::path::Path;

use super::alter;
use super::error::{ApplicationError, Result};
use super::folder::{Folder, Manifest};
use crate::placement::{Placement, created_site_name};
use crate::sql::{Piece, Splitter};
use atoll_cli::client::{Client, ClientError, Row, quote_literal};

/// The table that records the applied statements.
const APPLIED_TABLE: &str = "atoll_applied";

/// The advisory lock key that keeps concurrent commands from applying statements twice.
const APPLY_LOCK_KEY: i64 = 0x0061_746f_6c6c;

/// One SQL file.
pub(super) struct File {
    name: String,
    statements: Vec<Statement>,
}

/// A statement in an SQL file.
struct Statement {
    /// The statement's text, without leading comments or the final semicolon.
    sql: String,
    line: usize,
}

/// Counts of the changes that were applied.
#[derive(Default)]
pub(super) struct Changes {
    applied: usize,
    replaced: usize,
    dropped: usize,
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Changes { applied, replaced, dropped } = self;
        if applied + replaced + dropped == 0 {
            return f.write_str("with no changes to apply");
        }
        write!(f, "with {applied} new statements, {replaced} replaced, {dropped} dropped")
    }
}

/// Reads the files that `atoll.toml` lists.
pub(super) fn read(folder: &Folder, manifest: &Manifest) -> Result<Vec<File>> {
    let file = |path: &std::path::PathBuf| {
        let name = path.display().to_string();
        let text = folder.read(Path::new(path))?;
        let statements = statements(&name, &text)?;
        Ok(File { name, statements })
    };
    manifest.files()?.iter().map(file).collect()
}

/// Returns the names of the sites that the files create.
pub(super) fn sites(files: &[File]) -> Vec<String> {
    files.iter().flat_map(|file| &file.statements).filter_map(|statement| created_site_name(&statement.sql)).collect()
}

fn statements(file: &str, text: &str) -> Result<Vec<Statement>> {
    let mut splitter = Splitter::default();
    let mut pieces: Vec<Piece> = text.lines().flat_map(|line| splitter.push(line)).collect();
    pieces.extend(splitter.finish());
    let mut parsed = vec![];
    for piece in pieces {
        let rejected = |line, reason: &str| {
            Err(ApplicationError::Statement {
                file: file.to_owned(),
                line,
                reason: format!("{reason}; run it with `atoll sql -f` instead"),
            })
        };
        match piece {
            Piece::Meta(_, line) => return rejected(line, "a backslash command is not allowed in an application file"),
            Piece::Statement(raw_sql, line) => {
                let sql = without_comments(&raw_sql);
                let line = line + raw_sql[..raw_sql.len() - sql.len()].matches('\n').count();
                let sql = sql.trim_end().trim_end_matches(';').trim_end().to_owned();
                if let Some(reason) = disallowed_reason(&sql) {
                    return rejected(line, reason);
                }
                if !sql.is_empty() {
                    parsed.push(Statement { sql, line });
                }
            }
        }
    }
    Ok(parsed)
}

/// Returns the reason why a statement is not allowed in an application file, or `None` if it is allowed. The
/// restrictions exist because each statement of a file is applied separately and its text is stored in the database.
fn disallowed_reason(sql: &str) -> Option<&'static str> {
    let first = sql.split_whitespace().next()?.to_ascii_uppercase();
    let lower = sql.to_ascii_lowercase();
    let is_role = ["ROLE", "USER"]
        .iter()
        .any(|kind| starts_with_words(sql, &["CREATE", kind]) || starts_with_words(sql, &["ALTER", kind]));
    match first.as_str() {
        "COPY" => Some("COPY is not allowed in an application file"),
        "BEGIN" | "START" | "COMMIT" | "END" | "ROLLBACK" | "SAVEPOINT" | "RELEASE" => Some(
            "transaction control is not allowed in an application file, because each statement runs in its own \
transaction",
        ),
        "SET" | "RESET" => {
            Some("SET or RESET is not allowed in an application file, because settings last for only one session")
        }
        _ if is_role && lower.contains("password '") && !lower.contains("password 'scram-sha-256$") => {
            Some("a password is not allowed in an application file, because its statements are stored in the database")
        }
        _ if lower.contains("://") && lower.contains('@') && created_site_name(sql).is_some() => Some(
            "a URL with a password belongs in [sites] of atoll.toml, because the statements of an application \
file are stored in the database",
        ),
        _ => None,
    }
}

/// Strips leading whitespace and comments from a statement.
fn without_comments(sql: &str) -> &str {
    let mut rest = sql.trim_start();
    loop {
        let after = if let Some(comment) = rest.strip_prefix("--") {
            comment.split_once(['\n', '\r']).map_or("", |(_, after)| after)
        } else if rest.starts_with("/*") {
            match rest.split_once("*/") {
                Some((_, after)) => after,
                None => return rest,
            }
        } else {
            return rest;
        };
        rest = after.trim_start();
    }
}

fn starts_with_words(sql: &str, words: &[&str]) -> bool {
    let mut actual_words = sql.split_whitespace();
    words.iter().all(|word| actual_words.next().is_some_and(|other| other.eq_ignore_ascii_case(word)))
}

/// The object that a statement creates, used to match a changed statement with its old version.
#[derive(PartialEq, Eq)]
enum CreatedObject {
    /// An endpoint or consumer, named as in a DROP statement.
    Replaceable(String),
    /// Any other object, by kind and name.
    Other(String),
}

fn created_object(sql: &str) -> Option<CreatedObject> {
    let mut words = sql.split_whitespace().filter(|word| !word.is_empty());
    let first = words.next()?;
    let mut rest = words.skip_while(|word| {
        ["OR", "REPLACE", "UNIQUE", "MATERIALIZED", "IF", "NOT", "EXISTS"]
            .iter()
            .any(|other| other.eq_ignore_ascii_case(word))
    });
    let kind = rest.next().filter(|_| first.eq_ignore_ascii_case("CREATE"))?.to_ascii_uppercase();
    if kind == "ENDPOINT" {
        let method = rest.next()?.to_ascii_uppercase();
        let path = rest.next()?;
        return Some(CreatedObject::Replaceable(format!("{kind} {method} {path}")));
    }
    if kind == "CONSUMER" {
        let name = rest.next()?;
        let name = if name.starts_with('"') { name.to_owned() } else { name.to_ascii_lowercase() };
        return Some(CreatedObject::Replaceable(format!("{kind} {name}")));
    }
    let mut names = rest.skip_while(|word| {
        ["IF", "NOT", "EXISTS", "CONCURRENTLY"].iter().any(|other| other.eq_ignore_ascii_case(word))
    });
    let name = names.next()?.split('(').next()?.to_ascii_lowercase();
    // An index may be unnamed.
    (!name.is_empty() && name != "on").then(|| CreatedObject::Other(format!("{} {name}", kind.to_lowercase())))
}

/// A statement that has already been applied.
struct Applied {
    id: String,
    sql: String,
}

/// Applies the statements that the database does not have yet. `redirects` lists existing sites to redirect to other
/// servers.
pub(super) async fn apply(
    client: &mut Client,
    files: &[File],
    placement: &Placement,
    redirects: &Placement,
) -> Result<Changes> {
    client.query(&format!("SELECT pg_catalog.pg_advisory_lock({APPLY_LOCK_KEY})")).await?;
    client
        .query(&format!(
            "CREATE TABLE IF NOT EXISTS {APPLIED_TABLE} (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \
             file pg_catalog.text NOT NULL, statement pg_catalog.text NOT NULL, \
             applied_at pg_catalog.timestamptz NOT NULL DEFAULT pg_catalog.now())"
        ))
        .await?;
    redirect_sites(client, redirects).await?;
    let mut changes = Changes::default();
    // If anything changed, run a second pass. A new statement may have dropped dependent objects, which must be
    // recreated.
    if apply_pass(client, files, placement, &mut changes).await? {
        apply_pass(client, files, placement, &mut changes).await?;
    }
    Ok(changes)
}

/// Applies one pass of changes. Returns true if anything changed.
async fn apply_pass(client: &mut Client, files: &[File], placement: &Placement, changes: &mut Changes) -> Result<bool> {
    let before = (changes.applied, changes.replaced, changes.dropped);
    let result = client.query(&format!("SELECT id, statement FROM {APPLIED_TABLE} ORDER BY id")).await?;
    let text = |row: &Row, index| row.get(index).map(|text| text.into_owned()).unwrap_or_default();
    let mut applied: Vec<Applied> =
        result.rows.iter().map(|row| Applied { id: text(row, 0), sql: text(row, 1) }).collect();
    // Drop first, because removed objects may conflict with new ones.
    changes.dropped += drop_removed_objects(client, files, &mut applied).await?;
    remove_dropped_topic_records(client, &mut applied).await?;
    let mut new = vec![];
    for file in files {
        for statement in &file.statements {
            // Match by text only, because the statement may have moved from another file.
            match applied.iter().position(|old| old.sql == statement.sql) {
                Some(index) => drop(applied.remove(index)),
                None => new.push((file, statement)),
            }
        }
    }
    for (file, statement) in new {
        let rejected =
            |reason: String| ApplicationError::Statement { file: file.name.clone(), line: statement.line, reason };
        let created = created_object(&statement.sql);
        let old = applied.iter().position(|old| created.is_some() && created_object(&old.sql) == created);
        let old = old.map(|index| applied.remove(index));
        let already_exists = |object: &str| {
            let change = match old.as_ref().and_then(|old| alter::suggest_alter(&old.sql, &statement.sql)) {
                Some(statements) => format!("this after it:\n{statements}"),
                None => "an ALTER statement that makes the change".to_owned(),
            };
            rejected(format!(
                "{object} already exists and was created by a different statement. Restore the original statement, and \
add {change}"
            ))
        };
        let object = match &created {
            Some(CreatedObject::Other(object)) if old.is_some() && !replaces(&statement.sql) => Some(object),
            _ => None,
        };
        // With IF NOT EXISTS, the statement would succeed without changing anything.
        if let Some(object) = object.filter(|_| statement.sql.to_ascii_uppercase().contains("IF NOT EXISTS")) {
            return Err(already_exists(object));
        }
        run(client, file, statement, old.as_ref(), placement).await.map_err(|error| match (error, object) {
            (ClientError::Server(error), Some(object)) if ["42P07", "42710"].contains(&error.code.as_str()) => {
                already_exists(object)
            }
            (ClientError::Server(error), _) => rejected(error.render(&statement.sql).trim_end().to_owned()),
            (other, _) => other.into(),
        })?;
        if old.is_some() { changes.replaced += 1 } else { changes.applied += 1 }
    }
    Ok(before != (changes.applied, changes.replaced, changes.dropped))
}

/// Redirects existing sites to the servers that `placement` names.
async fn redirect_sites(client: &mut Client, placement: &Placement) -> Result<()> {
    for (site, change) in placement.redirect_statements() {
        let engine = format!("SELECT engine FROM atoll.sites WHERE name = {}", quote_literal(site));
        let result = client.query_catalog(&engine).await?;
        match result.rows.first().and_then(|row| row.get(0)).as_deref() {
            None => {}
            Some("embedded") => return Err(ApplicationError::Embedded(site.to_owned())),
            Some(_) => drop(client.query(&change).await?),
        }
    }
    Ok(())
}

/// Drops the endpoints and consumers that are no longer in any file, and removes the records of their CREATE and GRANT
/// statements. Also removes the records of manually dropped endpoints and consumers, so that they are recreated.
/// Returns the number of objects dropped.
async fn drop_removed_objects(client: &mut Client, files: &[File], applied: &mut Vec<Applied>) -> Result<usize> {
    let existing = "SELECT 'ENDPOINT ' || method || ' ' || quote_literal(path) FROM atoll.endpoints \
                 UNION ALL SELECT 'CONSUMER ' || quote_ident(name) FROM atoll.consumers";
    let existing = client.query_catalog(existing).await?;
    let existing: Vec<String> =
        existing.rows.iter().filter_map(|row| row.get(0).map(|name| name.into_owned())).collect();
    let declared: Vec<CreatedObject> =
        files.iter().flat_map(|file| &file.statements).filter_map(|statement| created_object(&statement.sql)).collect();
    let removed: Vec<String> = applied
        .iter()
        .filter_map(|old| match created_object(&old.sql)? {
            CreatedObject::Replaceable(name) => Some(name),
            CreatedObject::Other(_) => None,
        })
        .filter(|name| !existing.contains(name) || !declared.contains(&CreatedObject::Replaceable(name.clone())))
        .collect();
    for name in &removed {
        let refers_to_object = |old: &Applied| {
            let words: Vec<&str> = old.sql.split_whitespace().collect();
            let is_grant = starts_with_words(&old.sql, &["GRANT"]) || starts_with_words(&old.sql, &["REVOKE"]);
            let mentions_object = || words.join(" ").to_ascii_lowercase().contains(&name.to_ascii_lowercase());
            created_object(&old.sql) == Some(CreatedObject::Replaceable(name.clone())) || is_grant && mentions_object()
        };
        let record_ids: Vec<String> =
            applied.iter().filter(|old| refers_to_object(old)).map(|old| old.id.clone()).collect();
        let delete_records = format!(
            "DELETE FROM {APPLIED_TABLE} WHERE id OPERATOR(pg_catalog.=) ANY (ARRAY[{}])",
            record_ids.join(", ")
        );
        run_in_transaction(client, &format!("DROP {}", name.replacen(' ', " IF EXISTS ", 1)), &delete_records).await?;
        applied.retain(|old| !record_ids.contains(&old.id));
    }
    Ok(removed.iter().filter(|name| existing.contains(name)).count())
}

/// Removes the records of topics that were dropped manually, so that they are recreated.
async fn remove_dropped_topic_records(client: &mut Client, applied: &mut Vec<Applied>) -> Result<()> {
    // If the files themselves drop or rename objects, a missing topic may be intentional.
    if applied
        .iter()
        .any(|old| starts_with_words(&old.sql, &["DROP"]) || old.sql.to_ascii_uppercase().contains("RENAME TO"))
    {
        return Ok(());
    }
    let existing = client.query("SELECT name FROM atoll.topics").await?;
    let existing: Vec<String> = existing.rows.iter().filter_map(|row| Some(row.get(0)?.into_owned())).collect();
    let is_dropped = |old: &mut Applied| {
        let Some(CreatedObject::Other(object)) = created_object(&old.sql) else { return false };
        object
            .strip_prefix("topic ")
            .is_some_and(|name| !name.contains(['"', '.']) && !existing.iter().any(|topic| topic == name))
    };
    let removed: Vec<String> = applied.extract_if(.., is_dropped).map(|old| old.id).collect();
    if !removed.is_empty() {
        client
            .query(&format!(
                "DELETE FROM {APPLIED_TABLE} WHERE id OPERATOR(pg_catalog.=) ANY (ARRAY[{}])",
                removed.join(", ")
            ))
            .await?;
    }
    Ok(())
}

/// Returns true for a CREATE OR REPLACE statement.
fn replaces(sql: &str) -> bool {
    starts_with_words(sql, &["CREATE", "OR", "REPLACE"])
}

/// Runs and records a new statement, replacing the record of `old` if it is given.
async fn run(
    client: &mut Client,
    file: &File,
    statement: &Statement,
    old: Option<&Applied>,
    placement: &Placement,
) -> std::result::Result<(), ClientError> {
    let sql = match created_object(&statement.sql) {
        Some(CreatedObject::Replaceable(_)) if !replaces(&statement.sql) => {
            format!("CREATE OR REPLACE {}", without_first_word(&statement.sql))
        }
        _ => placement.apply(statement.sql.clone()),
    };
    let record = format!(
        "INSERT INTO {APPLIED_TABLE} (file, statement) VALUES ({}, {})",
        quote_literal(&file.name),
        quote_literal(&statement.sql)
    );
    if created_site_name(&statement.sql).is_none() {
        let delete_records = old
            .map(|old| format!("; DELETE FROM {APPLIED_TABLE} WHERE id OPERATOR(pg_catalog.=) {}", old.id))
            .unwrap_or_default();
        return run_in_transaction(client, &sql, &format!("{record}{delete_records}")).await;
    }
    // A site is created in its own transaction, because it must be open before anything is stored on it.
    match client.query(&sql).await {
        // An earlier run created the site but was interrupted before recording it.
        Err(error) if error.sqlstate() == Some("42710") && old.is_none() => {}
        created => drop(created?),
    }
    client.query(&record).await.map(|_| ())
}

/// Runs a statement and the statements that record it in one transaction.
async fn run_in_transaction(client: &mut Client, sql: &str, record: &str) -> std::result::Result<(), ClientError> {
    client.query("BEGIN").await?;
    let run = async {
        client.query(sql).await?;
        client.query(record).await
    };
    let outcome = run.await;
    let end_result = client.query(if outcome.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;
    outcome.and(end_result).map(|_| ())
}

/// Returns a statement without its first word.
fn without_first_word(sql: &str) -> &str {
    sql.trim_start().trim_start_matches(|c: char| !c.is_whitespace()).trim_start()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_files_into_statements() {
        let text = "-- a\n/* b */ CREATE TABLE t (id int);\r\n\n-- c\nSELECT ';' ;;";
        let read: Vec<(String, usize)> =
            statements("f", text).expect("two statements").into_iter().map(|s| (s.sql, s.line)).collect();
        assert_eq!(read, [("CREATE TABLE t (id int)".to_owned(), 2), ("SELECT ';'".to_owned(), 5)]);
        for rejected in [
            "\\i other.sql",
            "COPY t FROM STDIN;",
            "BEGIN;",
            "SET TimeZone = 'UTC';",
            "CREATE ROLE ann LOGIN PASSWORD 'secret';",
            "CREATE SITE s ENGINE postgres OPTIONS (url 'postgres://a:secret@h/d');",
        ] {
            assert!(
                matches!(statements("f", rejected), Err(ApplicationError::Statement { line: 1, .. })),
                "{rejected}"
            );
        }
    }

    #[test]
    fn identifies_created_object() {
        let name = |sql: &str| match created_object(sql) {
            Some(CreatedObject::Replaceable(name) | CreatedObject::Other(name)) => name,
            None => String::new(),
        };
        for (sql, expected) in [
            ("CREATE TABLE posts(id int)", "table posts"),
            ("create table if not exists Posts (id int)", "table posts"),
            ("CREATE UNIQUE INDEX i ON t (a)", "index i"),
            ("CREATE INDEX ON t (a)", ""),
            ("CREATE MATERIALIZED VIEW v AS SELECT 1", "view v"),
            ("CREATE OR REPLACE ENDPOINT get '/x' AS SELECT 1", "ENDPOINT GET '/x'"),
            ("CREATE ENDPOINT GET '/x' AS SELECT 2", "ENDPOINT GET '/x'"),
            ("CREATE CONSUMER Posts ON events AS DELETE FROM t", "CONSUMER posts"),
            ("INSERT INTO t VALUES (1)", ""),
        ] {
            assert_eq!(name(sql), expected, "{sql}");
        }
        assert_eq!(without_first_word("CREATE \n ENDPOINT GET"), "ENDPOINT GET");
    }
}
