//! Regular expression functions, and the translation of PostgreSQL's syntax to that of the `regex` crate.
//!
//! Invariant: a pattern has its PostgreSQL meaning or is rejected. For example, a dot matches a newline, `\m` matches
//! the start of a word, and `[` is literal inside brackets. The crate matches in linear time, so back references and
//! lookaround are not supported. Match lengths follow PostgreSQL (see [`super::matches`]).

use super::matches::{Pattern, RegexMatch};
use super::scalar::{Scalar, integer, text};
use super::sizes::check_batch_size;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, check_value_size};
use std::cell::RefCell;
use std::iter::Peekable;
use std::str::Chars;

/// Regular expression flags.
#[derive(Clone, Copy, Default)]
struct Options {
    insensitive: bool,
    /// A dot or negated bracket expression does not match a newline.
    dot_excludes_newline: bool,
    /// `^` and `$` also match at line boundaries.
    multiline: bool,
    expanded: bool,
    literal: bool,
}

impl Options {
    fn apply_flag(&mut self, letter: char) -> Result<()> {
        match letter {
            'i' => self.insensitive = true,
            'c' => self.insensitive = false,
            'n' | 'm' => (self.dot_excludes_newline, self.multiline) = (true, true),
            'p' => self.dot_excludes_newline = true,
            'w' => self.multiline = true,
            's' => (self.dot_excludes_newline, self.multiline) = (false, false),
            'x' => self.expanded = true,
            't' => self.expanded = false,
            'q' => self.literal = true,
            // The basic and extended flavors are subsets of the default one, except for some escapes.
            'b' | 'e' => {}
            other => {
                let message = format!("invalid regular expression option: \"{other}\"");
                return Err(Error::new(ErrorKind::InvalidParameterValue, message));
            }
        }
        Ok(())
    }
}

fn unsupported_construct(construct: &str) -> Error {
    Error::unsupported(format!("{construct} is not supported in regular expressions"))
}

fn invalid(reason: &str) -> Error {
    Error::new(ErrorKind::InvalidRegex, format!("invalid regular expression: {reason}"))
}

/// Translates a pattern to the syntax of the `regex` crate. A pattern without special constructs is unchanged, so that
/// the planner can recognize a prefix or exact match.
///
/// # Errors
/// 2201B, or `NotSupported` for constructs that the crate lacks.
pub(crate) fn translate(pattern: &str, flags: &str) -> Result<String> {
    let mut options = Options::default();
    flags.chars().filter(|flag| *flag != 'g').try_for_each(|flag| options.apply_flag(flag))?;
    let mut rest = pattern;
    if let Some(literal) = rest.strip_prefix("***=") {
        (options.literal, rest) = (true, literal);
    } else if let Some(stripped) = rest.strip_prefix("***:") {
        rest = stripped;
    }
    if let Some((letters, remainder)) = rest.strip_prefix("(?").and_then(|inner| inner.split_once(')'))
        && !letters.is_empty()
        && letters.bytes().all(|letter| letter.is_ascii_lowercase())
    {
        letters.chars().try_for_each(|letter| options.apply_flag(letter))?;
        rest = remainder;
    }
    let mut writer = PatternTranslator { out: String::with_capacity(pattern.len() + 8), has_dot: false, options };
    if options.literal {
        writer.out = regex::escape(rest);
    } else {
        writer.read(rest)?;
    }
    let flags: String = [
        ('i', options.insensitive),
        ('s', writer.has_dot && !options.dot_excludes_newline),
        ('m', options.multiline),
        ('x', options.expanded),
    ]
    .iter()
    .filter(|(_, set)| *set)
    .map(|(flag, _)| *flag)
    .collect();
    Ok(if flags.is_empty() { writer.out } else { format!("(?{flags}){}", writer.out) })
}

struct PatternTranslator {
    out: String,
    has_dot: bool,
    options: Options,
}

impl PatternTranslator {
    fn read(&mut self, pattern: &str) -> Result<()> {
        let mut chars = pattern.chars().peekable();
        while let Some(c) = chars.next() {
            match c {
                '\\' => self.escape(&mut chars, false)?,
                '[' => self.bracket(&mut chars)?,
                '(' if chars.peek() == Some(&'?') => {
                    chars.next();
                    match chars.next() {
                        Some(':') => self.out.push_str("(?:"),
                        Some('=' | '!' | '<') => return Err(unsupported_construct("lookahead or lookbehind")),
                        _ => return Err(invalid("quantifier operand invalid")),
                    }
                }
                // A brace that is not followed by a digit is literal.
                '{' if !chars.peek().is_some_and(char::is_ascii_digit) => self.out.push_str("\\{"),
                '.' => {
                    self.has_dot = true;
                    self.out.push('.');
                }
                c => self.out.push(c),
            }
        }
        Ok(())
    }

