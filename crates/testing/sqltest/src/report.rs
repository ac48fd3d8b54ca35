//! The findings of a comparison, and the table of accepted differences.

use std::collections::BTreeMap;
use std::fmt;

/// The number of differences that a report shows for each subject.
pub(crate) const MAX_EXAMPLES: usize = 3;

/// A difference from PostgreSQL that is intended.
#[derive(Debug)]
pub struct KnownDifference {
    /// The starts of the subjects under which the report would list it, such as signatures.
    pub subjects: &'static [&'static str],
    /// Text that the example contains, in its SQL or its results.
    pub contains: &'static str,
    /// Why the difference is accepted.
    pub reason: &'static str,
}

/// The differences that do not count as failures.
pub static KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        subjects: &[""],
        contains: "PostgreSQL: 22007 invalid input syntax for type interval: \"infinity\"",
        reason: "PostgreSQL 17 has infinite intervals.",
    },
    KnownDifference {
        subjects: &[""],
        contains: "PostgreSQL: 22007 invalid input syntax for type interval: \"-infinity\"",
        reason: "PostgreSQL 17 has infinite intervals.",
    },
    KnownDifference {
        subjects: &["input of date", "date_in(", "cast "],
        contains: "PostgreSQL: 22007 invalid input syntax for type date: \"+infinity\"",
        reason: "PostgreSQL 16 reads this spelling.",
    },
    KnownDifference {
        subjects: &[""],
        contains: "PostgreSQL: 22P02 invalid input syntax for type integer: \"0x10\"",
        reason: "PostgreSQL 16 reads this spelling.",
    },
    KnownDifference {
        subjects: &[""],
        contains: "PostgreSQL: 22P02 invalid input syntax for type integer: \"1_000\"",
        reason: "PostgreSQL 16 reads this spelling.",
    },
    KnownDifference {
        subjects: &["operator -(", "timestamp_mi(", "timestamptz_mi("],
        contains: "PostgreSQL: 22008 cannot subtract infinite timestamps",
        reason: "The difference is an infinite interval, as in PostgreSQL 17.",
    },
    KnownDifference {
        subjects: &["mul_d_interval(", "interval_mul(", "operator *("],
        contains: "interval) infinity",
        reason: "The product is an infinite interval, as in PostgreSQL 17.",
    },
    KnownDifference {
        subjects: &["mul_d_interval(", "interval_mul(", "operator *("],
        contains: "interval) -infinity",
        reason: "The product is an infinite interval, as in PostgreSQL 17.",
    },
    KnownDifference {
        subjects: &["hash_record"],
        contains: "ROW(ROW(",
        reason: "PostgreSQL cannot hash a field that is an anonymous row.",
    },
    KnownDifference {
        subjects: &["cbrt(", "dcbrt(", "operator ||/("],
        contains: "Atoll:      SELECT 1",
        reason: "The last digit depends on the math library.",
    },
    KnownDifference {
        subjects: &["convert", "length(bytea, name)"],
        contains: "0A000 encoding",
        reason: "Only UTF8, LATIN1 and SQL_ASCII are converted.",
    },
    KnownDifference {
        subjects: &["cast \"char\" to bpchar", "bpchar(char)"],
        contains: "22021",
        reason: "PostgreSQL returns text that is not UTF-8 for a byte above 127.",
    },
    KnownDifference {
        subjects: &[
            "cast interval to",
            "operator +(time",
            "operator -(time",
            "operator +(interval, time",
            "interval_pl_time",
            "time(interval)",
            "time_",
            "timetz_",
            "in_range(time",
            "overlaps(time,",
        ],
        contains: "9223372036854775807 microseconds",
        reason: "PostgreSQL 15 wraps around on overflow.",
    },
    KnownDifference {
        subjects: &["operator -(timestamp", "timestamp_mi(", "timestamptz_mi("],
        contains: "Atoll:      22008 interval out of range",
        reason: "PostgreSQL 15 wraps around on overflow.",
    },
    KnownDifference {
        subjects: &["width_bucket(float8"],
        contains: "(width_bucket int4) -2147483648",
        reason: "PostgreSQL 15 wraps around on overflow.",
    },
    KnownDifference {
        subjects: &["timezone(interval"],
        contains: "timezone('25 hours',",
        reason: "The literal is read as a POSIX zone. Its offset exceeds a day, and its transitions differ.",
    },
    KnownDifference {
        subjects: &["age("],
        contains: "infinity'",
        reason: "PostgreSQL 15 takes infinity for a day in the year 294277, and rejects -infinity.",
    },
    KnownDifference {
        subjects: &["array_prepend(", "operator ||(anycompatible,"],
        contains: "54000 array lower bound is too large: 2147483646",
        reason: "PostgreSQL returns an array with an upper bound beyond its limit.",
    },
    KnownDifference {
        subjects: &["cast timestamptz to date", "date(timestamptz)"],
        contains: "4714-11-24 00:00:00+00 BC",
        reason: "PostgreSQL returns a date before its earliest one.",
    },
    KnownDifference {
        subjects: &["mul_d_interval(", "interval_mul(", "operator *(interval", "operator *(float8, interval"],
        contains: "'-2147483648",
        reason: "PostgreSQL checks the range of the days before it removes their fraction.",
    },
    KnownDifference {
        subjects: &["in_range(date"],
        contains: "PostgreSQL: 22008",
        reason: "The call has two errors, and Atoll reports the other.",
    },
    KnownDifference {
        subjects: &["json_array_elements_text(", "json_populate_recordset(", "json_to_recordset("],
        contains: "ud83d",
        reason: "The call has two errors, and Atoll reports the other.",
    },
    KnownDifference {
        subjects: &["operator -(date", "overlaps(timestamp"],
        contains: "out of range: \"9223372036854775807 microseconds\"",
        reason: "The literal has two errors, and Atoll reports the other.",
    },
    KnownDifference { subjects: &["pg_available_extensions("], contains: "", reason: "Atoll has fewer extensions." },
    KnownDifference {
        subjects: &["percentile_disc("],
        contains: "PostgreSQL: 42804 cannot compare",
        reason: "Atoll also sorts row values whose fields have different types.",
    },
    KnownDifference {
        subjects: &["to_char(int4, text)"],
        contains: "22003",
        reason: "PostgreSQL 15 wraps around when the pattern V overflows.",
    },
    KnownDifference {
        subjects: &["input of jsonpath"],
        contains: "PostgreSQL: 2201B",
        reason: "An invalid like_regex pattern is reported when the path is evaluated, not when it is read.",
    },
    KnownDifference {
        subjects: &["input of timestamptz"],
        contains: "1800-01-01 00:00 Europe/Amsterdam",
        reason: "The bundled time zone database merges zones that have agreed since 1970, and Debian's does not.",
    },
    KnownDifference {
        subjects: &["ts_parse(", "ts_token_type("],
        contains: "Atoll:      42704 text search parser",
        reason: "Every unknown parser is 42704. PostgreSQL reports XX000 for an OID, and 42602 for a malformed name.",
    },
    KnownDifference {
        subjects: &["float4_accum(", "float8_"],
        contains: "-element float8 array",
        reason: "A malformed state is 22023. PostgreSQL reports XX000.",
    },
    KnownDifference {
        subjects: &["syntax of"],
        contains: "subquery in FROM must have an alias",
        reason: "The alias is optional, as in PostgreSQL 16.",
    },
];

