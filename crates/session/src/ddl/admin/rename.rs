//! Binds RENAME, SET SCHEMA, OWNER TO and DEPENDS ON EXTENSION.
//!
//! Invariant: stored SQL texts refer to the same objects afterwards, because they are rewritten in the same statement.

use super::extension_members;
use super::roles::role_name;
use crate::ddl::clauses::only::PartitionedTable;
use crate::ddl::names::wrong_kind;
use crate::ddl::table_parts::typed;
use crate::ddl::{Binder, BoundDdl, CatalogPreview, object, ownership};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, NamespaceCommand, ObjectCommand, ObjectId, Privileges, RelationName, Result,
    SYSTEM_SCHEMA, SchemaId, Securable, TypeChange, TypeCommand,
};
use atoll_query::references;
use atoll_sql::syntax::tree::{AlterObject, ObjectAction, ObjectKind, ObjectName, RoleName};

pub(crate) fn alter_object(binder: &Binder<'_>, alter: &AlterObject) -> Result<BoundDdl> {
    let AlterObject { object: target, if_exists, only, action } = alter;
    let catalog = binder.catalog;
    let (tag, _) = object::tags(target.kind)?;
    let resolved = match (target.kind, &target.name) {
        // As in PostgreSQL, these statements accept other kinds of relations.
        (ObjectKind::Table | ObjectKind::Index, ObjectName::Plain(name)) => object::relation(binder, name),
        (kind, name) => object::resolve(binder, kind, name),
    };
    let object = match resolved {
        Err(error) if *if_exists && object::is_missing(&error) => {
            return Ok(BoundDdl::skipped(tag, "00000", format!("{}, skipping", error.message())));
        }
        other => other?,
    };
    object::check_owner(binder, &object)?;
    if let Some(parent) = PartitionedTable::of(catalog, &object).filter(|_| *only) {
        parent.check_only_rename(action)?;
    }
    let mut bound = BoundDdl::empty(tag);
    let is_service = matches!(object::kind_of(catalog, &object), ObjectKind::Endpoint | ObjectKind::Consumer);
    match (action, &object) {
        (ObjectAction::OwnerTo(owner), _) => set_owner(binder, &object, owner, &mut bound)?,
        (ObjectAction::Rename(to), _) if !is_service => {
            check_new_name(binder, &object, to)?;
            rename(binder, &object, to, &mut bound)?;
        }
        (ObjectAction::RenameColumn { from, to, .. }, ObjectId::Relation(id)) => {
            typed::check_untyped(catalog, *id, "rename column of")?;
            let missing = |error: Error| error.reworded(format!("column \"{from}\" does not exist"));
            rename(binder, &object::column(catalog, *id, from).map_err(missing)?, to, &mut bound)?;
        }
        (ObjectAction::RenameConstraint { from, to }, ObjectId::Relation(id)) => {
            rename(binder, &object::constraint(catalog, *id, None, from)?, to, &mut bound)?;
        }
        (ObjectAction::RenameConstraint { from, to }, ObjectId::Fragment(id, fragment)) => {
            if catalog.tables().get(id).is_some_and(|table| object::inherits_constraint(table, fragment, from)) {
                let message = format!("cannot rename inherited constraint \"{from}\"");
                return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
            }
            rename(binder, &object::constraint(catalog, *id, Some(fragment.as_str()), from)?, to, &mut bound)?;
        }
        (ObjectAction::SetSchema(schema), _) if !is_service => set_schema(binder, &object, schema, &mut bound)?,
        (ObjectAction::RefreshVersion, _) => bound.notice("00000", "version has not changed".to_owned()),
        (ObjectAction::DependsOnExtension { extension, negated }, _) => {
            if target.kind == ObjectKind::Index {
                // Unlike RENAME, this form accepts only an index.
                object::resolve(binder, target.kind, &target.name)?;
            }
            extension_members::set_dependency(binder, &object, extension, !*negated, &mut bound)?;
        }
        _ => {
            let object = object::describe(binder, &object);
            return Err(Error::unsupported(format!("this form of {tag} is not supported for {object}")));
        }
    }
    Ok(bound)
}

/// Checks that the role could create the object under its new name.
fn check_new_name(binder: &Binder<'_>, object: &ObjectId, name: &str) -> Result<()> {
    let catalog = binder.catalog;
    let identity = binder.identity;
    let denied =
        |what: String| Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for {what}")));
    let on_database = catalog.security().privileges_of(&identity.current_user, Securable::Database(identity.database));
    match (object, object.root()) {
        (ObjectId::Trigger(..) | ObjectId::Policy(..), _) => Ok(()),
        (ObjectId::Publication(_), _) => Ok(()),
        _ if object::kind_of(catalog, object) == ObjectKind::EventTrigger => Ok(()),
        (_, Some(_)) if name.starts_with(SYSTEM_SCHEMA) => denied("schema atoll".to_owned()),
        (_, Some(id)) => binder.check_create(ownership::name_of(catalog, id).schema()),
        (_, None) if on_database.contains(Privileges::CREATE) => Ok(()),
        (_, None) => denied(format!("database {}", catalog.databases().name_of(identity.database))),
    }
}

