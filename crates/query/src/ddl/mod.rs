//! The DDL binder. Turns a statement and a catalog into a sequence of steps: catalog changes, and the validation
//! queries and row copies to run between them.
//!
//! Invariants: binding has no side effects. Names and types are validated as far as the statement allows, and
//! [`Catalog::apply`] validates the rest. Definitions that Atoll could not enforce later, such as a CHECK that is not a
//! predicate over the row or an option of an unimplemented protocol, are rejected here with the reason.

mod alter;
mod constraint;
mod create;
mod drop;
mod endpoint;
mod expression;
mod fragment;
mod import;
mod index;
mod kinds;
mod leaderless;
mod options;
mod parameters;
mod primary_key;
mod roles;
mod sequence;
mod topic;
mod types;

pub(crate) use create::collect_ctes;
pub use create::columns_from_schema;
pub use expression::referenced_columns;
pub(crate) use expression::{evaluate_constant, reject_subqueries};
pub(crate) use roles::{alter_role, create_role};
pub use types::{sql_type, types_with_excess_precision};

use crate::pg::parse::Statement;
use crate::syntax::fold;
use atoll_model::{
    BLOBS_TABLE, Catalog, CatalogCommand, Error, ErrorKind, NamedObject, Result, SYSTEM_SCHEMA, SiteEngine,
};
use atoll_ports::session::Notice;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{self, ObjectName, ObjectNamePart};

/// One step in the execution of a DDL statement.
#[derive(Clone, Debug)]
pub enum DdlStep {
    /// Changes the catalog.
    Apply(CatalogCommand),
    /// Runs a validation query against the catalog produced by the preceding steps. Fails if it returns a row.
    Check {
        /// The tables to lock against writes until the schema change is complete.
        locked_tables: Vec<String>,
        /// The query.
        sql: String,
        /// The error to raise if the query returns a row.
        error: Error,
    },
    /// Runs a statement, such as copying rows from an old table to a new one.
    Run(String),
    /// Sets the next value of the counter that a preceding [`CatalogCommand::RestartSequence`] has created.
    Restart {
        /// The sequence name.
        sequence: String,
        /// The next value.
        value: i64,
    },
}

/// A DDL statement after binding.
#[derive(Clone, Debug)]
pub struct BoundDdl {
    /// The steps, executed in order within one transaction.
    pub steps: Vec<DdlStep>,
    /// Notices for the client.
    pub notices: Vec<Notice>,
    /// The command tag.
    pub tag: &'static str,
}

impl BoundDdl {
    /// Creates a statement without steps.
    pub(crate) fn empty(tag: &'static str) -> Self {
        BoundDdl { steps: vec![], notices: vec![], tag }
    }

    /// Creates a statement with a single catalog command.
    pub(crate) fn single(tag: &'static str, command: CatalogCommand) -> Self {
        BoundDdl { steps: vec![DdlStep::Apply(command)], notices: vec![], tag }
    }

    /// Creates a statement that only emits a notice explaining why it is skipped.
    pub(crate) fn skipped(tag: &'static str, sqlstate: &'static str, message: String) -> Self {
        let mut bound = BoundDdl::empty(tag);
        bound.notice(sqlstate, message);
        bound
    }

    /// Adds a NOTICE.
    pub(crate) fn notice(&mut self, sqlstate: &'static str, message: String) {
        self.notices.push(Notice { severity: "NOTICE", sqlstate, message, hint: None });
    }

    /// Adds a WARNING.
    pub(crate) fn warning(&mut self, sqlstate: &'static str, message: String) {
        self.notices.push(Notice { severity: "WARNING", sqlstate, message, hint: None });
    }

    /// Appends a catalog command.
    pub(crate) fn apply(&mut self, command: CatalogCommand) {
        self.steps.push(DdlStep::Apply(command));
    }
}

/// The context for binding DDL statements.
pub struct Binder<'a> {
    /// The catalog visible to the transaction.
    pub catalog: &'a Catalog,
    /// The functions and options used to plan expressions.
    pub state: &'a SessionState,
}

