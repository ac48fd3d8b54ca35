//! Reads and displays the values of a setting by its definition in PostgreSQL.
//!
//! Invariant: a displayed number is read as the same number.

use atoll_model::text::parse_bool;
use atoll_model::{Error, Result};
use atoll_sql::catalog::SettingDefinition;

/// Units from the largest to the smallest, each as a multiple of the smallest.
type Units = &'static [(&'static str, f64)];

const SIZES: Units =
    &[("TB", 1_099_511_627_776.0), ("GB", 1_073_741_824.0), ("MB", 1_048_576.0), ("kB", 1024.0), ("B", 1.0)];
const TIMES: Units = &[("d", 8.64e10), ("h", 3.6e9), ("min", 6e7), ("s", 1e6), ("ms", 1e3), ("us", 1.0)];

/// Validates a value, and returns it as SHOW displays it.
pub(super) fn normalize(setting: &SettingDefinition, value: &str) -> Result<String> {
    let name = setting.name;
    let invalid = || Error::invalid_value(format!("invalid value for parameter \"{name}\": \"{value}\""));
    let boolean = parse_bool(value).ok().map(switch);
    match setting.kind {
        "bool" => boolean
            .map(str::to_owned)
            .ok_or_else(|| Error::invalid_value(format!("parameter \"{name}\" requires a Boolean value"))),
        "enum" => {
            let alias = if value.eq_ignore_ascii_case("debug") { Some("debug2") } else { boolean };
            let mut choices = setting.choices.iter().copied();
            let choice = choices.find(|choice| choice.eq_ignore_ascii_case(value) || Some(*choice) == alias);
            let hint = || format!("Available values: {}.", setting.choices.join(", "));
            choice.map(str::to_owned).ok_or_else(|| invalid().hint(hint()))
        }
        "integer" | "real" => {
            let number = to_number(setting, value).ok_or_else(invalid)?;
            check_range(setting, number)?;
            Ok(display(setting, number))
        }
        _ => Ok(value.to_owned()),
    }
}

/// Converts a value to a number in the setting's unit.
pub(super) fn to_number(setting: &SettingDefinition, value: &str) -> Option<f64> {
    let parse = |text: &str| text.trim().parse::<f64>().ok().filter(|number| number.is_finite());
    let with_unit = || {
        let (units, own) = units_of(setting)?;
        units.iter().find_map(|&(unit, size)| Some(parse(value.trim().strip_suffix(unit)?)? * size / own))
    };
    let number = parse(value).or_else(with_unit)?;
    Some(if setting.kind == "integer" { number.round_ties_even() } else { number })
}

fn check_range(setting: &SettingDefinition, number: f64) -> Result<()> {
    let Some([minimum, maximum]) = setting.range else { return Ok(()) };
    let is_too_small = minimum.parse::<f64>().is_ok_and(|minimum| number < minimum);
    let is_too_large = maximum.parse::<f64>().is_ok_and(|maximum| number > maximum);
    if !is_too_small && !is_too_large {
        return Ok(());
    }
    let name = setting.name;
    let unit = setting.unit.map(|unit| format!(" {unit}")).unwrap_or_default();
    Err(Error::invalid_value(format!(
        "{number}{unit} is outside the valid range for parameter \"{name}\" ({minimum} .. {maximum})"
    )))
}

/// Displays a positive number in the largest unit that gives a whole number.
fn display(setting: &SettingDefinition, number: f64) -> String {
    // PostgreSQL displays the options of a socket as plain numbers.
    let has_unit = number > 0.0 && !setting.name.starts_with("tcp_");
    let with_unit = units_of(setting).filter(|_| has_unit).and_then(|(units, own)| {
        let (unit, size) = units.iter().find(|(_, size)| (number * own / size).fract() == 0.0)?;
        Some(format!("{}{unit}", number * own / size))
    });
    with_unit.unwrap_or_else(|| number.to_string())
}

/// Returns the units in which a value can be written, and the size of the setting's own unit.
fn units_of(setting: &SettingDefinition) -> Option<(Units, f64)> {
    let size_in = |units: Units, own: &str| units.iter().find(|(unit, _)| *unit == own).map(|(_, size)| (units, *size));
    match setting.unit? {
        "8kB" => Some((SIZES, 8192.0)),
        own => size_in(SIZES, own).or_else(|| size_in(TIMES, own)),
    }
}

/// Returns the value of a Boolean setting.
pub(crate) fn switch(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}
