//! Time zones, together with a session's date style and output formats.
//!
//! Invariant: the built-in time zone database yields a UTC offset for every SQL timestamp. Past the last year that the
//! database supports, the rules repeat with the 400-year Gregorian cycle.

use crate::text::{DateForm, DateOrder, DateStyle};
use crate::{Error, ErrorKind, Result};
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

const SECOND: i64 = 1_000_000;
/// The length of the 400-year Gregorian cycle in seconds. Dates and weekdays repeat after it.
const GREGORIAN_CYCLE_SECONDS: i64 = 146_097 * 86_400;
/// The maximum magnitude of a numeric offset, in hours.
const MAX_HOURS: f64 = 25.0;

/// Abbreviations with a fixed offset, from PostgreSQL's default set. Abbreviations whose offset has changed over time,
/// such as `MSK` and `CLT`, are not supported and require the full zone name.
const ABBREVIATIONS: &str = "ACDT+10:30 ACSST+10:30 ACST+9:30 ACT-5 ACWST+8:45 ADT-3 AEDT+11 AESST+11 AEST+10 AFT+4:30 AKDT-8 \
    AKST-9 ALMST+7 ALMT+6 AMT-4 AST-4 AWSST+9 AWST+8 AZOST+0 AZOT-1 BDST+2 BDT+6 BNT+8 BORT+8 BOT-4 BRA-3 BRST-2 BRT-3 BST+1 \
    BTT+6 CADT+10:30 CAST+9:30 CCT+8 CDT-5 CEST+2 CET+1 CETDST+2 CHADT+13:45 CHAST+12:45 CHUT+10 CLST-3 COT-5 CST-6 CXT+7 \
    DDUT+10 EAT+3 EDT-4 EEST+3 EET+2 EETDST+3 EGST+0 EGT-1 EST-5 FET+3 FJST+13 FJT+12 FNST-1 FNT-2 GALT-6 GAMT-9 GFT-3 GILT+12 \
    GMT+0 HKT+8 HST-10 ICT+7 IDT+3 IRT+3:30 IST+2 JAYT+9 JST+9 KDT+10 KGST+6 KST+9 LHST+10:30 LIGT+10 MART-9:30 MDT-6 MEST+2 \
    MESZ+2 MET+1 METDST+2 MEZ+1 MHT+12 MMT+6:30 MPT+10 MSD+4 MST-7 MUST+5 MUT+4 MVT+5 MYT+8 NDT-2:30 NFT-3:30 NPT+5:45 NST-3:30 \
    NZDT+13 NZST+12 NZT+12 PDT-7 PET-5 PGT+10 PHT+8 PKST+6 PKT+5 PMDT-2 PMST-3 PONT+11 PST-8 PWT+9 PYST-3 RET+4 SADT+10:30 SAST+2 \
    SCT+4 TAHT-10 TFT+5 TJT+5 TOT+13 TRUT+10 TVT+12 UCT+0 ULAST+9 UT+0 UTC+0 UYST-2 UYT-3 UZST+6 UZT+5 VUT+11 WADT+8 WAKT+12 \
    WAST+7 WAT+1 WDT+9 WET+0 WETDST+1 WFT+12 WGST-2 WGT-3 XJT+6 YAPT+10 YEKST+6 Z+0 ZULU+0";

/// The settings, other than `DateStyle`, that choose among the text formats of a type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct OutputFormats {
    /// True if `bytea_output` is `escape`.
    pub escape_bytea: bool,
    /// `extra_float_digits`, unless it is positive. All positive values select the shortest exact format.
    pub extra_float_digits: Option<i8>,
    /// The position of `IntervalStyle` in [`OutputFormats::INTERVAL_STYLES`].
    pub interval_style: u8,
}

impl OutputFormats {
    /// PostgreSQL's defaults.
    pub const DEFAULT: OutputFormats =
        OutputFormats { escape_bytea: false, extra_float_digits: None, interval_style: 0 };
    /// The values of `IntervalStyle`.
    pub const INTERVAL_STYLES: [&str; 4] = ["postgres", "postgres_verbose", "sql_standard", "iso_8601"];

    /// Reads the validated settings that `setting` returns by name.
    pub fn from_settings<'a>(setting: impl Fn(&str) -> &'a str) -> Self {
        let style = Self::INTERVAL_STYLES.iter().position(|style| *style == setting("IntervalStyle"));
        OutputFormats {
            escape_bytea: setting("bytea_output") == "escape",
            extra_float_digits: setting("extra_float_digits").parse::<i8>().ok().filter(|digits| *digits <= 0),
            interval_style: style.unwrap_or(0) as u8,
        }
    }
}

