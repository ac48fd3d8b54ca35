//! The error for a statement that the parser accepts but Atoll does not implement.
//!
//! Invariant: the message names the command, and repeats none of its arguments.

use atoll_model::Error;
use atoll_sql::syntax::tree::{ObjectKind, Phrase, Statement};

/// Returns the error for an unsupported statement.
pub(super) fn error(statement: &Statement) -> Error {
    let command = command_name(statement);
    let error = Error::unsupported(format!("{command} is not supported"));
    match command.as_str() {
        "CREATE TABLESPACE" => error.hint("Use CREATE SITE to add a location for rows."),
        "CREATE DATABASE" => error.detail("There is only one database, \"atoll\"."),
        "ALTER GROUP" => error.hint("Use GRANT or REVOKE to change role membership."),
        "DO" => error.detail("There is no procedural language."),
        _ => error,
    }
}

fn command_name(statement: &Statement) -> String {
    let on_object = |verb: &str, kind: ObjectKind| format!("{verb} {}", kind.keywords());
    let name = match statement {
        Statement::AlterTable(alter) => return on_object("ALTER", alter.kind),
        Statement::AlterObject(alter) => return on_object("ALTER", alter.object.kind),
        Statement::AlterFunction(alter) => return on_object("ALTER", alter.function.kind),
        Statement::Drop(drop) => return on_object("DROP", drop.kind),
        Statement::ShowCreate(object) => return on_object("SHOW CREATE", object.kind),
        Statement::Unsupported { command, .. } => *command,
        Statement::AlterDatabase { .. } => "ALTER DATABASE",
        Statement::AlterDefaultPrivileges { .. } => "ALTER DEFAULT PRIVILEGES",
        Statement::AlterDomain { .. } => "ALTER DOMAIN",
        Statement::AlterGroup { .. } => "ALTER GROUP",
        Statement::AlterPolicy(_) => "ALTER POLICY",
        Statement::AlterType { .. } => "ALTER TYPE",
        Statement::Call(_) => "CALL",
        Statement::Cluster { .. } => "CLUSTER",
        Statement::CreateCollation { .. } => "CREATE COLLATION",
        Statement::CreateDatabase { .. } => "CREATE DATABASE",
        Statement::CreateDomain(_) => "CREATE DOMAIN",
        Statement::CreateFunction(create) if create.procedure => "CREATE PROCEDURE",
        Statement::CreateFunction(_) => "CREATE FUNCTION",
        Statement::CreatePolicy { .. } => "CREATE POLICY",
        Statement::CreateTrigger(_) => "CREATE TRIGGER",
        Statement::CreateType { .. } => "CREATE TYPE",
        Statement::Do { .. } => "DO",
        Statement::Listen(_) => "LISTEN",
        Statement::Notify { .. } => "NOTIFY",
        Statement::Reindex(_) => "REINDEX",
        Statement::UpdateExtension { .. } => "ALTER EXTENSION",
        _ => "this statement",
    };
    name.to_owned()
}