fn has_site(catalog: &Catalog, name: &str) -> bool {
    catalog.site(name).is_some() || catalog.services.contains_key(name)
}

/// Returns a step that checks that `site` stores no blobs.
fn no_blobs_check(catalog: &Catalog, site: &str) -> Option<DdlStep> {
    catalog.table(BLOBS_TABLE)?;
    let site_filter = format!("site = '{}'", site.replace('\'', "''"));
    Some(DdlStep::Check {
        locked_tables: vec![BLOBS_TABLE.to_owned()],
        sql: format!("SELECT 1 FROM {BLOBS_TABLE} WHERE {site_filter} LIMIT 1"),
        error: Error::new(ErrorKind::DependentObjects, format!("cannot drop site \"{site}\" because it stores blobs"))
            .detail(format!("To list them, run SELECT id FROM {BLOBS_TABLE} WHERE {site_filter}.")),
    })
}

/// Binds a statement. Returns `None` if it is not DDL, or is `CREATE TABLE … AS`. For the latter, the caller plans the
/// query, derives the columns with [`columns_from_schema`], and passes them to [`Binder::create_table`].
///
/// # Errors
/// Fails if the statement is invalid.
pub fn bind(statement: &Statement, catalog: &Catalog, state: &SessionState) -> Result<Option<BoundDdl>> {
    let binder = Binder { catalog, state };
    Ok(Some(match statement {
        Statement::CreateSite { name, engine, options, if_not_exists } => {
            if *if_not_exists && has_site(catalog, name) {
                return Ok(Some(BoundDdl::skipped(
                    "CREATE SITE",
                    "42710",
                    format!("site \"{name}\" already exists, skipping"),
                )));
            }
            let engine = match engine.as_str() {
                "embedded" => SiteEngine::Embedded,
                "postgres" | "postgresql" => SiteEngine::Postgres,
                "mysql" | "mariadb" => SiteEngine::Mysql,
                "quorum" => SiteEngine::Quorum,
                "s3" => SiteEngine::S3,
                "kafka" => SiteEngine::Kafka,
                "redis" | "valkey" => SiteEngine::Redis,
                _ => {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("unrecognized site engine \"{engine}\""),
                    )
                    .hint("Valid engines: embedded, postgres, mysql, quorum, kafka, redis, s3."));
                }
            };
            let mut options = options.clone();
            if matches!(engine, SiteEngine::S3 | SiteEngine::Redis) {
                // The server may be shared, so Atoll reads and deletes only keys under this prefix.
                options
                    .entry("prefix".to_owned())
                    .or_insert_with(|| format!("atoll-{}", uuid::Uuid::new_v4().simple()));
            }
            BoundDdl::single("CREATE SITE", CatalogCommand::CreateSite { name: name.clone(), engine, options })
        }
        Statement::AlterSite { name, changes } => {
            let changes = changes.clone();
            BoundDdl::single("ALTER SITE", CatalogCommand::AlterSite { name: name.clone(), changes })
        }
        Statement::DropSite { names, if_exists } => {
            let mut bound = BoundDdl::empty("DROP SITE");
            for name in names {
                if *if_exists && !has_site(catalog, name) {
                    bound.notice("00000", format!("site \"{name}\" does not exist, skipping"));
                } else {
                    bound.steps.extend(no_blobs_check(catalog, name));
                    bound.apply(CatalogCommand::DropSite { name: name.clone() });
                }
            }
            bound
        }
        Statement::CreateEndpoint(endpoint) => binder.create_endpoint(endpoint)?,
        Statement::DropEndpoint { name, if_exists } => binder.drop_endpoint(name, *if_exists),
        Statement::AlterMaterialized { name, options } => binder.alter_materialized(name, options)?,
        Statement::AlterTopic { name, options } => binder.alter_topic(name, options)?,
        Statement::DropTopic { names, if_exists, cascade } => binder.drop_topics(names, *if_exists, *cascade)?,
        Statement::CreateConsumer(consumer) => binder.create_consumer(consumer)?,
        Statement::AlterConsumer { name, again } => binder.alter_consumer(name, again)?,
        Statement::DropConsumer { name, if_exists } => binder.drop_consumer(name, *if_exists),
        Statement::CreateTable(table) if table.query.is_none() => binder.create_table(table, None)?,
        Statement::CreateFragment(fragment) => binder.create_fragment(fragment)?,
        Statement::CreateRole { name, attributes, if_not_exists } => {
            create_role(name, attributes, *if_not_exists, catalog)?
        }
        Statement::DropRole { names, if_exists } => roles::drop_role(names, *if_exists, catalog),
        Statement::AlterSequence { name, if_exists, restart, owned_by } => {
            binder.alter_sequence(name, *if_exists, *restart, owned_by.as_ref())?
        }
        Statement::AddIdentity(identity) => binder.add_identity(identity)?,
        Statement::Sql(statement) => return binder.bind_standard_sql(statement),
        // Bound by `Binder::import_schema`, after the site's tables have been fetched.
        Statement::ImportSchema { .. } => return Ok(None),
        // Refreshing runs a query, so it is not bound here.
        Statement::Refresh { .. } => return Ok(None),
        // These run outside transactions.
        Statement::MoveFragment { .. }
        | Statement::CancelMove { .. }
        | Statement::Repair(_)
        | Statement::AddNode(_)
        | Statement::Splitting(_)
        | Statement::Rebalance(_) => return Ok(None),
        // These depend on the current user, so `privileges` binds them.
        Statement::Grant(_)
        | Statement::GrantRoles { .. }
        | Statement::AlterRole { .. }
        | Statement::SetOwner { .. }
        | Statement::ReassignOwned { .. }
        | Statement::DropOwned { .. } => return Ok(None),
        Statement::RowsOnly
        | Statement::CreateTable(_)
        | Statement::Vacuum { .. }
        | Statement::Analyze { .. }
        | Statement::Verify { .. }
        | Statement::Checkpoint
        | Statement::CreateExtension
        | Statement::SetConstraints { .. } => {
            return Ok(None);
        }
    }))
}

