//! The statements that restore owners, privileges, comments and dependencies on extensions.
//!
//! Invariant: the roles must exist already, and the owner of an object becomes the grantor of all privileges on it.

use crate::catalogs::declare::list;
use crate::catalogs::dependencies::is_local;
use crate::catalogs::table::Context;
use crate::system::members::TableEntry;
use crate::system::print::{clause, commas};
use crate::system::signatures;
use atoll_model::{
    AccessEntry, BOOTSTRAP_ROLE, DefaultKind, ObjectId, RelationId, RelationName, RoutineKind, Securable,
};
use atoll_sql::syntax::{build, quote_identifier};

/// Returns the statements for event triggers, or else those for all other objects.
pub(super) fn statements(cx: &Context<'_>, of_event_triggers: bool) -> Vec<String> {
    let catalog = cx.catalog;
    let relations = catalog.tables().keys().chain(catalog.views().keys()).chain(catalog.sequences().keys());
    let mut objects = list(catalog.schemas().keys().copied().map(ObjectId::Schema));
    objects.extend(catalog.collations().keys().copied().map(ObjectId::Collation));
    objects.extend(catalog.types().keys().copied().map(ObjectId::Type));
    objects.extend(catalog.routines().keys().copied().map(ObjectId::Routine));
    objects.extend(relations.chain(catalog.endpoints().keys()).copied().map(ObjectId::Relation));
    objects.extend(catalog.consumers().keys().copied().map(ObjectId::Consumer));
    objects.extend(catalog.publications().keys().copied().map(ObjectId::Publication));
    objects.extend(catalog.auxiliaries().keys().copied().map(ObjectId::Auxiliary));
    let is_selected = |object: &ObjectId| {
        let auxiliary = object.root().and_then(|id| catalog.auxiliaries().get(&id));
        auxiliary.is_some_and(|own| own.event_trigger().is_some()) == of_event_triggers
    };
    objects.retain(is_selected);
    let mut all = list(objects.iter().filter_map(|object| owner_and_grants(cx, object)).flatten());
    if !of_event_triggers {
        all.extend(default_privileges(cx));
    }
    all.extend(catalog.objects().all_comments().filter(|(object, _)| is_selected(object)).filter_map(
        |(object, text)| {
            let (kind, name) = describe(cx, &object)?;
            Some(format!("COMMENT ON {kind} {name} IS {}", build::string(text)))
        },
    ));
    all
}

/// Returns the statement that gives an object its owner, unless that is the bootstrap role.
pub(super) fn owner(cx: &Context<'_>, object: &ObjectId) -> Option<String> {
    let owner = cx.catalog.security().owner_of(ownership(cx, object)?.0);
    let (kind, name) = describe(cx, object).filter(|_| owner != BOOTSTRAP_ROLE)?;
    Some(format!("ALTER {kind} {name} OWNER TO {}", quote_identifier(owner)))
}

/// Returns the DEPENDS ON EXTENSION statements for a routine, or for a relation and its parts.
pub(super) fn extension_dependencies(cx: &Context<'_>, id: RelationId) -> Vec<String> {
    let catalog = cx.reader.catalog;
    let mut all = vec![];
    for (object, extension) in &catalog.annotations().extension_dependencies {
        if object.root() == Some(id)
            && !is_invalid_index(cx, object)
            && let Some((kind, name)) = describe(cx, object)
            && let Some(extension) = catalog.extensions().get(extension)
        {
            all.push(format!("ALTER {kind} {name} DEPENDS ON EXTENSION {}", quote_identifier(&extension.name)));
        }
    }
    all
}

/// No statement creates an invalid index, so none may refer to it.
fn is_invalid_index(cx: &Context<'_>, object: &ObjectId) -> bool {
    let ObjectId::Index(id, name) = object else { return false };
    let Some(table) = cx.catalog.tables().get(id) else { return false };
    table.indexes.iter().any(|index| index.invalid && index.name == *name)
}

