//! Binds COMMENT ON.
//!
//! Invariant: a comment is stored or rejected, except on an extension that is built in or not installed.

use crate::ddl::{Binder, BoundDdl, as_plain_name, object};
use atoll_model::{ObjectCommand, Result};
use atoll_sql::syntax::tree::{Object, ObjectKind};

pub(crate) fn comment(binder: &Binder<'_>, target: &Object, text: Option<&str>) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("COMMENT");
    let kind = match (target.kind, as_plain_name(&target.name)) {
        (ObjectKind::Extension, Some(name)) if name.name == "plpgsql" => return Ok(bound),
        (ObjectKind::Extension, Some(name))
            if binder.catalog.extension(binder.identity.database, &name.name).is_none() =>
        {
            bound.warning("01000", format!("extension \"{}\" is not installed, so the comment is ignored", name.name));
            return Ok(bound);
        }
        // TABLE also names topics and materialized views.
        (ObjectKind::Table, Some(name)) => match object::kind_of(binder.catalog, &object::relation(binder, name)?) {
            kind @ (ObjectKind::Topic | ObjectKind::MaterializedView) => kind,
            _ => ObjectKind::Table,
        },
        (kind, _) => kind,
    };
    let object = object::resolve(binder, kind, &target.name)?;
    object::check_owner(binder, &object)?;
    bound.object(ObjectCommand::Comment { object, text: text.map(str::to_owned) });
    Ok(bound)
}