/// The outcome of one case.
#[derive(PartialEq)]
pub(crate) enum Verdict {
    Same,
    /// One side does not support the case, or PostgreSQL did not finish it in time.
    Skipped,
    /// Runnable SQL, followed by both results as comments.
    Different(String),
}

impl Verdict {
    pub fn different(sql: &str, expected: &str, actual: &str) -> Self {
        let comment = |text: &str| text.replace('\n', "\n--   ");
        Verdict::Different(format!("{sql}\n-- PostgreSQL: {}\n-- Atoll:      {}", comment(expected), comment(actual)))
    }
}

#[derive(Debug, Default)]
struct Differences {
    count: usize,
    examples: Vec<String>,
}

/// The findings of a comparison. It displays as a SQL script with comments.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of cases with the same result.
    pub same: usize,
    /// The number of cases that could not be compared.
    pub skipped: usize,
    /// The number of cases that match [`KNOWN_DIFFERENCES`].
    pub known: usize,
    /// The signatures that have supported types but no implementation. They are not failures.
    pub missing: Vec<String>,
    differences: BTreeMap<String, Differences>,
}

impl Report {
    /// Returns the number of cases with an unexpected difference.
    pub fn different(&self) -> usize {
        self.differences.values().map(|differences| differences.count).sum()
    }

    pub(crate) fn record(&mut self, subject: &str, verdict: Verdict) {
        match verdict {
            Verdict::Same => self.same += 1,
            Verdict::Skipped => self.skipped += 1,
            Verdict::Different(example) if is_known(subject, &example) => self.known += 1,
            Verdict::Different(example) => {
                let differences = self.differences.entry(subject.to_owned()).or_default();
                differences.count += 1;
                if differences.examples.len() < MAX_EXAMPLES {
                    differences.examples.push(example);
                }
            }
        }
    }
}

fn is_known(subject: &str, example: &str) -> bool {
    KNOWN_DIFFERENCES
        .iter()
        .any(|known| known.subjects.iter().any(|start| subject.starts_with(start)) && example.contains(known.contains))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for signature in &self.missing {
            writeln!(f, "-- missing: {signature}")?;
        }
        for (subject, differences) in &self.differences {
            writeln!(f, "\n-- == {subject}: {} different", differences.count)?;
            differences.examples.iter().try_for_each(|example| writeln!(f, "{example}"))?;
        }
        let Report { same, skipped, known, .. } = self;
        let different = self.different();
        let missing = self.missing.len();
        write!(f, "\n-- {same} same, {different} different, {known} known, {skipped} skipped, {missing} missing")
    }
}
