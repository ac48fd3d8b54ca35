//! The operators and functions that take a POSIX regular expression.
//!
//! Invariant: an optional argument that a signature lacks is read as NULL. The functions are strict, so no other
//! argument is NULL.

use super::regex::{Flags, Matcher, Regex, Syntax};
use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions, single_column};
use crate::functions::string::build::{append, text_array};
use crate::functions::string::ctype::Locale;
use crate::functions::{Call, Environment};
use crate::types::{Array, Datum};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use smol_str::SmolStr;
use std::ops::Range;
use std::sync::Arc;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "textregexeq" () => operator(call, false, Locale::Unicode)?;
        "textregexne" () => !operator(call, false, Locale::Unicode)?;
        "texticregexeq" () => operator(call, true, Locale::Unicode)?;
        "texticregexne" () => !operator(call, true, Locale::Unicode)?;
        "nameregexeq" () => operator(call, false, Locale::Ascii)?;
        "nameregexne" () => !operator(call, false, Locale::Ascii)?;
        "nameicregexeq" () => operator(call, true, Locale::Ascii)?;
        "nameicregexne" () => !operator(call, true, Locale::Ascii)?;
        "textregexsubstr" (text: &str, pattern: &str) => first_group(text, pattern, call.environment)?;
        "regexp_like" | "regexp_like_no_flags" (text: &str) =>
            compile(call, "regexp_like", 2)?.is_match(text, call.environment)?;
        "regexp_match" | "regexp_match_no_flags" () => first_match(call)?;
        "regexp_count" | "regexp_count_no_flags" | "regexp_count_no_start" () => count(call)?;
        "regexp_instr" | "regexp_instr_no_subexpr" | "regexp_instr_no_flags" | "regexp_instr_no_endoption"
            | "regexp_instr_no_n" | "regexp_instr_no_start" () => position(call)?;
        "regexp_substr" | "regexp_substr_no_subexpr" | "regexp_substr_no_flags" | "regexp_substr_no_n"
            | "regexp_substr_no_start" () => substring(call)?;
        "textregexreplace" | "textregexreplace_noopt" () => replace_with_flags(call)?;
        "textregexreplace_extended" | "textregexreplace_extended_no_flags" | "textregexreplace_extended_no_n" () =>
            replace_from_position(call)?;
        "regexp_split_to_array" | "regexp_split_to_array_no_flags" () =>
            text_array(split(call, "regexp_split_to_array")?)?;
    }
    set_functions! { registry, call;
        "regexp_matches" | "regexp_matches_no_flags" () => all_matches(call)?;
        "regexp_split_to_table" | "regexp_split_to_table_no_flags" () =>
            single_column(split(call, "regexp_split_to_table")?);
    }
}

/// The `flags` argument of a function.
#[derive(Default)]
struct Options {
    flags: Flags,
    global: bool,
}

impl Options {
    fn parse(call: &Call<'_>, index: usize) -> Result<Options> {
        let mut options = Options::default();
        for letter in call.argument::<Option<&str>>(index)?.unwrap_or_default().chars() {
            match letter {
                'g' => options.global = true,
                // In PostgreSQL this flag selects basic syntax, although the embedded option `(?e)` does not.
                'e' => options.flags = Flags { syntax: Syntax::Basic, literal: false, ..options.flags },
                _ => options.flags = options.flags.with_option(letter).ok_or_else(|| invalid_option(letter))?,
            }
        }
        Ok(options)
    }

    /// Compiles the pattern, which is the second argument of every function.
    fn compile(&self, call: &Call<'_>) -> Result<Arc<Regex>> {
        self.flags.check_compatible()?;
        Regex::cached(call.argument(1)?, self.flags)
    }
}

/// Compiles the pattern of a function that rejects the flag `g`.
fn compile(call: &Call<'_>, function: &str, flags_index: usize) -> Result<Arc<Regex>> {
    let options = Options::parse(call, flags_index)?;
    if !options.global {
        return options.compile(call);
    }
    let error = Error::invalid_value(format!("{function}() does not support the \"global\" option"));
    Err(if function == "regexp_match" { error.hint("Use the regexp_matches function instead.") } else { error })
}

