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
        "ALTER GROUP" => error.hint("Use GRANT or REVOKE to change role membership."),
        _ => error,
    }
}

fn command_name(statement: &Statement) -> String {
    let on_object = |verb: &str, kind: ObjectKind| format!("{verb} {}", kind.keywords());
    let name = match statement {
        Statement::AlterTable(alter) => return on_object("ALTER", alter.kind),
        Statement::AlterObject(alter) => return on_object("ALTER", alter.object.kind),
        Statement::Drop(drop) => return on_object("DROP", drop.kind),
        Statement::ShowCreate(object) => return on_object("SHOW CREATE", object.kind),
        Statement::Unsupported { command, .. } => *command,
        Statement::Subscription(_, action) => return format!("{} in a routine", action.tag()),
        Statement::AlterGroup { .. } => "ALTER GROUP",
        Statement::Cluster { .. } => "CLUSTER",
        _ => "this statement",
    };
    name.to_owned()
}
