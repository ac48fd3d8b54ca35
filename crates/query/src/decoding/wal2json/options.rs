//! The options of `wal2json`, and the filters that they define.

use atoll_model::{Error, ErrorKind, PublishedAction, Result};
use atoll_ports::replication::PluginOption;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FormatVersion {
    /// One object for each transaction.
    #[default]
    One,
    /// One object for each change.
    Two,
}

#[derive(Default)]
pub(super) struct Options {
    pub(super) version: FormatVersion,
    pub(super) includes_transaction: bool,
    pub(super) includes_xids: bool,
    pub(super) includes_timestamp: bool,
    pub(super) includes_origin: bool,
    pub(super) includes_lsn: bool,
    pub(super) includes_schemas: bool,
    pub(super) includes_types: bool,
    pub(super) includes_type_oids: bool,
    pub(super) includes_modifiers: bool,
    pub(super) includes_domain_base: bool,
    pub(super) includes_positions: bool,
    pub(super) includes_not_null: bool,
    pub(super) includes_defaults: bool,
    pub(super) includes_primary_key: bool,
    pub(super) quotes_numbers: bool,
    pub(super) is_pretty: bool,
    pub(super) writes_in_chunks: bool,
    pub(super) filters_origins: bool,
    pub(super) actions: Vec<PublishedAction>,
    /// `None` for all tables.
    added_tables: Option<Vec<TablePattern>>,
    filtered_tables: Vec<TablePattern>,
    /// Empty for all prefixes.
    added_prefixes: Vec<String>,
    filtered_prefixes: Vec<String>,
}

impl Options {
    pub(super) fn parse(given: &[PluginOption]) -> Result<Self> {
        let mut options = Options {
            includes_transaction: true,
            includes_schemas: true,
            includes_types: true,
            includes_modifiers: true,
            actions: PublishedAction::ALL.to_vec(),
            ..Options::default()
        };
        given.iter().try_for_each(|option| options.set(option))?;
        Ok(options)
    }

    fn set(&mut self, option: &PluginOption) -> Result<()> {
        match option.name.as_str() {
            "format-version" => self.version = format_version(option)?,
            "include-transaction" => self.includes_transaction = option.flag()?,
            "include-xids" => self.includes_xids = option.flag()?,
            "include-timestamp" => self.includes_timestamp = option.flag()?,
            "include-origin" => self.includes_origin = option.flag()?,
            "include-lsn" => self.includes_lsn = option.flag()?,
            "include-schemas" => self.includes_schemas = option.flag()?,
            "include-types" => self.includes_types = option.flag()?,
            "include-type-oids" => self.includes_type_oids = option.flag()?,
            "include-typmod" => self.includes_modifiers = option.flag()?,
            "include-domain-data-type" => self.includes_domain_base = option.flag()?,
            "include-column-positions" => self.includes_positions = option.flag()?,
            "include-not-null" => self.includes_not_null = option.flag()?,
            "include-default" => self.includes_defaults = option.flag()?,
            "include-pk" => self.includes_primary_key = option.flag()?,
            "numeric-data-types-as-string" => self.quotes_numbers = option.flag()?,
            "pretty-print" => self.is_pretty = option.flag()?,
            "write-in-chunks" => self.writes_in_chunks = option.flag()?,
            "actions" if option.value.is_none() => {}
            "actions" => self.actions = actions(option)?,
            "filter-origins" => self.filters_origins |= !option.text().trim_ascii().is_empty(),
            "add-tables" => self.added_tables = Some(table_patterns(option)?),
            "filter-tables" => self.filtered_tables.extend(table_patterns(option)?),
            "add-msg-prefixes" => self.added_prefixes.extend(list(option)?.into_iter().map(str::to_owned)),
            "filter-msg-prefixes" => self.filtered_prefixes.extend(list(option)?.into_iter().map(str::to_owned)),
            "include-unchanged-toast" => {
                let message = format!("parameter \"{}\" was deprecated", option.name);
                return Err(Error::new(ErrorKind::InvalidName, message));
            }
            _ => return Err(option.unknown()),
        }
        Ok(())
    }

