//! Describes the object at an address of `pg_depend`, as in `column a of table t`.
//!
//! Invariant: an address without an object has no description.

use super::addresses::{Address, class};
use super::members::{ConstraintEntry, IndexEntry, TriggerEntry};
use super::{Reader, auxiliaries, lookup};
use atoll_model::{ObjectId, RelationId};
use atoll_sql::catalog::TypeId;

/// Implements `pg_describe_object`.
pub(super) fn describe(reader: &Reader<'_>, address: Address) -> Option<String> {
    let catalog = reader.catalog;
    let oid = Some(address.oid).filter(|oid| *oid != 0)?;
    Some(match address.class {
        class::RELATION if address.column == 0 => relation(reader, oid)?,
        class::TYPE => format!("type {}", lookup::name(reader, TypeId::REGTYPE, oid)?),
        class::ROUTINE => format!("function {}", lookup::name(reader, TypeId::REGPROCEDURE, oid)?),
        class::OPERATOR => format!("operator {}", lookup::name(reader, TypeId::REGOPERATOR, oid)?),
        class::CAST => {
            let parameters = &catalog.routines().get(&RelationId(oid))?.parameters;
            let types: Vec<_> = parameters.iter().map(|own| reader.plain_type(own.ty)).collect();
            format!("cast from {}", types.join(" to "))
        }
        class::SCHEMA => format!("schema {}", lookup::schema_name(catalog, oid)?),
        class::COLLATION => format!("collation {}", lookup::collation_name(reader, oid)?),
        class::CONFIGURATION => format!("text search configuration {}", lookup::name(reader, TypeId::REGCONFIG, oid)?),
        class::DICTIONARY => format!("text search dictionary {}", lookup::name(reader, TypeId::REGDICTIONARY, oid)?),
        class::RULE => format!("rule _RETURN on {}", relation(reader, oid)?),
        class::DEFAULT => format!("default value for {}", describe(reader, address.column_of_default())?),
        class::CONSTRAINT if let Some(constraint) = ConstraintEntry::find(catalog, oid) => {
            format!("constraint {} on {}", constraint.name, relation(reader, constraint.owner.oid())?)
        }
        class::TRIGGER => {
            let entry = TriggerEntry::find(catalog, oid)?;
            format!("trigger {} on {}", entry.trigger.declared_name(), relation(reader, entry.relation)?)
        }
        _ => match address.object(catalog)? {
            ObjectId::Column(id, column) => {
                format!("column {} of {}", catalog.objects().column_name(id, column)?, relation(reader, oid)?)
            }
            ObjectId::Constraint(_, name) => format!("constraint {name}"),
            ObjectId::Policy(id, name) => format!("policy {name} on {}", relation(reader, id.0)?),
            ObjectId::Extension(id) => format!("extension {}", catalog.extensions().get(&id)?.name),
            ObjectId::Auxiliary(id) => {
                let object = catalog.auxiliaries().get(&id)?;
                format!("{} {}", object.kind().noun(), auxiliaries::name(reader, object))
            }
            ObjectId::Publication(id) => format!("publication {}", catalog.publications().get(&id)?.name),
            ObjectId::PublicationMember(table, id) => {
                let name = catalog.publications().name_of(catalog.publishing().member(table, id)?.publication);
                format!("publication of {} in publication {name}", relation(reader, table.0)?)
            }
            ObjectId::Database(id) => format!("database {}", catalog.databases().get(&id)?.name),
            ObjectId::Role(name) => format!("role {name}"),
            _ => return None,
        },
    })
}

fn relation(reader: &Reader<'_>, oid: u32) -> Option<String> {
    let catalog = reader.catalog;
    let id = RelationId(oid);
    let kinds = [
        ("view", catalog.views().contains_key(&id)),
        ("materialized view", catalog.materialized().contains_key(&id)),
        ("sequence", catalog.sequences().contains_key(&id)),
        ("composite type", catalog.types().contains_key(&id)),
        ("index", IndexEntry::find(catalog, oid).is_some()),
    ];
    let kind = kinds.into_iter().find(|(_, applies)| *applies).map_or("table", |(kind, _)| kind);
    Some(format!("{kind} {}", reader.relation_by_oid(oid)?))
}
