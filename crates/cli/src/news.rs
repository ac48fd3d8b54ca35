//! Deterministic data generator for the news example. A given scale yields the same rows on every machine.
//!
//! Invariant: a row depends only on its table, its number and the scale, never on the order of generation.

use std::io::Write;
use std::sync::Arc;

use crate::random::Random;

/// Rows per COPY statement.
const BATCH_ROWS: u64 = 10_000;
/// 2026-01-01, in days since 1970-01-01.
const FIRST_DAY: i64 = 20_454;
/// The length of the period in which articles are read, in days.
const DAYS: u64 = 90;
const SECONDS_PER_DAY: u64 = 86_400;

/// The number of rows of each table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    /// Rows in `users`.
    pub users: u64,
    /// Rows in `articles`.
    pub articles: u64,
    /// Rows in `reads`.
    pub reads: u64,
}

impl Scale {
    /// Computes the row counts for a scale factor, which may be fractional. Scale 1 is 10,000 users, 10,000 articles
    /// and 1,000,000 reads.
    pub fn of(scale: f64) -> Self {
        let rows = |n: f64| (n * scale).round().max(10.0) as u64;
        Self { users: rows(10_000.0), articles: rows(10_000.0), reads: rows(1_000_000.0) }
    }
}

/// Consecutive rows of a table.
#[derive(Debug, Default)]
pub struct Batch {
    /// The rows as CSV, without a header.
    pub data: Vec<u8>,
    /// The offset in `data` at which each row ends.
    pub ends: Vec<usize>,
    /// The number of each row in its table, counted from 1.
    pub lines: Vec<u64>,
}

/// The regions of [`Table::UsersInRegions`].
pub const REGIONS: [&str; 3] = ["beijing", "hongkong", "singapore"];

/// A generated table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// The readers.
    Users,
    /// The articles.
    Articles,
    /// One row for each time a user read an article.
    Reads,
    /// The readers, who take turns among the [`REGIONS`].
    UsersInRegions,
    /// The reads, each with the region of its reader.
    ReadsInRegions,
}

impl Table {
    /// All tables in load order. Rows of `reads` are colocated with their users, so `users` comes first.
    pub const ALL: [Self; 3] = [Self::Users, Self::Articles, Self::Reads];

    /// Returns the table name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Users | Self::UsersInRegions => "users",
            Self::Articles => "articles",
            Self::Reads | Self::ReadsInRegions => "reads",
        }
    }

    /// Returns the number of rows at `scale`.
    pub fn rows(self, scale: Scale) -> u64 {
        match self {
            Self::Users | Self::UsersInRegions => scale.users,
            Self::Articles => scale.articles,
            Self::Reads | Self::ReadsInRegions => scale.reads,
        }
    }

    /// Returns the COPY statement that loads the table.
    pub fn copy_statement(self) -> Arc<str> {
        let columns = match self {
            Self::Users | Self::UsersInRegions => {
                "uid, name, gender, email, phone, dept, grade, language, region, role, prefer_tags, \
                 obtained_credits, created"
            }
            Self::Articles => "aid, title, category, abstract, tags, authors, language, text, image, video, created",
            Self::Reads => "rid, uid, aid, read_at, read_time_s, agree, comment, share",
            Self::ReadsInRegions => "region, rid, uid, aid, read_at, read_time_s, agree, comment, share",
        };
        format!("COPY {} ({columns}) FROM STDIN WITH (FORMAT csv)", self.name()).into()
    }

    /// Generates the rows in batches.
    pub fn batches(self, scale: Scale) -> impl Iterator<Item = Batch> {
        let rows = self.rows(scale);
        (0..rows).step_by(BATCH_ROWS as usize).map(move |first| {
            let mut batch = Batch::default();
            for row in first..rows.min(first + BATCH_ROWS) {
                // Writing to memory does not fail.
                let _ = self.write_row(row, scale, &mut batch.data);
                batch.ends.push(batch.data.len());
                batch.lines.push(row + 1);
            }
            batch
        })
    }

    fn write_row(self, n: u64, scale: Scale, out: &mut Vec<u8>) -> std::io::Result<()> {
        let mut random = Random::new(self as u64, n);
        match self {
            Self::Users => write_user(n, None, &mut random, out),
            Self::UsersInRegions => write_user(n, Some(region_of(n)), &mut random, out),
            Self::Articles => write_article(n, &mut random, out),
            Self::Reads => write_read(n, scale, false, &mut random, out),
            Self::ReadsInRegions => write_read(n, scale, true, &mut random, out),
        }
    }
}

fn region_of(user: u64) -> &'static str {
    REGIONS[user as usize % REGIONS.len()]
}

fn write_user(n: u64, region: Option<&str>, random: &mut Random, out: &mut Vec<u8>) -> std::io::Result<()> {
    let beijing = random.chance(60);
    let given = random.pick(&GIVEN);
    let family = random.pick(&FAMILY);
    writeln!(
        out,
        "u{n},{given} {family},{},u{n}@example.org,+86 10 {:08},dept{},grade{},{},{},role{},{};{},{},{}",
        if random.chance(50) { "female" } else { "male" },
        random.below(100_000_000),
        random.below(20),
        random.below(4) + 1,
        if beijing == random.chance(80) { "zh" } else { "en" },
        region.unwrap_or(if beijing { "Beijing" } else { "Hong Kong" }),
        random.below(3),
        random.pick(&TOPICS),
        random.pick(&TOPICS),
        random.below(100),
        timestamp(random.below(DAYS * SECONDS_PER_DAY), -365),
    )
}