fn invalid_option(letter: char) -> Error {
    Error::invalid_value(format!("invalid regular expression option: \"{letter}\""))
}

fn invalid_parameter(name: &str, value: impl std::fmt::Display) -> Error {
    Error::invalid_value(format!("invalid value for parameter \"{name}\": {value}"))
}

/// Reads an optional integer argument whose default is its minimum.
fn parameter(call: &Call<'_>, index: usize, name: &str, minimum: usize) -> Result<usize> {
    let Some(value) = call.argument::<Option<i32>>(index)? else { return Ok(minimum) };
    usize::try_from(value).ok().filter(|&value| value >= minimum).ok_or_else(|| invalid_parameter(name, value))
}

fn integer(value: usize) -> Result<i32> {
    i32::try_from(value).map_err(|_| Error::new(ErrorKind::NumericOutOfRange, "integer out of range"))
}

fn operator(call: &Call<'_>, ignore_case: bool, locale: Locale) -> Result<bool> {
    let regex = Regex::cached(call.argument(1)?, Flags { ignore_case, locale, ..Flags::default() })?;
    regex.is_match(call.argument(0)?, call.environment)
}

/// Returns the text of the first group of the first match.
pub(super) fn first_group<'a>(text: &'a str, pattern: &str, environment: &dyn Environment) -> Result<Option<&'a str>> {
    let regex = Regex::cached(pattern, Flags::default())?;
    let mut matcher = regex.matcher(text, 0, environment)?;
    Ok(locate(&mut matcher, 1, 1)?.map(|span| &text[span]))
}

/// Returns the groups of the current match. For a pattern without groups, the whole match stands in as the only one.
fn reported_groups<'a>(matcher: &'a mut Matcher<'_>) -> Result<&'a [Option<Range<usize>>]> {
    let groups = matcher.groups()?;
    Ok(if groups.len() > 1 { &groups[1..] } else { groups })
}

/// Returns a group of the match with the given number. Both count from 1, and group 0 is the whole match.
fn locate(matcher: &mut Matcher<'_>, number: usize, group: usize) -> Result<Option<Range<usize>>> {
    match matcher.nth_match(number - 1)? {
        Some(_) if group > 0 => Ok(reported_groups(matcher)?.get(group - 1).cloned().flatten()),
        span => Ok(span),
    }
}

fn group_array(text: &str, groups: &[Option<Range<usize>>]) -> Result<Array> {
    text_array(groups.iter().map(|group| group.clone().map(|span| &text[span])))
}

/// `regexp_match(text, pattern, flags)`
fn first_match(call: &Call<'_>) -> Result<Option<Array>> {
    let text: &str = call.argument(0)?;
    let regex = compile(call, "regexp_match", 2)?;
    let mut matcher = regex.matcher(text, 0, call.environment)?;
    if matcher.next_match()?.is_none() {
        return Ok(None);
    }
    group_array(text, reported_groups(&mut matcher)?).map(Some)
}

/// `regexp_matches(text, pattern, flags)`
fn all_matches(call: &Call<'_>) -> Result<Rows> {
    let text: &str = call.argument(0)?;
    let options = Options::parse(call, 2)?;
    let regex = options.compile(call)?;
    let mut matcher = regex.matcher(text, 0, call.environment)?;
    let mut spans = Vec::new();
    let mut width = 1;
    while (options.global || spans.is_empty()) && matcher.next_match()?.is_some() {
        let groups = reported_groups(&mut matcher)?;
        width = groups.len();
        spans.extend_from_slice(groups);
        check_value_size(size_of_val(spans.as_slice()))?;
    }
    let text = SmolStr::new(text);
    Ok(Box::new(
        (0..spans.len())
            .step_by(width)
            .map(move |first| group_array(&text, &spans[first..first + width]).map(|array| vec![Datum::from(array)])),
    ))
}

