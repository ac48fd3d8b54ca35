//! CREATE: its modifiers, the choice of the kind of object, and schemas with their elements.
//!
//! Invariant: CREATE SCHEMA cannot contain itself, so these rules need no depth limit.

use super::words::{self, clause, eat};
use super::{
    auxiliary, cluster, definition, function, grant, operator, publication, role, sequence, service, table, trigger,
};
use crate::syntax::Keyword;
use crate::syntax::parser::Parser;
use crate::syntax::tree::{CreateSchema, ObjectKind, Persistence, Statement};
use atoll_model::{ErrorKind, Result};

pub(super) fn create(p: &mut Parser) -> Result<Statement> {
    use Keyword as K;
    p.advance();
    let or_replace = clause(p, "OR REPLACE")?;
    if eat(p, "ENDPOINT") {
        return service::create_endpoint(p, or_replace);
    }
    if eat(p, "CONSUMER") {
        return service::create_consumer(p, or_replace);
    }
    if eat(p, "AGGREGATE") {
        return function::create_aggregate(p, or_replace);
    }
    if let Some(procedure) = words::choose(p, [("FUNCTION", false), ("PROCEDURE", true)])? {
        return function::create_function(p, or_replace, procedure);
    }
    if or_replace {
        return schema_object(p, true);
    }
    if eat(p, "SITE") {
        return cluster::create_site(p);
    }
    if eat(p, "TOPIC") {
        return table::create_table(p, ObjectKind::Topic, Persistence::Permanent);
    }
    if let Some(kind) = words::optional_among(p, auxiliary::KINDS)? {
        return auxiliary::create(p, kind);
    }
    let rule: super::Rule = match p.keyword() {
        Some(K::Schema) => create_schema,
        Some(K::Database) => definition::create_database,
        Some(K::Type) => definition::create_type,
        Some(K::Domain) => definition::create_domain,
        Some(K::Extension) => definition::create_extension,
        Some(K::Collation) => definition::create_collation,
        Some(K::Operator) => operator::create_operator,
        Some(K::Cast) => operator::create_cast,
        Some(K::Policy) => trigger::create_policy,
        Some(K::Publication) => publication::create_publication,
        Some(K::Role | K::Group) => |p| role::create_role(p, false),
        Some(K::User) => |p| role::create_role(p, true),
        _ => return schema_object(p, false),
    };
    p.advance();
    rule(p)
}

/// Parses a relation or trigger after `CREATE [OR REPLACE]`.
fn schema_object(p: &mut Parser, or_replace: bool) -> Result<Statement> {
    if let Some(constraint) = words::choose(p, [("TRIGGER", false), ("CONSTRAINT TRIGGER", true)])? {
        return trigger::create_trigger(p, or_replace, constraint);
    }
    if !or_replace && let Some(unique) = words::choose(p, [("INDEX", false), ("UNIQUE INDEX", true)])? {
        return definition::create_index(p, unique);
    }
    let persistence = persistence(p)?;
    if let Some(recursive) = words::choose(p, [("VIEW", false), ("RECURSIVE VIEW", true)])? {
        return definition::create_view(p, or_replace, persistence, recursive);
    }
    if or_replace {
        return Err(p.unexpected());
    }
    if p.eat(Keyword::Sequence) {
        return sequence::create_sequence(p, persistence);
    }
    let kind = table_kind(p, persistence)?;
    table::create_table(p, kind, persistence)
}

fn persistence(p: &mut Parser) -> Result<Persistence> {
    let temporary = ["TEMP", "TEMPORARY", "LOCAL TEMP", "LOCAL TEMPORARY", "GLOBAL TEMP", "GLOBAL TEMPORARY"];
    Ok(match words::choose(p, temporary.map(|phrase| (phrase, ())))? {
        Some(()) => Persistence::Temporary,
        None if p.eat(Keyword::Unlogged) => Persistence::Unlogged,
        None => Persistence::Permanent,
    })
}

fn table_kind(p: &mut Parser, persistence: Persistence) -> Result<ObjectKind> {
    match persistence {
        Persistence::Temporary => words::among(p, &[ObjectKind::Table]),
        _ => words::among(p, &[ObjectKind::Table, ObjectKind::MaterializedView]),
    }
}

/// CREATE TABLE AS and CREATE MATERIALIZED VIEW, which EXPLAIN accepts.
pub(super) fn table_with_query(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let persistence = persistence(p)?;
    let kind = table_kind(p, persistence)?;
    match table::create_table(p, kind, persistence)? {
        Statement::CreateTable(table) if table.query.is_none() => Err(p.unexpected()),
        statement => Ok(statement),
    }
}

fn create_schema(p: &mut Parser) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = if p.at(Keyword::Authorization) { None } else { Some(p.col_id()?) };
    let owner = p.optional(Keyword::Authorization, role::role_name)?;
    let position = p.position();
    let elements = words::repeat(p, schema_element)?;
    if if_not_exists && !elements.is_empty() {
        let message = "CREATE SCHEMA IF NOT EXISTS cannot include schema elements";
        return Err(p.error_at(ErrorKind::NotSupported, message, position));
    }
    Ok(Statement::CreateSchema(Box::new(CreateSchema { name, if_not_exists, owner, elements })))
}

fn schema_element(p: &mut Parser) -> Result<Option<Statement>> {
    if p.at(Keyword::Grant) {
        return grant::grant(p).map(Some);
    }
    p.optional(Keyword::Create, |p| {
        let or_replace = clause(p, "OR REPLACE")?;
        schema_object(p, or_replace)
    })
}
