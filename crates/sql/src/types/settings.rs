//! The session state that affects how values are read, printed and converted.

use super::{DateStyle, IntervalStyle, TimeZone, TimestampTz};
use atoll_model::{OutputFormats, Result, Zone};

/// The settings and the transaction time of a session. The defaults are PostgreSQL's, with the time zone UTC.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `TimeZone`
    pub zone: TimeZone,
    /// `DateStyle`
    pub date_style: DateStyle,
    /// `IntervalStyle`
    pub interval_style: IntervalStyle,
    /// `extra_float_digits`
    pub extra_float_digits: i32,
    /// True if `bytea_output` is `escape`.
    pub escape_bytea: bool,
    /// True for the text in which tables store values. It stays valid when ALTER TYPE renames a label or adds a field.
    pub stored_form: bool,
    /// The start of the transaction, which `now()` returns and inputs such as `'today'` use.
    pub now: TimestampTz,
}

impl Settings {
    /// Returns the default settings with the time zone and the formats of a session.
    ///
    /// # Errors
    /// 22023 if the zone is unknown.
    pub fn with_zone(zone: &Zone) -> Result<Settings> {
        if *zone == Zone::UTC {
            return Ok(Settings::default());
        }
        let date_style = DateStyle::parse_setting(&zone.dates().to_string(), DateStyle::default())?;
        let zone_rules = TimeZone::parse_setting(zone.name())?;
        Ok(Settings { zone: zone_rules, date_style, ..Settings::with_formats(zone.formats()) })
    }

    /// Returns the default settings with the given formats.
    pub fn with_formats(formats: OutputFormats) -> Settings {
        let style = OutputFormats::INTERVAL_STYLES.get(usize::from(formats.interval_style));
        Settings {
            interval_style: style.and_then(|name| IntervalStyle::parse_setting(name).ok()).unwrap_or_default(),
            extra_float_digits: formats.extra_float_digits.map_or(1, i32::from),
            escape_bytea: formats.escape_bytea,
            ..Settings::default()
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            zone: TimeZone::default(),
            date_style: DateStyle::default(),
            interval_style: IntervalStyle::default(),
            extra_float_digits: 1,
            escape_bytea: false,
            stored_form: false,
            now: TimestampTz::from_unix_micros(0),
        }
    }
}
