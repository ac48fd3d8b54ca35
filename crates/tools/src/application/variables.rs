//! Expands `${NAME}` in the values of `atoll.toml`, from the environment or `.env`.
//!
//! Invariants: variables are expanded after the file is parsed, and the result is neither parsed as TOML nor expanded
//! again, so a variable cannot add a key. No error contains a variable's value, which may be a secret.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, io};

use toml::{Table, Value};

use atoll_server::config::ServeConfig;
use atoll_server::text_file;

/// The variables of an application. The environment takes precedence over `.env`.
#[derive(Default)]
pub(super) struct Variables {
    dotenv: BTreeMap<String, String>,
    /// The error from reading `.env`, if any. The file may belong to another program, so this matters only if a
    /// variable is missing.
    dotenv_error: Option<String>,
}

impl Variables {
    /// Reads the `.env` file at `path`, if there is one.
    pub(super) fn read(path: &Path) -> Variables {
        match text_file::read(path) {
            Ok(text) => Variables { dotenv: parse_dotenv(&text), dotenv_error: None },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Variables::default(),
            Err(error) => Variables { dotenv: BTreeMap::new(), dotenv_error: Some(error.to_string()) },
        }
    }

    /// Expands the variables in a string. `key` is its location in the file, for error messages.
    pub(super) fn expand(&self, key: &str, text: &str) -> Result<String, String> {
        let mut expanded = String::new();
        let mut rest = text;
        while let Some((before, reference)) = rest.split_once("${") {
            let (name, after) = reference.split_once('}').ok_or_else(|| format!("{key}: `${{` is never closed"))?;
            expanded.push_str(before);
            expanded.push_str(&self.lookup(key, name)?);
            rest = after;
        }
        expanded.push_str(rest);
        Ok(expanded)
    }

    fn lookup(&self, key: &str, name: &str) -> Result<String, String> {
        env::var(name).ok().or_else(|| self.dotenv.get(name).cloned()).ok_or_else(|| match &self.dotenv_error {
            Some(error) => format!("{key} needs the variable {name}, but .env cannot be read: {error}"),
            None => format!("{key} needs the variable {name}; set it in the environment, or add {name}=... to .env"),
        })
    }

    /// Expands the items of a list. A string with variables may stand for the whole list, and is split at commas.
    pub(super) fn expand_list(&self, key: &str, list: &Value) -> Result<Value, String> {
        match list {
            Value::String(text) if has_variable(list) => {
                let text = self.expand(key, text)?;
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                Ok(Value::Array(items.map(Value::from).collect()))
            }
            Value::Array(items) => {
                let expand_item = |item: &Value| match item {
                    Value::String(text) => self.expand(key, text).map(Value::String),
                    other => Ok(other.clone()),
                };
                items.iter().map(expand_item).collect::<Result<Vec<Value>, String>>().map(Value::Array)
            }
            other => Ok(other.clone()),
        }
    }

    /// Expands the settings of `[server]`, or of the table at `section` below it.
    pub(super) fn expand_settings(&self, section: &[&str], settings: &Table) -> Result<Table, String> {
        let mut expanded = Table::new();
        for (name, value) in settings {
            let mut path = section.to_vec();
            path.push(name.as_str());
            let value = match value {
                Value::Table(inner) => Value::Table(self.expand_settings(&path, inner)?),
                _ if has_variable(value) => self.expand_setting(&path, value)?,
                _ => value.clone(),
            };
            expanded.insert(name.clone(), value);
        }
        Ok(expanded)
    }

    /// Expands one setting and converts the result to the setting's type.
    fn expand_setting(&self, path: &[&str], value: &Value) -> Result<Value, String> {
        let key = format!("server.{}", path.join("."));
        let (unexpanded, candidates) = match value {
            Value::String(text) if !is_list(path) => (value.clone(), scalars(&self.expand(&key, text)?)),
            Value::String(_) => (Value::Array(vec![value.clone()]), vec![self.expand_list(&key, value)?]),
            _ => (value.clone(), vec![self.expand_list(&key, value)?]),
        };
        if let Some(valid) = candidates.into_iter().find(|candidate| setting_error(path, candidate).is_none()) {
            return Ok(valid);
        }
        // The parser's errors quote their input. The error for the unexpanded text shows what the setting expects
        // without revealing the variable's value.
        let error = setting_error(path, &unexpanded).unwrap_or_default();
        let expected = error.strip_prefix("invalid type: ").and_then(|rest| rest.rsplit_once(", "));
        let reason = expected.map_or(error.as_str(), |(_, expected)| expected);
        Err(format!("{key} = {value} does not expand to a valid value: {reason}"))
    }
}

fn has_variable(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains("${"),
        Value::Array(items) => items.iter().any(has_variable),
        _ => false,
    }
}

/// Returns the TOML values that a text can represent, in order of preference.
fn scalars(text: &str) -> Vec<Value> {
    let mut values = vec![Value::from(text)];
    values.extend(text.trim().parse::<i64>().ok().map(Value::Integer));
    values.extend(text.trim().parse::<bool>().ok().map(Value::Boolean));
    values
}

/// True if the server setting at `path` is a list.
fn is_list(path: &[&str]) -> bool {
    Value::try_from(ServeConfig::default()).is_ok_and(|defaults| {
        path.iter().try_fold(&defaults, |table, name| table.get(*name)).is_some_and(Value::is_array)
    })
}

