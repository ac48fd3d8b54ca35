//! Tests of the date and time types. The expected values come from PostgreSQL 15.

use super::calendar::{CivilDate, DAY, JULIAN_EPOCH};
use super::*;
use crate::types::Datum;
use atoll_model::Result;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

fn berlin() -> Settings {
    Settings { zone: TimeZone::parse_setting("europe/berlin").expect("the zone exists"), ..Settings::default() }
}

/// Returns the text of a value, or the SQLSTATE of an error.
fn outcome<T: Into<Datum>>(result: Result<T>, settings: &Settings) -> String {
    match result {
        Ok(value) => Into::<Datum>::into(value).to_text(settings),
        Err(error) => error.kind().sqlstate().to_owned(),
    }
}

#[test]
fn parses_timestamps() {
    let settings = berlin();
    for (text, expected) in [
        ("2026-03-29 02:30", "2026-03-29 03:30:00+02"),
        ("2026-10-25T02:30:00.50", "2026-10-25 02:30:00.5+01"),
        ("20000-07-01", "20000-07-01 00:00:00+02"),
        ("4714-11-24 12:00 BC", "4714-11-24 12:00:00+00:53:28 BC"),
        ("January 8, 99 04:05 PM PST", "1999-01-09 01:05:00+01"),
        ("Fri 08-Jan-1999", "22007"),
        ("1/8/69 allballs", "2069-01-08 01:00:00+01"),
        ("19990108T040506-0800", "1999-01-08 13:05:06+01"),
        ("1999.008", "1999-01-08 00:00:00+01"),
        ("J2451187.25", "1999-01-08 06:00:00+01"),
        ("2012-01-01 MSK", "2011-12-31 21:00:00+01"),
        ("2020-01-01 MSK", "2019-12-31 22:00:00+01"),
        ("2000-07-01 foo3bar", "2000-07-01 04:00:00+02"),
        ("2000-07-01 12:00 america/new_york", "2000-07-01 18:00:00+02"),
        ("2000-01-01 MET DST", "1999-12-31 23:00:00+01"),
        ("y2001m02d04h05mm06s07", "2001-02-04 05:06:07+01"),
        ("epoch", "1970-01-01 01:00:00+01"),
        ("-infinity", "-infinity"),
        ("Sat 2000-01-01", "22007"),
        ("12:00 2000-01-01", "22007"),
        ("2001-02-29", "22008"),
        ("294277-01-02", "22008"),
        ("2000-01-01 +16", "22009"),
        ("2000-01-01 foo/bar", "22023"),
    ] {
        assert_eq!(outcome(TimestampTz::parse(text, &settings), &settings), expected, "{text}");
    }
}

#[test]
fn parses_times() {
    let settings = berlin();
    for (text, expected) in [
        ("24:00+02", "24:00:00+02"),
        ("040506.7-8", "04:05:06.7-08"),
        ("12:30 am z", "00:30:00+00"),
        ("2003-07-12 04:05 America/New_York", "04:05:00-04"),
        ("04:05 Etc/GMT+3", "04:05:00-03"),
        ("04:05 America/New_York", "22007"),
        ("24:00:01", "22008"),
    ] {
        assert_eq!(outcome(TimeTz::parse(text, &settings), &settings), expected, "{text}");
    }
}

#[test]
fn parses_intervals() {
    let settings = Settings::default();
    for (text, expected) in [
        ("1.5 years 1.5 mons 1.5 weeks", "1 year 7 mons 25 days 12:00:00"),
        ("-1-2 +3 -4:05:06.7", "-1 years -2 mons +3 days -04:05:06.7"),
        ("@ 1 day -2 hours ago", "-1 days +02:00:00"),
        ("3 4:05", "3 days 04:05:00"),
        ("1 microseconds", "00:00:00.000001"),
        ("P1Y-2M3.5DT4H", "10 mons 3 days 16:00:00"),
        ("P0001-02-03T04:05:06", "1 year 2 mons 3 days 04:05:06"),
        ("P00010203T040506", "1 year 2 mons 3 days 04:05:06"),
        // PostgreSQL prints this text but rejects it. Tables store it.
        ("-2562047788:00:54.775808", "-2562047788:00:54.775808"),
        ("1 day 1 day", "22007"),
        ("2147483648 days", "22015"),
        ("2147483647 years", "22008"),
    ] {
        assert_eq!(outcome(Interval::parse(text, NO_MODIFIER, &settings), &settings), expected, "{text}");
    }
}

