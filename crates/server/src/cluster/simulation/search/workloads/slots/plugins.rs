//! Parses the messages of the output plugins `pgoutput` and `test_decoding`.

use std::collections::BTreeMap;

use bytes::Buf as _;

use crate::cluster::simulation::search::workloads::capture::tables::{Action, Image};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plugin {
    /// It makes Atoll capture only the published tables.
    PgOutput,
    /// It makes Atoll capture all tables.
    TestDecoding,
}

impl Plugin {
    pub fn name(self) -> &'static str {
        match self {
            Plugin::PgOutput => "pgoutput",
            Plugin::TestDecoding => "test_decoding",
        }
    }
}

pub enum Message {
    Begin,
    Commit,
    /// The same change to each of some tables or partitions.
    Change(Vec<String>, Action),
    Definition,
}

/// Parses the messages of one read.
pub struct Parser {
    plugin: Plugin,
    /// The names of the tables and their columns by OID.
    relations: BTreeMap<u32, (String, Vec<String>)>,
}

impl Parser {
    pub fn new(plugin: Plugin) -> Parser {
        Parser { plugin, relations: BTreeMap::new() }
    }

    /// Returns `None` for a malformed message.
    pub fn parse(&mut self, data: &[u8]) -> Option<Message> {
        match self.plugin {
            Plugin::PgOutput => self.parse_binary(data),
            Plugin::TestDecoding => parse_line(str::from_utf8(data).ok()?),
        }
    }

    fn parse_binary(&mut self, mut data: &[u8]) -> Option<Message> {
        match data.try_get_u8().ok()? {
            b'B' => Some(Message::Begin),
            b'C' => Some(Message::Commit),
            b'Y' => Some(Message::Definition),
            b'R' => self.define(data).map(|()| Message::Definition),
            b'T' => {
                let oids = data.get(5..)?.as_chunks().0.iter().copied().map(u32::from_be_bytes);
                let tables = oids.map(|oid| Some(self.relations.get(&oid)?.0.clone())).collect::<Option<_>>()?;
                Some(Message::Change(tables, Action::Truncate))
            }
            tag => {
                let (table, columns) = self.relations.get(&data.try_get_u32().ok()?)?;
                let has_old = *data.first()? != b'N';
                let old = if has_old { take_tuple(&mut data, columns)? } else { Image::new() };
                let action = match tag {
                    b'I' => Action::Insert(take_tuple(&mut data, columns)?),
                    b'U' => Action::Update { old, new: take_tuple(&mut data, columns)? },
                    b'D' => Action::Delete(old),
                    _ => return None,
                };
                Some(Message::Change(vec![table.clone()], action))
            }
        }
    }

    fn define(&mut self, mut data: &[u8]) -> Option<()> {
        let oid = data.try_get_u32().ok()?;
        let _schema = take_name(&mut data)?;
        let table = take_name(&mut data)?;
        let _identity = data.try_get_u8().ok()?;
        let mut columns = vec![];
        for _ in 0..data.try_get_u16().ok()? {
            let _flags = data.try_get_u8().ok()?;
            columns.push(take_name(&mut data)?);
            let _type_and_modifier = data.try_get_u64().ok()?;
        }
        self.relations.insert(oid, (table, columns));
        Some(())
    }
}

fn take_text(data: &mut &[u8], length: usize) -> Option<String> {
    String::from_utf8(data.split_off(..length)?.to_vec()).ok()
}

fn take_name(data: &mut &[u8]) -> Option<String> {
    let length = data.iter().position(|byte| *byte == 0)?;
    let name = take_text(data, length)?;
    data.advance(1);
    Some(name)
}

fn take_tuple(data: &mut &[u8], columns: &[String]) -> Option<Image> {
    let _kind = data.try_get_u8().ok()?;
    let count = data.try_get_u16().ok()?;
    let mut image = Image::new();
    for column in columns {
        match data.try_get_u8().ok()? {
            b'n' => {}
            b't' => {
                let length = data.try_get_u32().ok()?;
                image.insert(column.clone(), take_text(data, length as usize)?);
            }
            _ => return None,
        }
    }
    (usize::from(count) == columns.len()).then_some(image)
}

/// Parses a line such as `table public.t: INSERT: id[integer]:1 name[text]:'a'`.
fn parse_line(line: &str) -> Option<Message> {
    let Some(change) = line.strip_prefix("table ") else {
        return match line.split(' ').next()? {
            "BEGIN" => Some(Message::Begin),
            "COMMIT" => Some(Message::Commit),
            _ => None,
        };
    };
    let (names, rest) = change.split_once(": ")?;
    let (verb, mut rest) = rest.split_once(':')?;
    let action = match verb {
        "INSERT" => Action::Insert(take_values(&mut rest)?),
        "UPDATE" => {
            let mut old = Image::new();
            if let Some(after) = rest.strip_prefix(" old-key:") {
                rest = after;
                old = take_values(&mut rest)?;
                rest = rest.strip_prefix(NEW_ROW)?;
            }
            Action::Update { old, new: take_values(&mut rest)? }
        }
        "DELETE" if rest == " (no-tuple-data)" => Action::Delete(Image::new()),
        "DELETE" => Action::Delete(take_values(&mut rest)?),
        "TRUNCATE" => Action::Truncate,
        _ => return None,
    };
    let tables = names.split(", ").map(|name| name.strip_prefix("public.").unwrap_or(name).to_owned());
    Some(Message::Change(tables.collect(), action))
}

/// Separates the old and the new row of an update.
const NEW_ROW: &str = " new-tuple:";

fn take_values(rest: &mut &str) -> Option<Image> {
    let mut image = Image::new();
    while !rest.is_empty() && !rest.starts_with(NEW_ROW) {
        let (label, after) = rest.strip_prefix(' ')?.split_once("]:")?;
        let (column, type_name) = label.split_once('[')?;
        let (literal, after) = after.split_at(literal_length(after));
        *rest = after;
        let value = match literal.strip_prefix('\'') {
            Some(quoted) => quoted.strip_suffix('\'')?.replace("''", "'"),
            None if literal == "null" => continue,
            None if type_name == "boolean" => literal.get(..1)?.to_owned(),
            None => literal.to_owned(),
        };
        image.insert(column.trim_matches('"').to_owned(), value);
    }
    Some(image)
}

/// Returns the position of the first space outside quotes.
fn literal_length(text: &str) -> usize {
    let mut is_quoted = false;
    let end = text.bytes().position(|byte| {
        is_quoted ^= byte == b'\'';
        byte == b' ' && !is_quoted
    });
    end.unwrap_or(text.len())
}
