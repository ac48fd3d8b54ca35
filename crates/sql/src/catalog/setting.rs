//! PostgreSQL's definitions of its settings, in the releases 15 to 18.

use super::tsv::{list, rows};
use std::sync::LazyLock;

/// A setting as PostgreSQL defines it.
#[derive(Debug)]
pub struct SettingDefinition {
    /// The name as SHOW displays it.
    pub name: &'static str,
    /// The type: `bool`, `enum`, `integer`, `real` or `string`.
    pub kind: &'static str,
    /// Who can change the setting, and when.
    pub context: &'static str,
    /// True if reading it needs the privileges of `pg_read_all_settings`.
    pub is_restricted: bool,
    /// The unit of a number.
    pub unit: Option<&'static str>,
    /// The value before any configuration. A number is in the setting's unit.
    pub default: &'static str,
    /// The least and the greatest number.
    pub range: Option<[&'static str; 2]>,
    /// The values of an enum.
    pub choices: Vec<&'static str>,
    /// The section of the manual.
    pub category: &'static str,
    /// One sentence about the setting.
    pub description: &'static str,
}

static SETTINGS: LazyLock<Vec<SettingDefinition>> =
    LazyLock::new(|| rows::<11>(include_str!("../../data/settings.tsv")).map(definition).collect());

fn definition(fields: [&'static str; 11]) -> SettingDefinition {
    let [name, kind, context, restricted, unit, default, minimum, maximum, choices, category, description] = fields;
    SettingDefinition {
        name,
        kind,
        context,
        is_restricted: restricted == "t",
        unit: (!unit.is_empty()).then_some(unit),
        default,
        range: (!minimum.is_empty()).then_some([minimum, maximum]),
        choices: list(choices).collect(),
        category,
        description,
    }
}

/// Returns all settings, ordered by their names in lower case.
pub fn settings() -> &'static [SettingDefinition] {
    &SETTINGS
}

/// Looks up a setting by its name, in any case.
pub fn setting_named(name: &str) -> Option<&'static SettingDefinition> {
    let all = settings();
    all.binary_search_by(|setting| folded(setting.name).cmp(folded(name))).ok().map(|position| &all[position])
}

fn folded(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().map(|byte| byte.to_ascii_lowercase())
}