#[test]
fn parses_with_templates() {
    let settings = berlin();
    for (text, format, expected) in [
        ("05 Dec 2000", "DD Mon YYYY", "2000-12-05 00:00:00+01"),
        ("20241207121234", "YYYYMMDDHH24MIFF2", "2024-12-07 12:12:00.34+01"),
        ("  2000 +   JUN", "YYYY/MON", "2000-06-01 00:00:00+02"),
        ("2006-42-4", "IYYY-IW-ID", "2006-10-19 00:00:00+02"),
        ("44 BC 075", "YYYY BC DDD", "0044-03-16 00:00:00+00:53:28 BC"),
        ("21 99 viii 3rd", "CC YY RM DDth", "2099-08-03 00:00:00+02"),
        ("2011-12-18 11:38 p.m. -05:20", "YYYY-MM-DD HH12:MI A.M. TZH:TZM", "2011-12-19 05:58:00+01"),
        ("2000  JUN", "FXYYYY MON", "22007"),
        ("2015-02-29", "YYYY-MM-DD", "22008"),
        ("2000 x", "YYYY TZ", "0A000"),
    ] {
        assert_eq!(outcome(template::parse_timestamptz(text, format, &settings.zone), &settings), expected, "{text}");
    }
    assert_eq!(
        outcome(parse_with_template("12:34 +05", "HH24:MI TZH").map(|(value, _)| value), &settings),
        "12:34:00+05"
    );
    assert_eq!(outcome(parse_with_template("12:34 x", "HH24:MI").map(|(value, _)| value), &settings), "22007");
}

#[test]
fn writes_each_date_style() -> Result<()> {
    let instant = TimestampTz::parse("1997-12-17 07:37:16.5", &berlin())?;
    for (style, expected) in [
        ("SQL, DMY", "17/12/1997 07:37:16.5 CET"),
        ("Postgres, MDY", "Wed Dec 17 07:37:16.5 1997 CET"),
        ("Postgres, DMY", "Wed 17 Dec 07:37:16.5 1997 CET"),
        ("German", "17.12.1997 07:37:16.5 CET"),
    ] {
        let settings = Settings { date_style: DateStyle::parse_setting(style, DateStyle::default())?, ..berlin() };
        assert_eq!(outcome(Ok(instant), &settings), expected);
    }
    Ok(())
}

#[test]
fn writes_each_interval_style() -> Result<()> {
    for (text, expected) in [
        ("0", ["00:00:00", "@ 0", "0", "PT0S"]),
        ("-14 mons", ["-1 years -2 mons", "@ 1 year 2 mons ago", "-1-2", "P-1Y-2M"]),
        ("-3 days -1 s", ["-3 days -00:00:01", "@ 3 days 1 sec ago", "-3 0:00:01", "P-3DT-1S"]),
        (
            "-1 year 3 days -04:05:06.7",
            [
                "-1 years +3 days -04:05:06.7",
                "@ 1 year -3 days 4 hours 5 mins 6.7 secs ago",
                "-1-0 +3 -4:05:06.7",
                "P-1Y3DT-4H-5M-6.7S",
            ],
        ),
    ] {
        let interval = Interval::parse(text, NO_MODIFIER, &Settings::default())?;
        let write = |interval_style| outcome(Ok(interval), &Settings { interval_style, ..Settings::default() });
        assert_eq!(IntervalStyle::ALL.map(write), expected);
    }
    Ok(())
}

