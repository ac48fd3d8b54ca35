//! Binds COMMENT ON.
//!
//! Invariant: a comment is stored or rejected, except on an extension. Dumps contain those for built-in extensions.

use super::names::{split_column, wrong_kind};
use super::{Binder, BoundDdl, plain_name, undefined_table};
use atoll_model::{CatalogCommand, Error, NamedObject, Result};
use atoll_sql::syntax::tree::{Object, ObjectKind, Phrase};

pub(super) fn comment(binder: &Binder<'_>, object: &Object, text: Option<&str>) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let (relation, column) = match object.kind {
        ObjectKind::Table | ObjectKind::View | ObjectKind::Sequence => {
            (binder.relation_name(plain_name(&object.name)?)?, None)
        }
        ObjectKind::Column => {
            let (table, column) = split_column(plain_name(&object.name)?)?;
            (binder.relation_name(&table)?, Some(column))
        }
        ObjectKind::Extension => return Ok(BoundDdl::empty("COMMENT")),
        other => {
            return Err(Error::unsupported(format!("COMMENT ON {} is not supported", other.keywords()))
                .hint("Comments are supported on tables, table columns, views and sequences."));
        }
    };
    match (object.kind, catalog.names.get(&relation).ok_or_else(|| undefined_table(&relation))?) {
        (ObjectKind::Table, NamedObject::Table(_))
        | (ObjectKind::View, NamedObject::View(_))
        | (ObjectKind::Sequence, NamedObject::Sequence(_))
        | (ObjectKind::Column, _) => {
            Ok(BoundDdl::single("COMMENT", CatalogCommand::Comment { relation, column, text: text.map(str::to_owned) }))
        }
        (kind, _) => Err(wrong_kind(&relation, &kind.keywords().to_lowercase())),
    }
}
