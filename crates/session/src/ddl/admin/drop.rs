//! Binds DROP and TRUNCATE.
//!
//! Invariant: IF EXISTS suppresses only the error for a missing object. A name that refers to another kind of object is
//! rejected with 42809.

use super::cascade;
use crate::ddl::clauses::only::PartitionedTable;
use crate::ddl::names::wrong_kind;
use crate::ddl::{Binder, BoundDdl, DdlStep, as_plain_name, object, ownership, table_name, undefined_table};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, NamedObject, ObjectId, RelationName, Result, Securable,
    Table, Tag,
};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{DropObjects, ObjectKind, ObjectName, Phrase, TableReference};
use std::collections::BTreeSet;

pub(crate) fn drop_objects(binder: &Binder<'_>, objects: &DropObjects) -> Result<BoundDdl> {
    // FORCE applies only to databases. No DROP blocks readers, with or without CONCURRENTLY.
    let DropObjects { kind, ref names, if_exists, cascade, concurrently, force: _ } = *objects;
    if concurrently && (cascade || names.len() > 1) {
        let feature = if cascade { "CASCADE" } else { "dropping multiple objects" };
        return Err(Error::unsupported(format!("DROP INDEX CONCURRENTLY does not support {feature}")));
    }
    let mut bound = BoundDdl::empty(object::tags(kind)?.1);
    let mut targets = vec![];
    for name in names {
        match resolve(binder, kind, name) {
            Ok(target) if targets.contains(&target) => {}
            Ok(target) => targets.push(target),
            Err(error) if if_exists && object::is_missing(&error) => {
                bound.notice("00000", skipping(kind, name, &error))
            }
            Err(error) => return Err(error),
        }
    }
    targets.iter().try_for_each(|target| check_can_drop(binder, target))?;
    if cascade {
        for key in references_to_partitions(binder.catalog, &targets) {
            bound.notice("00000", format!("drop cascades to {}", object::describe(binder, &key)));
            targets.push(key);
        }
    }
    cascade::drop_with_dependents(binder, &targets, cascade, &mut bound)?;
    Ok(bound)
}

/// Returns the foreign keys that reference the table of a dropped partition, and whose own table remains. They are not
/// among the partition's dependents, because they survive DETACH.
fn references_to_partitions(catalog: &Catalog, targets: &[ObjectId]) -> BTreeSet<ObjectId> {
    let mut keys = BTreeSet::new();
    for target in targets {
        let ObjectId::Fragment(table, _) = target else { continue };
        for (child, key) in catalog.tags().references_to(*table) {
            if !targets.contains(&ObjectId::Relation(child.id)) {
                keys.insert(ObjectId::Constraint(child.id, key.name.clone()));
            }
        }
    }
    keys
}

/// Returns the notice for a missing object. Unlike the error, it calls the table of a trigger or policy a relation.
fn skipping(kind: ObjectKind, name: &ObjectName, error: &Error) -> String {
    match name {
        ObjectName::Member { name, parent, on_domain: false } if error.kind() == ErrorKind::UndefinedObject => {
            format!("{} \"{name}\" for relation \"{}\" does not exist, skipping", object::noun(kind), parent.name)
        }
        _ => format!("{error}, skipping"),
    }
}

/// Resolves a name. Unlike other statements, DROP reports a missing relation by its kind.
fn resolve(binder: &Binder<'_>, kind: ObjectKind, name: &ObjectName) -> Result<ObjectId> {
    let resolved = object::resolve(binder, kind, name);
    let (Err(error), Some(name)) = (&resolved, as_plain_name(name)) else { return resolved };
    match error.kind() {
        ErrorKind::UndefinedTable => {
            let missing = if kind == ObjectKind::Index { ErrorKind::UndefinedObject } else { error.kind() };
            Err(Error::new(missing, format!("{} \"{}\" does not exist", object::noun(kind), name.name)))
        }
        ErrorKind::WrongObjectType => {
            let actual = object::kind_of(binder.catalog, &object::relation(binder, name)?);
            let article = if actual == ObjectKind::Index { "an" } else { "a" };
            Err(error.clone().hint(format!(
                "Use DROP {} to remove {article} {}.",
                actual.keywords(),
                object::noun(actual)
            )))
        }
        _ => resolved,
    }
}

