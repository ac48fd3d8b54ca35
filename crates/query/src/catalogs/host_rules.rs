//! The views of the host rules and the user name maps.
//!
//! Invariant: a rule can contain a password, so [only superusers](crate::system::acl::may_read_system_table) read these
//! views.

use super::table::{Context, Declaration, optional_text, t, table, texts};
use atoll_hba::{Mapping, Policy, Rule};
use atoll_model::{Row, Value};

const RULES: &str = "line_number:int4 type:text database:text[] user_name:text[] address:text netmask:text \
    auth_method:text options:text[] error:text";

const MAPPINGS: &str = "line_number:int4 map_name:text sys_name:text pg_username:text error:text";

/// Returns the views in `pg_catalog`.
pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table("pg_hba_file_rules", RULES, |cx| rows(cx, RULES, |own| own.rules().iter().map(rule_row).collect())),
        table("pg_ident_file_mappings", MAPPINGS, |cx| {
            rows(cx, MAPPINGS, |own| own.mappings().iter().map(mapping_row).collect())
        }),
    ]
}

/// Returns `atoll.authentication`, which has the texts as they were written.
pub(super) fn definition() -> Declaration {
    table("authentication", "host_rules:text user_maps:text", |cx| {
        let stored = cx.rights.host_rules().as_deref().cloned().unwrap_or_default();
        vec![vec![optional_text(stored.rules), optional_text(stored.maps)]]
    })
}

/// Returns the rows for the stored texts. If a later release has stored them, one row may only have the error.
fn rows(cx: &Context<'_>, columns: &str, rows_of: fn(&Policy) -> Vec<Row>) -> Vec<Row> {
    match Policy::stored_in(cx.rights) {
        Ok(policy) => rows_of(&policy),
        Err(error) => {
            let mut row = vec![Value::Null; columns.split_whitespace().count() - 1];
            row.push(t(error.message()));
            vec![row]
        }
    }
}

fn rule_row(rule: &Rule) -> Row {
    let all = (rule.kind != "local").then(|| "all".to_owned());
    vec![
        Value::Int4(rule.line.cast_signed()),
        t(rule.kind),
        texts(rule.databases()),
        texts(rule.roles()),
        optional_text(rule.network.map(|network| network.addr().to_string()).or(all)),
        optional_text(rule.network.map(|network| network.netmask().to_string())),
        t(rule.method.name()),
        if rule.options.is_empty() { Value::Null } else { texts(rule.options.clone()) },
        Value::Null,
    ]
}

fn mapping_row(mapping: &Mapping) -> Row {
    let line = Value::Int4(mapping.line.cast_signed());
    vec![line, t(mapping.map.as_str()), t(mapping.system_name()), t(mapping.role()), Value::Null]
}
