//! Interprets the tokens of date, time and timestamp input.
//!
//! Invariant: tokens are read from left to right, and the meaning of each depends on the fields that are already known.

use super::fields::{Fields, part};
use super::numbers::{parse_clock, parse_offset, read_int4};
use super::tokens::{Token, TokenKind, tokenize};
use super::{DateTimeInput, InputError, InputResult, Keyword, Unit, iso, lenient, require};
use crate::datetime::calendar::{CivilDate, Clock, UNIX_EPOCH, join_days};
use crate::datetime::zone::ZoneReference;
use crate::datetime::{DateOrder, Settings, TimeZone};

/// The limit on the bytes in the tokens of one value.
const CAPACITY: usize = 153;

/// Parses a date with an optional time and zone.
#[inline]
pub(crate) fn parse_date_time(text: &str, settings: &Settings) -> InputResult<DateTimeInput> {
    iso::date_time(text).map_or_else(|| decode_or_rewrite(text, false, settings, decode_date_time), Ok)
}

/// Calls `decode`. If it rejects lenient input, calls it again with the standard spelling.
fn decode_or_rewrite<T>(
    text: &str,
    is_time: bool,
    settings: &Settings,
    decode: fn(&str, &Settings) -> InputResult<T>,
) -> InputResult<T> {
    match decode(text, settings) {
        Err(error) if settings.lenient => {
            let order = if is_time { DateOrder::Mdy } else { settings.date_style.order };
            lenient::date_time(text, order, is_time).and_then(|text| decode(&text, settings).ok()).ok_or(error)
        }
        result => result,
    }
}

fn decode_date_time(text: &str, settings: &Settings) -> InputResult<DateTimeInput> {
    let decoder = Decoder::run(text, false, settings)?;
    Ok(match decoder.constant {
        Some(Keyword::Infinity) => DateTimeInput::Infinity,
        Some(Keyword::NegativeInfinity) => DateTimeInput::NegativeInfinity,
        Some(_) => DateTimeInput::Finite { days: UNIX_EPOCH, time: 0, zone: Some(ZoneReference::Offset(0)) },
        None => {
            require(decoder.fields.has_all(part::DATE))?;
            decoder.check_daylight_keyword()?;
            let time = decoder.fields.clock.to_micros().ok_or(InputError::FieldRange)?;
            DateTimeInput::Finite { days: decoder.fields.date.to_days(), time, zone: decoder.zone }
        }
    })
}

/// Parses a time with an optional date and zone. Returns the microseconds since midnight and the zone's offset.
pub(crate) fn parse_time(text: &str, settings: &Settings) -> InputResult<(i64, i32)> {
    decode_or_rewrite(text, true, settings, decode_time)
}

fn decode_time(text: &str, settings: &Settings) -> InputResult<(i64, i32)> {
    let decoder = Decoder::run(text, true, settings)?;
    let fields = &decoder.fields;
    let time = fields.clock.to_time_of_day().ok_or(InputError::FieldRange)?;
    require(fields.has_all(part::TIME))?;
    decoder.check_daylight_keyword()?;
    let local = || -> InputResult<i64> {
        require(fields.has_all(part::DATE) || !fields.has_any(part::DATE))?;
        let days = if fields.has_all(part::DATE) { fields.date.to_days() } else { decoder.current_day_and_time().0 };
        Ok(join_days(days, time).unwrap_or(i64::MAX))
    };
    let offset = match &decoder.zone {
        Some(ZoneReference::Offset(offset)) => *offset,
        // A named zone whose offset varies needs an explicit date.
        Some(ZoneReference::Zone(zone)) if !fields.has_all(part::DATE) => {
            zone.fixed_offset().ok_or(InputError::Syntax)?
        }
        Some(reference) => reference.offset_for_local(local()?),
        None => settings.zone.offset_for_local(local()?),
    };
    Ok((time, offset))
}

/// A word that determines the meaning of the next number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefix {
    Label(Unit),
    TimeDesignator,
}