/// `regexp_count(text, pattern, start, flags)`
fn count(call: &Call<'_>) -> Result<i32> {
    let start = parameter(call, 2, "start", 1)?;
    let regex = compile(call, "regexp_count", 3)?;
    let mut matcher = regex.matcher(call.argument(0)?, start - 1, call.environment)?;
    let mut matches = 0;
    while matcher.next_match()?.is_some() {
        matches += 1;
    }
    integer(matches)
}

/// `regexp_instr(text, pattern, start, n, endoption, flags, subexpr)`
fn position(call: &Call<'_>) -> Result<i32> {
    let text: &str = call.argument(0)?;
    let start = parameter(call, 2, "start", 1)?;
    let number = parameter(call, 3, "n", 1)?;
    let wants_end = match parameter(call, 4, "endoption", 0)? {
        0 => false,
        1 => true,
        other => return Err(invalid_parameter("endoption", other)),
    };
    let group = parameter(call, 6, "subexpr", 0)?;
    let regex = compile(call, "regexp_instr", 5)?;
    let mut matcher = regex.matcher(text, start - 1, call.environment)?;
    let Some(span) = locate(&mut matcher, number, group)? else { return Ok(0) };
    let offset = if wants_end { span.end } else { span.start };
    integer(text[..offset].chars().count() + 1)
}

/// `regexp_substr(text, pattern, start, n, flags, subexpr)`
fn substring<'a>(call: &Call<'a>) -> Result<Option<&'a str>> {
    let text: &'a str = call.argument(0)?;
    let start = parameter(call, 2, "start", 1)?;
    let number = parameter(call, 3, "n", 1)?;
    let group = parameter(call, 5, "subexpr", 0)?;
    let regex = compile(call, "regexp_substr", 4)?;
    let mut matcher = regex.matcher(text, start - 1, call.environment)?;
    Ok(locate(&mut matcher, number, group)?.map(|span| &text[span]))
}

/// `regexp_replace(text, pattern, replacement, flags)`
fn replace_with_flags(call: &Call<'_>) -> Result<String> {
    let letters = call.argument::<Option<&str>>(3)?.unwrap_or_default();
    if let Some(digit) = letters.chars().next().filter(char::is_ascii_digit) {
        return Err(invalid_option(digit).hint(
            "If you meant to use regexp_replace() with a start parameter, cast the fourth argument to integer \
             explicitly.",
        ));
    }
    let options = Options::parse(call, 3)?;
    replace(call, &options, 1, usize::from(!options.global))
}

/// `regexp_replace(text, pattern, replacement, start, n, flags)`
fn replace_from_position(call: &Call<'_>) -> Result<String> {
    let start = parameter(call, 3, "start", 1)?;
    let number = if call.arguments.len() > 4 { parameter(call, 4, "n", 0)? } else { 1 };
    replace(call, &Options::parse(call, 5)?, start, number)
}

/// Replaces the match with the given number, or all matches if it is 0.
fn replace(call: &Call<'_>, options: &Options, start: usize, number: usize) -> Result<String> {
    let text: &str = call.argument(0)?;
    let replacement: &str = call.argument(2)?;
    let regex = options.compile(call)?;
    let mut matcher = regex.matcher(text, start - 1, call.environment)?;
    let mut out = String::with_capacity(text.len());
    let mut copied = 0;
    while let Some(span) = matcher.nth_match(number.saturating_sub(1))? {
        append(&mut out, &text[copied..span.start])?;
        copied = span.end;
        expand(replacement, text, span, &mut matcher, &mut out)?;
        if number > 0 {
            break;
        }
        // References to empty groups take time without adding to the result.
        if replacement.contains('\\') {
            call.environment.check_interrupt()?;
        }
    }
    append(&mut out, &text[copied..])?;
    Ok(out)
}

