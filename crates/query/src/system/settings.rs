//! The rows of `pg_settings` and `pg_show_all_settings()`.

use crate::access::{SessionAccess, SettingDescription};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

/// Returns one row for each setting, ordered by name.
pub(crate) fn rows(session: &dyn SessionAccess) -> Vec<Vec<Datum>> {
    session.settings().into_iter().map(row).collect()
}

fn row(setting: SettingDescription) -> Vec<Datum> {
    let SettingDescription { name, kind, context, unit, choices, value, boot_value, reset_value } = setting;
    let source = if value == reset_value { "default" } else { "session" };
    let choices = choices.map(|all| Array::from_elements(TypeId::TEXT, all.iter().copied().map(Datum::from).collect()));
    vec![
        name.into(),
        value.into(),
        unit.into(),
        "Atoll".into(), // category
        "".into(),      // short_desc
        Datum::Null,    // extra_desc
        context.into(),
        kind.into(),
        source.into(),
        Datum::Null, // min_val
        Datum::Null, // max_val
        choices.into(),
        boot_value.into(),
        reset_value.into(),
        Datum::Null,  // sourcefile
        Datum::Null,  // sourceline
        false.into(), // pending_restart
    ]
}
