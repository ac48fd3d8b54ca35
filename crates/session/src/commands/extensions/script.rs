//! Turns the file of an extension's script into statements.
//!
//! Invariant: a name that replaces a placeholder stays one name, even within a string or a function's body.

use crate::ddl::routine::needs_c;
use crate::ddl::select_into;
use crate::statement::Script;
use atoll_model::text::check_text;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::{FunctionOption, Statement};
use atoll_sql::syntax::{self, Parsed, quote_identifier};

/// The characters that could end a string or a dollar quote around a placeholder.
const QUOTING_CHARACTERS: &str = "\"$'\\";
const MODULE_PATHNAME: &str = "MODULE_PATHNAME";

/// A text such as `@extschema@`, which stands for a name.
pub(super) struct Placeholder {
    pub(super) text: String,
    pub(super) name: String,
    /// What messages call the name.
    pub(super) subject: String,
}

/// Returns the text of a file, without carriage returns at the ends of lines and without psql's `\echo` lines.
pub(super) fn decode(file: &str, bytes: Vec<u8>, encoding: Option<&str>) -> Result<String> {
    let name = encoding.unwrap_or("utf8").to_ascii_lowercase().replace(['-', '_'], "");
    let text: String = match name.as_str() {
        "latin1" | "iso88591" => bytes.into_iter().map(char::from).collect(),
        other if matches!(other, "utf8" | "unicode" | "sqlascii") || bytes.is_ascii() => String::from_utf8(bytes)
            .map_err(|_| {
                let message = format!("invalid byte sequence for encoding \"UTF8\" in file \"{file}\"");
                Error::new(ErrorKind::InvalidEncoding, message)
            })?,
        _ => {
            return Err(Error::unsupported(format!("the encoding of file \"{file}\" is not supported"))
                .hint("Convert the file to UTF-8, and remove the parameter encoding from the control file."));
        }
    };
    let lines = check_text(&text)?.lines().map(|line| if line.starts_with("\\echo") { "" } else { line });
    Ok(lines.collect::<Vec<&str>>().join("\n"))
}

/// Replaces the placeholders in one pass, so that a name which looks like another placeholder stays as it is.
pub(super) fn substitute(text: &str, placeholders: &[Placeholder], module_pathname: Option<&str>) -> Result<String> {
    let text = text.replace(MODULE_PATHNAME, module_pathname.unwrap_or(MODULE_PATHNAME));
    let mut result = String::with_capacity(text.len());
    let mut rest = text.as_str();
    while let Some(start) = rest.find('@') {
        result.push_str(&rest[..start]);
        rest = &rest[start..];
        let Some(found) = placeholders.iter().find(|own| rest.starts_with(own.text.as_str())) else {
            result.push('@');
            rest = &rest[1..];
            continue;
        };
        if found.name.chars().any(|character| QUOTING_CHARACTERS.contains(character)) {
            let subject = &found.subject;
            let message = format!("invalid character in {subject}: must not contain any of \"{QUOTING_CHARACTERS}\"");
            return Err(Error::new(ErrorKind::InvalidText, message));
        }
        result.push_str(&quote_identifier(&found.name));
        rest = &rest[found.text.len()..];
    }
    result.push_str(rest);
    Ok(result)
}

/// Parses a script, and rejects it if one of its statements cannot run.
pub(super) fn parse(extension: &str, file: String, text: String) -> Result<Script> {
    let mut script = Script { file, text, statements: Vec::new() };
    let statements = syntax::parse(&script.text).map_err(|error| {
        let position = error.position_in_statement().unwrap_or(0) as usize;
        let offset = script.text.char_indices().nth(position.saturating_sub(1)).map_or(script.text.len(), |at| at.0);
        // The statements that declare types and operator classes for C functions have no syntax tree.
        if error.kind() == ErrorKind::NotSupported && mentions_c(&script.text) {
            let refusal = needs_c(ErrorKind::NotSupported, extension).detail(format!("{}.", error.message()));
            return script.locate(refusal, offset);
        }
        script.locate(error, offset)
    })?;
    for Parsed { statement, span, notices } in statements {
        check(extension, &statement).map_err(|error| script.locate(error, span.start))?;
        script.statements.push(Parsed { statement: select_into::desugar(statement), span, notices });
    }
    Ok(script)
}

fn check(extension: &str, statement: &Statement) -> Result<()> {
    let is_native =
        |option: &FunctionOption| matches!(option, FunctionOption::Language(name) if name == "c" || name == "internal");
    match statement {
        Statement::Transaction(_) => {
            Err(Error::unsupported("transaction control statements are not allowed within an extension script"))
        }
        Statement::CreateFunction(create) if create.options.iter().any(is_native) => {
            Err(needs_c(ErrorKind::NotSupported, extension)
                .detail(format!("Function {} is written in C.", create.name)))
        }
        _ => Ok(()),
    }
}

fn mentions_c(text: &str) -> bool {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut pairs = words.clone().zip(words.skip(1));
    pairs.any(|(first, second)| first.eq_ignore_ascii_case("language") && second.eq_ignore_ascii_case("c"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placeholder(text: &str, name: &str) -> Placeholder {
        Placeholder { text: text.into(), name: name.into(), subject: "a name".into() }
    }

    #[test]
    fn a_name_that_looks_like_a_placeholder_is_not_replaced() -> Result<()> {
        let placeholders = [placeholder("@extowner@", "@extschema@"), placeholder("@extschema@", "a; b")];
        let text = substitute("@@extowner@ @extschema@@ MODULE_PATHNAME", &placeholders, Some("lib"))?;
        assert_eq!(text, "@\"@extschema@\" \"a; b\"@ lib");
        Ok(())
    }

    #[test]
    fn quotes_in_a_name_are_an_error_only_if_it_is_used() {
        let placeholders = [placeholder("@extschema@", "a$$b")];
        assert!(substitute("SELECT 1", &placeholders, None).is_ok());
        assert!(substitute("@extschema@", &placeholders, None).is_err());
    }
}