    pub(super) fn selects_table(&self, schema: &str, table: &str) -> bool {
        let is_among = |patterns: &[TablePattern]| patterns.iter().any(|pattern| pattern.matches(schema, table));
        !is_among(&self.filtered_tables) && self.added_tables.as_deref().is_none_or(is_among)
    }

    pub(super) fn selects_message(&self, prefix: &str) -> bool {
        let is_among = |prefixes: &[String]| prefixes.iter().any(|own| own == prefix);
        !is_among(&self.filtered_prefixes) && (self.added_prefixes.is_empty() || is_among(&self.added_prefixes))
    }
}

fn format_version(option: &PluginOption) -> Result<FormatVersion> {
    let Some(value) = &option.value else { return Ok(FormatVersion::Two) };
    match value.trim_ascii().parse::<i32>().map_err(|_| option.invalid())? {
        1 => Ok(FormatVersion::One),
        2 => Ok(FormatVersion::Two),
        other => {
            let message = format!("client sent format_version={other} but server only supports formats 1 and 2");
            Err(Error::unsupported(message))
        }
    }
}

fn actions(option: &PluginOption) -> Result<Vec<PublishedAction>> {
    let action = |name: &str| {
        PublishedAction::ALL.into_iter().find(|action| action.name() == name).ok_or_else(|| option.invalid())
    };
    list(option)?.into_iter().map(action).collect()
}

/// An entry of `add-tables` or `filter-tables`. `None` stands for `*`.
struct TablePattern {
    schema: Option<String>,
    table: Option<String>,
}

impl TablePattern {
    fn parse(text: &str) -> Option<Self> {
        let name = |part: &str| (part != "*").then(|| unescape(part));
        let dot = find_unescaped(text, |character| character == '.')?;
        Some(TablePattern { schema: name(&text[..dot]), table: name(&text[dot + 1..]) })
    }

    fn matches(&self, schema: &str, table: &str) -> bool {
        self.schema.as_deref().is_none_or(|own| own == schema) && self.table.as_deref().is_none_or(|own| own == table)
    }
}

fn table_patterns(option: &PluginOption) -> Result<Vec<TablePattern>> {
    list(option)?.into_iter().map(|text| TablePattern::parse(text).ok_or_else(|| malformed_list(option))).collect()
}

/// Splits a value at its commas. A backslash protects the next character, and stays in the item.
fn list(option: &PluginOption) -> Result<Vec<&str>> {
    let mut items = Vec::new();
    let mut rest = option.text().trim_ascii_start();
    if rest.is_empty() {
        return Ok(items);
    }
    loop {
        let end = find_unescaped(rest, |character| character == ',' || character.is_ascii_whitespace());
        let (item, after) = rest.split_at(end.unwrap_or(rest.len()));
        if item.is_empty() {
            return Err(malformed_list(option));
        }
        items.push(item);
        let after = after.trim_ascii_start();
        if after.is_empty() {
            return Ok(items);
        }
        rest = after.strip_prefix(',').ok_or_else(|| malformed_list(option))?.trim_ascii_start();
    }
}

fn malformed_list(option: &PluginOption) -> Error {
    let message = format!("could not parse value \"{}\" for parameter \"{}\"", option.text(), option.name);
    Error::new(ErrorKind::InvalidName, message)
}

fn find_unescaped(text: &str, is_wanted: impl Fn(char) -> bool) -> Option<usize> {
    let mut characters = text.char_indices();
    loop {
        match characters.next()? {
            (_, '\\') => _ = characters.next(),
            (position, character) if is_wanted(character) => return Some(position),
            _ => {}
        }
    }
}

fn unescape(text: &str) -> String {
    let mut name = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        name.extend(if character == '\\' { characters.next() } else { Some(character) });
    }
    name
}
