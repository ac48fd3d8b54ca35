//! Triggers, policies, and the rules that stand for the queries of views.
//!
//! Invariant: a view's rule has the OID of the view, and a trigger's constraint has that of the trigger.

use super::class::classes_of;
use super::declare::{declare, list, nonempty};
use super::table::{Context, Declaration};
use crate::names::SearchPath;
use crate::system::members::{TableEntry, TriggerEntry};
use crate::system::{definitions as def, print, texts, with_context};
use atoll_model::{
    Deferral, ObjectId, Policy, PolicyCommand, RelationId, Table, Trigger, TriggerEvent, TriggerFiring,
    TriggerFunction, TriggerTiming,
};
use atoll_sql::algebra::OutputColumn;
use atoll_sql::catalog::reference::uncallable_functions_named;
use atoll_sql::syntax::parse_query;
use atoll_sql::syntax::tree::Dml;
use atoll_sql::types::Datum;

pub(super) fn tables() -> Vec<Declaration> {
    let rules = declare! { pg_rewrite(cx) for view in classes_of(cx, "vm") =>
        oid: oid = view.oid, rulename: name = "_RETURN", ev_class: oid = view.oid, ev_type: char = '1',
        ev_enabled: char = 'O', is_instead: bool = true, ev_qual: pg_node_tree = "<>",
        ev_action: pg_node_tree = query_tree(cx, view.id),
    };
    let policy_table = declare! { pg_policy(cx) for (table, policy) in policies(cx) =>
        oid: oid = policy.id.0, polname: name = &policy.name, polrelid: oid = table.id.0,
        polcmd: char = match policy.command {
            PolicyCommand::All => '*',
            PolicyCommand::Select => 'r',
            PolicyCommand::Insert => 'a',
            PolicyCommand::Update => 'w',
            PolicyCommand::Delete => 'd',
        },
        polpermissive: bool = policy.permissive,
        polroles: _oid = nonempty(policy.roles.iter().map(|role| cx.role(role))).unwrap_or(vec![0]),
        polqual: pg_node_tree = conditions(cx, table, policy).0,
        polwithcheck: pg_node_tree = conditions(cx, table, policy).1,
    };
    let policy_view = declare! { pg_policies(cx) for (table, policy) in policies(cx) =>
        schemaname: name = cx.schema(&table.name), tablename: name = &table.name, policyname: name = &policy.name,
        permissive: text = if policy.permissive { "PERMISSIVE" } else { "RESTRICTIVE" },
        roles: _name = nonempty(policy.roles.iter().map(String::as_str)).unwrap_or(vec!["public"]),
        cmd: text = policy.command.name(), qual: text = conditions(cx, table, policy).0,
        with_check: text = conditions(cx, table, policy).1,
    };
    vec![trigger_table(), rules, policy_table, policy_view]
}

/// Returns the part of PostgreSQL's query tree that has the origin of each column of a view. PostgREST parses it to
/// find the keys of the view.
fn query_tree(cx: &Context<'_>, view: RelationId) -> String {
    let entries = result_columns(cx, view).into_iter().flatten().zip(1_u32..).map(|(column, number)| {
        let (table, origin) = column.origin.map_or((0, 0), |(table, index)| (table.oid, index + 1));
        format!("{{TARGETENTRY :resno {number} :resorigtbl {table} :resorigcol {origin}}}")
    });
    format!("({{QUERY :targetList ({})}})", list(entries).join(" "))
}

/// Binds the query of a view or materialized view.
fn result_columns(cx: &Context<'_>, view: RelationId) -> Option<Vec<OutputColumn>> {
    let catalog = cx.reader.catalog;
    let materialized = || Some(&catalog.materialized().get(&view)?.query);
    let text = catalog.views().get(&view).map(|own| &own.query).or_else(materialized)?;
    let query = Dml::Query(Box::new(parse_query(text).ok()?));
    let path = SearchPath::stored(catalog, cx.reader.path.database());
    with_context(cx.reader.relations, &path, None, |context| context.statement(&query, &[])).ok()?.output
}

/// Returns the letter with which the catalogs show when a trigger or an event trigger fires.
pub(super) fn firing_letter(firing: TriggerFiring) -> char {
    match firing {
        TriggerFiring::Origin => 'O',
        TriggerFiring::Replica => 'R',
        TriggerFiring::Always => 'A',
        TriggerFiring::Disabled => 'D',
    }
}