impl Binder<'_> {
    fn bind_standard_sql(&self, statement: &ast::Statement) -> Result<Option<BoundDdl>> {
        Ok(Some(match statement {
            ast::Statement::AlterTable(alter) => self.alter_table(alter)?,
            ast::Statement::CreateIndex(create) => self.create_index(create)?,
            ast::Statement::CreateView(create) => self.create_view(create)?,
            ast::Statement::CreateSequence {
                temporary,
                if_not_exists,
                name,
                data_type,
                sequence_options,
                owned_by,
            } => {
                if *temporary {
                    return Err(Error::unsupported("temporary sequences are not supported"));
                }
                if owned_by.is_some() {
                    return Err(Error::unsupported("OWNED BY is not supported in CREATE SEQUENCE")
                        .hint("Declare the column as serial or GENERATED … AS IDENTITY."));
                }
                self.create_sequence(&relation_name(name)?, *if_not_exists, data_type.as_ref(), sequence_options)?
            }
            ast::Statement::Drop { object_type, if_exists, names, cascade, temporary: false, .. } => {
                self.drop(*object_type, *if_exists, names, *cascade)?
            }
            ast::Statement::Truncate(truncate) => self.truncate(truncate)?,
            ast::Statement::Comment { object_type, object_name, comment, .. } => {
                self.bind_comment(*object_type, object_name, comment.clone())?
            }
            ast::Statement::CreateSchema { schema_name, if_not_exists, .. } => {
                self.create_schema(schema_name, *if_not_exists)?
            }
            ast::Statement::AlterIndex { .. } => {
                return Err(
                    Error::unsupported("ALTER INDEX is not supported").hint("Drop the index and create a new one.")
                );
            }
            ast::Statement::AlterView { .. } => {
                return Err(Error::unsupported("ALTER VIEW is not supported").hint("Use CREATE OR REPLACE VIEW."));
            }
            _ => return Ok(None),
        }))
    }
}

