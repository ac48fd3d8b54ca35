//! Reads the control files of extensions, which have the syntax of `postgresql.conf`.
//!
//! Invariant: an unknown parameter is an error, so no file can include another.

use atoll_model::quote::split_identifiers;
use atoll_model::text::parse_bool;
use atoll_model::{Error, ErrorKind, Result, unicode};

/// The parameters of one version of an extension.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Control {
    /// The directory of the scripts and of the secondary control files.
    pub directory: Option<String>,
    /// The version that a statement gets unless it names another.
    pub default_version: Option<String>,
    /// The replacement of `MODULE_PATHNAME`.
    pub module_pathname: Option<String>,
    /// The initial comment.
    pub comment: Option<String>,
    /// The schema in which the extension must be installed.
    pub schema: Option<String>,
    /// The encoding of the scripts.
    pub encoding: Option<String>,
    /// True if the extension can move to another schema.
    pub relocatable: bool,
    /// True if the scripts must run as a superuser.
    pub superuser: bool,
    /// True if they may do so for any role that has CREATE on the database.
    pub trusted: bool,
    /// The extensions that must be installed first.
    pub requires: Vec<String>,
    /// Those of them that must stay in their schemas.
    pub no_relocate: Vec<String>,
}

impl Control {
    /// Reads the primary control file of an extension.
    ///
    /// # Errors
    /// 42601 for invalid syntax or an unknown parameter, and 22023 for an invalid value.
    pub fn parse(extension: &str, text: &str) -> Result<Control> {
        Control { superuser: true, ..Control::default() }.read(&format!("{extension}.control"), text, false)
    }

    /// Returns these parameters with those of a secondary control file.
    pub(super) fn overridden_by(&self, file: &str, text: &str) -> Result<Control> {
        self.clone().read(file, text, true)
    }

    fn read(mut self, file: &str, text: &str, is_secondary: bool) -> Result<Control> {
        for (line, number) in text.lines().zip(1_u32..) {
            let line = line.trim_start();
            if is_blank(line) {
                continue;
            }
            let invalid = || syntax_error(format!("syntax error in file \"{file}\" line {number}"));
            let (name, value) = assignment(line).ok_or_else(invalid)?;
            if is_secondary && matches!(name, "directory" | "default_version") {
                let message = format!("parameter \"{name}\" cannot be set in a secondary extension control file");
                return Err(syntax_error(message));
            }
            self.set(file, name, value)?;
        }
        if self.relocatable && self.schema.is_some() {
            let message = "parameter \"schema\" cannot be specified when \"relocatable\" is true";
            return Err(Error::new(ErrorKind::Syntax, message));
        }
        Ok(self)
    }

    fn set(&mut self, file: &str, name: &str, value: String) -> Result<()> {
        let invalid = |expected: &str| Error::invalid_value(format!("parameter \"{name}\" {expected}"));
        let flag = |value: &str| parse_bool(value).map_err(|_| invalid("requires a Boolean value"));
        let names = |value: &str| split_identifiers(value).ok_or_else(|| invalid("must be a list of extension names"));
        match name {
            "directory" => self.directory = Some(value),
            "default_version" => self.default_version = Some(value),
            "module_pathname" => self.module_pathname = Some(value),
            "comment" => self.comment = Some(value),
            "schema" => self.schema = Some(value),
            "encoding" => self.encoding = Some(value),
            "relocatable" => self.relocatable = flag(&value)?,
            "superuser" => self.superuser = flag(&value)?,
            "trusted" => self.trusted = flag(&value)?,
            "requires" => self.requires = names(&value)?,
            "no_relocate" => self.no_relocate = names(&value)?,
            _ => return Err(syntax_error(format!("unrecognized parameter \"{name}\" in file \"{file}\""))),
        }
        Ok(())
    }
}

fn syntax_error(message: String) -> Error {
    Error::new(ErrorKind::Syntax, message)
}

fn is_blank(text: &str) -> bool {
    text.trim_start().chars().next().is_none_or(|first| first == '#')
}

