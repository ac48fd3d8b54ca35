//! ALTER: the choice of the kind of object, and the subcommands that many kinds share, such as RENAME.
//!
//! Invariant: a shared subcommand is accepted only for the kinds of objects that have it in PostgreSQL's grammar.

use super::words::{self, eat};
use super::{
    alter_table, auxiliary, cluster, definition, function, grant, object, option, publication, role, sequence, service,
    setting, trigger,
};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, from, names};
use crate::syntax::tree::{
    AlterFunction, AlterObject, AlterTable, Name, Object, ObjectAction, ObjectKind, ObjectName, Statement,
    TableReference,
};
use atoll_model::Result;

pub(super) fn alter(p: &mut Parser) -> Result<Statement> {
    use ObjectKind as O;
    p.advance();
    if p.eat(Keyword::Role) || p.eat(Keyword::User) {
        return role::alter_role(p);
    }
    if p.eat(Keyword::Group) {
        return role::alter_group(p);
    }
    if words::clause(p, "DEFAULT PRIVILEGES")? {
        return grant::alter_default_privileges(p);
    }
    if words::clause(p, "LARGE OBJECT")? {
        let name = object::object_name(p, O::LargeObject)?;
        words::expect(p, "OWNER TO")?;
        return Ok(altered(O::LargeObject, name, ObjectAction::OwnerTo(role::role_name(p)?)));
    }
    match words::among(p, object::DROPPABLE)? {
        O::Site => cluster::alter_site(p),
        O::Type => alter_type(p),
        O::Domain => alter_domain(p),
        kind @ (O::Table | O::View | O::MaterializedView | O::Index | O::Sequence | O::Topic) => {
            alter_relation(p, kind)
        }
        kind => alter_other(p, kind),
    }
}

pub(super) fn altered(kind: ObjectKind, name: ObjectName, action: ObjectAction) -> Statement {
    Statement::AlterObject(Box::new(AlterObject {
        object: Object { kind, name },
        if_exists: false,
        only: false,
        action,
    }))
}

fn alter_relation(p: &mut Parser, kind: ObjectKind) -> Result<Statement> {
    let if_exists = words::if_exists(p);
    let table = match kind {
        ObjectKind::Table => from::table_reference(p)?,
        ObjectKind::Topic => TableReference { name: words::qualified_label(p)?, only: false },
        _ => TableReference { name: names::qualified_name(p)?, only: false },
    };
    if let Some(action) = shared_action(p, kind)? {
        let object = Object { kind, name: ObjectName::Plain(table.name) };
        return Ok(Statement::AlterObject(Box::new(AlterObject { object, if_exists, only: table.only, action })));
    }
    if kind == ObjectKind::Table && !if_exists && !table.only && (p.at_word("SALT") || p.at_word("UNSALT")) {
        return cluster::salt_key(p, table.name);
    }
    if kind == ObjectKind::Sequence {
        let options = words::repeat(p, sequence::option)?;
        if !options.is_empty() {
            return Ok(Statement::AlterSequence { name: table.name, if_exists, options });
        }
    }
    super::layout::or_actions(p, kind, table, if_exists)
}

fn alter_type(p: &mut Parser) -> Result<Statement> {
    let kind = ObjectKind::Type;
    let name = names::any_name(p)?;
    if let Some(action) = definition::type_action(p)? {
        return Ok(Statement::AlterType { name, action });
    }
    if let Some(action) = shared_action(p, kind)? {
        return Ok(altered(kind, ObjectName::Type(option::named_type(name)), action));
    }
    let actions = p.comma_list(alter_table::attribute_action)?;
    let table = TableReference { name, only: false };
    Ok(Statement::AlterTable(Box::new(AlterTable { kind, table, if_exists: false, actions })))
}

fn alter_domain(p: &mut Parser) -> Result<Statement> {
    let name = names::any_name(p)?;
    match shared_action(p, ObjectKind::Domain)? {
        Some(action) => Ok(altered(ObjectKind::Domain, ObjectName::Type(option::named_type(name)), action)),
        None => Ok(Statement::AlterDomain { name, action: Box::new(definition::domain_action(p)?) }),
    }
}

