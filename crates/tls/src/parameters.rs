//! Splits a connection string into its parameters, without changing them.

/// A URL or a list of `key=value` pairs.
pub(crate) struct ConnectionString<'a> {
    /// The part of a URL before its query. It is `None` for pairs.
    head: Option<&'a str>,
    pub(crate) parameters: Vec<Parameter<'a>>,
}

pub(crate) struct Parameter<'a> {
    /// The parameter as it was written.
    pub(crate) text: &'a str,
    pub(crate) key: &'a str,
    pub(crate) value: String,
}

impl<'a> ConnectionString<'a> {
    /// Returns `None` for a URL without a query, and for malformed pairs, which the driver reports.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        if text.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('=')) {
            let (head, query) = text.split_once('?')?;
            let parameter = |text: &'a str| {
                let (key, value) = text.split_once('=').unwrap_or(("", text));
                Parameter { text, key, value: value.to_owned() }
            };
            return Some(ConnectionString { head: Some(head), parameters: query.split('&').map(parameter).collect() });
        }
        let mut parameters = Vec::new();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let pair = first_pair(rest)?;
            rest = rest[pair.text.len()..].trim_start();
            parameters.push(pair);
        }
        Some(ConnectionString { head: None, parameters })
    }

    /// Returns a string of the same form with other parameters.
    pub(crate) fn with_parameters(&self, parameters: &[&str]) -> String {
        match self.head {
            None => parameters.join(" "),
            Some(head) if parameters.is_empty() => head.to_owned(),
            Some(head) => format!("{head}?{}", parameters.join("&")),
        }
    }
}

/// Reads a pair. Its value ends at a blank unless it is in single quotes, and a backslash escapes any character.
fn first_pair(text: &str) -> Option<Parameter<'_>> {
    let (key, rest) = text.split_once('=')?;
    let rest = rest.trim_start();
    let quoted = rest.strip_prefix('\'');
    let mut characters = quoted.unwrap_or(rest).chars();
    let mut value = String::new();
    loop {
        match (characters.next(), quoted) {
            (None, Some(_)) => return None,
            (None, None) | (Some('\''), Some(_)) => break,
            (Some(blank), None) if blank.is_whitespace() => break,
            (Some('\\'), _) => value.extend(characters.next()),
            (Some(character), _) => value.push(character),
        }
    }
    Some(Parameter { text: &text[..text.len() - characters.as_str().len()], key: key.trim_end(), value })
}