/// Renames an object. The caller checks privileges.
pub(crate) fn rename(binder: &Binder<'_>, object: &ObjectId, to: &str, bound: &mut BoundDdl) -> Result<()> {
    let name = to.to_owned();
    let command = match *object {
        ObjectId::Schema(schema) => CatalogCommand::Namespace(NamespaceCommand::RenameSchema { schema, name }),
        ObjectId::Type(id) => {
            let change = TypeChange::Rename(ownership::name_of(binder.catalog, id).sibling(to));
            CatalogCommand::Type(TypeCommand::Alter { id, change })
        }
        _ => CatalogCommand::Object(ObjectCommand::Rename { object: object.clone(), name }),
    };
    apply_and_rewrite(binder, object, command, bound)
}

fn set_schema(binder: &Binder<'_>, object: &ObjectId, schema: &str, bound: &mut BoundDdl) -> Result<()> {
    let schema = binder.schema_named(schema)?;
    binder.check_create(schema)?;
    let members = match object {
        ObjectId::Extension(id) => extension_members::to_relocate(binder, *id, schema)?,
        _ => vec![],
    };
    let mut preview = CatalogPreview::new(binder, bound);
    for moved in std::iter::once(object).chain(&members) {
        move_object(&preview.after(bound)?, moved, schema, bound)?;
    }
    Ok(())
}

fn move_object(binder: &Binder<'_>, object: &ObjectId, schema: SchemaId, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    let id = match (object, object.root()) {
        (ObjectId::Index(_, name), _) => {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change schema of index \"{name}\""))
                .hint("Change the schema of the table instead."));
        }
        (ObjectId::Fragment(..), _) | (_, None) => {
            return Err(Error::unsupported("a fragment must be in the schema of its table"));
        }
        (_, Some(id)) => id,
    };
    let name = ownership::name_of(catalog, id);
    if catalog.schemas().is_temporary(schema) || catalog.schemas().is_temporary(name.schema()) {
        return Err(Error::unsupported("cannot move objects into or out of temporary schemas"));
    }
    if catalog.topics().contains_key(&id) {
        return Err(wrong_kind(&name, "table"));
    }
    if let Some((table, _)) = catalog.sequences().get(&id).and_then(|sequence| sequence.owned_by) {
        return Err(Error::unsupported("cannot move an owned sequence into another schema")
            .detail(format!("Sequence \"{name}\" is linked to table \"{}\".", ownership::name_of(catalog, table))));
    }
    let command = match object {
        _ if name.schema() == schema => return Ok(()),
        ObjectId::Type(_) => CatalogCommand::Type(TypeCommand::Alter {
            id,
            change: TypeChange::Rename(RelationName::new(schema, &name)),
        }),
        _ => CatalogCommand::Object(ObjectCommand::SetSchema { object: object.clone(), schema }),
    };
    apply_and_rewrite(binder, object, command, bound)
}

pub(crate) fn apply_and_rewrite(
    binder: &Binder<'_>,
    object: &ObjectId,
    command: CatalogCommand,
    bound: &mut BoundDdl,
) -> Result<()> {
    let texts = references::rewrite(binder.definitions, &binder.catalog.apply(&command)?, object)?;
    std::iter::once(command).chain(texts).for_each(|command| bound.cascade(command));
    Ok(())
}

/// Binds OWNER TO.
pub(crate) fn set_owner(binder: &Binder<'_>, object: &ObjectId, owner: &RoleName, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    let owner = role_name(owner, binder.identity)?;
    if object::kind_of(catalog, object) == ObjectKind::EventTrigger && !catalog.roles().is_superuser(&owner) {
        catalog.roles().require(&owner)?;
        let message = format!("permission denied to change owner of {}", object::describe(binder, object));
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message)
            .hint("The owner of an event trigger must be a superuser."));
    }
    let owned = match object {
        ObjectId::Schema(id) => vec![Securable::Schema(*id)],
        ObjectId::Fragment(id, _) | ObjectId::Index(id, _) if catalog.security().owner_of(*id) == owner => vec![],
        ObjectId::Fragment(..) => return Err(Error::unsupported("a fragment has the owner of its table")),
        ObjectId::Index(_, name) => {
            bound.warning("42809", format!("cannot change owner of index \"{name}\""));
            vec![]
        }
        // A consumer's owner is the owner of its tables.
        ObjectId::Consumer(id) => (catalog.consumers().get(id).into_iter())
            .flat_map(|consumer| [consumer.queue_table, consumer.dead_letter_table].map(Securable::Relation))
            .collect(),
        _ => object.root().map(Securable::Relation).into_iter().collect(),
    };
    for object in owned {
        bound.apply(CatalogCommand::ChangeOwner { object, owner: owner.clone() });
    }
    Ok(())
}