fn alter_other(p: &mut Parser, kind: ObjectKind) -> Result<Statement> {
    use ObjectKind as O;
    let if_exists = matches!(kind, O::Policy | O::Statistics | O::Consumer | O::Endpoint) && words::if_exists(p);
    let name = object::object_name(p, kind)?;
    if let Some(action) = shared_action(p, kind)? {
        let object = Object { kind, name };
        return Ok(Statement::AlterObject(Box::new(AlterObject { object, if_exists, only: false, action })));
    }
    match (kind, name) {
        (_, ObjectName::Plain(name)) if auxiliary::KINDS.contains(&kind) => auxiliary::alter(p, kind, name, if_exists),
        _ if if_exists => Err(p.unexpected()),
        (O::Database, ObjectName::Plain(database)) => {
            Ok(Statement::AlterDatabase { name: database.name, action: definition::database_action(p)? })
        }
        (O::Extension, ObjectName::Plain(extension)) if p.at(Keyword::Add) || p.at(Keyword::Drop) => {
            let is_added = p.at(Keyword::Add);
            p.advance();
            let object = Box::new(object::droppable_object(p)?);
            Ok(Statement::ExtensionMember { extension: extension.name, object, is_added })
        }
        (O::Extension, ObjectName::Plain(extension)) => {
            p.expect(Keyword::Update)?;
            Ok(Statement::UpdateExtension {
                name: extension.name,
                version: p.optional(Keyword::To, words::word_or_string)?,
            })
        }
        (O::Consumer, ObjectName::Plain(consumer)) => {
            Ok(Statement::AlterConsumer { name: consumer.name, action: service::consumer_action(p)? })
        }
        (O::Policy, ObjectName::Member { name, parent, .. }) => {
            trigger::policy_clauses(p, name, parent).map(Statement::AlterPolicy)
        }
        (O::Publication, ObjectName::Plain(name)) => publication::alter_publication(p, name.name),
        (O::Operator, _) if p.at(Keyword::Set) => Err(p.unsupported("ALTER OPERATOR ... SET")),
        (O::Function | O::Procedure | O::Routine, name) => {
            let options = words::one_or_more(p, function::alterable_option)?;
            p.eat(Keyword::Restrict);
            Ok(Statement::AlterFunction(Box::new(AlterFunction { function: Object { kind, name }, options })))
        }
        _ => Err(p.unexpected()),
    }
}

/// Parses a shared subcommand if it is present and `kind` has it.
fn shared_action(p: &mut Parser, kind: ObjectKind) -> Result<Option<ObjectAction>> {
    use ObjectKind as O;
    let is_routine = matches!(kind, O::Function | O::Procedure | O::Routine | O::Aggregate | O::Operator);
    let is_type = matches!(kind, O::Type | O::Domain | O::Collation);
    let can_rename = !matches!(kind, O::Extension | O::Operator | O::Cast | O::Topic | O::Consumer | O::Endpoint);
    // For a routine, `SET SCHEMA 'name'` and `SET schema TO value` are settings.
    let at_setting = matches!(p.peek_nth(2), TokenKind::String(_)) || setting::at_parameter_name(p, 1);
    let is_auxiliary = auxiliary::KINDS.contains(&kind);
    let has_schema = is_type
        || (is_auxiliary && kind != O::EventTrigger)
        || (is_routine && !at_setting)
        || matches!(kind, O::Table | O::View | O::MaterializedView | O::Sequence | O::Extension);
    let has_owner = is_routine
        || is_type
        || is_auxiliary
        || matches!(kind, O::Schema | O::Database | O::Publication | O::Consumer | O::Endpoint);
    let has_dependencies =
        matches!(kind, O::Function | O::Procedure | O::Routine | O::Trigger | O::MaterializedView | O::Index);

    let action = if can_rename && p.eat(Keyword::Rename) {
        rename(p, kind)?
    } else if has_schema && eat(p, "SET SCHEMA") {
        ObjectAction::SetSchema(p.col_id()?)
    } else if has_owner && eat(p, "OWNER TO") {
        ObjectAction::OwnerTo(role::role_name(p)?)
    } else if has_dependencies && (words::at(p, "DEPENDS") || words::at(p, "NO DEPENDS")) {
        let negated = p.eat(Keyword::No);
        words::expect(p, "DEPENDS ON EXTENSION")?;
        ObjectAction::DependsOnExtension { extension: p.col_id()?, negated }
    } else if kind == O::Collation && words::clause(p, "REFRESH VERSION")? {
        ObjectAction::RefreshVersion
    } else {
        return Ok(None);
    };
    Ok(Some(action))
}

fn rename(p: &mut Parser, kind: ObjectKind) -> Result<ObjectAction> {
    use ObjectKind as O;
    if p.eat(Keyword::To) || (p.is_lenient() && p.eat(Keyword::As)) {
        return p.col_id().map(ObjectAction::Rename);
    }
    if matches!(kind, O::Table | O::Domain) && p.eat(Keyword::Constraint) {
        let (from, to) = old_and_new_name(p)?;
        return Ok(ObjectAction::RenameConstraint { from, to });
    }
    match kind {
        O::Table | O::View | O::MaterializedView => {
            p.eat(Keyword::Column);
        }
        O::Type => p.expect(Keyword::Attribute)?,
        _ => return Err(p.unexpected()),
    }
    let (from, to) = old_and_new_name(p)?;
    Ok(ObjectAction::RenameColumn { from, to, cascade: kind == O::Type && words::cascade(p) })
}

fn old_and_new_name(p: &mut Parser) -> Result<(Name, Name)> {
    let old = p.col_id()?;
    p.expect(Keyword::To)?;
    Ok((old, p.col_id()?))
}
