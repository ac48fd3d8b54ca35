//! User-defined routines, their parameters, and triggers.

use super::data_type::DataType;
use crate::catalogs::declare::declare;
use crate::catalogs::rules;
use crate::catalogs::table::{Context, Declaration};
use crate::system::members::TriggerEntry;
use crate::system::{print, signatures};
use atoll_model::{Routine, RoutineKind, TriggerEvent, Volatility};
use std::collections::BTreeMap;

pub(super) fn tables() -> Vec<Declaration> {
    let routines = declare! { routines(cx) for own in cx.routines() =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&own.name),
        specific_name: text = specific_name(own), routine_catalog: text = cx.database(),
        routine_schema: text = cx.schema(&own.name), routine_name: text = &own.name,
        routine_type: text = (own.kind != RoutineKind::Aggregate).then(|| own.kind.noun().to_uppercase()),
        module_catalog: text, module_schema: text, module_name: text, udt_catalog: text, udt_schema: text,
        udt_name: text, data_type: text = result(cx, own).map(|ty| ty.name()), character_maximum_length: int4,
        character_octet_length: int4, character_set_catalog: text, character_set_schema: text, character_set_name: text,
        collation_catalog: text, collation_schema: text, collation_name: text, numeric_precision: int4,
        numeric_precision_radix: int4, numeric_scale: int4, datetime_precision: int4, interval_type: text,
        interval_precision: int4, type_udt_catalog: text = result(cx, own).map(|_| cx.database()),
        type_udt_schema: text = result(cx, own).map(|ty| ty.udt_schema()),
        type_udt_name: text = result(cx, own).map(|ty| ty.udt_name()), scope_catalog: text, scope_schema: text,
        scope_name: text, maximum_cardinality: int4, dtd_identifier: text = result(cx, own).map(|_| "0"),
        routine_body: text = if signatures::language(own) == "sql" { "SQL" } else { "EXTERNAL" },
        routine_definition: text = signatures::source(own), external_name: text,
        external_language: text = signatures::language(own).to_uppercase(), parameter_style: text = "GENERAL",
        is_deterministic: text = own.volatility == Volatility::Immutable, sql_data_access: text = "MODIFIES",
        is_null_call: text = result(cx, own).map(|_| own.strict), sql_path: text, schema_level_routine: text = true,
        max_dynamic_result_sets: int4 = 0, is_user_defined_cast: text, is_implicitly_invocable: text,
        security_type: text = if own.security_definer { "DEFINER" } else { "INVOKER" }, to_sql_specific_catalog: text,
        to_sql_specific_schema: text, to_sql_specific_name: text, as_locator: text = false, created: timestamptz,
        last_altered: timestamptz, new_savepoint_level: text, is_udt_dependent: text = false,
        result_cast_from_data_type: text, result_cast_as_locator: text, result_cast_char_max_length: int4,
        result_cast_char_octet_length: int4, result_cast_char_set_catalog: text, result_cast_char_set_schema: text,
        result_cast_char_set_name: text, result_cast_collation_catalog: text, result_cast_collation_schema: text,
        result_cast_collation_name: text, result_cast_numeric_precision: int4,
        result_cast_numeric_precision_radix: int4, result_cast_numeric_scale: int4,
        result_cast_datetime_precision: int4, result_cast_interval_type: text, result_cast_interval_precision: int4,
        result_cast_type_udt_catalog: text, result_cast_type_udt_schema: text, result_cast_type_udt_name: text,
        result_cast_scope_catalog: text, result_cast_scope_schema: text, result_cast_scope_name: text,
        result_cast_maximum_cardinality: int4, result_cast_dtd_identifier: text,
    };
    let parameters = declare! { parameters(cx) for (routine, (position, own))
        in cx.routines().flat_map(|all| all.parameters.iter().enumerate().map(move |own| (all, own))) =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&routine.name),
        specific_name: text = specific_name(routine), ordinal_position: int4 = position + 1,
        parameter_mode: text =
            [print::when(own.mode.is_input(), "IN"), print::when(own.mode.is_output(), "OUT")].concat(),
        is_result: text = false, as_locator: text = false, parameter_name: text = own.name.as_ref(),
        data_type: text = DataType::new(cx, own.ty).name(), character_maximum_length: int4,
        character_octet_length: int4, character_set_catalog: text, character_set_schema: text, character_set_name: text,
        collation_catalog: text, collation_schema: text, collation_name: text, numeric_precision: int4,
        numeric_precision_radix: int4, numeric_scale: int4, datetime_precision: int4, interval_type: text,
        interval_precision: int4, udt_catalog: text = cx.database(),
        udt_schema: text = DataType::new(cx, own.ty).udt_schema(),
        udt_name: text = DataType::new(cx, own.ty).udt_name(), scope_catalog: text, scope_schema: text,
        scope_name: text, maximum_cardinality: int4, dtd_identifier: text = position + 1,
        parameter_default: text = signatures::default(cx.reader, routine, position),
    };
    vec![routines, parameters, triggers()]
}

fn triggers() -> Declaration {
    declare! { triggers(cx)
        for (TriggerEntry { table: id, relation_name: table, trigger: own, .. }, event, order) in events(cx) =>
        trigger_catalog: text = cx.database(), trigger_schema: text = cx.schema(&table),
        trigger_name: text = own.declared_name(),
        event_manipulation: text = event.name(), event_object_catalog: text = cx.database(),
        event_object_schema: text = cx.schema(&table), event_object_table: text = &table,
        action_order: int4 = order,
        action_condition: text = print::trigger_condition(cx.reader, id, own, false),
        action_statement: text = print::trigger_action(cx.reader, own),
        action_orientation: text = if own.for_each_row { "ROW" } else { "STATEMENT" },
        action_timing: text = own.timing.name(), action_reference_old_table: text = own.old_table.as_ref(),
        action_reference_new_table: text = own.new_table.as_ref(), action_reference_old_row: text,
        action_reference_new_row: text, created: timestamptz,
    }
}

/// Returns each trigger once for each of its events, with its place in the firing order. The standard has no triggers
/// for TRUNCATE.
fn events<'a>(cx: &Context<'a>) -> Vec<(TriggerEntry<'a>, TriggerEvent, usize)> {
    let mut all = vec![];
    let mut counts = BTreeMap::new();
    for entry in rules::triggers(cx) {
        let own = entry.trigger;
        for event in own.events.iter().filter(|event| **event != TriggerEvent::Truncate) {
            let count = counts.entry((entry.relation, own.timing.name(), own.for_each_row, *event)).or_insert(0_usize);
            *count += 1;
            all.push((entry.clone(), *event, *count));
        }
    }
    all
}

pub(super) fn specific_name(routine: &Routine) -> String {
    format!("{}_{}", routine.name, routine.id.0)
}

fn result<'a>(cx: &Context<'a>, routine: &Routine) -> Option<DataType<'a>> {
    (routine.kind != RoutineKind::Procedure).then(|| DataType::new(cx, routine.result))
}