/// Appends the replacement for the current match, in which `\1` to `\9`, `\&` and `\\` are escapes.
fn expand(
    mut replacement: &str,
    text: &str,
    span: Range<usize>,
    matcher: &mut Matcher<'_>,
    out: &mut String,
) -> Result<()> {
    while let Some((plain, escape)) = replacement.split_once('\\') {
        let (value, length) = match escape.bytes().next() {
            Some(digit @ b'1'..=b'9') => {
                let group = matcher.groups()?.get(usize::from(digit - b'0')).cloned().flatten();
                (&text[group.unwrap_or_default()], 1)
            }
            Some(b'&') => (&text[span.clone()], 1),
            Some(b'\\') => ("\\", 1),
            _ => ("\\", 0),
        };
        append(out, plain)?;
        append(out, value)?;
        replacement = &escape[length..];
    }
    append(out, replacement)
}

/// Returns the parts between the matches. An empty match at either end, or directly after another match, is ignored.
fn split(call: &Call<'_>, function: &str) -> Result<impl Iterator<Item = Datum> + Send + use<>> {
    let text: &str = call.argument(0)?;
    let regex = compile(call, function, 2)?;
    let mut matcher = regex.matcher(text, 0, call.environment)?;
    let mut parts = Vec::new();
    let mut start = 0;
    while let Some(span) = matcher.next_match()? {
        if span.start < text.len() && span.end > start {
            parts.push(start..span.start);
            check_value_size(size_of_val(parts.as_slice()))?;
            start = span.end;
        }
    }
    parts.push(start..text.len());
    let text = SmolStr::new(text);
    Ok(parts.into_iter().map(move |part| Datum::from(&text.as_str()[part])))
}

#[cfg(test)]
mod tests {
    use super::super::testing::Session;
    use super::*;
    use crate::catalog::TypeId;
    use crate::functions::string::outcome;
    use crate::types::Type;

    /// Calls a function. An argument that looks like an integer is passed as one.
    fn run<T: ToString>(function: impl Fn(&Call<'_>) -> Result<T>, arguments: &[&str]) -> String {
        let arguments: Vec<Datum> =
            arguments.iter().map(|&text| text.parse::<i32>().map_or_else(|_| Datum::from(text), Datum::Int4)).collect();
        let result_type = Type::from(TypeId::TEXT);
        let session = Session::default();
        let call = Call {
            name: "",
            arguments: &arguments,
            argument_types: &[],
            result_type: &result_type,
            variadic: false,
            environment: &session,
        };
        outcome(function(&call))
    }

    #[test]
    fn replacement_expands_escapes() {
        assert_eq!(run(replace_with_flags, &["abc", "b*", "x", "g"]), "xaxxcx");
        assert_eq!(run(replace_with_flags, &["aéc", "(é)(x)?", r"[\1\2\3\&\\\q]\"]), r"a[éé\\q]\c");
        assert_eq!(run(replace_with_flags, &["a+", "a+", "x", "e"]), "x");
        assert_eq!(run(replace_with_flags, &["a", "a", "x", "qx"]), "2201B");
        assert_eq!(run(replace_from_position, &["ééé", "é", "x", "2", "2", "g"]), "ééx");
        assert_eq!(run(replace_from_position, &["ab", "", "x", "3"]), "abx");
        assert_eq!(run(replace_from_position, &["ab", "", "x", "4"]), "ab");
    }

    #[test]
    fn positions_count_characters() {
        assert_eq!(run(position, &["éaéb", "é(.)", "1", "2", "1", "", "1"]), "5");
        assert_eq!(run(position, &["ab", "b", "1", "1", "0", "", "1"]), "2");
        assert_eq!(run(position, &["ab", "b", "1", "1", "2"]), "22023");
        assert_eq!(run(count, &["éé", "^é", "2"]), "0");
        assert_eq!(run(count, &["a", "a", "1", "g"]), "22023");
    }

    #[test]
    fn split_ignores_degenerate_matches() {
        fn parts(call: &Call<'_>) -> Result<String> {
            Ok(split(call, "split")?.map(|part| part.to_text(call.settings())).collect::<Vec<_>>().join("/"))
        }
        assert_eq!(run(parts, &["ab  c", r"\s*"]), "a/b/c");
        assert_eq!(run(parts, &[",a,", ","]), "/a/");
    }
}