/// A session's time zone (UTC by default), date style and output formats.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    /// The zone's rules, or `None` for UTC.
    rules: Option<Arc<Rules>>,
    dates: DateStyle,
    formats: OutputFormats,
}

#[derive(Debug)]
struct Rules {
    name: String,
    zone: TimeZone,
}

impl PartialEq for Zone {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name() && self.dates == other.dates && self.formats == other.formats
    }
}

impl Eq for Zone {}

impl Hash for Zone {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name().hash(state);
        self.dates.hash(state);
    }
}

impl Zone {
    /// UTC with the ISO date style.
    pub const UTC: Zone = Zone {
        rules: None,
        dates: DateStyle { form: DateForm::Iso, order: DateOrder::Mdy },
        formats: OutputFormats::DEFAULT,
    };

    fn new(name: impl Into<String>, zone: TimeZone) -> Self {
        Zone { rules: Some(Arc::new(Rules { name: name.into(), zone })), ..Zone::UTC }
    }

    /// Returns this zone with the given date style.
    pub fn with_dates(self, dates: DateStyle) -> Self {
        Zone { dates, ..self }
    }

    /// Returns this zone with the given output formats.
    pub fn with_formats(self, formats: OutputFormats) -> Self {
        Zone { formats, ..self }
    }

    /// Returns the output formats.
    pub fn formats(&self) -> OutputFormats {
        self.formats
    }

    /// Returns the date style.
    pub fn dates(&self) -> DateStyle {
        self.dates
    }

    /// Parses a value of `SET TimeZone`: a case-insensitive IANA name, a number of hours east of Greenwich, or a POSIX
    /// zone.
    ///
    /// # Errors
    /// 22023.
    pub fn parse_setting(text: &str) -> Result<Zone> {
        match text.parse::<f64>() {
            Ok(hours) if hours.abs() <= MAX_HOURS => {
                let seconds = (hours * 3600.0).round() as i64;
                let (east, west) = (offset_text(seconds), offset_text(-seconds));
                Ok(Zone::new(format!("<{east}>{west}"), fixed(seconds).ok_or_else(|| unknown_zone_error(text))?))
            }
            _ => Zone::lookup(text),
        }
    }

    /// Parses the operand of `AT TIME ZONE`: an abbreviation, or a name as in [`Zone::parse_setting`]. Offsets follow
    /// POSIX, so `+02` is west of Greenwich.
    ///
    /// # Errors
    /// 22023.
    pub fn named(text: &str) -> Result<Zone> {
        let trimmed = text.trim();
        let abbreviation_offset = ABBREVIATIONS.split(' ').find_map(|entry| {
            let (name, offset) = entry.split_at(entry.find(['+', '-'])?);
            if name.eq_ignore_ascii_case(trimmed) { seconds(offset) } else { None }
        });
        match abbreviation_offset {
            Some(0) => Ok(Zone::UTC),
            Some(seconds) => {
                Ok(Zone::new(trimmed.to_ascii_uppercase(), fixed(seconds).ok_or_else(|| unknown_zone_error(text))?))
            }
            None => Zone::lookup(text),
        }
    }

    fn lookup(text: &str) -> Result<Zone> {
        let name = text;
        if name.eq_ignore_ascii_case("utc") {
            return Ok(Zone::UTC);
        }
        if name.starts_with(['+', '-']) {
            let zone = seconds(name).and_then(|west| fixed(-west));
            return zone.map(|zone| Zone::new(name, zone)).ok_or_else(|| unknown_zone_error(text));
        }
        // Handle the names generated for numeric offsets, such as `<+05:30>-05:30`. POSIX does not allow a colon inside
        // the brackets.
        let offset = name.strip_prefix('<').and_then(|rest| rest.split_once('>')).map(|(_, west)| west);
        if let Some(zone) =
            offset.filter(|west| west.starts_with(['+', '-'])).and_then(seconds).and_then(|west| fixed(-west))
        {
            return Ok(Zone::new(name, zone));
        }
        if let Ok(zone) = TimeZone::get(name) {
            let name = zone.iana_name().unwrap_or(name).to_owned();
            return Ok(Zone::new(name, zone));
        }
        // A POSIX zone needs a digit. Anything else is an unknown name.
        let posix = if name.contains(|c: char| c.is_ascii_digit()) { TimeZone::posix(name).ok() } else { None };
        posix.map(|zone| Zone::new(name, zone)).ok_or_else(|| unknown_zone_error(text))
    }

    /// Returns the zone's name, as displayed by SHOW.
    pub fn name(&self) -> &str {
        self.rules.as_ref().map_or("UTC", |rules| &rules.name)
    }

