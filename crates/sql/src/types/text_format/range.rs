//! The text formats of ranges and multiranges, such as `[1,5)` and `{[1,2),[4,)}`.
//!
//! Invariant: an omitted bound is infinite, so an empty string is always quoted.

use super::quote_from;
use super::record::{needs_quotes, split_field};
use crate::types::float::is_space;
use crate::types::{Datum, Ranges, Settings, Span, Type};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

const EMPTY: &str = "empty";
const BOUND_DELIMITERS: &[char] = &[',', ')', ']'];
const UNEXPECTED_END: &str = "Unexpected end of input.";

/// The text of each bound, and whether it is included. An empty range has no bounds.
type Bounds = Option<[(Option<String>, bool); 2]>;

fn malformed(noun: &str, text: &str, detail: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("malformed {noun} literal: \"{text}\"")).detail(detail)
}

/// Removes the first character that is not a space.
fn take_symbol(rest: &mut &str) -> Option<char> {
    let mut chars = rest.trim_start_matches(is_space).chars();
    let symbol = chars.next();
    *rest = chars.as_str();
    symbol
}

fn take_bound(rest: &mut &str) -> Result<Option<String>, &'static str> {
    let is_omitted = rest.starts_with(BOUND_DELIMITERS);
    let (content, after) = split_field(rest, BOUND_DELIMITERS).ok_or(UNEXPECTED_END)?;
    *rest = after;
    Ok((!is_omitted).then_some(content))
}

/// Removes one range. `no_start` describes the error if none begins here.
fn take_range(rest: &mut &str, no_start: &'static str) -> Result<Bounds, &'static str> {
    if let Some((word, after)) = rest.trim_start_matches(is_space).split_at_checked(EMPTY.len())
        && word.eq_ignore_ascii_case(EMPTY)
    {
        *rest = after;
        return Ok(None);
    }
    let opening = take_symbol(rest).filter(|symbol| matches!(symbol, '[' | '(')).ok_or(no_start)?;
    let lower = take_bound(rest)?;
    take_symbol(rest).filter(|symbol| *symbol == ',').ok_or("Missing comma after lower bound.")?;
    let upper = take_bound(rest)?;
    let closing = take_symbol(rest).filter(|symbol| *symbol != ',').ok_or("Too many commas.")?;
    Ok(Some([(lower, opening == '['), (upper, closing == ']')]))
}

fn convert(bounds: Bounds, ty: &Type, settings: &Settings) -> Result<Ranges> {
    let (Some(bounds), Some(subtype)) = (bounds, ty.subtype()) else { return Ok(Ranges::default()) };
    let [lower, upper] = bounds.map(|(text, is_included)| {
        text.map_or(Ok(Datum::Null), |text| Datum::parse(&text, &subtype, settings)).map(|value| (value, is_included))
    });
    Ranges::new(ty, lower?, upper?)
}

pub(super) fn parse(text: &str, ty: &Type, settings: &Settings) -> Result<Datum> {
    if let Some(range) = ty.range() {
        return parse_multirange(text, &range, settings).map(Datum::Multirange);
    }
    let mut rest = text;
    let malformed = |detail: &str| malformed("range", text, detail);
    let bounds = take_range(&mut rest, "Missing left parenthesis or bracket.").map_err(malformed)?;
    match take_symbol(&mut rest) {
        None => convert(bounds, ty, settings).map(Datum::Range),
        Some(_) if bounds.is_none() => Err(malformed("Junk after \"empty\" key word.")),
        Some(_) => Err(malformed("Junk after right parenthesis or bracket.")),
    }
}

fn parse_multirange(text: &str, range: &Type, settings: &Settings) -> Result<Ranges> {
    let mut rest = text;
    let malformed = |detail: &str| malformed("multirange", text, detail);
    if take_symbol(&mut rest) != Some('{') {
        return Err(malformed("Missing left brace."));
    }
    let is_empty = rest.trim_start_matches(is_space).starts_with('}');
    let mut delimiter = if is_empty { take_symbol(&mut rest) } else { Some(',') };
    let ranges = Ranges::collect(std::iter::from_fn(|| {
        delimiter.filter(|symbol| *symbol == ',')?;
        let bounds = take_range(&mut rest, "Expected range start.").map_err(malformed);
        delimiter = take_symbol(&mut rest);
        Some(bounds.and_then(|bounds| convert(bounds, range, settings)))
    }))?;
    match (delimiter, take_symbol(&mut rest)) {
        (Some('}'), None) => Ok(ranges),
        (Some('}'), Some(_)) => Err(malformed("Junk after closing right brace.")),
        (Some(_), _) => Err(malformed("Expected comma or end of multirange.")),
        (None, _) => Err(malformed(UNEXPECTED_END)),
    }
}

pub(super) fn write(span: Option<&Span>, settings: &Settings, out: &mut String) -> Result<()> {
    let Some(span) = span else {
        out.push_str(EMPTY);
        return Ok(());
    };
    out.push(if span.includes_lower() { '[' } else { '(' });
    for (cut, delimiter) in [(&span.lower, ','), (&span.upper, if span.includes_upper() { ']' } else { ')' })] {
        let start = out.len();
        super::write(&cut.value, settings, out)?;
        if !cut.value.is_null() && (needs_quotes(&out[start..]) || out[start..].contains(['[', ']'])) {
            quote_from(start, |c| c, out)?;
        }
        out.push(delimiter);
    }
    check_value_size(out.len())
}

pub(super) fn write_multirange(ranges: &Ranges, settings: &Settings, out: &mut String) -> Result<()> {
    out.push('{');
    for (index, span) in ranges.spans().iter().enumerate() {
        out.extend((index > 0).then_some(','));
        write(Some(span), settings, out)?;
    }
    out.push('}');
    Ok(())
}
