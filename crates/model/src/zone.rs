//! A session's time zone, date style and output formats, in a form that is cheap to clone and compare.
//!
//! Invariant: input such as `today` is rejected unless [`Zone::at`] has supplied the current time.

use crate::Result;
use crate::datetime::{DateStyle, IntervalStyle, Settings, TimeZone, TimestampTz, XmlInput};
use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

static DEFAULT_SETTINGS: LazyLock<Settings> =
    LazyLock::new(|| Settings { lenient: true, now: TimestampTz::NEG_INFINITY, ..Settings::default() });

/// The settings, other than `DateStyle`, that choose among the text formats of a type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct OutputFormats {
    /// True if `bytea_output` is `escape`.
    pub escape_bytea: bool,
    /// `extra_float_digits`, unless it is positive. All positive values select the shortest exact format.
    pub extra_float_digits: Option<i8>,
    /// The position of `IntervalStyle` in [`OutputFormats::INTERVAL_STYLES`].
    pub interval_style: u8,
    /// True if `xmloption` is `document`.
    pub xml_documents: bool,
}

impl OutputFormats {
    /// PostgreSQL's defaults.
    pub const DEFAULT: OutputFormats =
        OutputFormats { escape_bytea: false, extra_float_digits: None, interval_style: 0, xml_documents: false };
    /// The values of `IntervalStyle`.
    pub const INTERVAL_STYLES: [&str; 4] = ["postgres", "postgres_verbose", "sql_standard", "iso_8601"];

    /// Reads the validated settings that `setting` returns by name.
    pub fn from_settings<'a>(setting: impl Fn(&str) -> &'a str) -> Self {
        let style = Self::INTERVAL_STYLES.iter().position(|style| *style == setting("IntervalStyle"));
        OutputFormats {
            escape_bytea: setting("bytea_output") == "escape",
            extra_float_digits: setting("extra_float_digits").parse::<i8>().ok().filter(|digits| *digits <= 0),
            interval_style: style.unwrap_or(0) as u8,
            xml_documents: setting("xmloption") == "document",
        }
    }
}

/// A session's time zone (UTC by default), date style and output formats.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    /// `None` stands for the defaults.
    settings: Option<Arc<Settings>>,
    formats: OutputFormats,
}

impl PartialEq for Zone {
    fn eq(&self, other: &Self) -> bool {
        let is_shared = std::ptr::eq(self.settings(), other.settings());
        (is_shared || (self.name() == other.name() && self.dates() == other.dates())) && self.formats == other.formats
    }
}

impl Eq for Zone {}

impl Hash for Zone {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name().hash(state);
        self.dates().hash(state);
    }
}

impl Zone {
    /// UTC with the ISO date style.
    pub const UTC: Zone = Zone { settings: None, formats: OutputFormats::DEFAULT };

    /// Parses a value of `SET TimeZone`.
    ///
    /// # Errors
    /// Those of [`TimeZone::parse_setting`].
    pub fn parse_setting(text: &str) -> Result<Zone> {
        // Sessions and plans keep only the name, so it must be a valid setting too.
        let zone = TimeZone::parse_setting(TimeZone::parse_setting(text)?.name())?;
        Ok(Zone::UTC.with(|settings| settings.zone = zone))
    }

    fn with(self, change: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = self.settings().clone();
        change(&mut settings);
        Zone { settings: Some(Arc::new(settings)), formats: self.formats }
    }

    /// Returns this zone with the given date style.
    pub fn with_dates(self, dates: DateStyle) -> Self {
        self.with(|settings| settings.date_style = dates)
    }

    /// Returns this zone with the given output formats.
    pub fn with_formats(self, formats: OutputFormats) -> Self {
        Zone { formats, ..self }.with(|settings| settings.set_formats(formats))
    }

