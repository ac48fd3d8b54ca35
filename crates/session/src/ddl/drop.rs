//! Binds DROP and TRUNCATE for relations.
//!
//! Invariant: IF EXISTS suppresses only the error for a missing object. A name that refers to another kind of object is
//! rejected with 42809.

use super::names::wrong_kind;
use super::{Binder, BoundDdl, database, plain_name, undefined_table};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, NamedObject, RelationName, Result, Table, TableChange,
};
use atoll_sql::syntax::tree::{DropObjects, ObjectKind, Phrase, TableReference};
use std::collections::BTreeSet;

pub(super) fn drop_objects(binder: &Binder<'_>, objects: &DropObjects) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    // FORCE applies only to a database that exists.
    let DropObjects { kind, ref names, if_exists, cascade, concurrently, force: _ } = *objects;
    let mut bound = BoundDdl::empty(match kind {
        _ if concurrently => return Err(Error::unsupported("DROP INDEX CONCURRENTLY is not supported")),
        ObjectKind::Table => "DROP TABLE",
        ObjectKind::View => "DROP VIEW",
        ObjectKind::Index => "DROP INDEX",
        ObjectKind::Sequence => "DROP SEQUENCE",
        ObjectKind::MaterializedView => "DROP MATERIALIZED VIEW",
        ObjectKind::Schema | ObjectKind::Database | ObjectKind::Type if if_exists => {
            return database::drop_if_exists(kind, names);
        }
        other => return Err(Error::unsupported(format!("DROP {} is not supported", other.keywords()))),
    });
    let (mut seen, mut commands) = (BTreeSet::new(), vec![]);
    for name in names {
        let name = binder.relation_name(plain_name(name)?)?;
        if !seen.insert(name.clone()) {
            continue;
        }
        let missing = format!("{} \"{name}\" does not exist", kind.keywords().to_lowercase());
        match catalog.names.get(&name) {
            Some(object) => commands.push(drop_command(catalog, kind, object, name, cascade)?),
            None if if_exists => bound.notice("00000", format!("{missing}, skipping")),
            None if kind == ObjectKind::Index => return Err(Error::new(ErrorKind::UndefinedObject, missing)),
            None => return Err(Error::new(ErrorKind::UndefinedTable, missing)),
        }
    }
    if kind == ObjectKind::Table {
        order_table_drops(catalog, &mut commands, &mut bound);
    }
    commands.into_iter().for_each(|command| bound.apply(command));
    Ok(bound)
}

fn drop_command(
    catalog: &Catalog,
    kind: ObjectKind,
    object: &NamedObject,
    name: RelationName,
    cascade: bool,
) -> Result<CatalogCommand> {
    let is_materialized = catalog.materialized(&name).is_some();
    match (kind, object) {
        (ObjectKind::MaterializedView, _) if is_materialized => Ok(CatalogCommand::DropTable { name, cascade }),
        (ObjectKind::Table, _) if is_materialized => {
            Err(wrong_kind(&name, "table").hint("Use DROP MATERIALIZED VIEW to remove a materialized view."))
        }
        (ObjectKind::Table, _) if catalog.is_topic(&name) => {
            Err(wrong_kind(&name, "table").hint("Use DROP TOPIC to remove a topic."))
        }
        (ObjectKind::Table, NamedObject::Table(_)) => Ok(CatalogCommand::DropTable { name, cascade }),
        (ObjectKind::Table, NamedObject::Fragment(_)) => Ok(CatalogCommand::DropFragment { name }),
        (ObjectKind::View, NamedObject::View(_)) => Ok(CatalogCommand::DropView { name, cascade }),
        (ObjectKind::Index, NamedObject::Index(_)) => Ok(CatalogCommand::DropIndex { name }),
        (ObjectKind::Sequence, NamedObject::Sequence(_)) => Ok(CatalogCommand::DropSequence { name }),
        _ => Err(wrong_kind(&name, &kind.keywords().to_lowercase())),
    }
}

/// Sorts `commands` so that fragments are dropped first, and children before their parents. Adds steps to `bound` that
/// drop the foreign keys which still block a drop, because they form a cycle.
fn order_table_drops(catalog: &Catalog, commands: &mut [CatalogCommand], bound: &mut BoundDdl) {
    let dropped_table = |command: &CatalogCommand| match command {
        CatalogCommand::DropTable { name, .. } => catalog.table(name),
        _ => None,
    };
    commands.sort_by_cached_key(|command| dropped_table(command).map_or(usize::MAX, |table| depth(catalog, table)));
    commands.reverse();
    let mut dropped = BTreeSet::new();
    for table in commands.iter().filter_map(dropped_table) {
        for key in table.foreign_keys.iter().filter(|key| dropped.contains(&key.parent)) {
            bound.alter(table, TableChange::DropConstraint { name: key.name.clone() });
        }
        dropped.insert(table.id);
    }
}

/// Returns the length of the longest chain of parent tables above a table. A cycle counts as longer than any chain.
fn depth(catalog: &Catalog, table: &Table) -> usize {
    let mut level = BTreeSet::from([table.id]);
    let mut depth = 0;
    while !level.is_empty() && depth <= catalog.tables.len() {
        depth += 1;
        for child in std::mem::take(&mut level).iter().filter_map(|id| catalog.tables.get(id)) {
            level.extend(child.foreign_keys.iter().map(|key| key.parent).filter(|parent| *parent != child.id));
            if let Fragmentation::Derived { parent, .. } = &child.fragmentation {
                level.insert(*parent);
            }
        }
    }
    depth
}

/// Binds TRUNCATE. It empties all fragments of each table, with or without ONLY.
pub(super) fn truncate(
    binder: &Binder<'_>,
    targets: &[TableReference],
    restart_identity: bool,
    cascade: bool,
) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let mut tables: Vec<RelationName> = vec![];
    for target in targets {
        let name = binder.relation_name(&target.name)?;
        match catalog.names.get(&name).ok_or_else(|| undefined_table(&name))? {
            NamedObject::Table(_) if catalog.materialized(&name).is_none() => {}
            NamedObject::Fragment(_) => {
                return Err(Error::unsupported("cannot truncate a single fragment")
                    .hint("Use DELETE to remove the rows of one fragment."));
            }
            _ => return Err(wrong_kind(&name, "table")),
        }
        if !tables.contains(&name) {
            tables.push(name);
        }
    }
    let mut next = 0;
    while let Some(parent) = tables.get(next).and_then(|name| catalog.table(name)) {
        for child in catalog.tables.values() {
            if child.foreign_keys.iter().all(|key| key.parent != parent.id) || tables.contains(&child.name) {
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
            tables.push(child.name.clone());
        }
        next += 1;
    }
    Ok(BoundDdl::single("TRUNCATE TABLE", CatalogCommand::Truncate { tables, restart_identity }))
}
