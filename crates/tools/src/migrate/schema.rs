//! Reads the source's roles and schema with `pg_dumpall` and `pg_dump`.
//!
//! Invariants:
//! - The programs get the password through their environment, never as an argument.
//! - The statements omit what the migration has added, so they change only if someone changes the schema.

use std::process::Stdio;

use atoll_cli::client::Target;
use tokio::process::Command;

use super::connection::{Error, Result};
use super::messages::must_restart;
use super::migration::Migration;
use super::source;
use crate::sql::{Piece, Splitter};

/// Returns the statements that create the roles of the source's server.
pub(super) async fn roles(source: &Target, has_passwords: bool) -> Result<Vec<String>> {
    let database = format!("--database={}", source.database());
    let mut options = vec!["--roles-only", database.as_str()];
    if !has_passwords {
        options.push("--no-role-passwords");
    }
    dump("pg_dumpall", source, &options).await
}

/// Returns the statements that create the database's objects, and set its owner, privileges and settings.
pub(super) async fn objects(source: &Target) -> Result<Vec<String>> {
    let options = [
        "--schema-only",
        "--create",
        "--no-tablespaces",
        "--no-publications",
        "--no-subscriptions",
        "--exclude-schema=atoll_migration",
    ];
    let mut statements = dump("pg_dump", source, &options).await?;
    statements.retain(|sql| {
        !(sql.starts_with("CREATE DATABASE ")
            || sql.starts_with("CREATE TRIGGER atoll_migration ")
            || sql.ends_with(" TRIGGER atoll_migration;"))
    });
    Ok(statements)
}

/// Returns the beginning of a statement, without a password.
pub(super) fn summary(statement: &str) -> String {
    let words: Vec<&str> = statement.split_whitespace().take_while(|word| *word != "PASSWORD").take(12).collect();
    words.join(" ")
}

/// Splits a statement at the spaces outside quoted identifiers. The words after a string literal are unreliable.
pub(super) fn words(statement: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let is_separator = |character: char| {
        is_quoted ^= character == '"';
        !is_quoted && character == ' '
    };
    statement.split(is_separator).collect()
}

async fn dump(program: &str, source: &Target, options: &[&str]) -> Result<Vec<String>> {
    let mut command = Command::new(program);
    command.args(options).args(["--no-password", "--encoding=UTF8"]).arg(format!("--dbname={}", source.url(false)));
    command.env("PGOPTIONS", "-c standard_conforming_strings=on").stdin(Stdio::null());
    if let Some(password) = source.password() {
        command.env("PGPASSWORD", String::from_utf8_lossy(password).into_owned());
    }
    let output = command.output().await.map_err(|error| {
        Error::Stopped(format!("could not run {program}: {error}\nHINT:  Put PostgreSQL's client programs in PATH."))
    })?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(Error::Stopped(format!("{program} has failed: {}", reason.trim_end())));
    }
    Ok(split(&String::from_utf8_lossy(&output.stdout)))
}

/// Returns the statements of a dump, without the comments before them and without psql's commands.
fn split(script: &str) -> Vec<String> {
    let mut splitter = Splitter::default();
    let mut statements = vec![];
    for line in script.split('\n') {
        if splitter.is_empty() && line.starts_with("--") {
            continue;
        }
        for piece in splitter.push(line) {
            if let Piece::Statement(sql, _) = piece {
                statements.push(sql);
            }
        }
    }
    // The target reports an unterminated statement.
    if let Some(Piece::Statement(sql, _)) = splitter.finish() {
        statements.push(sql);
    }
    statements
}

impl Migration {
    /// Checks that the source still has the schema that was restored.
    pub(super) async fn check_definitions(&mut self) -> Result<()> {
        let statements = objects(&self.source.address).await?;
        let restored = &self.state.script;
        if statements.join("\n") == *restored {
            return Ok(());
        }
        let added = statements.iter().find(|sql| !restored.contains(sql.as_str()));
        let detail = added.map(|sql| format!("\nDETAIL:  This is new or different: {}", summary(sql)));
        Err(must_restart(&format!("the source's schema has changed{}", detail.unwrap_or_default())))
    }

    /// Also checks that no table has been replaced by one with the same definition, which would not be published.
    pub(super) async fn check_schema(&mut self) -> Result<()> {
        self.check_definitions().await?;
        match source::unguarded_table(&mut self.source).await? {
            Some(table) => Err(must_restart(&format!("table {table} has lost the trigger atoll_migration"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{split, summary};

    #[test]
    fn comments_are_removed_only_between_statements() {
        let dump = "-- it's 15\n\\restrict key\n\n-- Name: t; Type: TABLE\nSELECT '\n-- kept;\r\n\\kept';\n-- end\n";
        assert_eq!(split(dump), ["SELECT '\n-- kept;\r\n\\kept';"]);
    }

    #[test]
    fn summary_omits_the_password() {
        assert_eq!(summary("ALTER ROLE a\n WITH LOGIN PASSWORD 'md5abc';"), "ALTER ROLE a WITH LOGIN");
    }
}