impl Binder<'_> {
    fn bind_comment(&self, kind: ast::CommentObject, name: &ObjectName, text: Option<String>) -> Result<BoundDdl> {
        let mut name = name.clone();
        let column = match kind {
            ast::CommentObject::Table | ast::CommentObject::View | ast::CommentObject::Sequence => None,
            ast::CommentObject::Column => match name.0.pop() {
                Some(ObjectNamePart::Identifier(column)) if !name.0.is_empty() => Some(fold(&column)),
                _ => return Err(Error::new(ErrorKind::Syntax, "column name must be qualified")),
            },
            // Accepted and ignored, because dumps contain comments on built-in extensions.
            ast::CommentObject::Extension => return Ok(BoundDdl::empty("COMMENT")),
            other => {
                return Err(Error::unsupported(format!("COMMENT ON {other} is not supported"))
                    .hint("Comments are supported on tables, table columns, views and sequences."));
            }
        };
        let relation = relation_name(&name)?;
        let object = self.catalog.names.get(&relation).ok_or_else(|| undefined_table(&relation))?;
        let (kind_matches, kind_name) = match kind {
            ast::CommentObject::Table => (matches!(object, NamedObject::Table(_)), "table"),
            ast::CommentObject::View => (matches!(object, NamedObject::View(_)), "view"),
            ast::CommentObject::Sequence => (matches!(object, NamedObject::Sequence(_)), "sequence"),
            _ => (true, "relation"),
        };
        if !kind_matches {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{relation}\" is not a {kind_name}")));
        }
        Ok(BoundDdl::single("COMMENT", CatalogCommand::Comment { relation, column, text }))
    }

    /// Binds CREATE SCHEMA. The set of schemas is fixed, so only IF NOT EXISTS on an existing one succeeds.
    fn create_schema(&self, name: &ast::SchemaName, if_not_exists: bool) -> Result<BoundDdl> {
        let name = match name {
            ast::SchemaName::Simple(name) => drop::last_part(name),
            _ => {
                return Err(Error::unsupported("CREATE SCHEMA … AUTHORIZATION is not supported")
                    .detail("All tables are in schema \"public\"."));
            }
        };
        if !matches!(name.as_str(), "public" | "pg_catalog" | "information_schema" | "atoll") {
            return Err(
                Error::unsupported("CREATE SCHEMA is not supported").detail("All tables are in schema \"public\".")
            );
        }
        if if_not_exists {
            return Ok(BoundDdl::skipped(
                "CREATE SCHEMA",
                "42P06",
                format!("schema \"{name}\" already exists, skipping"),
            ));
        }
        Err(Error::new(ErrorKind::DuplicateSchema, format!("schema \"{name}\" already exists")))
    }
}

/// Resolves the name of a relation in schema `public` to its catalog name.
///
/// # Errors
/// `InvalidSchema` for an unknown schema, or 42501 for a system schema.
pub fn relation_name(name: &ObjectName) -> Result<String> {
    let mut parts = Vec::new();
    for part in &name.0 {
        match part {
            ObjectNamePart::Identifier(ident) => parts.push(fold(ident)),
            other => return Err(Error::new(ErrorKind::Syntax, format!("improper relation name: {other}"))),
        }
    }
    match parts.as_slice() {
        [name] if name.starts_with(SYSTEM_SCHEMA) => {
            Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied for schema atoll"))
        }
        [name] => Ok(name.clone()),
        [schema, name] | [_, schema, name] if schema == "public" => Ok(name.clone()),
        [schema, _] | [_, schema, _] if matches!(schema.as_str(), "pg_catalog" | "information_schema" | "atoll") => {
            Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for schema {schema}")))
        }
        [schema, _] | [_, schema, _] => {
            Err(Error::new(ErrorKind::InvalidSchema, format!("schema \"{schema}\" does not exist")))
        }
        _ => Err(Error::new(ErrorKind::Syntax, format!("improper relation name (too many dotted names): {name}"))),
    }
}

/// Quotes a SQL identifier unconditionally, so that it is not folded or read as a keyword.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(crate) fn undefined_table(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist"))
}

#[cfg(test)]
mod tests;
