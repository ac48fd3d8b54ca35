//! Reports what prevents a migration, and restores the roles and the schema if nothing does.
//!
//! Invariant: the roles and the schema are tried in one transaction, which commits only if the report has no problem.

use atoll_cli::client::{ClientError, Target, quote_ident, quote_literal};
use atoll_cli::term;

use super::connection::{Connection, Error, Result, TARGET};
use super::exclusion::ExcludedRoles;
use super::messages::{step, warn};
use super::migration::MigrateArgs;
use super::source::State;
use super::{optional, prerequisites, schema};

/// The beginnings of the statements of a dump that can name its database.
const DATABASE_STATEMENTS: [&str; 5] = ["ALTER DATABASE ", "ALTER ROLE ", "COMMENT ON DATABASE ", "GRANT ", "REVOKE "];

/// A query for the clauses with which a dump's GRANT and REVOKE name partitions.
const PARTITION_CLAUSES: &str = "SELECT format(' ON TABLE %I.%I ', nspname, relname) FROM pg_class c \
    JOIN pg_namespace n ON n.oid = c.relnamespace WHERE relispartition AND relkind IN ('r', 'p')";

/// Prints the report. Unless it fails or `--check` is given, the migration has begun afterwards.
pub(super) async fn check_and_restore(source: &mut Connection, address: &Target, args: &MigrateArgs) -> Result<()> {
    if let Some(target) = Connection::open_if_exists(address).await? {
        return restore(source, target, args).await;
    }
    let mut default = Connection::open_default(address).await?;
    let database = quote_ident(address.database());
    let [options, _] = locale(source).await?;
    if let Err(error) = default.run(&format!("CREATE DATABASE {database} {options}")).await {
        default.run(&format!("CREATE DATABASE {database}")).await?;
        warn(format_args!("the source's locale is not available: {error}"));
    }
    let result = restore(source, Connection::open_exclusive(TARGET, address).await?, args).await;
    if args.check || result.is_err() {
        let dropped = default.run(&format!("DROP DATABASE {database} WITH (FORCE)")).await;
        return result.and(dropped);
    }
    result
}

async fn restore(source: &mut Connection, mut target: Connection, args: &MigrateArgs) -> Result<()> {
    check_target(&mut target).await?;
    compare_collations(source, &mut target).await?;
    let mut problems = prerequisites::problems(source).await?;
    let excluded = ExcludedRoles::find(source, &mut target, &args.exclude_role).await?;
    problems.extend(excluded.problems(source).await?);
    let objects = schema::objects(&source.address).await?;
    let mut statements = new_roles(source, &mut target).await?;
    let old = source.value("SELECT format('DATABASE %I ', current_database())").await?;
    let new = format!("DATABASE {} ", quote_ident(target.address.database()));
    // A partition gets its table's privileges. `checks.sql` reports those that it would lose.
    let partitions = source.column(PARTITION_CLAUSES).await?;
    for sql in &objects {
        let is_grant = sql.starts_with("GRANT ") || sql.starts_with("REVOKE ");
        if is_grant && partitions.iter().any(|clause| sql.contains(clause.as_str())) {
            continue;
        }
        let names_database = DATABASE_STATEMENTS.iter().any(|start| sql.starts_with(*start));
        statements.push(if names_database { sql.replacen(old.as_str(), &new, 1) } else { sql.clone() });
    }
    statements.retain(|sql| !excluded.are_altered_by(sql));
    statements.extend(excluded.removal());
    warn_of_missing_passwords(&statements);
    problems.extend(try_statements(&mut target, &statements).await?);
    for problem in &problems {
        term::eprint_line(format_args!("problem: {problem}"));
    }
    if args.check || !problems.is_empty() {
        target.run("ROLLBACK").await?;
        if !problems.is_empty() {
            return Err(Error::Stopped("the database cannot be moved yet; nothing was changed".into()));
        }
        term::eprint_line("Nothing prevents the migration.");
        return Ok(());
    }
    let label = format!("{}/{}", target.address.address(), target.address.database());
    let name = State::create(source, &label, &objects.join("\n")).await?;
    target.run(&format!("CREATE SCHEMA {}; COMMIT", quote_ident(&name))).await
}

