//! The rows of `pg_settings` and `pg_show_all_settings()`.

use crate::access::{SessionAccess, SettingDescription, check_reads_setting};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

/// Returns one row for each setting that a role may read, ordered by name.
pub(crate) fn rows(session: &dyn SessionAccess, role: &str) -> Vec<Vec<Datum>> {
    let catalog = session.latest_catalog();
    let is_readable = |setting: &SettingDescription| check_reads_setting(&catalog, role, setting.name).is_ok();
    session.settings().into_iter().filter(is_readable).map(row).collect()
}

fn row(setting: SettingDescription) -> Vec<Datum> {
    let source = if setting.value == setting.reset_value { "default" } else { "session" };
    let array = |all: &[&str]| Array::from_elements(TypeId::TEXT, all.iter().copied().map(Datum::from).collect());
    vec![
        setting.name.into(),
        setting.value.into(),
        setting.unit.into(),
        setting.category.into(),
        setting.description.into(),
        setting.support.into(),
        setting.context.into(),
        setting.kind.into(),
        source.into(),
        setting.range.map(|[minimum, _]| minimum).into(),
        setting.range.map(|[_, maximum]| maximum).into(),
        setting.choices.map(array).into(),
        setting.boot_value.into(),
        setting.reset_value.into(),
        Datum::Null,  // sourcefile
        Datum::Null,  // sourceline
        false.into(), // pending_restart
    ]
}