#[test]
fn parses_zone_settings() -> Result<()> {
    for (text, name, offset) in [
        ("utc", "UTC", 0),
        ("+05:30", "+05:30", -19_800),
        ("5.5", "<+05:30>-05:30", 19_800),
        ("INTERVAL '-08:00'", "<-08>+08", -28_800),
        ("aaa-10bbb,m10.1.0,m4.1.0/3", "AAA-10BBB,M10.1.0,M4.1.0/3", 39_600),
    ] {
        let zone = TimeZone::parse_setting(text)?;
        assert_eq!((zone.name(), zone.offset_at(0)), (name, offset));
    }
    assert!(["PST", "", "170", "abc1:02:03"].into_iter().all(|text| TimeZone::parse_setting(text).is_err()));
    Ok(())
}

#[test]
fn every_abbreviation_has_an_offset() {
    assert_eq!(zone::abbreviations().iter().filter_map(|entry| entry.period_at(0)).count(), 195);
}

fn intervals() -> impl Strategy<Value = Interval> {
    let micros = prop_oneof![-2 * DAY..2 * DAY, i64::MIN + 1..i64::MAX];
    (-30..30_i32, -40..40_i32, micros).prop_map(|(months, days, micros)| Interval { months, days, micros })
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn calendar_round_trips(days in JULIAN_EPOCH..2_000_000_000) {
        let date = CivilDate::from_days(days);
        prop_assert!(date.is_valid());
        prop_assert_eq!(date.to_days(), days);
    }

    #[test]
    fn timestamps_round_trip(micros in (JULIAN_EPOCH + 1) * DAY..4_000_000 * DAY) {
        let instant = TimestampTz::from_micros(micros)?;
        let settings = berlin();
        prop_assert_eq!(TimestampTz::parse(&outcome(Ok(instant), &settings), &settings)?, instant);
    }

    /// A leading space bypasses the fast path.
    #[test]
    fn iso_fast_path_agrees_with_the_decoder(
        date in "(0000|0069|2024|2025)-(00|02|12|13)-(01|01|29|31)[ T]",
        time in r"(00|23|24):(00|59|60):(00|59|60)(\.[0459]{0,10})?(Z|[-+](00|15|16)(:30|:60|30)?)?",
    ) {
        let settings = berlin();
        let read = |space: &str| {
            let instant = TimestampTz::parse(&format!("{space}{date}{time}"), &settings);
            (instant.ok(), Time::parse(&format!("{space}{time}"), &settings).ok())
        };
        prop_assert_eq!(read(""), read(" "));
    }

    #[test]
    fn intervals_round_trip(interval in intervals()) {
        for interval_style in IntervalStyle::ALL {
            let settings = Settings { interval_style, ..Settings::default() };
            prop_assert_eq!(Interval::parse(&outcome(Ok(interval), &settings), NO_MODIFIER, &settings)?, interval);
        }
        let mut bytes = Vec::new();
        interval.encode(&mut bytes);
        prop_assert_eq!(Interval::decode(&bytes)?, interval);
    }

    #[test]
    fn interval_keys_follow_the_order(a in intervals(), b in intervals()) {
        let mut key_a = Vec::new();
        let mut key_b = Vec::new();
        a.append_key(&mut key_a);
        b.append_key(&mut key_b);
        prop_assert_eq!(key_a.cmp(&key_b), a.compare(&b));
    }

    #[test]
    fn parsers_never_panic(
        text in "([0-9]{1,4}|[0-9]{9,20}|[-+:./, ]|[PTJYDHé]|jan|bc|pm|msk|days|ago){0,10}",
        format in "(Y,YYY|YYYY|IYYY|CC|MM|DDD|DD|IW|J|HH|MS|FF3|SSSS|TZH|BC|FM|FX|th|[- \"é]){0,6}",
    ) {
        let settings = berlin();
        outcome(TimestampTz::parse(&text, &settings), &settings);
        outcome(TimeTz::parse(&text, &settings), &settings);
        outcome(Interval::parse(&text, NO_MODIFIER, &settings), &settings);
        outcome(template::parse_timestamptz(&text, &format, &settings.zone), &settings);
        outcome(parse_with_template(&text, &format).map(|(value, _)| value), &settings);
        TimeZone::parse_setting(&text).ok();
    }
}
