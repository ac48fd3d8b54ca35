//! The functions for replication slots and for positions in the change stream.

use super::context::{Call, CallContext};
use crate::access::SlotRead;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::replication::{OutputMessage, PluginOption};
use atoll_ports::slots::Lsn;
use atoll_ports::spool::SpillSpace;
use atoll_sql::functions::Rows;
use atoll_sql::types::{self, Array, Datum, Record};

/// One of the functions that return a single row.
#[derive(Clone, Copy)]
pub(super) enum SlotFunction {
    Create,
    Drop,
    Advance,
    Emit,
    CurrentLsn,
}

impl SlotFunction {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "pg_create_logical_replication_slot" => SlotFunction::Create,
            "pg_drop_replication_slot" => SlotFunction::Drop,
            "pg_replication_slot_advance" => SlotFunction::Advance,
            "pg_logical_emit_message" => SlotFunction::Emit,
            "pg_current_wal_lsn" | "pg_current_wal_flush_lsn" | "pg_current_wal_insert_lsn" => SlotFunction::CurrentLsn,
            _ => return None,
        })
    }

    pub(super) async fn run(self, cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
        let slots = cx.session.slots();
        match self {
            SlotFunction::Create => {
                let start = slots.create_slot(call.argument(0)?, call.argument(1)?, call.flag(2)).await?;
                slot_position(call, start)
            }
            SlotFunction::Drop => slots.drop_slot(call.argument(0)?).await.map(|()| Datum::Void),
            SlotFunction::Advance => {
                let target = Lsn(call.argument::<&types::Lsn>(1)?.0);
                slot_position(call, slots.advance_slot(call.argument(0)?, target).await?)
            }
            SlotFunction::Emit => {
                let content = match call.argument::<&Datum>(2)? {
                    Datum::Bytea(bytes) => &**bytes,
                    text => text.get::<&str>()?.as_bytes(),
                };
                slots.emit_message(call.argument(0)?, call.argument(1)?, content).await.map(lsn_value)
            }
            SlotFunction::CurrentLsn => slots.current_lsn().await.map(lsn_value),
        }
    }
}

/// One of the functions that return the changes of a slot. One transaction can have any number of them.
#[derive(Clone, Copy)]
pub(super) struct SlotReader {
    consumes: bool,
    is_binary: bool,
}

impl SlotReader {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "pg_logical_slot_get_changes" => SlotReader { consumes: true, is_binary: false },
            "pg_logical_slot_get_binary_changes" => SlotReader { consumes: true, is_binary: true },
            "pg_logical_slot_peek_changes" => SlotReader { consumes: false, is_binary: false },
            "pg_logical_slot_peek_binary_changes" => SlotReader { consumes: false, is_binary: true },
            _ => return None,
        })
    }

    pub(super) async fn run(self, cx: &CallContext<'_>, call: &Call<'_>, space: &dyn SpillSpace) -> Result<Rows> {
        let SlotReader { consumes, is_binary } = self;
        let name = call.argument::<Option<&str>>(0)?.ok_or_else(|| null_argument("slot name"))?;
        let until = call.argument::<Option<&types::Lsn>>(1)?.map(|lsn| Lsn(lsn.0));
        let limit = call.argument::<Option<i32>>(2)?.map(|limit| usize::try_from(limit).unwrap_or(1));
        let read = SlotRead {
            // Zero means no limit.
            until: until.filter(|lsn| lsn.0 != 0),
            limit: limit.filter(|limit| *limit != 0),
            options: plugin_options(call)?,
            consumes,
            accepts_binary: is_binary,
        };
        let messages = cx.session.slots().read_slot(name, read, space).await?;
        let row_type = call.row_type();
        let row = move |message: OutputMessage| {
            vec![Datum::Record(Record::new(row_type.clone(), change_row(message, is_binary)))]
        };
        Ok(Box::new(messages.into_iter().map(move |message| message.map(&row))))
    }
}

fn lsn_value(lsn: Lsn) -> Datum {
    types::Lsn(lsn.0).into()
}

/// Returns a record of the slot's name and a position.
fn slot_position(call: &Call<'_>, lsn: Lsn) -> Result<Datum> {
    let rows = call.records(vec![vec![call.arguments[0].clone(), lsn_value(lsn)]]);
    Ok(rows.get::<&Array>()?.elements()[0].clone())
}

fn null_argument(name: &str) -> Error {
    Error::new(ErrorKind::NullValueNotAllowed, format!("{name} must not be null"))
}

fn plugin_options(call: &Call<'_>) -> Result<Vec<PluginOption>> {
    let array = call.argument::<Option<&Array>>(3)?.ok_or_else(|| null_argument("options array"))?;
    let invalid = |rule: &str| Error::unsupported(format!("array must {rule}"));
    let texts = array.elements().iter().map(|element| element.get::<Option<&str>>()).collect::<Result<Vec<_>>>()?;
    let mut options = Vec::new();
    for pair in texts.chunks(2) {
        match pair {
            [Some(name), Some(value)] => {
                options.push(PluginOption { name: (*name).to_owned(), value: Some((*value).to_owned()) });
            }
            [_, _] => return Err(invalid("not contain nulls")),
            _ => return Err(invalid("have even number of elements")),
        }
    }
    Ok(options)
}

fn change_row(message: OutputMessage, is_binary: bool) -> Vec<Datum> {
    let data = if is_binary {
        Datum::Bytea(message.data.into())
    } else {
        // `pg_logical_emit_message` takes any bytes.
        String::from_utf8_lossy(&message.data).replace('\0', "\u{fffd}").into()
    };
    vec![lsn_value(message.lsn), Datum::Oid(message.xid), data]
}