/// Returns the keys under which an object's owner and its privileges are stored. A cast has neither.
fn ownership(cx: &Context<'_>, object: &ObjectId) -> Option<(RelationId, Securable)> {
    Some(match object {
        ObjectId::Routine(id) if cx.catalog.routines().get(id)?.kind == RoutineKind::Cast => return None,
        ObjectId::Schema(id) => (RelationId(id.0), Securable::Schema(*id)),
        ObjectId::Consumer(id) => (cx.catalog.consumers().get(id)?.queue_table, Securable::Relation(*id)),
        _ => (object.root()?, Securable::Relation(object.root()?)),
    })
}

fn owner_and_grants(cx: &Context<'_>, object: &ObjectId) -> Option<Vec<String>> {
    let catalog = cx.catalog;
    let (kind, name) = describe(cx, object)?;
    let (id, securable) = ownership(cx, object)?;
    // These objects get their owners when they are created.
    let has_owner =
        matches!(object, ObjectId::Type(_) | ObjectId::Routine(_) | ObjectId::Relation(_) | ObjectId::Consumer(_));
    let mut all = list(owner(cx, object).filter(|_| !has_owner));
    let owner = quote_identifier(catalog.security().owner_of(id));
    let target = if kind.ends_with("VIEW") { name } else { format!("{kind} {name}") };
    if let Some(entries) = catalog.access().stored_acl(securable) {
        all.push(format!("REVOKE ALL ON {target} FROM PUBLIC, {owner}"));
        all.extend(grants(entries, "", &target));
    }
    for (number, column) in catalog.objects().columns_of(id) {
        if let Some(entries) = catalog.access().stored_acl(Securable::Column(id, number)) {
            all.extend(grants(entries, &format!(" ({})", quote_identifier(column)), &target));
        }
    }
    Some(all)
}

fn grants(entries: &[AccessEntry], columns: &str, target: &str) -> Vec<String> {
    let mut all = vec![];
    for entry in entries {
        let grantee = entry.grantee.as_deref().map_or("PUBLIC".into(), quote_identifier);
        let parts = [(entry.privileges.without(entry.grantable), ""), (entry.grantable, " WITH GRANT OPTION")];
        for (privileges, option) in parts.into_iter().filter(|(privileges, _)| !privileges.is_empty()) {
            let privileges = commas(privileges.iter().map(|(.., name)| format!("{name}{columns}")));
            all.push(format!("GRANT {privileges} ON {target} TO {grantee}{option}"));
        }
    }
    all
}

fn default_privileges(cx: &Context<'_>) -> Vec<String> {
    let mut all = vec![];
    for defaults in cx.catalog.access().defaults.iter().filter(|own| own.database == cx.reader.path.database()) {
        let target = match defaults.kind {
            DefaultKind::Tables => "TABLES",
            DefaultKind::Sequences => "SEQUENCES",
            DefaultKind::Routines => "ROUTINES",
            DefaultKind::Types => "TYPES",
            DefaultKind::Schemas => "SCHEMAS",
        };
        let role = quote_identifier(&defaults.role);
        let schema =
            clause(" IN SCHEMA ", defaults.schema.map(|id| quote_identifier(cx.catalog.schemas().name_of(id))), "");
        let revoke = defaults.schema.is_none().then(|| format!("REVOKE ALL ON {target} FROM PUBLIC, {role}"));
        let changes = revoke.into_iter().chain(grants(&defaults.entries, "", target));
        all.extend(changes.map(|change| format!("ALTER DEFAULT PRIVILEGES FOR ROLE {role}{schema} {change}")));
    }
    all
}