struct Decoder<'a> {
    settings: &'a Settings,
    /// True for the types `time` and `time with time zone`, where numbers are rarely dates.
    is_time: bool,
    fields: Fields,
    zone: Option<ZoneReference>,
    prefix: Option<Prefix>,
    /// `epoch` or an infinity, which overrides the fields.
    constant: Option<Keyword>,
    has_daylight_keyword: bool,
}

impl<'a> Decoder<'a> {
    fn run(text: &str, is_time: bool, settings: &'a Settings) -> InputResult<Self> {
        let tokens = tokenize(text, CAPACITY)?;
        let fields = Fields::new(settings.date_style.order);
        let mut decoder = Decoder {
            settings,
            is_time,
            fields,
            zone: None,
            prefix: None,
            constant: None,
            has_daylight_keyword: false,
        };
        for (index, token) in tokens.iter().enumerate() {
            let text: &str = &token.text;
            match token.kind {
                _ if is_time && index == 0 && starts_with_date(&tokens) => decoder.fields.read_date(text)?,
                TokenKind::Compound => decoder.read_compound(text)?,
                TokenKind::Time => decoder.read_time(text)?,
                TokenKind::Signed => decoder.set_zone(ZoneReference::Offset(parse_offset(text)?))?,
                TokenKind::Number => decoder.read_number(text)?,
                TokenKind::Word => decoder.read_word(text, tokens.get(index + 1).map(|next| next.kind))?,
            }
        }
        decoder.fields.finish()?;
        Ok(decoder)
    }

    fn current_day_and_time(&self) -> (i64, i64) {
        let now = self.settings.now;
        if now.is_finite() { now.local_days_and_time(&self.settings.zone) } else { (UNIX_EPOCH, 0) }
    }

    fn set_zone(&mut self, zone: ZoneReference) -> InputResult<()> {
        self.zone = Some(zone);
        self.fields.mark(part::ZONE)
    }

    /// Checks that `DST`, if present, accompanies a fixed offset.
    fn check_daylight_keyword(&self) -> InputResult<()> {
        require(!self.has_daylight_keyword || matches!(self.zone, Some(ZoneReference::Offset(_))))
    }

    /// Reads a date, a zone name, or a number with an attached negative offset.
    fn read_compound(&mut self, text: &str) -> InputResult<()> {
        let prefix = if self.is_time { None } else { self.prefix.take() };
        if prefix == Some(Prefix::Label(Unit::Julian)) {
            let (day, offset) = read_int4(text)?;
            self.set_zone(ZoneReference::Offset(parse_offset(offset)?))?;
            self.fields.mark(part::TIME)?;
            return self.fields.set_julian_day(day);
        }
        if prefix.is_none() && !self.is_time && !self.fields.has_all(part::MONTH | part::DAY) {
            return self.fields.read_date(text);
        }
        if prefix.is_none() && !text.starts_with(|c: char| c.is_ascii_digit()) {
            let zone = TimeZone::lookup(text).ok_or_else(|| InputError::UnknownZone(text.to_owned()))?;
            return self.set_zone(ZoneReference::Zone(zone));
        }
        require(!matches!(prefix, Some(Prefix::Label(_))) && !self.fields.has_all(part::TIME))?;
        let (digits, offset) = text.split_at(text.find('-').ok_or(InputError::Syntax)?);
        self.set_zone(ZoneReference::Offset(parse_offset(offset)?))?;
        if self.is_time { self.fields.read_compact_time(digits) } else { self.fields.read_compact(digits) }
    }

    fn read_time(&mut self, text: &str) -> InputResult<()> {
        if self.is_time {
            return self.fields.set_clock(parse_clock(text, false, self.settings.lenient)?);
        }
        require(!matches!(self.prefix.take(), Some(Prefix::Label(_))))?;
        let clock = parse_clock(text, false, self.settings.lenient)?;
        let checked = if self.settings.lenient && clock.second == 60 { Clock { micro: 0, ..clock } } else { clock };
        checked.to_time_of_day().ok_or(InputError::FieldRange)?;
        self.fields.set_clock(clock)
    }

