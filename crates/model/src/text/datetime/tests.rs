//! Tests that dates and times are parsed and formatted as in PostgreSQL 15.

use super::*;
use crate::ErrorKind;
use crate::datetime::{DateStyle, Settings};
use crate::text::error::utf8;
use proptest::prelude::*;

fn capture_output(write: impl Fn(&mut Vec<u8>)) -> String {
    let mut out = Vec::new();
    write(&mut out);
    utf8(out)
}

#[test]
fn dates() {
    for (text, expected) in [
        ("1970-01-01", "1970-01-01"),
        ("2013-2-3", "2013-02-03"),
        ("20130203", "2013-02-03"),
        ("2013/02/03", "2013-02-03"),
        ("2/3/2013", "2013-02-03"),
        ("Feb 3, 2013", "2013-02-03"),
        ("3 February 2013", "2013-02-03"),
        ("2013-Feb-03", "2013-02-03"),
        ("2000-02-29", "2000-02-29"),
        ("0044-03-15 BC", "0044-03-15 BC"),
        ("12013-01-01", "12013-01-01"),
        ("2013-01-01 23:59:59", "2013-01-01"),
        ("epoch", "1970-01-01"),
    ] {
        assert_eq!(
            parse_date(text, &Zone::UTC).map(|d| capture_output(|o| write_date(d, &Zone::UTC, o))).ok().as_deref(),
            Some(expected),
            "{text}"
        );
    }
    for (text, kind) in [
        ("2013-02-29", ErrorKind::DatetimeOverflow),
        ("2013-13-01", ErrorKind::DatetimeOverflow),
        ("0000-01-01", ErrorKind::DatetimeOverflow),
        ("99999999-01-01", ErrorKind::DatetimeOverflow),
        ("", ErrorKind::InvalidDatetime),
        ("soon", ErrorKind::InvalidDatetime),
        ("2013-01", ErrorKind::InvalidDatetime),
        ("2013-01-01x", ErrorKind::InvalidDatetime),
        ("today", ErrorKind::NotSupported),
    ] {
        assert_eq!(parse_date(text, &Zone::UTC).map_err(|e| e.kind()), Err(kind), "{text}");
    }
}

#[test]
fn timestamps() {
    for (text, expected) in [
        ("2013-01-02 03:04:05", "2013-01-02 03:04:05+00"),
        ("2013-01-02T03:04:05.678900Z", "2013-01-02 03:04:05.6789+00"),
        ("2013-01-02 03:04:05+02", "2013-01-02 01:04:05+00"),
        ("2013-01-02 03:04:05 -0530", "2013-01-02 08:34:05+00"),
        ("2013-01-02 03:04:05.1234567 UTC", "2013-01-02 03:04:05.123457+00"),
        ("2013-01-02 11:04 PM", "2013-01-02 23:04:00+00"),
        ("2013-01-02 24:00:00", "2013-01-03 00:00:00+00"),
        ("2013-01-02 23:59:60", "2013-01-03 00:00:00+00"),
        ("Jan 2 2013 03:04:05", "2013-01-02 03:04:05+00"),
        ("0001-01-01 00:00:00 BC", "0001-01-01 00:00:00+00 BC"),
        ("2013-01-02", "2013-01-02 00:00:00+00"),
    ] {
        let actual =
            parse_timestamptz(text, &Zone::UTC).map(|t| capture_output(|o| write_timestamptz(t, &Zone::UTC, o)));
        assert_eq!(actual.as_deref().ok(), Some(expected), "{text}");
    }
    assert_eq!(
        parse_timestamp("2013-01-02 03:04:05+02", &Zone::UTC).ok(),
        parse_timestamp("2013-01-02 03:04:05", &Zone::UTC).ok()
    );
    for (text, kind) in [
        ("2013-01-02 25:00:00", ErrorKind::DatetimeOverflow),
        ("2013-01-02 03:60", ErrorKind::DatetimeOverflow),
        ("2013-01-02 03", ErrorKind::InvalidDatetime),
        ("03:04:05", ErrorKind::InvalidDatetime),
        ("2013-01-02 03:04:05 Nix/Da", ErrorKind::InvalidParameterValue),
        ("300000-01-01 00:00", ErrorKind::DatetimeOverflow),
    ] {
        assert_eq!(parse_timestamptz(text, &Zone::UTC).map_err(|e| e.kind()), Err(kind), "{text}");
    }
}

