//! Builds the server's messages that have several fields.

use super::message::Message;
use atoll_model::Error;
use atoll_sql::types::{Datum, Field, Settings, Type};

/// The format codes of a Bind message: none if all values are text, one for all values, or one for each.
#[derive(Default)]
pub(super) struct Formats(pub Vec<i16>);

impl Formats {
    pub fn is_binary(&self, index: usize) -> bool {
        self.0.get(if self.0.len() == 1 { 0 } else { index }) == Some(&1)
    }
}

/// Returns RowDescription, or NoData for a statement without a result.
pub(super) fn row_description(columns: Option<&[Field]>, formats: &Formats) -> Message {
    let Some(columns) = columns else { return Message::new(b'n') };
    columns.iter().enumerate().fold(Message::new(b'T').count(columns.len()), |message, (index, column)| {
        // The table and the column number of the origin are not reported.
        let message = message.string(&column.name).oid(0).int16(0);
        let message = message.oid(column.ty.id.oid()).int16(column.ty.id.info().length).int32(column.ty.modifier);
        message.int16(i16::from(formats.is_binary(index)))
    })
}

pub(super) fn parameter_description(types: &[Type]) -> Message {
    types.iter().fold(Message::new(b't').count(types.len()), |message, ty| message.oid(ty.id.oid()))
}

pub(super) fn data_row(row: &[Datum], formats: &Formats, settings: &Settings) -> Message {
    row.iter().enumerate().fold(Message::new(b'D').count(row.len()), |message, (index, value)| {
        let mut bytes = Vec::new();
        if value.is_null() {
            return message.value(None);
        } else if formats.is_binary(index) {
            value.encode(&mut bytes);
        } else {
            bytes = value.to_text(settings).into_bytes();
        }
        message.value(Some(bytes.as_slice()))
    })
}

/// Returns CommandComplete, or EmptyQueryResponse if the tag is empty.
pub(super) fn completion(tag: &str) -> Message {
    if tag.is_empty() { Message::new(b'I') } else { Message::new(b'C').string(tag) }
}

/// Returns CopyInResponse for text format.
pub(super) fn copy_in(columns: usize) -> Message {
    (0..columns).fold(Message::new(b'G').bytes(&[0]).count(columns), |message, _| message.int16(0))
}

pub(super) fn error(severity: &str, error: &Error) -> Message {
    let position = error.position_in_statement().map(|position| position.to_string());
    let fields = [
        (b'S', Some(severity)),
        (b'V', Some(severity)),
        (b'C', Some(error.kind().sqlstate())),
        (b'M', Some(error.message())),
        (b'D', error.detail_text()),
        (b'H', error.hint_text()),
        (b'P', position.as_deref()),
        (b't', error.table_name()),
        (b'n', error.constraint_name()),
    ];
    let mut message = Message::new(b'E');
    for (code, text) in fields {
        if let Some(text) = text {
            message = message.bytes(&[code]).string(&text.replace('\0', "\\0"));
        }
    }
    message.bytes(&[0])
}
