//! Binds ALTER EXTENSION … ADD and DROP, and DEPENDS ON EXTENSION. Its rules protect the members of extensions.
//!
//! Invariant: an object belongs to at most one extension, and no extension contains its own schema.

use super::extension::{check_upgraded, installed, owned};
use super::roles::role_name;
use crate::ddl::object::{self, describe};
use crate::ddl::ownership::name_of;
use crate::ddl::{Binder, BoundDdl, DdlStep};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ExtensionMember, ObjectCommand, ObjectId, RelationId, Result,
    RoutineKind, SchemaId, Securable,
};
use atoll_sql::catalog::is_always_installed;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Object, ObjectKind, ObjectName, Persistence, Statement};

pub(crate) fn alter(binder: &Binder<'_>, name: &str, target: &Object, is_added: bool) -> Result<BoundDdl> {
    use ObjectKind as O;
    let catalog = binder.catalog;
    if matches!(target.kind, O::Database | O::Extension | O::Index | O::Publication | O::Statistics) {
        let message = "cannot add an object of this type to an extension";
        return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
    }
    let extension = owned(binder, name)?;
    let object = object::resolve(binder, target.kind, &target.name)?;
    object::check_owner(binder, &object)?;
    let described = describe(binder, &object);
    let is_temporary = schema_of(catalog, &object).is_some_and(|schema| catalog.schemas().is_temporary(schema));
    let Some(id) = catalog.objects().member_id(&object).filter(|_| !is_temporary) else {
        return Err(Error::unsupported(format!("{described} cannot be a member of an extension")));
    };
    let member = match (is_added, extension_of(catalog, &object)) {
        (true, Some(other)) => {
            return Err(invalid(format!(
                "{described} is already a member of extension \"{}\"",
                name_of(catalog, other)
            )));
        }
        (true, None) if object == ObjectId::Schema(extension.name.schema()) => {
            let schema = catalog.schemas().name_of(extension.name.schema());
            return Err(invalid(format!(
                "cannot add schema \"{schema}\" to extension \"{name}\" because the schema contains the extension"
            )));
        }
        (true, None) => Some(ExtensionMember::of(extension.id)),
        (false, Some(own)) if own == extension.id => None,
        (false, _) => return Err(invalid(format!("{described} is not a member of extension \"{name}\""))),
    };
    check_upgraded(binder)?;
    let command = ObjectCommand::SetExtensionMembers(vec![(id, member)]);
    Ok(BoundDdl::single("ALTER EXTENSION", CatalogCommand::Object(command)))
}

/// Binds `[NO] DEPENDS ON EXTENSION`. As in PostgreSQL, the role need not own the extension.
pub(super) fn set_dependency(
    binder: &Binder<'_>,
    object: &ObjectId,
    name: &str,
    depends: bool,
    bound: &mut BoundDdl,
) -> Result<()> {
    // Such an extension is never dropped.
    if is_always_installed(name) {
        return Ok(());
    }
    let extension = installed(binder, name)?.id;
    check_upgraded(binder)?;
    bound.object(ObjectCommand::SetExtensionDependency { object: object.clone(), extension, depends });
    Ok(())
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}

/// Returns the extension that an object belongs to.
pub(super) fn extension_of(catalog: &Catalog, object: &ObjectId) -> Option<RelationId> {
    catalog.objects().membership(object).map(|member| member.extension)
}

/// Returns the members of an extension.
pub(super) fn members(catalog: &Catalog, extension: RelationId) -> Vec<ObjectId> {
    catalog.objects().members_of(extension).into_iter().filter_map(|(id, _)| catalog.objects().member(id)).collect()
}

/// Returns the schema that is or contains an object.
fn schema_of(catalog: &Catalog, object: &ObjectId) -> Option<SchemaId> {
    match object {
        ObjectId::Schema(id) => Some(*id),
        _ => catalog.objects().location_of(Securable::Relation(object.root()?)).1,
    }
}