#[test]
fn data_may_use_spellings_that_literals_may_not() -> Result<()> {
    for text in ["Sat 2000-01-01 00:00:00.5", "00:00:00.5 01-Jan-2000", "1999-12-31 23:59:60.5"] {
        assert_eq!(parse_timestamp(text, &Zone::UTC)?, 946_684_800_500_000, "{text}");
    }
    for text in ["Mar. 4, 2020", "2020. 3. 4.", "3/4 2020", "4 20 Mar", "20200304T", "01:00 Europe/Berlin Mar 4 2020"] {
        assert_eq!(parse_timestamptz(text, &Zone::UTC)?, 1_583_280_000_000_000, "{text}");
        assert!(TimestampTz::parse(text, &Settings::default()).is_err(), "{text}");
    }
    for text in ["2000-01-01T00:00:00Z", "epoch", "00:00 Europe/Berlin", "Mar 4 2020 12:00 AM"] {
        assert_eq!(parse_time(text, &Zone::UTC)?, 0, "{text}");
    }
    for (text, expected) in [
        ("1 day 1 day 01:00 30 min", "2 days 01:30:00"),
        ("01:00 1.5 days", "1 day 13:00:00"),
        ("1 2 ago", "-00:00:03"),
        ("-.5 days", "-12:00:00"),
        (" P+1D ", "1 day"),
    ] {
        assert_eq!(parse_interval(text)?.to_string(), expected);
    }
    Ok(())
}

/// The expected values come from COPY in release 0.3.0.
#[test]
fn data_may_have_repeated_and_long_fields() -> Result<()> {
    let long = format!("22:11:00.{}", "0".repeat(300));
    for time in ["10:11 am pm", "22:11 Etc/Unknown", "10:11zpm", "22:11zWed", "21:11 dst1", long.as_str()] {
        let text = format!("1/1/1970 {time}");
        assert_eq!(parse_timestamptz(&text, &Zone::UTC)?, 79_860_000_000, "{text}");
        assert!(TimestampTz::parse(&text, &Settings::default()).is_err(), "{text}");
    }
    assert!(parse_time("10:11 pm am", &Zone::UTC).is_err());
    let many = "1 day ".repeat(20);
    let padded = format!("{}1 d", "0".repeat(300));
    for (text, days) in [
        (many.as_str(), 20),
        (padded.as_str(), 1),
        ("3000000000 days -2999999999 days", 1),
        ("P3000000000D-2999999999D", 1),
        ("2147483648 days ago", i32::MIN),
    ] {
        assert_eq!(parse_interval(text)?.days, days, "{text}");
        assert!(Interval::parse(text, NO_MODIFIER, &Settings::default()).is_err(), "{text}");
    }
    assert_eq!(parse_interval("2147483648 days").map_err(|e| e.kind()), Err(ErrorKind::IntervalOverflow));
    Ok(())
}

#[test]
fn data_rounds_half_a_microsecond_up() -> Result<()> {
    assert_eq!(parse_timestamp("1970-01-01 00:00:00.0000005", &Zone::UTC)?, 1);
    assert_eq!(Time::parse("00:00:00.0000005", &Settings::default())?.micros(), 0);
    for text in ["00:00:01.0000005", "1.0000005 s", "PT1.0000005S"] {
        assert_eq!(parse_interval(text)?.micros, 1_000_001, "{text}");
    }
    Ok(())
}

#[test]
fn times() {
    assert_eq!(parse_time("24:00:00", &Zone::UTC).ok(), Some(DAY));
    assert_eq!(
        parse_time("04:05:06.7", &Zone::UTC).map(|t| capture_output(|o| write_time(t, o))).ok().as_deref(),
        Some("04:05:06.7")
    );
    assert!(parse_time("24:00:01", &Zone::UTC).is_err());
    assert!(parse_time("2013-01-01", &Zone::UTC).is_err());
}

