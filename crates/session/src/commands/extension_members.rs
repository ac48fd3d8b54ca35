//! Records what the statements of an extension's script do: new members, their privileges and configuration tables.
//!
//! Invariant: a script gains only the objects that its own transaction creates. It cannot adopt or replace an object
//! that another role may have prepared for it.

use crate::ddl::{self, DdlStep};
use crate::statement::StatementContext;
use atoll_model::{
    AccessEntry, Catalog, CatalogCommand, ColumnId, ConfigurationTable, Error, ErrorKind, ExtensionMember, NamedObject,
    ObjectCommand, ObjectId, RelationId, RelationName, Result, SchemaId, Securable,
};

type MemberChanges = Vec<(RelationId, Option<ExtensionMember>)>;

/// Updates the memberships after the steps of a statement, which began with the catalog `before`.
pub(super) async fn record(cx: &StatementContext, before: &Catalog, steps: &[DdlStep], tag: &str) -> Result<()> {
    let script = cx.view.session.extension_script.get();
    if script.is_none() && (tag != "ALTER TABLE" || before.extension_members().is_empty()) {
        return Ok(());
    }
    let after = cx.catalog();
    let mut changes = inherited_memberships(before, &after);
    if let Some(extension) = script {
        // The transaction may have switched to a catalog that has the new objects of others.
        let committed = cx.shared.cluster.catalog();
        let created = new_objects(before, &after).into_iter().filter(|id| committed.objects().member(*id).is_none());
        changes.extend(created.map(|id| (id, Some(ExtensionMember::of(extension)))));
        if matches!(tag, "GRANT" | "REVOKE") {
            changes.extend(new_privileges(before, &after, extension));
        }
    }
    apply(cx, changes).await?;
    match script.filter(|_| tag.starts_with("CREATE")) {
        Some(extension) => cx.with_binder(|binder| ddl::extension_members::check_replaced(binder, steps, extension)),
        None => Ok(()),
    }
}

/// Runs `pg_extension_config_dump`.
pub(crate) async fn mark_for_dump(cx: &StatementContext, table: RelationId, condition: &str) -> Result<()> {
    let Some(extension) = cx.view.session.extension_script.get() else {
        let message = "pg_extension_config_dump() can only be called from an SQL script executed by CREATE EXTENSION";
        return Err(Error::unsupported(message));
    };
    let run = cx.run_context();
    run.nesting.begin_utility(&run).await?;
    let member = marked_for_dump(&cx.catalog(), extension, table, condition)?;
    apply(cx, vec![(table, Some(member))]).await
}

fn marked_for_dump(
    catalog: &Catalog,
    extension: RelationId,
    table: RelationId,
    condition: &str,
) -> Result<ExtensionMember> {
    let name = match catalog.objects().member(table) {
        Some(ObjectId::Fragment(_, name)) => Some(name),
        _ => catalog.relation_name(table).map(|name| name.to_string()),
    };
    let name = name
        .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("OID {} does not refer to a table", table.0)))?;
    let Some(member) = catalog.extension_members().get(&table).filter(|member| member.extension == extension) else {
        let message = format!("table \"{name}\" is not a member of the extension being created");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    };
    let members = catalog.objects().members_of(extension);
    let next = members.iter().filter_map(|(_, other)| Some(other.configuration.as_ref()?.position + 1)).max();
    let position = member.configuration.as_ref().map(|own| own.position).or(next).unwrap_or(0);
    let configuration = Some(ConfigurationTable { position, condition: condition.to_owned() });
    Ok(ExtensionMember { configuration, ..ExtensionMember::clone(member) })
}

async fn apply(cx: &StatementContext, changes: MemberChanges) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    cx.txn.apply(CatalogCommand::Object(ObjectCommand::SetExtensionMembers(changes))).await
}

/// Returns the member ID of a relation that could belong to an extension.
fn relation_id(catalog: &Catalog, name: &RelationName) -> Option<RelationId> {
    match *catalog.names().get(name).filter(|_| name.system_name().is_none())? {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) => Some(id),
        NamedObject::Fragment(table) => catalog.objects().member_id(&ObjectId::Fragment(table, name.to_string())),
        NamedObject::Index(_) | NamedObject::Endpoint(_) => None,
    }
}

/// ATTACH and DETACH replace a relation with another of its name, which must stay in its extension.
fn inherited_memberships(before: &Catalog, after: &Catalog) -> MemberChanges {
    let inherited = after.names().updated_since(before.names()).filter_map(|(name, _)| {
        let member = before.extension_members().get(&relation_id(before, name)?)?;
        Some((relation_id(after, name)?, Some(ExtensionMember::clone(member))))
    });
    inherited.collect()
}

/// Returns the member IDs of the permanent objects that only `after` has.
fn new_objects(before: &Catalog, after: &Catalog) -> Vec<RelationId> {
    let is_permanent = |schema: SchemaId| !after.schemas().is_temporary(schema);
    let names = after.names().added_since(before.names()).filter(|(name, _)| is_permanent(name.schema()));
    let mut ids: Vec<RelationId> = names.filter_map(|(name, _)| relation_id(after, name)).collect();
    let schemas = after.schemas().added_since(before.schemas()).filter(|(id, _)| is_permanent(**id));
    ids.extend(schemas.map(|(id, _)| RelationId(id.0)));
    for id in after.relations_changed_since(before) {
        let is_other_kind = matches!(
            after.objects().member(id),
            Some(ObjectId::Type(_) | ObjectId::Routine(_) | ObjectId::Collation(_) | ObjectId::Auxiliary(_))
        );
        if is_other_kind && after.objects().location_of(Securable::Relation(id)).1.is_none_or(is_permanent) {
            ids.push(id);
        }
    }
    ids.retain(|id| before.objects().member(*id).is_none());
    ids
}

/// Returns the members whose access lists have changed, with those lists as their initial privileges.
fn new_privileges(before: &Catalog, after: &Catalog, extension: RelationId) -> MemberChanges {
    let mut changes = Vec::new();
    for (id, member) in after.objects().members_of(extension) {
        let mut initial_privileges = member.initial_privileges.clone();
        for object in after.objects().securable(id).into_iter().chain(after.access().granted_columns(id)) {
            let list = after.access().stored_acl(object);
            if list != before.access().stored_acl(object) {
                let column: Option<ColumnId> =
                    if let Securable::Column(_, column) = object { Some(column) } else { None };
                initial_privileges.retain(|(own, _)| *own != column);
                initial_privileges.extend(list.map(|list| (column, with_role_keys(after, list))));
            }
        }
        if initial_privileges != member.initial_privileges {
            changes.push((id, Some(ExtensionMember { initial_privileges, ..member.clone() })));
        }
    }
    changes
}

fn with_role_keys(catalog: &Catalog, list: &[AccessEntry]) -> Vec<AccessEntry> {
    let key = |name: &str| catalog.roles().key_of(name).to_owned();
    let convert = |entry: &AccessEntry| AccessEntry {
        grantee: entry.grantee.as_deref().map(key),
        grantor: key(&entry.grantor),
        ..entry.clone()
    };
    list.iter().map(convert).collect()
}