    fn escape(&mut self, chars: &mut Peekable<Chars<'_>>, in_brackets: bool) -> Result<()> {
        let Some(c) = chars.next() else { return Err(invalid("invalid escape \\ sequence")) };
        let mut hex = |max_digits: usize| {
            let mut digits = String::new();
            while digits.len() < max_digits && chars.peek().is_some_and(char::is_ascii_hexdigit) {
                digits.extend(chars.next());
            }
            if digits.is_empty() { Err(invalid("invalid escape \\ sequence")) } else { Ok(format!("\\x{{{digits}}}")) }
        };
        let result = match c {
            'm' if !in_brackets => "\\b{start}".into(),
            'M' if !in_brackets => "\\b{end}".into(),
            'y' if !in_brackets => "\\b".into(),
            'Y' if !in_brackets => "\\B".into(),
            'A' if !in_brackets => "\\A".into(),
            'Z' if !in_brackets => "\\z".into(),
            'd' | 'D' | 's' | 'S' | 'w' | 'W' | 'f' | 'n' | 'r' | 't' | 'v' => format!("\\{c}"),
            'a' => "\\x07".into(),
            'b' => "\\x08".into(),
            'B' => "\\\\".into(),
            'e' => "\\x1b".into(),
            '0' => "\\x00".into(),
            'x' => hex(8)?,
            'u' => hex(4)?,
            'U' => hex(8)?,
            '1'..='9' => return Err(unsupported_construct("a back reference")),
            c if c.is_ascii_alphanumeric() => return Err(invalid("invalid escape \\ sequence")),
            c => regex::escape(&c.to_string()),
        };
        self.out.push_str(&result);
        Ok(())
    }

    fn bracket(&mut self, chars: &mut Peekable<Chars<'_>>) -> Result<()> {
        let rest: String = chars.clone().take(6).collect();
        for (word, boundary) in [("[:<:]]", "\\b{start}"), ("[:>:]]", "\\b{end}")] {
            if rest == word {
                chars.nth(word.len() - 1);
                self.out.push_str(boundary);
                return Ok(());
            }
        }
        self.out.push('[');
        if chars.next_if_eq(&'^').is_some() {
            self.out.push('^');
            if self.options.dot_excludes_newline {
                self.out.push_str("\\n");
            }
        }
        let mut first = true;
        loop {
            let Some(c) = chars.next() else { return Err(invalid("brackets [] not balanced")) };
            match c {
                ']' if !first => {
                    self.out.push(']');
                    return Ok(());
                }
                '\\' => self.escape(chars, true)?,
                '[' if chars.peek() == Some(&':') => {
                    self.out.push('[');
                    // Copy up to the end of the class name.
                    for c in chars.by_ref() {
                        self.out.push(c);
                        if c == ']' {
                            break;
                        }
                    }
                }
                '[' if matches!(chars.peek(), Some('.' | '=')) => {
                    return Err(unsupported_construct("a collating element"));
                }
                // These characters are set operators in the syntax of the `regex` crate.
                ']' | '[' | '&' | '~' => self.out.extend(['\\', c]),
                c => self.out.push(c),
            }
            first = false;
        }
    }
}

/// Calls `f` with the compiled pattern. The last pattern is cached, because consecutive calls usually use the same one.
fn with_pattern<T>(pattern: &Value, flags: Option<&Value>, f: impl FnOnce(&Pattern) -> Result<T>) -> Result<T> {
    thread_local! {
        static LAST: RefCell<Option<(String, String, Pattern)>> = const { RefCell::new(None) };
    }
    let (pattern, flags) = (text(pattern), flags.map_or("", text));
    LAST.with_borrow_mut(|last| {
        if let Some((cached_pattern, cached_flags, compiled)) = last
            && cached_pattern == pattern
            && cached_flags == flags
        {
            return f(compiled);
        }
        let compiled = Pattern::new(&translate(pattern, flags)?).map_err(|e| invalid(&e))?;
        let result = f(&compiled);
        *last = Some((pattern.to_owned(), flags.to_owned(), compiled));
        result
    })
}