    /// Returns this zone with the time that `now` and `today` refer to, in microseconds since 1970. Comparisons of
    /// zones ignore it.
    pub fn at(self, now: i64) -> Self {
        self.with(|settings| settings.now = TimestampTz::from_unix_micros(now))
    }

    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        match &self.settings {
            Some(settings) => settings,
            None => &DEFAULT_SETTINGS,
        }
    }

    /// Returns the output formats.
    pub fn formats(&self) -> OutputFormats {
        self.formats
    }

    /// Returns the date style.
    pub fn dates(&self) -> DateStyle {
        self.settings().date_style
    }

    /// Returns the zone's name, as displayed by SHOW.
    pub fn name(&self) -> &str {
        self.settings().zone.name()
    }
}

impl Settings {
    /// Returns the settings of a session. The current time is the start of 1970 unless `zone` has one.
    pub fn with_zone(zone: &Zone) -> Settings {
        let settings = Settings { lenient: false, ..zone.settings().clone() };
        if settings.now.is_finite() { settings } else { Settings { now: TimestampTz::from_unix_micros(0), ..settings } }
    }

    /// Returns the default settings with the given formats.
    pub fn with_formats(formats: OutputFormats) -> Settings {
        let mut settings = Settings::default();
        settings.set_formats(formats);
        settings
    }

    fn set_formats(&mut self, formats: OutputFormats) {
        self.interval_style = IntervalStyle::ALL.get(usize::from(formats.interval_style)).copied().unwrap_or_default();
        self.extra_float_digits = formats.extra_float_digits.map_or(1, i32::from);
        self.escape_bytea = formats.escape_bytea;
        self.xml_input = if formats.xml_documents { XmlInput::Document } else { XmlInput::Content };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use crate::text::{parse_timestamptz, write_timestamptz};

    /// The expected values come from PostgreSQL 15.
    #[test]
    fn handles_daylight_saving_transitions() -> Result<()> {
        let berlin = Zone::parse_setting("europe/berlin")?;
        assert_eq!(berlin.name(), "Europe/Berlin");
        for (text, expected) in [
            ("2026-07-01 12:00", "2026-07-01 12:00:00+02"),
            ("2026-03-29 02:30", "2026-03-29 03:30:00+02"),
            ("2026-10-25 02:30", "2026-10-25 02:30:00+01"),
            ("1800-01-01 00:00", "1800-01-01 00:00:00+00:53:28"),
            ("20000-07-01 00:00", "20000-07-01 00:00:00+02"),
            ("4000-01-01 BC", "4000-01-01 00:00:00+00:53:28 BC"),
            ("2026-07-01 12:00 America/New_York", "2026-07-01 18:00:00+02"),
            ("2026-07-01 12:00 PST", "2026-07-01 22:00:00+02"),
            ("2026-07-01 12:00 UTC+3", "2026-07-01 17:00:00+02"),
        ] {
            let mut out = vec![];
            write_timestamptz(parse_timestamptz(text, &berlin)?, &berlin, &mut out);
            assert_eq!(String::from_utf8_lossy(&out), expected, "{text}");
        }
        Ok(())
    }

    #[test]
    fn zone_names_match_postgresql() -> Result<()> {
        let noon = TimestampTz::parse("2026-07-01 12:00", &Settings::default())?.micros();
        for (text, name, offset) in [
            ("+05:30", "+05:30", -19_800),
            ("+05", "<+05>-05", 18_000),
            ("-5", "<-05>+05", -18_000),
            ("5.5", "<+05:30>-05:30", 19_800),
            ("pst8pdt", "PST8PDT", -25_200),
            ("EST5", "EST5", -18_000),
            ("UTC+3", "UTC+3", -10_800),
            ("gmt", "GMT", 0),
            ("<+03>-3", "<+03>-3", 10_800),
            ("utc", "UTC", 0),
        ] {
            let zone = Zone::parse_setting(text)?;
            assert_eq!((zone.name(), zone.settings().zone.offset_at(noon)), (name, offset), "{text}");
        }
        for text in ["PST", "z", "local", "Nix/Da", "", "+", "+1:2:3:4", "+999"] {
            let kind = Zone::parse_setting(text).map_err(|e| e.kind());
            assert_eq!(kind, Err(ErrorKind::InvalidParameterValue), "{text}");
        }
        Ok(())
    }
}