async fn check_target(target: &mut Connection) -> Result<()> {
    let relations = "SELECT 1 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                     WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'atoll') \
                     UNION ALL SELECT 1 FROM pg_largeobject_metadata LIMIT 1";
    let problem = if target.value("SELECT to_regclass('atoll.subscriptions')").await?.is_empty() {
        "the target is not an Atoll server that supports subscriptions"
    } else if !target.has_rows("SELECT 1 FROM pg_roles WHERE rolname = current_user AND rolsuper").await? {
        "the target's user must be a superuser"
    } else if target.has_rows(relations).await? {
        "the target database is not empty"
    } else {
        return Ok(());
    };
    Err(Error::Stopped(problem.into()))
}

/// Returns the locale options of CREATE DATABASE, and the name of the default collation.
async fn locale(database: &mut Connection) -> Result<[String; 2]> {
    Ok(database.rows::<2>(include_str!("locale.sql")).await?.pop().unwrap_or_default())
}

/// Warns if the target may sort text differently.
async fn compare_collations(source: &mut Connection, target: &mut Connection) -> Result<()> {
    let [_, old] = locale(source).await?;
    let [_, new] = locale(target).await?;
    if old != new {
        warn(format_args!("the default collation changes from {old} to {new}, which can sort text differently."));
    } else if old.starts_with("libc") {
        warn(format_args!("ICU stands in for {old}, and can sort punctuation and symbols differently."));
    }
    Ok(())
}

/// Returns the statements for the source's roles. They do not alter a role that the target already has.
async fn new_roles(source: &mut Connection, target: &mut Connection) -> Result<Vec<String>> {
    let has_passwords = source.has_rows("SELECT 1 WHERE has_table_privilege('pg_authid', 'SELECT')").await?;
    let mut statements = schema::roles(&source.address, has_passwords).await?;
    for name in target.column("SELECT rolname FROM pg_roles").await? {
        // The source quotes the name as the dump does.
        let role = source.value(&format!("SELECT quote_ident({})", quote_literal(&name))).await?;
        let create = format!("CREATE ROLE {role};");
        let alter = format!("ALTER ROLE {role} ");
        if statements.contains(&create) {
            warn(format_args!("role {role} exists in the target, and keeps its attributes and its password."));
            statements.retain(|sql| *sql != create && !sql.starts_with(alter.as_str()));
        }
    }
    Ok(statements)
}

fn warn_of_missing_passwords(statements: &[String]) {
    for sql in statements.iter().filter(|sql| sql.contains(" LOGIN ") && !sql.contains(" PASSWORD ")) {
        if let Some((role, _)) = sql.strip_prefix("ALTER ROLE ").and_then(|rest| rest.split_once(" WITH ")) {
            warn(format_args!("role {role} has no password, so anyone on a host of the target can log in with it."));
        }
    }
}

/// Runs statements in a transaction, which stays open, and describes those that have failed.
async fn try_statements(target: &mut Connection, statements: &[String]) -> Result<Vec<String>> {
    let bar = step("schema");
    let mut problems = Vec::<String>::new();
    bar.set_length(statements.len() as u64);
    target.run("BEGIN; SAVEPOINT attempt").await?;
    for sql in statements {
        match target.run(&format!("{sql} RELEASE attempt; SAVEPOINT attempt")).await {
            Err(Error::Client(_, ClientError::Server(error))) => {
                target.run("ROLLBACK TO attempt").await?;
                // A rejected object also makes the statements for its owner, privileges and comment fail.
                let is_missing = matches!(error.code.as_str(), "42P01" | "42704" | "42883");
                if let Some(skipped) = optional::describe(sql) {
                    bar.suspend(|| warn(format_args!("skipped {skipped}, which Atoll does not support.")));
                } else if problems.is_empty() || !is_missing || sql.starts_with("CREATE ") {
                    problems.push(format!("{}\n  in {}", error.message, schema::summary(sql)));
                }
            }
            result => result?,
        }
        bar.inc(1);
    }
    Ok(problems)
}
