//! Binds `ALTER … OWNER TO`, REASSIGN OWNED and DROP OWNED.
//!
//! Invariant: DROP OWNED only revokes privileges. It never drops an object.

use super::roles::role_name;
use super::{Binder, BoundDdl, endpoint_name, undefined_table, user_relation_name};
use atoll_model::{CatalogCommand, Error, ErrorKind, NamedObject, RelationName, Result};
use atoll_sql::syntax::tree::{ObjectAction, ObjectKind, ObjectName, Phrase, RoleName, Statement, TableAction};

/// Binds a statement that only changes ownership. Returns `None` for any other statement.
pub(super) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::AlterTable(alter) => {
            let [TableAction::OwnerTo(owner)] = alter.actions.as_slice() else { return Ok(None) };
            let name = match alter.kind {
                ObjectKind::Table => binder.relation_name(&alter.table.name)?,
                _ => user_relation_name(binder, &alter.table.name)?,
            };
            set_owner(alter.kind, &name, alter.if_exists, owner, binder)?
        }
        Statement::AlterObject(alter) => {
            let ObjectAction::OwnerTo(owner) = &alter.action else { return Ok(None) };
            let name = match &alter.object.name {
                ObjectName::Plain(name) => RelationName::public(&name.name),
                ObjectName::Endpoint(name) => RelationName::public(&endpoint_name(name)),
                _ => return Ok(None),
            };
            set_owner(alter.object.kind, &name, alter.if_exists, owner, binder)?
        }
        Statement::ReassignOwned { from, to } => {
            let mut bound = BoundDdl::empty("REASSIGN OWNED");
            for from in from {
                let (from, to) = (role_name(from, binder.identity)?, role_name(to, binder.identity)?);
                bound.apply(CatalogCommand::ReassignOwned { from, to });
            }
            bound
        }
        // CASCADE has no effect, because it concerns the dependents of dropped objects.
        Statement::DropOwned { roles, cascade: _ } => {
            let mut bound = BoundDdl::empty("DROP OWNED");
            for role in roles {
                bound.apply(CatalogCommand::RevokeAll { role: role_name(role, binder.identity)? });
            }
            bound
        }
        _ => return Ok(None),
    }))
}

fn set_owner(
    kind: ObjectKind,
    name: &RelationName,
    if_exists: bool,
    owner: &RoleName,
    binder: &Binder<'_>,
) -> Result<BoundDdl> {
    let (catalog, owner) = (binder.catalog, role_name(owner, binder.identity)?);
    let object = catalog.names.get(name);
    let consumer = catalog.consumer(name).filter(|_| kind == ObjectKind::Consumer);
    let (tag, kind_name, kind_matches) = match kind {
        // As in PostgreSQL, ALTER TABLE accepts other kinds of relations.
        ObjectKind::Table => ("ALTER TABLE", "table", object.is_some()),
        ObjectKind::View => ("ALTER VIEW", "view", matches!(object, Some(NamedObject::View(_)))),
        ObjectKind::Sequence => ("ALTER SEQUENCE", "sequence", matches!(object, Some(NamedObject::Sequence(_)))),
        ObjectKind::MaterializedView => {
            let kind_matches = catalog.table(name).is_some_and(|table| catalog.materialized.contains_key(&table.id));
            ("ALTER MATERIALIZED VIEW", "materialized view", kind_matches)
        }
        ObjectKind::Topic => ("ALTER TOPIC", "topic", catalog.is_topic(name)),
        ObjectKind::Consumer => ("ALTER CONSUMER", "consumer", consumer.is_some()),
        ObjectKind::Endpoint => ("ALTER ENDPOINT", "endpoint", catalog.endpoint(name).is_some()),
        _ => return Err(Error::unsupported(format!("ALTER {} ... OWNER TO is not supported", kind.keywords()))),
    };
    if !kind_matches {
        let not_found_error = match (kind, object) {
            (ObjectKind::Consumer | ObjectKind::Endpoint, _) => {
                Error::new(ErrorKind::UndefinedObject, format!("{kind_name} {name} does not exist"))
            }
            (_, None) => undefined_table(name),
            (_, Some(_)) => {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a {kind_name}")));
            }
        };
        return if if_exists {
            Ok(BoundDdl::skipped(tag, "00000", format!("{}, skipping", not_found_error.message())))
        } else {
            Err(not_found_error)
        };
    }
    // A consumer's owner is the owner of its tables.
    let relations = match consumer {
        Some(consumer) => vec![consumer.definition.queue_table_name(), consumer.definition.dead_letter_table_name()],
        None => vec![name.clone()],
    };
    let mut bound = BoundDdl::empty(tag);
    for relation in relations {
        bound.apply(CatalogCommand::SetOwner { relation, owner: owner.clone() });
    }
    Ok(bound)
}