/// Returns the keywords and the name with which statements refer to a permanent object of the current database.
fn describe(cx: &Context<'_>, object: &ObjectId) -> Option<(&'static str, String)> {
    let catalog = cx.reader.catalog;
    let named = |name: &RelationName| {
        (cx.reader.contains(name) && !catalog.schemas().is_temporary(name.schema()))
            .then(|| cx.reader.qualified(name).to_string())
    };
    let parent = |id: &RelationId| named(catalog.relation_name(*id).or_else(|| Some(&catalog.types().get(id)?.name))?);
    let member = |name: &str, parent: String| format!("{} ON {parent}", quote_identifier(name));
    Some(match object {
        _ if !is_local(cx, object) => return None,
        ObjectId::Schema(id) if !catalog.schemas().is_temporary(*id) => {
            ("SCHEMA", quote_identifier(catalog.schemas().name_of(*id)).into())
        }
        ObjectId::Relation(id) if let Some(endpoint) = catalog.endpoints().get(id) => {
            ("ENDPOINT", format!("{} {}", endpoint.definition.method.name(), build::string(&endpoint.definition.path)))
        }
        ObjectId::Relation(id) if catalog.views().contains_key(id) => ("VIEW", parent(id)?),
        ObjectId::Relation(id) if catalog.materialized().contains_key(id) => ("MATERIALIZED VIEW", parent(id)?),
        ObjectId::Relation(id) if catalog.sequences().contains_key(id) => ("SEQUENCE", parent(id)?),
        ObjectId::Relation(id) => ("TABLE", parent(id)?),
        ObjectId::Consumer(id) => ("CONSUMER", quote_identifier(&catalog.consumers().get(id)?.definition.name).into()),
        ObjectId::Fragment(id, name) => ("TABLE", named(&catalog.relation_name(*id)?.sibling(name))?),
        ObjectId::Index(id, name) => ("INDEX", named(&catalog.relation_name(*id)?.sibling(name))?),
        ObjectId::Column(id, column) => {
            ("COLUMN", format!("{}.{}", parent(id)?, quote_identifier(catalog.objects().column_name(*id, *column)?)))
        }
        ObjectId::Constraint(id, name) => match TableEntry::declaring(catalog, *id, name) {
            Some(table) => ("CONSTRAINT", member(name, named(&table.name())?)),
            None => ("CONSTRAINT", member(name, format!("DOMAIN {}", parent(id)?))),
        },
        ObjectId::Trigger(id, name) => {
            let table = catalog.relation_name(*id)?;
            let own = catalog.triggers().of(*id).iter().find(|t| t.name == *name)?;
            ("TRIGGER", member(own.declared_name(), named(&table.sibling(own.fragment().unwrap_or(table.as_str())))?))
        }
        ObjectId::Policy(id, name) => ("POLICY", member(name, parent(id)?)),
        ObjectId::Type(id) => ("TYPE", parent(id)?),
        ObjectId::Routine(id) => {
            let routine = catalog.routines().get(id)?;
            if !routine.kind.is_callable() {
                return named(&routine.name).map(|_| crate::catalogs::operators::kind_and_name(cx, routine));
            }
            // After ROUTINE, a list of types could also stand for the inputs and outputs of a procedure.
            let kind = if routine.kind == RoutineKind::Procedure { "PROCEDURE" } else { "FUNCTION" };
            (kind, format!("{}({})", named(&routine.name)?, signatures::arguments(cx.reader, routine, false)))
        }
        ObjectId::Collation(id) => ("COLLATION", named(&catalog.collations().get(id)?.name)?),
        ObjectId::Extension(id) => ("EXTENSION", quote_identifier(&catalog.extensions().get(id)?.name).into()),
        ObjectId::Publication(id) => ("PUBLICATION", quote_identifier(catalog.publications().name_of(*id)).into()),
        ObjectId::Auxiliary(id) => {
            let own = catalog.auxiliaries().get(id)?;
            (own.kind().keywords(), crate::system::auxiliaries::name(cx.reader, own).to_string())
        }
        ObjectId::PublicationMember(..) => return None,
        ObjectId::Database(_) | ObjectId::Role(_) | ObjectId::Schema(_) | ObjectId::Default(..) => return None,
    })
}
