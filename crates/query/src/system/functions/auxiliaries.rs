//! The functions that describe statistics objects, the objects of text search, and the events of event triggers.

use super::context::{Call, CallContext, Code};
use super::objects::{self, reader};
use crate::access::FiredEvent;
use crate::system::{auxiliaries, extended_statistics};
use atoll_model::{Auxiliary, AuxiliaryKind, DdlEvent, Error, RelationId, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};
use std::sync::Arc;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_get_statisticsobjdef" => |cx, call| {
            Ok(statistics(cx, call)?.and_then(|own| extended_statistics::definition(&reader(cx), own)).into())
        },
        "pg_get_statisticsobjdef_columns" => {
            |cx, call| Ok(statistics(cx, call)?.and_then(|own| extended_statistics::keys(&reader(cx), own)).into())
        }
        "pg_get_statisticsobjdef_expressions" => expressions,
        "pg_statistics_obj_is_visible" => {
            |cx, call| Ok(objects::is_visible(statistics(cx, call)?.map(|own| auxiliaries::name(&reader(cx), own))))
        }
        "pg_ts_config_is_visible" => |cx, call| is_visible(cx, call, AuxiliaryKind::Configuration),
        "pg_ts_dict_is_visible" => |cx, call| is_visible(cx, call, AuxiliaryKind::Dictionary),
        "pg_event_trigger_ddl_commands" => |cx, call| {
            let fired = fired_event(cx, call, None)?;
            Ok(call.records(if fired.event == DdlEvent::CommandEnd { fired.rows.clone() } else { Vec::new() }))
        },
        "pg_event_trigger_dropped_objects" => {
            |cx, call| Ok(call.records(fired_event(cx, call, Some(DdlEvent::Drop))?.rows.clone()))
        }
        "pg_event_trigger_table_rewrite_oid" => |cx, call| rewrite_detail(cx, call, 0),
        "pg_event_trigger_table_rewrite_reason" => |cx, call| rewrite_detail(cx, call, 1),
        _ => return None,
    };
    Some(code)
}

fn statistics<'a>(cx: &CallContext<'a>, call: &Call<'_>) -> Result<Option<&'a Auxiliary>> {
    let object = cx.catalog.auxiliaries().get(&RelationId(call.argument(0)?));
    Ok(object.map(|own| &**own).filter(|own| own.database == cx.identity.database && own.statistics().is_some()))
}

fn expressions(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let texts = statistics(cx, call)?.map(|own| extended_statistics::expressions(&reader(cx), own)).unwrap_or_default();
    if texts.is_empty() {
        return Ok(Datum::Null);
    }
    Ok(Array::from_elements(TypeId::TEXT, texts.into_iter().map(Datum::from).collect()).into())
}

fn is_visible(cx: &CallContext<'_>, call: &Call<'_>, kind: AuxiliaryKind) -> Result<Datum> {
    Ok(objects::is_visible(auxiliaries::search_object_name(&reader(cx), kind, call.argument(0)?)))
}

/// Returns the event whose triggers are running, which must be the `required` one.
fn fired_event(cx: &CallContext<'_>, call: &Call<'_>, required: Option<DdlEvent>) -> Result<Arc<FiredEvent>> {
    let fired = cx.session.fired_event().filter(|fired| required.is_none_or(|event| event == fired.event));
    fired.ok_or_else(|| {
        let kind = required.map_or_else(|| "an".to_owned(), |event| format!("a {}", event.name()));
        Error::with_sqlstate(
            "39P03",
            format!("{}() can only be called in {kind} event trigger function", call.function.name),
        )
    })
}

fn rewrite_detail(cx: &CallContext<'_>, call: &Call<'_>, index: usize) -> Result<Datum> {
    let fired = fired_event(cx, call, Some(DdlEvent::TableRewrite))?;
    Ok(fired.rows.iter().flatten().nth(index).cloned().unwrap_or_default())
}