fn check_can_drop(binder: &Binder<'_>, target: &ObjectId) -> Result<()> {
    let catalog = binder.catalog;
    // The owner of a schema may drop its members, but not their triggers and policies.
    let is_in_schema = !matches!(
        object::kind_of(catalog, target),
        ObjectKind::Trigger | ObjectKind::Policy | ObjectKind::Publication | ObjectKind::EventTrigger
    );
    let member = target.root().filter(|_| is_in_schema);
    if !member.is_some_and(|id| ownership::owns(binder, Securable::Schema(ownership::name_of(catalog, id).schema()))) {
        object::check_owner(binder, target)?;
    }
    let user = match target {
        ObjectId::Index(id, name) => (catalog.tables().get(id))
            .filter(|table| table.declared_indexes().all(|index| index.name != *name || index.constraint))
            .map(|_| ObjectId::Constraint(*id, name.clone())),
        ObjectId::Relation(id) => (catalog.sequences().get(id).filter(|sequence| sequence.traits.identity))
            .and_then(|sequence| sequence.owned_by)
            .map(|(table, column)| ObjectId::Column(table, column)),
        _ => None,
    };
    let Some(user) = user.map(|user| object::describe(binder, &user)) else { return Ok(()) };
    let message = format!("cannot drop {} because {user} requires it", object::describe(binder, target));
    Err(Error::new(ErrorKind::DependentObjects, message).hint(format!("You can drop {user} instead.")))
}

/// Returns true if subscribers must get the TRUNCATE of a table's partition as deletions, because their hash function
/// puts other rows into each partition.
fn needs_deletions(catalog: &Catalog, table: &Table) -> bool {
    let mut levels = (0..table.fragments.len()).map(Some).chain([None]);
    (catalog.publishing().is_published(table) || catalog.logging().is_streamed(table))
        && levels.any(|level| matches!(table.declared_key(level), Fragmentation::Hash(_)))
}

/// Binds TRUNCATE. It empties all fragments of each table or partition, with or without ONLY.
pub(crate) fn truncate(
    binder: &Binder<'_>,
    targets: &[TableReference],
    restart_identity: bool,
    cascade: bool,
) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let mut bound = BoundDdl::empty("TRUNCATE TABLE");
    let mut tables: Vec<RelationName> = vec![];
    for target in targets {
        let name = binder.relation_name(&target.name)?;
        let named = catalog.names().get(&name).ok_or_else(|| undefined_table(&name))?;
        if target.only && PartitionedTable::of(catalog, &object::relation(binder, &target.name)?).is_some() {
            return Err(Error::new(ErrorKind::WrongObjectType, "cannot truncate only a partitioned table")
                .hint("Do not specify the ONLY keyword, or use TRUNCATE ONLY on the partitions directly."));
        }
        match named {
            NamedObject::Table(_) if catalog.materialized_view(&name).is_none() => {}
            NamedObject::Fragment(_) => {}
            _ => return Err(wrong_kind(&name, "table")),
        }
        if !tables.contains(&name) {
            tables.push(name);
        }
    }
    let mut next = 0;
    while let Some((parent, _)) = tables.get(next).and_then(|name| catalog.relation(name)) {
        for child in catalog.tags().tables(Tag::References(parent.id)) {
            if tables.contains(&child.name) {
                continue;
            }
            if !cascade {
                return Err(Error::unsupported("cannot truncate a table referenced in a foreign key constraint")
                    .detail(format!("Table \"{}\" references \"{}\".", child.name, parent.name))
                    .hint(format!(
                        "Truncate table \"{}\" at the same time, or use TRUNCATE ... CASCADE.",
                        child.name
                    )));
            }
            bound.notice("00000", format!("truncate cascades to table \"{}\"", child.name));
            tables.push(child.name.clone());
        }
        next += 1;
    }
    let listed = tables.clone();
    tables.retain(|name| {
        let Some((table, position)) = catalog.fragment(name) else { return true };
        let mut above =
            table.fragments.ancestors(position).skip(1).map(|at| table.name.sibling(&table.fragments[at].name));
        if listed.contains(&table.name) || above.any(|ancestor| listed.contains(&ancestor)) {
            return false;
        }
        let is_deleted = needs_deletions(catalog, table);
        if is_deleted {
            bound.steps.push(DdlStep::Run(build::delete(table_name(catalog, name), None).into()));
        }
        !is_deleted
    });
    if !tables.is_empty() {
        // The rows that reference a deleted partition must be gone first.
        bound.steps.insert(0, DdlStep::Apply(CatalogCommand::Truncate { tables, restart_identity, cascades: cascade }));
    }
    Ok(bound)
}
