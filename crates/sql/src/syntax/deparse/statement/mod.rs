//! Converts statements to SQL. This file writes the simple ones and selects the function for the others.
//!
//! Invariant: optional keywords such as COLUMN are always written, so a name is never mistaken for one of them.

mod alter_table;
mod auxiliary;
mod backup;
mod changefeed;
mod cluster;
mod definition;
mod function;
mod layout;
mod object;
mod option;
mod phrases;
mod publication;
mod role;
mod session;
mod subscription;
mod table;

use super::{Commas, Quoted, quote_literal, write_if, write_optional};
use crate::syntax::tree::{ExprKind, Name, Phrase, Statement};
use phrases::{IF_EXISTS, IF_NOT_EXISTS, Spaced, when, write_name, write_parenthesized, write_string};
use std::fmt::{self, Display, Formatter};

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Statement::Dml(dml) => dml.fmt(f),

            Statement::Transaction(control) => control.fmt(f),
            Statement::Set { local, setting } => write!(f, "SET{} {setting}", when(*local, " LOCAL")),
            Statement::Reset(name) => write!(f, "RESET {}", session::ParameterOrAll(name)),
            Statement::Show(name) => write!(f, "SHOW {}", session::ParameterOrAll(name)),
            Statement::Discard(target) => write!(f, "DISCARD {}", target.keywords()),
            Statement::SetConstraints { names, deferred } => {
                let mode = if *deferred { "DEFERRED" } else { "IMMEDIATE" };
                write!(f, "SET CONSTRAINTS {}{} {mode}", when(names.is_empty(), "ALL"), Commas(names))
            }
            Statement::Prepare(prepare) => {
                write!(f, "PREPARE {}", Quoted(&prepare.name))?;
                write_parenthesized(f, " ", &prepare.parameter_types)?;
                write!(f, " AS {}", prepare.statement)
            }
            Statement::Execute(execute) => execute.fmt(f),
            Statement::Deallocate(name) => write!(f, "DEALLOCATE {}", NameOr(name, "ALL")),
            Statement::DeclareCursor(cursor) => cursor.fmt(f),
            Statement::Fetch { direction, cursor } => write!(f, "FETCH {direction} FROM {}", Quoted(cursor)),
            Statement::Move { direction, cursor } => write!(f, "MOVE {direction} FROM {}", Quoted(cursor)),
            Statement::CloseCursor(name) => write!(f, "CLOSE {}", NameOr(name, "ALL")),
            Statement::Listen(channel) => write!(f, "LISTEN {}", Quoted(channel)),
            Statement::Unlisten(channel) => write!(f, "UNLISTEN {}", NameOr(channel, "*")),
            Statement::Notify { channel, payload } => {
                write!(f, "NOTIFY {}", Quoted(channel))?;
                write_string(f, ", ", payload)
            }

            Statement::Explain { options, statement } => {
                f.write_str("EXPLAIN")?;
                write_parenthesized(f, " ", options)?;
                write!(f, " {statement}")
            }
            Statement::Copy(copy) => copy.fmt(f),
            Statement::UndoTransaction { id, options } => backup::write_undo(f, id, options),
            Statement::Lock { tables, mode, no_wait } => {
                write!(f, "LOCK TABLE {} IN {} MODE{}", Commas(tables), mode.keywords(), when(*no_wait, " NOWAIT"))
            }
            Statement::Truncate { tables, restart_identity, cascade } => {
                write!(f, "TRUNCATE TABLE {}{}", Commas(tables), when(*restart_identity, " RESTART IDENTITY"))?;
                write_if(f, *cascade, " CASCADE")
            }
            Statement::Vacuum(arguments) => session::write_maintenance(f, "VACUUM", arguments),
            Statement::Analyze(arguments) => session::write_maintenance(f, "ANALYZE", arguments),
            Statement::Checkpoint => f.write_str("CHECKPOINT"),
            Statement::Reindex(reindex) => {
                f.write_str("REINDEX")?;
                write_parenthesized(f, " ", &reindex.options)?;
                write!(f, " {} {}", reindex.scope.keywords(), reindex.name)
            }
            Statement::Cluster { options, table, index } => {
                f.write_str("CLUSTER")?;
                write_parenthesized(f, " ", options)?;
                write_optional(f, " ", table.as_ref())?;
                write_name(f, " USING ", index)
            }
            Statement::Do { language, code } => {
                write!(f, "DO {}", quote_literal(code))?;
                write_string(f, " LANGUAGE ", language)
            }
            Statement::Call(call) => match &call.kind {
                // CALL does not accept the special syntax of functions such as TRIM.
                ExprKind::Call(call) => write!(f, "CALL {call}"),
                _ => write!(f, "CALL {call}"),
            },

            Statement::CreateTable(table) => table.fmt(f),
            Statement::AlterTable(alter) => alter.fmt(f),
            Statement::RefreshMaterializedView { name, concurrently, with_data } => {
                write!(f, "REFRESH MATERIALIZED VIEW{} {name}", when(*concurrently, " CONCURRENTLY"))?;
                write_if(f, !with_data, " WITH NO DATA")
            }
            Statement::CreateIndex(index) => index.fmt(f),
            Statement::CreateView(view) => view.fmt(f),
            Statement::CreateSequence(sequence) => sequence.fmt(f),
            Statement::AlterSequence { name, if_exists, options } => {
                write!(f, "ALTER SEQUENCE{} {name}{}", when(*if_exists, IF_EXISTS), Spaced(options))
            }
            Statement::CreateSchema(schema) => schema.fmt(f),
            Statement::CreateDatabase { name, options } => {
                write!(f, "CREATE DATABASE {}", Quoted(name))?;
                definition::write_database_options(f, options)
            }
            Statement::AlterDatabase { name, action } => definition::write_alter_database(f, name, action),
            Statement::CreateType { name, definition } => definition::write_create_type(f, name, definition),
            Statement::AlterType { name, action } => write!(f, "ALTER TYPE {name} {action}"),
            Statement::CreateDomain(domain) => domain.fmt(f),
            Statement::AlterDomain { name, action } => write!(f, "ALTER DOMAIN {name} {action}"),
            Statement::CreateFunction(function) => function.fmt(f),
            Statement::AlterFunction(alter) => write!(f, "ALTER {}{}", alter.function, Spaced(&alter.options)),
            Statement::CreateTrigger(trigger) => trigger.fmt(f),
            Statement::CreatePolicy { policy, permissive, command } => {
                write!(f, "CREATE POLICY {} ON {}", Quoted(&policy.name), policy.table)?;
                write!(f, "{} FOR {}", when(!permissive, " AS RESTRICTIVE"), command.keywords())?;
                definition::write_policy_clauses(f, policy)
            }
            Statement::AlterPolicy(policy) => {
                write!(f, "ALTER POLICY {} ON {}", Quoted(&policy.name), policy.table)?;
                definition::write_policy_clauses(f, policy)
            }
            Statement::CreateExtension(extension) => extension.fmt(f),
            Statement::UpdateExtension { name, version } => {
                write!(f, "ALTER EXTENSION {} UPDATE", Quoted(name))?;
                write_string(f, " TO ", version)
            }
            Statement::ExtensionMember { extension, object, is_added } => {
                write!(f, "ALTER EXTENSION {} {} {object}", Quoted(extension), if *is_added { "ADD" } else { "DROP" })
            }
            Statement::CreateCollation { name, if_not_exists, options } => {
                write!(f, "CREATE COLLATION{} {name} ({})", when(*if_not_exists, IF_NOT_EXISTS), Commas(options))
            }
            Statement::CreateOperator { name, options } => {
                f.write_str("CREATE OPERATOR ")?;
                object::write_symbol(f, name)?;
                write!(f, " ({})", Commas(options))
            }
            Statement::CreateCast(create) => create.fmt(f),
            Statement::CreateAggregate(create) => {
                let or_replace = when(create.or_replace, " OR REPLACE");
                write!(f, "CREATE{or_replace} AGGREGATE {} ({})", create.signature, Commas(&create.options))
            }
            Statement::Publication(name, action) => publication::write(f, name, action),
            Statement::Auxiliary(statement) => statement.fmt(f),
            Statement::AlterObject(alter) => alter.fmt(f),
            Statement::Drop(objects) => objects.fmt(f),
            Statement::Comment { object, text } => {
                write!(f, "COMMENT ON {object} IS {}", text.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal))
            }
            Statement::ImportForeignSchema(import) => import.fmt(f),

            Statement::CreateRole { name, if_not_exists, options } => {
                write!(f, "CREATE ROLE{} {}{}", when(*if_not_exists, IF_NOT_EXISTS), Quoted(name), Spaced(options))
            }
            Statement::AlterRole { role, options } => write!(f, "ALTER ROLE {role}{}", Spaced(options)),
            Statement::AlterRoleSetting { role, database, change } => {
                write!(f, "ALTER ROLE{}", when(role.is_none(), " ALL"))?;
                write_optional(f, " ", role.as_ref())?;
                write_name(f, " IN DATABASE ", database)?;
                write!(f, " {change}")
            }
            Statement::AlterGroup { group, add, members } => {
                write!(f, "ALTER GROUP {group} {} USER {}", if *add { "ADD" } else { "DROP" }, Commas(members))
            }
            Statement::DropRole { roles, if_exists } => {
                write!(f, "DROP ROLE{} {}", when(*if_exists, IF_EXISTS), Commas(roles))
            }
            Statement::Grant(grant) => grant.fmt(f),
            Statement::GrantRole { roles, change } => role::write_grant_role(f, roles, change),
            Statement::AlterDefaultPrivileges { roles, schemas, grant } => {
                role::write_default_privileges(f, roles, schemas, grant)
            }
            Statement::ReassignOwned { from, to } => write!(f, "REASSIGN OWNED BY {} TO {to}", Commas(from)),
            Statement::DropOwned { roles, cascade } => {
                write!(f, "DROP OWNED BY {}{}", Commas(roles), when(*cascade, " CASCADE"))
            }

            Statement::CreateSite { name, if_not_exists, engine, options } => {
                write!(f, "CREATE SITE{} {}", when(*if_not_exists, IF_NOT_EXISTS), Quoted(name))?;
                write_name(f, " ENGINE ", engine)?;
                write_parenthesized(f, " OPTIONS ", options)
            }
            Statement::AlterSite { name, changes } => {
                write!(f, "ALTER SITE {} OPTIONS ({})", Quoted(name), Commas(changes))
            }
            Statement::Repository(name, action) => backup::write_repository(f, name, action),
            Statement::ClusterOperation(operation) => operation.fmt(f),
            Statement::CreateEndpoint(endpoint) => endpoint.fmt(f),
            Statement::Changefeed(name, action) => changefeed::write(f, name, action),
            Statement::Subscription(name, action) => subscription::write(f, name, action),
            Statement::CreateConsumer(consumer) => consumer.fmt(f),
            Statement::AlterConsumer { name, action } => write!(f, "ALTER CONSUMER {} {action}", Quoted(name)),
            Statement::ShowCreate(object) => write!(f, "SHOW CREATE {object}"),

            Statement::Unsupported { text, .. } => f.write_str(text),
        }
    }
}

/// Displays a name, or the keyword that stands for its absence.
struct NameOr<'a>(&'a Option<Name>, &'static str);

impl Display for NameOr<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(name) => Quoted(name).fmt(f),
            None => f.write_str(self.1),
        }
    }
}