/// Returns the error for setting `path` to `value`, or `None` if the value is valid.
fn setting_error(path: &[&str], value: &Value) -> Option<String> {
    let mut config = value.clone();
    for name in path.iter().rev() {
        let mut table = Table::new();
        table.insert((*name).to_owned(), config);
        config = Value::Table(table);
    }
    let parsed: Result<ServeConfig, toml::de::Error> = config.try_into();
    parsed.err().map(|error| error.message().to_owned())
}

/// Parses the `NAME=value` lines of a `.env` file, with optional `export`, quotes and comments.
fn parse_dotenv(text: &str) -> BTreeMap<String, String> {
    let line = |line: &str| {
        let line = line.trim();
        let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
        let name = name.trim();
        let value = value.trim();
        let quoted = ['"', '\''].iter().find_map(|quote| {
            let inner = value.strip_prefix(*quote)?;
            let before_comment = || inner.split_once(*quote).filter(|(_, rest)| rest.trim_start().starts_with('#'));
            inner.strip_suffix(*quote).or_else(|| before_comment().map(|(inner, _)| inner))
        });
        let plain = || value.split_once(" #").map_or(value, |(value, _)| value.trim_end());
        (!name.starts_with('#')).then(|| (name.to_owned(), quoted.unwrap_or_else(plain).to_owned()))
    };
    text.split(['\r', '\n']).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_server::config::LogFormat;
    use atoll_server::units::{ByteSize, Span};

    fn variables(dotenv: &str) -> Variables {
        Variables { dotenv: parse_dotenv(dotenv), dotenv_error: None }
    }

    fn server(dotenv: &str, settings: &str) -> Result<ServeConfig, String> {
        let settings: Table = toml::from_str(settings).expect("valid TOML");
        let expanded = variables(dotenv).expand_settings(&[], &settings)?;
        expanded.try_into().map_err(|error: toml::de::Error| error.to_string())
    }

    #[test]
    fn dotenv_is_parsed_as_other_programs_parse_it() {
        let text = "# passwords\r\nA=1\r\n export B = \"x # y\" \nC='it''s'\nD=a=b # why\n\nE=\rF=p#1\nG=\"7\" # why\n";
        let read: Vec<(String, String)> = parse_dotenv(text).into_iter().collect();
        let expected = [("A", "1"), ("B", "x # y"), ("C", "it''s"), ("D", "a=b"), ("E", ""), ("F", "p#1"), ("G", "7")];
        assert_eq!(read, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn strings_are_expanded_once() {
        let expand = |text: &str| variables("T_PASS=p$w${x}").expand("sites.a", text);
        assert_eq!(expand("postgres://a:${T_PASS}@h/d").as_deref(), Ok("postgres://a:p$w${x}@h/d"));
        assert_eq!(expand("postgres://h/$d").as_deref(), Ok("postgres://h/$d"));
        assert!(expand("${T_UNSET}").expect_err("unset").contains("sites.a needs the variable T_UNSET"));
        assert!(expand("${T_PASS").expect_err("unclosed").contains("never closed"));
    }

    #[test]
    fn values_take_the_type_of_their_setting() {
        let dotenv = "T_N=7\nT_BOOL=false\nT_LIST=a:1, b:2\nT_EMPTY=\nT_FORMAT=json\nT_ORIGIN=HTTP://App:80/";
        let settings = r#"
            data = "${T_N}"
            node_id = "${T_N}"
            statistics = "${T_BOOL}"
            lock_timeout = "${T_N}s"
            join = "${T_LIST}"
            cors_origins = ["${T_ORIGIN}"]
            cache = { plans = "${T_N}", answers = "${T_N} MiB" }
            log.format = "${T_FORMAT}"
        "#;
        let config = server(dotenv, settings).expect("valid settings");
        assert_eq!(config.data, Path::new("7"));
        assert_eq!((config.node_id, config.statistics, config.lock_timeout), (Some(7), false, Span::seconds(7)));
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert_eq!(config.cors_origins, ["http://app".parse().expect("an origin")]);
        assert_eq!((config.cache.plans, config.cache.answers), (7, ByteSize::mib(7)));
        assert_eq!(config.log.format, LogFormat::Json);
        assert!(server(dotenv, "join = '${T_EMPTY}'").expect("an empty list").join.is_empty());
    }

    #[test]
    fn a_value_cannot_inject_toml() {
        let text = "info\"\nformat = \"json";
        let variables = Variables { dotenv: [("T_X".to_owned(), text.to_owned())].into(), dotenv_error: None };
        let settings: Table = toml::from_str("level = \"${T_X}\"").expect("valid TOML");
        let expanded = variables.expand_settings(&["log"], &settings).expect("a string");
        assert_eq!((expanded.len(), expanded["level"].as_str()), (1, Some(text)));
        assert!(server("T_X={ plans = 7 }", "cache = '${T_X}'").is_err());
    }

    #[test]
    fn errors_name_the_key_and_the_variable_but_not_the_value() {
        for key in ["node_id", "spare", "sql_addr", "http_addr", "lock_timeout", "log.format", "cors_origins", "typo"] {
            for dotenv in ["T_SECRET=5hunter", ""] {
                let error = server(dotenv, &format!("{key} = '${{T_SECRET}}'")).expect_err(key);
                assert!(error.contains(&format!("server.{key}")) && error.contains("T_SECRET"), "{error}");
                assert!(!error.contains("hunter"), "{error}");
            }
        }
    }
}