/// Returns the capture groups of a match, or the whole match if the pattern has none.
fn groups(regex_match: &RegexMatch<'_>) -> Value {
    let all = regex_match.groups();
    let skip_count = usize::from(all.len() > 1);
    Value::Array(
        all.skip(skip_count).map(|group| group.map_or(Value::Null, |text| Value::Text(text.to_owned()))).collect(),
    )
}

/// Appends the replacement for one match. `\1` to `\9` are its groups, and `\&` is the whole match.
fn expand(replacement: &str, regex_match: &RegexMatch<'_>, out: &mut String) -> Result<()> {
    let group = |group_index| regex_match.group(group_index).unwrap_or_default();
    let mut rest = replacement;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        let (expansion, length) = match escaped.bytes().next() {
            Some(b'&') => (group(0), 1),
            Some(digit @ b'1'..=b'9') => (group(usize::from(digit - b'0')), 1),
            Some(b'\\') => ("\\", 1),
            _ => ("\\", 0),
        };
        out.extend([plain, expansion]);
        check_value_size(out.len())?;
        rest = &escaped[length..];
    }
    out.push_str(rest);
    check_value_size(out.len())
}

/// Returns the byte offset of the 1-based character position `start`.
fn byte_offset(input: &str, start: i64) -> Result<usize> {
    let index = usize::try_from(start - 1).ok().filter(|_| start > 0);
    let Some(index) = index else {
        return Err(Error::new(
            ErrorKind::InvalidParameterValue,
            format!("invalid value for parameter \"start\": {start}"),
        ));
    };
    Ok(input.char_indices().nth(index).map_or(input.len(), |(index, _)| index))
}

fn replace(args: &[Value]) -> Result<Value> {
    let (input, replacement) = (text(&args[0]), text(&args[2]));
    // The fourth argument is the flags if it is text, and the start position otherwise.
    let (start, nth, flags) = match &args[3..] {
        [] => (1, None, None),
        [flags @ Value::Text(_)] => (1, None, Some(flags)),
        [start] => (integer(start), None, None),
        [start, nth, rest @ ..] => (integer(start), Some(integer(nth)), rest.first()),
    };
    let all = flags.is_some_and(|flags| text(flags).contains('g')) && nth.is_none() || nth == Some(0);
    let occurrence = usize::try_from(nth.unwrap_or(1).max(1)).unwrap_or(usize::MAX);
    let from = byte_offset(input, start)?;
    with_pattern(&args[1], flags, |pattern| {
        let (mut out, mut copied_end) = (String::with_capacity(input.len()), 0);
        for (match_index, regex_match) in pattern.matches(input, from).enumerate() {
            if !(all || match_index + 1 == occurrence) {
                continue;
            }
            let range = regex_match.range();
            out.push_str(&input[copied_end..range.start]);
            expand(replacement, &regex_match, &mut out)?;
            copied_end = range.end;
            if !all {
                break;
            }
        }
        out.push_str(&input[copied_end..]);
        Ok(Value::Text(out))
    })
}

fn split(args: &[Value]) -> Result<Value> {
    let input = text(&args[0]);
    with_pattern(&args[1], args.get(2), |pattern| {
        let (mut out, mut from) = (vec![], 0);
        for regex_match in pattern.matches(input, 0).map(|regex_match| regex_match.range()) {
            // An empty match at either end, or directly after another match, does not split.
            if regex_match.is_empty() && (regex_match.start == from || regex_match.start == input.len()) {
                continue;
            }
            out.push(Value::Text(input[from..regex_match.start].to_owned()));
            check_batch_size(out.len() * size_of::<Value>())?;
            from = regex_match.end;
        }
        out.push(Value::Text(input[from..].to_owned()));
        Ok(Value::Array(out))
    })
}

/// Implements `substring(text FROM pattern)`: returns the first group, or the whole match.
pub(super) fn substring(input: &Value, pattern: &Value) -> Result<Value> {
    with_pattern(pattern, None, |pattern| {
        let regex_match = pattern.matches(text(input), 0).next().map(|regex_match| groups(&regex_match));
        Ok(match regex_match {
            Some(Value::Array(groups)) => groups.into_iter().next().unwrap_or(Value::Null),
            _ => Value::Null,
        })
    })
}