    /// Returns true if this is the UTC zone.
    pub fn is_utc(&self) -> bool {
        self.rules.is_none()
    }

    /// Returns the offset in seconds east of UTC at an instant, given in microseconds since the Unix epoch.
    pub fn offset(&self, instant: i64) -> i64 {
        self.rules.as_ref().map_or(0, |rules| rules.zone.to_offset(timestamp(instant)).seconds().into())
    }

    /// Converts an instant to local time. Both are in microseconds since 1970-01-01.
    pub fn to_local(&self, instant: i64) -> i64 {
        instant.saturating_add(self.offset(instant) * SECOND)
    }

    /// Converts a local time to an instant. As in PostgreSQL, a skipped time uses the offset before the transition, and
    /// an ambiguous time resolves to the later instant.
    pub fn to_instant(&self, local: i64) -> i64 {
        let Some(rules) = &self.rules else { return local };
        let civil_time = Offset::UTC.to_datetime(timestamp(local));
        let (AmbiguousOffset::Unambiguous { offset }
        | AmbiguousOffset::Gap { before: offset, .. }
        | AmbiguousOffset::Fold { after: offset, .. }) = rules.zone.to_ambiguous_timestamp(civil_time).offset();
        local.saturating_sub(i64::from(offset.seconds()) * SECOND)
    }

    /// Returns the zone's abbreviation at an instant, such as `CEST`.
    pub fn abbreviation(&self, instant: i64) -> String {
        match &self.rules {
            None => "UTC".into(),
            Some(rules) => rules.zone.to_offset_info(timestamp(instant)).abbreviation().to_owned(),
        }
    }
}

fn unknown_zone_error(text: &str) -> Error {
    let excerpt = crate::text::excerpt(text);
    Error::new(ErrorKind::InvalidParameterValue, format!("time zone \"{excerpt}\" not recognized"))
}

fn fixed(seconds: i64) -> Option<TimeZone> {
    Offset::from_seconds(i32::try_from(seconds).ok()?).ok().map(TimeZone::fixed)
}

/// Converts an instant to a `jiff` timestamp. Instants beyond the range of `jiff` are shifted back by whole Gregorian
/// cycles.
fn timestamp(micros: i64) -> Timestamp {
    let second = micros.div_euclid(SECOND);
    let excess = second - Timestamp::MAX.as_second();
    let second = if excess > 0 {
        second - (excess + GREGORIAN_CYCLE_SECONDS - 1) / GREGORIAN_CYCLE_SECONDS * GREGORIAN_CYCLE_SECONDS
    } else {
        second
    };
    // No SQL timestamp is earlier than the minimum of `jiff`.
    Timestamp::from_second(second).unwrap_or(Timestamp::MIN)
}

/// Parses `±HH[:MM[:SS]]` into seconds.
fn seconds(offset: &str) -> Option<i64> {
    let (sign, rest) = match offset.split_at_checked(1)? {
        ("+", rest) => (1, rest),
        ("-", rest) => (-1, rest),
        _ => return None,
    };
    let mut total = 0;
    let mut unit = 3600;
    for part in rest.split(':') {
        let n: i64 = if part.bytes().all(|b| b.is_ascii_digit()) { part.parse().ok()? } else { return None };
        if unit == 0 || n > if unit == 3600 { 24 } else { 59 } {
            return None;
        }
        total += n * unit;
        unit /= 60;
    }
    Some(sign * total)
}

/// Formats an offset as `±HH[:MM[:SS]]`, as PostgreSQL does.
pub(crate) fn offset_text(seconds: i64) -> String {
    let (sign, rest) = if seconds < 0 { ('-', -seconds) } else { ('+', seconds) };
    let (hours, minutes, seconds) = (rest / 3600, rest / 60 % 60, rest % 60);
    match (minutes, seconds) {
        (0, 0) => format!("{sign}{hours:02}"),
        (minutes, 0) => format!("{sign}{hours:02}:{minutes:02}"),
        (minutes, seconds) => format!("{sign}{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::{parse_timestamp, parse_timestamptz, write_timestamptz};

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
        let noon = parse_timestamp("2026-07-01 12:00", &Zone::UTC)?;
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
            assert_eq!((zone.name(), zone.offset(noon)), (name, offset), "{text}");
        }
        for text in ["PST", "z", "local", "Nix/Da", "", "+", "+1:2:3:4", "+99"] {
            let kind = Zone::parse_setting(text).map_err(|e| e.kind());
            assert_eq!(kind, Err(ErrorKind::InvalidParameterValue), "{text}");
        }
        assert_eq!(Zone::named("cest")?.offset(noon), 7200);
        assert_eq!(Zone::named("+02")?.offset(noon), -7200);
        Ok(())
    }
}