/// Returns the action that makes a new trigger or event trigger fire like this, if it needs one.
pub(super) fn firing_action(firing: TriggerFiring) -> Option<&'static str> {
    match firing {
        TriggerFiring::Origin => None,
        TriggerFiring::Replica => Some("ENABLE REPLICA"),
        TriggerFiring::Always => Some("ENABLE ALWAYS"),
        TriggerFiring::Disabled => Some("DISABLE"),
    }
}

fn trigger_table() -> Declaration {
    declare! { pg_trigger(cx) for TriggerEntry { oid, trigger, table, relation, parent, .. } in triggers(cx) =>
        oid: oid = oid, tgrelid: oid = relation, tgparentid: oid = parent.unwrap_or(0),
        tgname: name = trigger.declared_name(),
        tgfoid: oid = function_oid(trigger), tgtype: int2 = type_bits(trigger),
        tgenabled: char = firing_letter(trigger.firing),
        tgisinternal: bool = false, tgconstrrelid: oid = trigger.referenced_table.map_or(0, |id| id.0),
        tgconstrindid: oid = 0, tgconstraint: oid = trigger.constraint.map_or(0, |_| oid),
        tgdeferrable: bool = trigger.constraint.is_some_and(|deferral| !deferral.is_never()),
        tginitdeferred: bool = trigger.constraint == Some(Deferral::Deferred), tgnargs: int2 = trigger.arguments.len(),
        tgattr: int2vector = match TableEntry::find(cx.catalog, relation) {
            Some(entry) => entry.attnums(&trigger.columns),
            None => list(trigger.columns.iter().filter_map(|id| def::column_number(cx.catalog, table, *id))),
        },
        tgargs: bytea = Datum::from(list(trigger.arguments.iter().flat_map(|argument| argument.bytes().chain([0])))),
        tgqual: pg_node_tree = print::trigger_condition(cx.reader, table, trigger, false),
        tgoldtable: name = trigger.old_table.as_ref(), tgnewtable: name = trigger.new_table.as_ref(),
    }
}

/// Returns the triggers of the current database.
pub(super) fn triggers<'a>(cx: &Context<'a>) -> Vec<TriggerEntry<'a>> {
    let catalog = cx.reader.catalog;
    let relations = cx.scope.select(catalog.triggers()).into_iter().map(|(id, _)| id);
    let relations = relations.filter(|id| catalog.relation_name(*id).is_some_and(|name| cx.includes(name)));
    list(relations.flat_map(|id| TriggerEntry::all(catalog, id)).filter(|entry| cx.scope.has_oid(entry.relation)))
}

fn function_oid(trigger: &Trigger) -> u32 {
    match &trigger.function {
        TriggerFunction::Routine(id) => id.0,
        TriggerFunction::BuiltIn(name) => uncallable_functions_named(name).next().map_or(0, |function| function.oid),
    }
}

fn type_bits(trigger: &Trigger) -> i16 {
    let has = |event| trigger.events.contains(&event);
    let bits = [
        trigger.for_each_row,
        trigger.timing == TriggerTiming::Before,
        has(TriggerEvent::Insert),
        has(TriggerEvent::Delete),
        has(TriggerEvent::Update),
        has(TriggerEvent::Truncate),
        trigger.timing == TriggerTiming::InsteadOf,
    ];
    bits.iter().rfold(0, |higher, bit| 2 * higher + i16::from(*bit))
}

pub(super) fn policies<'a>(cx: &Context<'a>) -> Vec<(&'a Table, &'a Policy)> {
    let catalog = cx.reader.catalog;
    list(
        cx.tables()
            .flat_map(|table| catalog.row_security().policies_of(table.id).iter().map(move |own| (table, &**own))),
    )
}

/// Returns the conditions after USING and WITH CHECK.
pub(super) fn conditions(cx: &Context<'_>, table: &Table, policy: &Policy) -> (Option<String>, Option<String>) {
    let show = |text: &String| texts::show(cx.reader, &ObjectId::Policy(table.id, policy.name.clone()), text, false);
    (policy.using.as_ref().map(show), policy.check.as_ref().map(show))
}
