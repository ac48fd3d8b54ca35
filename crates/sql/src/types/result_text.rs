//! The text in which a result reaches the listener, if the value has no stored form.
//!
//! The listener derives the binary format by parsing this text. Some settings make that inexact: they round floats, or
//! print an ambiguous date or zone abbreviation. The executor cannot avoid them for binary results alone, because a
//! cursor holds its rows before the client chooses a format. Such a value therefore carries two texts.
//!
//! Invariant: every reader of the text of a result calls [`displayed`] or [`exact`].

use super::{Datum, IntervalStyle, Settings};
use atoll_model::Result;
use atoll_model::datetime::DateFormat;

/// Precedes each of two texts. SQL text cannot contain a zero byte.
const MARK: &str = "\0text\0";

/// Prints a value with the session's settings, and also with the defaults if the former may lose information.
///
/// # Errors
/// Those of [`Datum::try_to_text`].
pub fn print(value: &Datum, settings: &Settings) -> Result<String> {
    let displayed = value.try_to_text(settings)?;
    if prints_exactly(settings) {
        return Ok(displayed);
    }
    let exact = value.try_to_text(&Settings::default())?;
    Ok(if exact == displayed { displayed } else { format!("{MARK}{displayed}{MARK}{exact}") })
}

/// Returns the text that follows the session's settings.
#[inline]
pub fn displayed(text: &str) -> &str {
    split(text).map_or(text, |(displayed, _)| displayed)
}

/// Returns the text that parses as the original value under any settings.
#[inline]
pub fn exact(text: &str) -> &str {
    split(text).map_or(text, |(_, exact)| exact)
}

/// Returns true if [`displayed`] and [`exact`] differ.
pub fn is_pair(text: &str) -> bool {
    split(text).is_some()
}

#[inline]
fn split(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix(MARK)?.split_once(MARK)
}

/// The time zone does not matter, because the ISO format has a numeric offset.
fn prints_exactly(settings: &Settings) -> bool {
    settings.date_style.format == DateFormat::Iso
        && settings.interval_style == IntervalStyle::default()
        && settings.extra_float_digits > 0
}