/// Checks that an extension can move to another schema, and returns the members that must be moved with it.
pub(super) fn to_relocate(binder: &Binder<'_>, id: RelationId, target: SchemaId) -> Result<Vec<ObjectId>> {
    let catalog = binder.catalog;
    let name = name_of(catalog, id);
    if extension_of(catalog, &ObjectId::Schema(target)) == Some(id) {
        let schema = catalog.schemas().name_of(target);
        return Err(invalid(format!(
            "cannot move extension \"{name}\" into schema \"{schema}\" because the extension contains the schema"
        )));
    }
    if name.schema() == target {
        return Ok(vec![]);
    }
    let is_fixed = || Error::unsupported(format!("extension \"{name}\" does not support SET SCHEMA"));
    for other in catalog.extensions().values() {
        let Some(version) = &other.version else { continue };
        if other.id == id && !version.relocatable {
            return Err(is_fixed());
        }
        if version.no_relocate.contains(&id) {
            let message = format!("cannot SET SCHEMA of extension \"{name}\" because other extensions prevent it");
            return Err(Error::unsupported(message)
                .detail(format!("Extension \"{}\" requests no relocation of extension \"{name}\".", other.name)));
        }
    }
    let mut moved = vec![];
    for member in members(catalog, id) {
        let (moves_itself, needs_schema) = match &member {
            ObjectId::Schema(_) | ObjectId::Fragment(..) => (false, false),
            ObjectId::Relation(own) => (catalog.sequences().get(own).is_none_or(|it| it.owned_by.is_none()), true),
            ObjectId::Routine(own) => (true, catalog.routines().get(own).is_none_or(|it| it.kind != RoutineKind::Cast)),
            _ => (true, true),
        };
        match schema_of(catalog, &member).filter(|_| moves_itself) {
            Some(schema) if schema == name.schema() => {
                object::check_owner(binder, &member)?;
                moved.push(member);
            }
            Some(_) if needs_schema => {
                let schema = catalog.schemas().name_of(name.schema());
                let described = describe(binder, &member);
                return Err(is_fixed().detail(format!("{described} is not in the extension's schema \"{schema}\"")));
            }
            _ => {}
        }
    }
    Ok(moved)
}

/// Checks that the steps of a script's CREATE OR REPLACE have defined only members of its extension.
pub(crate) fn check_replaced(binder: &Binder<'_>, steps: &[DdlStep], extension: RelationId) -> Result<()> {
    let catalog = binder.catalog;
    for command in steps.iter().filter_map(DdlStep::command) {
        let object = match command {
            CatalogCommand::DefineRoutine { routine, replace: true } => catalog
                .routines()
                .values()
                .find(|own| own.has_signature_of(routine))
                .map(|own| ObjectId::Routine(own.id)),
            CatalogCommand::CreateView { name, replace: true, .. } => {
                catalog.view(name).map(|view| ObjectId::Relation(view.id))
            }
            _ => None,
        };
        check_member(
            binder,
            object,
            extension,
            "An extension is not allowed to replace an object that it does not own.",
        )?;
    }
    Ok(())
}

/// Checks that the object of a script's CREATE … IF NOT EXISTS, which has run, is a member of its extension.
pub(crate) fn check_skipped(binder: &Binder<'_>, statement: &Statement, extension: RelationId) -> Result<()> {
    let (kind, name) = match statement {
        Statement::CreateTable(create) if create.if_not_exists && create.persistence != Persistence::Temporary => {
            (ObjectKind::Table, create.name.clone())
        }
        Statement::CreateSequence(create) if create.if_not_exists && create.persistence != Persistence::Temporary => {
            (ObjectKind::Table, create.name.clone())
        }
        Statement::CreateCollation { name, if_not_exists: true, .. } => (ObjectKind::Collation, name.clone()),
        Statement::CreateSchema(create) if create.if_not_exists => {
            let owner = create.owner.as_ref().map(|owner| role_name(owner, binder.identity)).transpose()?;
            (ObjectKind::Schema, build::name(create.name.as_deref().or(owner.as_deref()).unwrap_or_default()))
        }
        _ => return Ok(()),
    };
    let object = match kind {
        ObjectKind::Table => object::relation(binder, &name),
        _ => object::resolve(binder, kind, &ObjectName::Plain(name)),
    };
    let rule = "An extension may only use CREATE ... IF NOT EXISTS to skip object creation if the conflicting object \
                is one that it already owns.";
    check_member(binder, object.ok(), extension, rule)
}

fn check_member(binder: &Binder<'_>, object: Option<ObjectId>, extension: RelationId, rule: &str) -> Result<()> {
    let catalog = binder.catalog;
    let Some(object) = object else { return Ok(()) };
    let is_temporary = schema_of(catalog, &object).is_some_and(|schema| catalog.schemas().is_temporary(schema));
    if is_temporary || extension_of(catalog, &object) == Some(extension) {
        return Ok(());
    }
    let name = name_of(catalog, extension);
    Err(invalid(format!("{} is not a member of extension \"{name}\"", describe(binder, &object))).detail(rule))
}