/// The expected values come from PostgreSQL 15.
#[test]
fn styles() {
    let style =
        |text: &str| Zone::UTC.with_dates(DateStyle::parse_setting(text, DateStyle::default()).unwrap_or_default());
    for (dates, text, date, timestamp) in [
        ("ISO, MDY", "01/02/2003", "2003-01-02", "2003-01-02 00:00:00"),
        ("ISO, DMY", "01/02/2003", "2003-02-01", "2003-02-01 00:00:00"),
        ("ISO, YMD", "03-02-01", "2003-02-01", "2003-02-01 00:00:00"),
        ("ISO, YMD", "03-Feb-01", "2003-02-01", "2003-02-01 00:00:00"),
        ("ISO, YMD", "03-Feb-2001", "2001-02-03", "2001-02-03 00:00:00"),
        ("SQL, MDY", "2003-02-01", "02/01/2003", "02/01/2003 00:00:00"),
        ("SQL, DMY", "2003-02-01", "01/02/2003", "01/02/2003 00:00:00"),
        ("SQL, YMD", "2003-02-01", "02/01/2003", "02/01/2003 00:00:00"),
        ("Postgres, MDY", "2003-02-01", "02-01-2003", "Sat Feb 01 00:00:00 2003"),
        ("Postgres, DMY", "2003-02-01", "01-02-2003", "Sat 01 Feb 00:00:00 2003"),
        ("German, DMY", "01.02.2003", "01.02.2003", "01.02.2003 00:00:00"),
        ("German, MDY", "0044-03-15 BC", "15.03.0044 BC", "15.03.0044 00:00:00 BC"),
    ] {
        let zone = style(dates);
        assert_eq!(zone.dates().to_string(), dates);
        let actual = parse_date(text, &zone).map(|d| capture_output(|o| write_date(d, &zone, o)));
        assert_eq!(actual.as_deref().ok(), Some(date), "{dates}: {text}");
        let actual = parse_timestamp(text, &zone).map(|t| capture_output(|o| write_timestamp(t, &zone, o)));
        assert_eq!(actual.as_deref().ok(), Some(timestamp), "{dates}: {text}");
    }
    let kind = parse_date("13/02/2003", &Zone::UTC).map_err(|e| e.kind());
    assert_eq!(kind, Err(ErrorKind::DatetimeOverflow));
    let normalize =
        |text: &str| DateStyle::parse_setting(text, DateStyle::default()).ok().map(|style| style.to_string());
    assert_eq!(normalize("german").as_deref(), Some("German, DMY"));
    assert_eq!(normalize("European").as_deref(), Some("ISO, DMY"));
    assert_eq!((normalize("dmy, ymd"), normalize("Klingon")), (None, None));
}

proptest! {
    #[test]
    fn stored_intervals_round_trip(months: i32, days: i32, micros: i64) {
        let interval = Interval { months, days, micros };
        prop_assert_eq!(parse_interval(&interval.to_string()).ok(), Some(interval));
    }

    #[test]
    fn dates_round_trip(days in *DATES.start() as i32..=2_145_000_000) {
        let text = capture_output(|o| write_date(days, &Zone::UTC, o));
        prop_assert_eq!(parse_date(&text, &Zone::UTC).ok(), Some(days), "{}", text);
        let (y, m, d) = civil_from_days(i64::from(days));
        prop_assert_eq!(days_from_civil(y, m, d), i64::from(days));
    }

    #[test]
    fn timestamps_round_trip(micros in TIMESTAMPS) {
        let text = capture_output(|o| write_timestamptz(micros, &Zone::UTC, o));
        prop_assert_eq!(parse_timestamptz(&text, &Zone::UTC).ok(), Some(micros), "{}", text);
        for style in ["SQL, MDY", "SQL, DMY", "Postgres, MDY", "Postgres, DMY", "German"] {
            let zone = Zone::UTC.with_dates(DateStyle::parse_setting(style, DateStyle::default()).unwrap_or_default());
            let text = capture_output(|o| write_timestamptz(micros, &zone, o));
            prop_assert_eq!(parse_timestamptz(&text, &zone).ok(), Some(micros), "{}", text);
        }
    }

    #[test]
    fn parsing_and_formatting_never_panic(text in ".{0,40}", almost_valid in "[-+0-9:./ TZabcjpmn,]{0,30}", days: i32, micros: i64) {
        for t in [&text, &almost_valid] {
            let _ = parse_interval(t);
            let _ = (parse_date(t, &Zone::UTC), parse_time(t, &Zone::UTC), parse_timestamp(t, &Zone::UTC), parse_timestamptz(t, &Zone::UTC));
        }
        capture_output(|o| write_date(days, &Zone::UTC, o));
        capture_output(|o| { write_time(micros, o); write_timestamp(micros, &Zone::UTC, o); });
    }
}