/// Reads `name = value`. The equals sign is optional, and a comment may follow.
fn assignment(line: &str) -> Option<(&str, String)> {
    let (name, rest) = word(line, "_.")?;
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let (value, rest) = match rest.strip_prefix('\'') {
        Some(quoted) => string(quoted)?,
        None => word(rest, "_.:/+-").map(|(value, rest)| (value.to_owned(), rest))?,
    };
    (is_blank(rest) && !value.contains('\0')).then_some((name, value))
}

/// Splits off the leading letters, digits and `symbols`, if there are any.
fn word<'t>(text: &'t str, symbols: &str) -> Option<(&'t str, &'t str)> {
    let length = text.find(|c: char| !unicode::is_alphanumeric(c) && !symbols.contains(c)).unwrap_or(text.len());
    (length > 0).then(|| text.split_at(length))
}

/// Reads a string after its opening quote, and returns it with the text after its closing quote.
fn string(mut rest: &str) -> Option<(String, &str)> {
    let mut bytes = Vec::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['\'', '\\'])?);
        bytes.extend_from_slice(plain.as_bytes());
        if let Some(after) = special.strip_prefix("''") {
            bytes.push(b'\'');
            rest = after;
        } else if let Some(after) = special.strip_prefix('\'') {
            return Some((String::from_utf8(bytes).ok()?, after));
        } else {
            rest = escape(&special[1..], &mut bytes)?;
        }
    }
}

/// Appends the meaning of the text after a backslash, and returns the remaining text.
fn escape<'t>(text: &'t str, out: &mut Vec<u8>) -> Option<&'t str> {
    let digits = text.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
    if digits > 0 {
        out.push(u8::from_str_radix(&text[..digits], 8).ok()?);
        return Some(&text[digits..]);
    }
    let (character, rest) = text.split_at(text.chars().next()?.len_utf8());
    let meaning = match character {
        "b" => "\u{8}",
        "f" => "\u{c}",
        "n" => "\n",
        "r" => "\r",
        "t" => "\t",
        other => other,
    };
    out.extend_from_slice(meaning.as_bytes());
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "# An example\n\n  comment = 'it''s \\'é\\' # \\101\\t'  # why\ndefault_version 1.0\n\
                          requires='a, \"B\",uuid-ossp'\ntrusted = yes\n";

    #[test]
    fn values_are_read_as_in_postgresql() -> Result<()> {
        let expected = Control {
            comment: Some("it's 'é' # A\t".into()),
            default_version: Some("1.0".into()),
            requires: vec!["a".into(), "B".into(), "uuid-ossp".into()],
            superuser: true,
            trusted: true,
            ..Control::default()
        };
        assert_eq!(Control::parse("e", SAMPLE)?, expected);
        Ok(())
    }

    #[test]
    fn invalid_files_are_rejected() {
        for (text, sqlstate) in [
            ("comment = 'open", "42601"),
            ("comment = two words", "42601"),
            ("comment", "42601"),
            ("include = '/etc/passwd'", "42601"),
            ("relocatable = true\nschema = s", "42601"),
            ("trusted = perhaps", "22023"),
            ("requires = 'a b'", "22023"),
        ] {
            let error = Control::parse("e", text).err();
            assert_eq!(error.as_ref().map(Error::sqlstate), Some(sqlstate), "{text}");
        }
    }

    #[test]
    fn each_mutation_is_read_or_rejected() {
        let mut rejected = 0;
        for (at, replaced) in SAMPLE.char_indices() {
            for inserted in ["", "'", "\\", "\\7", "\\777", "\\é", "\n", "#", "=", "\0", "é", "\""] {
                let text = [&SAMPLE[..at], inserted, &SAMPLE[at + replaced.len_utf8()..]].concat();
                if let Err(error) = Control::parse("e", &text) {
                    assert!(matches!(error.sqlstate(), "42601" | "22023"), "{text}: {error}");
                    rejected += 1;
                }
            }
        }
        assert!(rejected > 0);
    }
}