pub(super) fn functions() -> Vec<Scalar> {
    let texts = || SqlType::Array(Box::new(SqlType::Text));
    vec![
        Scalar::new("atoll_pattern", 1..=1, SqlType::Text, |_, args| Ok(Value::Text(translate(text(&args[0]), "")?))),
        Scalar::new("regexp_split_to_array", 2..=3, texts(), |_, args| split(args)),
        Scalar::new("regexp_replace", 3..=6, SqlType::Text, |_, args| replace(args)),
        Scalar::new("regexp_match", 2..=3, texts(), |_, args| {
            with_pattern(&args[1], args.get(2), |pattern| {
                let regex_match = pattern.matches(text(&args[0]), 0).next();
                Ok(regex_match.map_or(Value::Null, |regex_match| groups(&regex_match)))
            })
        }),
        Scalar::new("atoll_matches", 2..=3, SqlType::Array(Box::new(texts())), |_, args| {
            let all = args.get(2).is_some_and(|flags| text(flags).contains('g'));
            with_pattern(&args[1], args.get(2), |pattern| {
                let regex_match = pattern.matches(text(&args[0]), 0).take(if all { usize::MAX } else { 1 });
                let mut total = 0;
                let matches = regex_match.map(|regex_match| {
                    let groups = groups(&regex_match);
                    total += groups.size();
                    check_batch_size(total).map(|()| groups)
                });
                matches.collect::<Result<_>>().map(Value::Array)
            })
        }),
        Scalar::new("regexp_like", 2..=3, SqlType::Bool, |_, args| {
            with_pattern(&args[1], args.get(2), |pattern| Ok(Value::Bool(pattern.is_match(text(&args[0])))))
        }),
        Scalar::new("regexp_count", 2..=4, SqlType::Int4, |_, args| {
            let input = text(&args[0]);
            let from = byte_offset(input, args.get(2).map_or(1, integer))?;
            with_pattern(&args[1], args.get(3), |pattern| {
                let count = pattern.matches(input, from).count();
                Ok(Value::Int4(i32::try_from(count).unwrap_or(i32::MAX)))
            })
        }),
        Scalar::new("regexp_substr", 2..=2, SqlType::Text, |_, args| {
            with_pattern(&args[1], None, |pattern| {
                let regex_match = pattern.matches(text(&args[0]), 0).next();
                let regex_match = regex_match.and_then(|regex_match| regex_match.group(0));
                Ok(regex_match.map_or(Value::Null, |text| Value::Text(text.to_owned())))
            })
        }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_postgresql_semantics() -> Result<()> {
        // The expected results come from PostgreSQL 15.
        for (input, pattern, matches) in [
            ("one\ntwo", "^one.two$", true),
            ("one\ntwo", "^two", false),
            ("one\ntwo", "(?n)^two", true),
            ("a\nb", "(?n)a.b", false),
            ("a\nb", "(?n)a[^x]b", false),
            ("a\nb", "a[^x]b", true),
            ("one\n", "one$", false),
            ("foobar", "\\mfoo", true),
            ("foobar", "foo\\M", false),
            ("foo bar", "foo\\M", true),
            ("ab", "\\Aab\\Z", true),
            ("a{b", "a{b", true),
            ("a[b", "a[[]b", true),
            ("a]b", "a[]]b", true),
            ("a&b", "a[&&x]b", true),
            ("a.b", "***=a.b", true),
            ("axb", "***=a.b", false),
            ("AXB", "(?i)axb", true),
            ("a b", "(?x)a \\s b", true),
            ("a1", "^[[:alpha:]][[:digit:]]$", true),
        ] {
            let compiled = Pattern::new(&translate(pattern, "")?).map_err(|e| invalid(&e))?;
            assert_eq!(compiled.is_match(input), matches, "{input:?} ~ {pattern:?}");
        }
        assert_eq!(translate("^abc", "")?, "^abc", "a pattern without a dot is unchanged");
        for unsupported in ["(a)\\1", "a(?=b)", "a(?!b)"] {
            assert_eq!(translate(unsupported, "").map_err(|e| e.kind()), Err(ErrorKind::NotSupported), "{unsupported}");
        }
        Ok(())
    }

    #[test]
    fn replacement_expands_groups() -> Result<()> {
        let call = |args: &[&str]| replace(&args.iter().map(|arg| Value::Text((*arg).to_owned())).collect::<Vec<_>>());
        assert_eq!(call(&["foobarbaz", "b(..)", "X\\1Y", "g"])?, Value::Text("fooXarYXazY".into()));
        assert_eq!(call(&["foobarbaz", "b..", "[\\&]"])?, Value::Text("foo[bar]baz".into()));
        assert_eq!(call(&["a\nb", "a.b", "$0\\\\\\x"])?, Value::Text("$0\\\\x".into()));
        Ok(())
    }
}