fn write_article(n: u64, random: &mut Random, out: &mut Vec<u8>) -> std::io::Result<()> {
    let science = random.chance(45);
    let verb = random.pick(&VERBS);
    let topic = random.pick(&TOPICS);
    let place = random.pick(&PLACES);
    let author = random.pick(&FAMILY);
    writeln!(
        out,
        "a{n},{verb} {topic} in {place},{},How {author} and others set about {} {topic} in {place}.,{topic};{},\
         {author};{},{},news/a{n}/text.txt,news/a{n}/image.jpg,{},{}",
        if science { "science" } else { "technology" },
        verb.to_lowercase(),
        random.pick(&TOPICS),
        random.pick(&FAMILY),
        if random.chance(50) { "en" } else { "zh" },
        if random.chance(5) { format!("news/a{n}/video.mp4") } else { String::new() },
        timestamp(random.below(DAYS * SECONDS_PER_DAY), -90),
    )
}

fn write_read(n: u64, scale: Scale, has_region: bool, random: &mut Random, out: &mut Vec<u8>) -> std::io::Result<()> {
    // Reads are roughly in time order. Article popularity is skewed toward a few articles.
    let span = DAYS * SECONDS_PER_DAY;
    let read_at_seconds = (n * (span - 3600) / scale.reads.max(1) + random.below(3600)).min(span - 1);
    let skewed = random.fraction().powi(3);
    let aid = ((skewed * scale.articles as f64) as u64).min(scale.articles - 1);
    let user = random.below(scale.users);
    if has_region {
        write!(out, "{},", region_of(user))?;
    }
    writeln!(
        out,
        "{n},u{user},a{aid},{},{},{},{},{}",
        timestamp(read_at_seconds, 0),
        5 + random.below(300),
        flag(random.chance(33)),
        flag(random.chance(10)),
        flag(random.chance(5)),
    )
}

fn flag(on: bool) -> char {
    if on { 't' } else { 'f' }
}

/// Formats the time `days` days and `seconds` seconds after `FIRST_DAY` as `YYYY-MM-DD HH:MM:SS`.
fn timestamp(seconds: u64, days: i64) -> String {
    let day = FIRST_DAY + days + (seconds / SECONDS_PER_DAY) as i64;
    let second = seconds % SECONDS_PER_DAY;
    let (year, month, date) = civil_from_days(day);
    format!("{year}-{month:02}-{date:02} {:02}:{:02}:{:02}", second / 3600, second / 60 % 60, second % 60)
}

/// Converts non-negative days since 1970-01-01 to year, month and day (Howard Hinnant, *chrono-compatible low-level
/// date algorithms*).
fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let z = days + 719_468;
    let era = z / 146_097;
    let doe = z % 146_097;
    let yoe = (doe - doe / 1460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let month = if mp < 10 { mp + 3 } else { mp - 9 };
    (yoe + era * 400 + i64::from(month <= 2), month, doy - (153 * mp + 2) / 5 + 1)
}

const GIVEN: [&str; 16] = [
    "Ada", "Bo", "Chen", "Dan", "Elena", "Fang", "Grace", "Hao", "Iris", "Jun", "Kai", "Lin", "Mei", "Noor", "Tao",
    "Yan",
];
const FAMILY: [&str; 16] = [
    "Wang", "Li", "Zhang", "Liu", "Chen", "Yang", "Huang", "Zhao", "Wu", "Zhou", "Chan", "Wong", "Lam", "Cheung", "Ho",
    "Ng",
];
const VERBS: [&str; 8] =
    ["Measuring", "Building", "Understanding", "Predicting", "Repairing", "Mapping", "Growing", "Teaching"];
const TOPICS: [&str; 16] = [
    "batteries",
    "bridges",
    "chips",
    "corals",
    "databases",
    "earthquakes",
    "enzymes",
    "galaxies",
    "glaciers",
    "lasers",
    "neurons",
    "oceans",
    "robots",
    "satellites",
    "storms",
    "vaccines",
];
const PLACES: [&str; 10] =
    ["Beijing", "Hong Kong", "Shenzhen", "Singapore", "Nairobi", "Lima", "Oslo", "Toronto", "Mumbai", "Tokyo"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_is_deterministic() {
        let scale = Scale::of(0.001);
        assert_eq!(scale, Scale { users: 10, articles: 10, reads: 1000 });
        for table in Table::ALL {
            let twice: Vec<Vec<u8>> = (0..2).map(|_| table.batches(scale).flat_map(|b| b.data).collect()).collect();
            assert_eq!(twice[0], twice[1]);
            let text = String::from_utf8(twice[0].clone()).expect("UTF-8");
            assert_eq!(text.lines().count() as u64, table.rows(scale));
            let fields = table.copy_statement().matches(", ").count() + 1;
            assert!(text.lines().all(|l| l.split(',').count() == fields), "{}", table.name());
        }
    }

    #[test]
    fn converts_days_to_dates() {
        assert_eq!(civil_from_days(0), (1970, 1, 1));
        assert_eq!(civil_from_days(FIRST_DAY), (2026, 1, 1));
        assert_eq!(civil_from_days(FIRST_DAY - 1), (2025, 12, 31));
        assert_eq!(civil_from_days(19_782), (2024, 2, 29));
        assert_eq!(timestamp(86_399 + 86_400, 0), "2026-01-02 23:59:59");
    }

    #[test]
    fn reads_reference_existing_users_and_articles() {
        let scale = Scale::of(0.01);
        for batch in Table::Reads.batches(scale) {
            for line in String::from_utf8(batch.data).expect("UTF-8").lines() {
                let fields: Vec<&str> = line.split(',').collect();
                let number = |field: &str| field[1..].parse::<u64>().expect("a number");
                assert!(number(fields[1]) < scale.users && number(fields[2]) < scale.articles, "{line}");
                assert!(fields[3] < "2026-04-01", "{line}");
            }
        }
    }
}