    fn read_number(&mut self, text: &str) -> InputResult<()> {
        let fields = &mut self.fields;
        if let Some(prefix) = self.prefix.take() {
            self.constant = None;
            return match prefix {
                Prefix::Label(unit) => fields.read_labeled(unit, text),
                Prefix::TimeDesignator => read_int4(text).and_then(|_| fields.read_compact_time(text)),
            };
        }
        match text.find('.') {
            _ if self.is_time => fields.read_compact_time(text),
            Some(_) if !fields.has_any(part::DATE) => fields.read_date(text),
            Some(3..) => fields.read_compact_time(text),
            _ if text.len() >= 6 && !(fields.has_any(part::DATE) && fields.has_any(part::TIME)) => {
                fields.read_compact(text)
            }
            _ => fields.read_number(text),
        }
    }

    fn read_word(&mut self, word: &str, next: Option<TokenKind>) -> InputResult<()> {
        if let Some((zone, is_standard)) = ZoneReference::from_abbreviation(word) {
            self.fields.mark(if is_standard { 0 } else { part::DAYLIGHT })?;
            return self.set_zone(zone);
        }
        match Keyword::parse(word) {
            Some(keyword) => self.read_keyword(keyword, next),
            None => self.set_zone(ZoneReference::Zone(TimeZone::lookup(word).ok_or(InputError::Syntax)?)),
        }
    }

    fn read_keyword(&mut self, keyword: Keyword, next: Option<TokenKind>) -> InputResult<()> {
        match keyword {
            Keyword::Ignored => Ok(()),
            Keyword::Meridiem { is_pm } => {
                self.fields.is_pm = is_pm;
                self.fields.mark(part::MERIDIEM)
            }
            Keyword::Era { is_bc } => {
                self.fields.is_bc = is_bc;
                self.fields.mark(part::ERA)
            }
            Keyword::Label(unit) => {
                self.prefix = Some(Prefix::Label(unit));
                Ok(())
            }
            Keyword::TimeDesignator => {
                self.prefix = Some(Prefix::TimeDesignator);
                require(self.is_time || self.fields.has_all(part::DATE))?;
                require(matches!(next, Some(TokenKind::Number | TokenKind::Time | TokenKind::Compound)))
            }
            Keyword::Daylight => {
                self.has_daylight_keyword = true;
                if let Some(ZoneReference::Offset(offset)) = &mut self.zone {
                    *offset += 3600;
                }
                self.fields.mark(part::DAYLIGHT)
            }
            Keyword::Midnight => {
                self.constant = None;
                self.fields.set_clock(Clock::default())?;
                self.set_zone(ZoneReference::Offset(0))
            }
            Keyword::Now | Keyword::Today(_) if !self.settings.now.is_finite() => Err(InputError::NoClock),
            Keyword::Now => self.read_now(),
            _ if self.is_time => Err(InputError::Syntax),
            Keyword::Month(month) => self.fields.set_named_month(month),
            Keyword::Weekday => self.fields.mark(part::WEEKDAY),
            Keyword::Today(days) => {
                self.constant = None;
                let date = CivilDate::from_days(self.current_day_and_time().0 + days);
                self.fields.set_date(date)
            }
            Keyword::Epoch | Keyword::Infinity | Keyword::NegativeInfinity => {
                self.constant = Some(keyword);
                self.fields.mark(part::CONSTANT)
            }
        }
    }

    fn read_now(&mut self) -> InputResult<()> {
        let (days, time) = self.current_day_and_time();
        self.constant = None;
        if !self.is_time {
            let offset = self.settings.zone.offset_at(self.settings.now.micros());
            self.fields.set_date(CivilDate::from_days(days))?;
            self.set_zone(ZoneReference::Offset(offset))?;
        }
        self.fields.set_clock(Clock::from_micros(time))
    }
}

/// Returns true if the first token of a time is a date, which requires a time after it or a zone name at the end.
fn starts_with_date(tokens: &[Token<'_>]) -> bool {
    let [first, second, ..] = tokens else { return false };
    let ends_with_compound = tokens.last().is_some_and(|last| last.kind == TokenKind::Compound);
    match first.kind {
        TokenKind::Compound => ends_with_compound || second.kind == TokenKind::Time,
        TokenKind::Number => ends_with_compound && first.text.contains('.'),
        _ => false,
    }
}
