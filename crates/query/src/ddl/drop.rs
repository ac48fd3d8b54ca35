//! Binds DROP and TRUNCATE.
//!
//! Invariant: IF EXISTS suppresses only the error for a missing object. A name that refers to another kind of object is
//! rejected with 42809.

use super::{Binder, BoundDdl, relation_name};
use crate::syntax::fold;
use atoll_model::{CatalogCommand, Error, ErrorKind, NamedObject, Result, TableChange};
use datafusion::sql::sqlparser::ast::{
    CascadeOption, ObjectName, ObjectNamePart, ObjectType, Truncate, TruncateIdentityOption,
};

impl Binder<'_> {
    pub(super) fn drop(
        &self,
        kind: ObjectType,
        if_exists: bool,
        names: &[ObjectName],
        cascade: bool,
    ) -> Result<BoundDdl> {
        let (tag, kind_name) = match kind {
            ObjectType::Table => ("DROP TABLE", "table"),
            ObjectType::View => ("DROP VIEW", "view"),
            ObjectType::Index => ("DROP INDEX", "index"),
            ObjectType::Sequence => ("DROP SEQUENCE", "sequence"),
            ObjectType::MaterializedView => ("DROP MATERIALIZED VIEW", "materialized view"),
            ObjectType::Schema | ObjectType::Database | ObjectType::Type if if_exists => {
                // User-defined objects of these kinds cannot exist, so there is nothing to drop.
                let (tag, kind_name) = match kind {
                    ObjectType::Schema => ("DROP SCHEMA", "schema"),
                    ObjectType::Database => ("DROP DATABASE", "database"),
                    _ => ("DROP TYPE", "type"),
                };
                let mut bound = BoundDdl::empty(tag);
                for name in names {
                    if matches!(name.to_string().as_str(), "public" | "pg_catalog" | "information_schema" | "atoll") {
                        return Err(Error::unsupported(format!("cannot drop {kind_name} {name}")));
                    }
                    bound.notice("00000", format!("{kind_name} \"{name}\" does not exist, skipping"));
                }
                return Ok(bound);
            }
            other => return Err(Error::unsupported(format!("DROP {other} is not supported"))),
        };
        let mut bound = BoundDdl::empty(tag);
        let mut seen: Vec<String> = vec![];
        for name in names {
            let name = relation_name(name)?;
            if seen.contains(&name) {
                continue;
            }
            seen.push(name.clone());
            let command = match (kind, self.catalog.names.get(&name)) {
                (ObjectType::MaterializedView, Some(_)) if self.catalog.materialized(&name).is_some() => {
                    CatalogCommand::DropTable { name: name.clone(), cascade }
                }
                (ObjectType::Table, Some(_)) if self.catalog.materialized(&name).is_some() => {
                    return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table"))
                        .hint("Use DROP MATERIALIZED VIEW to remove a materialized view."));
                }
                (ObjectType::Table, Some(_)) if self.catalog.is_topic(&name) => {
                    return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table"))
                        .hint("Use DROP TOPIC to remove a topic."));
                }
                (ObjectType::Table, Some(NamedObject::Table(_))) => {
                    CatalogCommand::DropTable { name: name.clone(), cascade }
                }
                (ObjectType::Table, Some(NamedObject::Fragment(_))) => {
                    CatalogCommand::DropFragment { name: name.clone() }
                }
                (ObjectType::View, Some(NamedObject::View(_))) => {
                    CatalogCommand::DropView { name: name.clone(), cascade }
                }
                (ObjectType::Index, Some(NamedObject::Index(_))) => CatalogCommand::DropIndex { name: name.clone() },
                (ObjectType::Sequence, Some(NamedObject::Sequence(_))) => {
                    CatalogCommand::DropSequence { name: name.clone() }
                }
                (_, Some(_)) => {
                    return Err(Error::new(
                        ErrorKind::WrongObjectType,
                        format!("\"{name}\" is not a {kind_name}").replace("a index", "an index"),
                    ));
                }
                (_, None) if if_exists => {
                    bound.notice("00000", format!("{kind_name} \"{name}\" does not exist, skipping"));
                    continue;
                }
                (ObjectType::Index, None) => {
                    return Err(Error::new(
                        ErrorKind::UndefinedObject,
                        format!("{kind_name} \"{name}\" does not exist"),
                    ));
                }
                (_, None) => {
                    return Err(Error::new(
                        ErrorKind::UndefinedTable,
                        format!("{kind_name} \"{name}\" does not exist"),
                    ));
                }
            };
            bound.apply(command);
        }
        // Drop children before parents, so that tables that reference each other can be dropped together.
        if kind == ObjectType::Table {
            bound.steps.sort_by_key(|step| match step {
                super::DdlStep::Apply(CatalogCommand::DropTable { name, .. }) => self.ancestor_depth(name),
                _ => usize::MAX,
            });
            bound.steps.reverse();
            self.break_foreign_key_cycles(&mut bound);
        }
        Ok(bound)
    }

    /// Breaks foreign key cycles among the dropped tables by dropping those constraints first.
    fn break_foreign_key_cycles(&self, bound: &mut BoundDdl) {
        let dropped: Vec<_> = bound
            .steps
            .iter()
            .filter_map(|step| match step {
                super::DdlStep::Apply(CatalogCommand::DropTable { name, .. }) => self.catalog.table(name),
                _ => None,
            })
            .collect();
        let mut constraint_drops = vec![];
        for (index, child) in dropped.iter().enumerate() {
            // A foreign key blocks the drop if its parent is dropped before the child.
            for key in &child.foreign_keys {
                if dropped[..index].iter().any(|parent| parent.id == key.parent) {
                    constraint_drops.push(super::DdlStep::Apply(CatalogCommand::AlterTable {
                        table: child.name.clone(),
                        change: TableChange::DropConstraint { name: key.name.clone() },
                    }));
                }
            }
        }
        bound.steps.splice(..0, constraint_drops);
    }

    /// Returns the length of the longest chain of parent tables above a table.
    fn ancestor_depth(&self, name: &str) -> usize {
        let mut level = vec![name.to_string()];
        let mut depth = 0;
        while !level.is_empty() && depth <= self.catalog.tables.len() {
            depth += 1;
            level = level
                .iter()
                .filter_map(|n| self.catalog.table(n))
                .flat_map(|table| {
                    let derived = match &table.fragmentation {
                        atoll_model::Fragmentation::Derived { parent, .. } => Some(*parent),
                        _ => None,
                    };
                    table
                        .foreign_keys
                        .iter()
                        .map(|k| k.parent)
                        .chain(derived)
                        .filter(|p| *p != table.id)
                        .collect::<Vec<_>>()
                })
                .filter_map(|id| self.catalog.tables.get(&id).map(|t| t.name.clone()))
                .collect();
        }
        depth
    }

    pub(super) fn truncate(&self, truncate: &Truncate) -> Result<BoundDdl> {
        let mut tables: Vec<String> = vec![];
        for target in &truncate.table_names {
            let name = relation_name(&target.name)?;
            match self.catalog.names.get(&name) {
                Some(NamedObject::Table(_)) if self.catalog.materialized(&name).is_none() => {}
                Some(NamedObject::Fragment(_)) => {
                    return Err(Error::unsupported("cannot truncate a single fragment")
                        .hint("Use DELETE to remove the rows of one fragment."));
                }
                Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table"))),
                None => return Err(super::undefined_table(&name)),
            }
            if !tables.contains(&name) {
                tables.push(name);
            }
        }
        let cascade = matches!(truncate.cascade, Some(CascadeOption::Cascade));
        let mut index = 0;
        while index < tables.len() {
            let id = self.catalog.table(&tables[index]).map(|t| t.id);
            for child in self.catalog.tables.values() {
                let refers = child.foreign_keys.iter().any(|k| Some(k.parent) == id);
                if refers && !tables.contains(&child.name) {
                    if !cascade {
                        return Err(Error::unsupported(
                            "cannot truncate a table referenced in a foreign key constraint",
                        )
                        .detail(format!("Table \"{}\" references \"{}\".", child.name, tables[index]))
                        .hint(format!(
                            "Truncate table \"{}\" at the same time, or use TRUNCATE ... CASCADE.",
                            child.name
                        )));
                    }
                    tables.push(child.name.clone());
                }
            }
            index += 1;
        }
        let restart_identity = matches!(truncate.identity, Some(TruncateIdentityOption::Restart));
        Ok(BoundDdl::single("TRUNCATE TABLE", CatalogCommand::Truncate { tables, restart_identity }))
    }
}

/// Returns the case-folded last part of a qualified name.
pub(super) fn last_part(name: &ObjectName) -> String {
    match name.0.last() {
        Some(ObjectNamePart::Identifier(ident)) => fold(ident),
        _ => name.to_string(),
    }
}
