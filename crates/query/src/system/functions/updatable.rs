//! `pg_relation_is_updatable` and `pg_column_is_updatable`.
//!
//! Invariant: the result for a view comes from the analysis that the binder applies to changes.

use super::context::{CallContext, Code};
use crate::names::SearchPath;
use crate::system::with_context;
use atoll_model::{RelationId, TriggerEvent, TriggerTiming};
use atoll_sql::types::Datum;

const UPDATE: i32 = 1 << 2;
const INSERT: i32 = 1 << 3;
const DELETE: i32 = 1 << 4;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_relation_is_updatable" => |cx, call| Ok(Datum::Int4(events(cx, call.argument(0)?, None, call.flag(1)))),
        "pg_column_is_updatable" => |cx, call| {
            let index = usize::try_from(call.argument::<i64>(1)? - 1).ok();
            let events = events(cx, call.argument(0)?, index, call.flag(2));
            Ok(Datum::Bool(index.is_some() && events & (UPDATE | DELETE) == UPDATE | DELETE))
        },
        _ => return None,
    };
    Some(code)
}

/// Returns the mask of the changes that a relation allows, if they assign the given column or else any column.
fn events(cx: &CallContext<'_>, oid: u32, column: Option<usize>, includes_triggers: bool) -> i32 {
    let catalog = cx.catalog;
    let id = RelationId(oid);
    let Some(view) = catalog.views().get(&id).and_then(|view| cx.relations.table(&view.name)) else {
        let is_table = catalog.tables().contains_key(&id) && !catalog.materialized().contains_key(&id);
        return if is_table { INSERT | UPDATE | DELETE } else { 0 };
    };
    let path = SearchPath::stored(catalog, cx.identity.database);
    let automatic = match with_context(cx.relations, &path, None, |context| Ok(context.updatable_columns(&view))) {
        Ok(Some(all)) if column.map_or(all.contains(&true), |at| all.get(at) == Some(&true)) => {
            INSERT | UPDATE | DELETE
        }
        Ok(Some(_)) => DELETE,
        _ => 0,
    };
    let triggers =
        catalog.triggers().of(id).iter().filter(|t| includes_triggers && t.timing == TriggerTiming::InsteadOf);
    triggers.flat_map(|trigger| &trigger.events).fold(automatic, |mask, event| match event {
        TriggerEvent::Insert => mask | INSERT,
        TriggerEvent::Update => mask | UPDATE,
        TriggerEvent::Delete => mask | DELETE,
        TriggerEvent::Truncate => mask,
    })
}
