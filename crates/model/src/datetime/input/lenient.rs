//! Rewrites the spellings that only parameters and loaded data may use into PostgreSQL's syntax.
//!
//! Invariant: only input that the decoder has rejected is rewritten, and the decoder validates the result.

use super::{Keyword, Unit};
use crate::datetime::style::DateOrder;
use crate::datetime::{split_digits, split_while};

/// The decoder rejects a longer time and zone.
const MAX_TIME_BYTES: usize = 256;

/// Rewrites a date whose fields have any separators, such as `Mar. 4, 2020`, and a time at any position among them.
/// If `is_time` is true, the date is optional.
pub(super) fn date_time(text: &str, order: DateOrder, is_time: bool) -> Option<String> {
    let text = text.trim_ascii().to_ascii_lowercase();
    if text == "epoch" {
        return Some("1970-01-01 00:00 z".to_owned());
    }
    let (mut rest, era) =
        text.rsplit_once(' ').filter(|(_, era)| matches!(*era, "ad" | "bc")).unwrap_or((text.as_str(), ""));
    let mut numbers: Vec<&str> = Vec::new();
    // A named month, and whether a number precedes it.
    let mut month = None;
    // The time of day, followed by AM or PM and the zone.
    let mut time = String::new();
    while !rest.is_empty() && numbers.len() <= 3 {
        if time.len() > MAX_TIME_BYTES {
            return None;
        }
        let (digits, after_digits) = split_digits(rest);
        let (word, after_word) = split_while(rest, |c| c.is_ascii_alphabetic());
        let may_be_zone = numbers.len() == 3 && !time.is_empty() && word.len() >= 3;
        let has_offset = after_word.starts_with(|c: char| matches!(c, '0'..='9' | '+' | '-'));
        rest = match Keyword::parse(word) {
            Some(Keyword::Weekday) if after_word.starts_with(['+', '-']) => after_word,
            // The name of a POSIX zone has no meaning, so a prefix can tell it from a keyword.
            Some(_) if may_be_zone && has_offset => {
                time.push('x');
                push_time_part(rest, &mut time)
            }
            Some(Keyword::Weekday) => after_word,
            Some(Keyword::TimeDesignator) if numbers.len() == 3 => after_word,
            Some(Keyword::Month(number)) if month.is_none() => {
                month = Some((number, !numbers.is_empty()));
                skip_separator(after_word)
            }
            _ if !digits.is_empty() && !after_digits.starts_with(':') => {
                if digits.len() == 8 && numbers.is_empty() && !after_digits.starts_with('-') {
                    numbers.extend([&digits[..4], &digits[4..6], &digits[6..]]);
                } else {
                    numbers.push(digits);
                }
                skip_separator(after_digits)
            }
            _ if digits.is_empty() && time.is_empty() && !rest.starts_with(',') => return None,
            _ => push_time_part(rest, &mut time),
        };
        rest = rest.trim_start_matches([' ', ',']);
    }
    let (year, month, day): (&str, i64, &str) = match (numbers.as_slice(), month) {
        ([], None) if is_time => ("2000", 1, "1"),
        (&[a, _, c], None) if a.len() < 3 && c.len() < 2 && !text.contains('/') => return None,
        (&[a, b, c], None) if a.len() >= 3 || order == DateOrder::Ymd => (a, b.parse().ok()?, c),
        (&[a, b, c], None) if order == DateOrder::Dmy => (c, b.parse().ok()?, a),
        (&[a, b, c], None) => (c, a.parse().ok()?, b),
        (&[a, b], Some((month, true))) if a.len() >= 3 => (a, month, b),
        (&[a, b], Some((month, _))) if order == DateOrder::Ymd && b.len() < 3 => (a, month, b),
        (&[a, b], Some((month, _))) => (b, month, a),
        _ => return None,
    };
    let year = match year.parse::<u32>().ok()? {
        short if year.len() < 3 && era != "bc" => short + if short < 70 { 2000 } else { 1900 },
        full => full,
    };
    let day = day.parse::<u8>().ok()?;
    (!is_time || !time.is_empty()).then(|| format!("{year:04}-{month:02}-{day:02} {time}{era}"))
}

/// Appends the time of day, AM, PM or the zone with which `text` starts, and returns the remaining text.
fn push_time_part<'a>(text: &'a str, time: &mut String) -> &'a str {
    if text.starts_with(|c: char| matches!(c, '0'..='9' | '+' | '-')) {
        let (digits, after) = split_while(&text[1..], |c| matches!(c, '0'..='9' | ':' | '.'));
        // Only seven digits of a fraction affect its rounding.
        let padding = digits.split_once('.').and_then(|(_, fraction)| fraction.get(7..));
        let ignored = padding.filter(|padding| split_digits(padding).1.is_empty()).map_or(0, str::len);
        let after_utc = after.strip_prefix('z').filter(|_| !after.starts_with("zulu"));
        time.extend([&text[..=digits.len() - ignored], if after_utc.is_some() { " z " } else { " " }]);
        return after_utc.unwrap_or(after);
    }
    let (part, after) = split_while(text, |c| !matches!(c, ' ' | ','));
    if matches!(part, "am" | "pm") {
        // A marker overrides an earlier one that has left the time before 13:00.
        *time = time.replace(" am ", " ");
        if matches!(split_digits(time).0.parse::<u8>(), Ok(0 | 12)) {
            *time = time.replace(" pm ", " ");
        }
    }
    time.extend([if part == "etc/unknown" { "z" } else { part }, if part.is_empty() { "" } else { " " }]);
    after
}

fn skip_separator(text: &str) -> &str {
    text.strip_prefix(['-', '/', '.']).unwrap_or(text)
}

/// Rewrites an interval with numbers such as `-.5`, with seconds that lack their unit, or with plus signs in ISO 8601.
pub(super) fn interval(text: &str) -> String {
    let text = text.trim_ascii();
    if text.starts_with('P') {
        let parts = text.split_inclusive(|c: char| c.is_ascii_alphabetic());
        return parts.map(|part| part.strip_prefix('+').unwrap_or(part)).collect();
    }
    let text = text.trim_start_matches('@').to_ascii_lowercase();
    let mut words = text.split_ascii_whitespace().peekable();
    let mut out = String::new();
    while let Some(word) = words.next() {
        let (number, unit) = split_while(word, |c| !c.is_ascii_alphabetic());
        if number.parse::<f64>().is_err() {
            out.extend([word, " "]);
            continue;
        }
        let (sign, digits) = split_while(number, |c| matches!(c, '+' | '-'));
        let has_unit =
            !unit.is_empty() || words.peek().is_some_and(|next| next.contains(':') || Unit::parse(next).is_some());
        out.extend([sign, "0", digits.trim_end_matches('.'), " ", if has_unit { unit } else { "s" }, " "]);
    }
    out
}
