//! RAISE, ASSERT and GET DIAGNOSTICS.
//!
//! Invariant: the messages that wait for the end of the client's statement have a bounded size.

use super::interpreter::{Interpreter, Place, null_error};
use crate::routines::convert::Typed;
use crate::statement::StatementContext;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use atoll_ports::session::Notice;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::{self, DiagnosticsItem, ErrorField, Raise, Sql, Target};
use std::sync::atomic::Ordering;

/// Maximum size of the messages that the routines of one statement send to the client.
const MAX_NOTICE_BYTES: usize = 64 << 20;

pub(super) async fn raise(i: &mut Interpreter<'_>, raise: &Raise) -> Result<()> {
    i.frame.run.nesting.write_postponed().await?;
    let mut fields: Vec<_> = raise.condition.iter().map(|name| (ErrorField::Errcode, name.to_string())).collect();
    if let Some((first, rest)) = raise.format.split_first() {
        let mut message = first.clone();
        for (argument, text) in raise.arguments.iter().zip(rest) {
            let value = i.text(argument).await?;
            message.extend([value.as_deref().unwrap_or("<NULL>"), text.as_str()]);
            check_value_size(message.len())?;
        }
        fields.push((ErrorField::Message, message));
    }
    for (field, value) in &raise.options {
        let value = i.text(value).await?.ok_or_else(|| null_error("RAISE statement option cannot be null"))?;
        if fields.iter().any(|(other, _)| other == field) {
            let name = format!("{field:?}").to_uppercase();
            return Err(Error::new(ErrorKind::Syntax, format!("RAISE option already specified: {name}")));
        }
        fields.push((*field, value));
    }
    let get = |field| fields.iter().find(|(own, _)| *own == field).map(|(_, value)| value.clone());
    let condition = get(ErrorField::Errcode);
    let sqlstate = match (&condition, raise.severity) {
        (Some(condition), _) if condition != "00000" => plpgsql::sqlstate_of(condition)?,
        (_, None) => ErrorKind::Raised.sqlstate(),
        (_, Some("WARNING")) => "01000",
        (_, Some(_)) => "00000",
    };
    let message = get(ErrorField::Message).or_else(|| condition.clone()).unwrap_or_else(|| sqlstate.to_owned());
    if let Some(severity) = raise.severity {
        let detail = get(ErrorField::Detail);
        let hint = get(ErrorField::Hint);
        send(&i.frame.cx, Notice { detail, hint, ..Notice::new(severity, sqlstate, message) });
        return Ok(());
    }
    let error = Error::with_sqlstate(sqlstate, message).routine("exec_stmt_raise");
    Err(fields.into_iter().fold(error, |error, (field, value)| match field {
        ErrorField::Errcode | ErrorField::Message => error,
        ErrorField::Detail => error.detail(value),
        ErrorField::Hint => error.hint(value),
        ErrorField::Column => error.column(value),
        ErrorField::Constraint => error.constraint(value),
        ErrorField::Datatype => error.data_type(value),
        ErrorField::Table => error.table(value),
        ErrorField::Schema => error.schema(value),
    }))
}

/// Sends a message to the client if `client_min_messages` asks for its severity.
fn send(cx: &StatementContext, notice: Notice) {
    if notice.severity == "LOG" {
        tracing::info!(text = ?notice.message, "a routine has logged a message");
    }
    let session = &cx.view.session;
    // An internal session has no client.
    if !cx.settings().sends(notice.severity) || session.process_id < 0 {
        return;
    }
    let texts = notice.detail.iter().chain(&notice.hint).chain([&notice.message]);
    let bytes = size_of::<Notice>() + texts.map(String::len).sum::<usize>();
    let before = session.raised_bytes.fetch_add(bytes, Ordering::Relaxed);
    if before + bytes <= MAX_NOTICE_BYTES {
        cx.notice(notice);
    } else if before <= MAX_NOTICE_BYTES {
        cx.notice(Notice::new(
            "WARNING",
            "01000",
            "the statement has raised too many messages, so the rest are omitted",
        ));
    }
}

fn outside_handler(statement: &str) -> Error {
    Error::with_sqlstate("0Z002", format!("{statement} cannot be used outside an exception handler"))
}

pub(super) fn raise_again(i: &mut Interpreter<'_>) -> Error {
    let Some(error) = i.caught.clone() else { return outside_handler("RAISE without parameters") };
    i.place = Place::Reported;
    error
}

pub(super) async fn assert(i: &mut Interpreter<'_>, condition: &Sql, message: Option<&Sql>) -> Result<()> {
    let is_disabled = matches!(i.frame.cx.settings().get("plpgsql.check_asserts"), Ok("off" | "false"));
    if is_disabled || i.holds(Some(condition)).await? {
        return Ok(());
    }
    let message = if let Some(message) = message { i.text(message).await? } else { None };
    Err(Error::with_sqlstate("P0004", message.unwrap_or_else(|| "assertion failed".to_owned())))
}

pub(super) async fn get_diagnostics(i: &mut Interpreter<'_>, items: &[(Target, DiagnosticsItem)]) -> Result<()> {
    for (target, item) in items {
        let value = match (item, &i.caught) {
            (DiagnosticsItem::RowCount, _) => Typed::new(i.row_count.cast_signed(), TypeId::INT8),
            (DiagnosticsItem::Context, _) => text(Some(&i.context())),
            (DiagnosticsItem::ExceptionContext, Some(error)) => text(error.context_text()),
            (DiagnosticsItem::Exception(field), Some(error)) => text(error_field(error, *field)),
            (_, None) => return Err(outside_handler("GET STACKED DIAGNOSTICS")),
        };
        i.assign(target, value).await?;
    }
    Ok(())
}

fn text(value: Option<&str>) -> Typed {
    Typed::new(value.unwrap_or_default(), TypeId::TEXT)
}

fn error_field(error: &Error, field: ErrorField) -> Option<&str> {
    match field {
        ErrorField::Errcode => Some(error.sqlstate()),
        ErrorField::Message => Some(error.message()),
        ErrorField::Detail => error.detail_text(),
        ErrorField::Hint => error.hint_text(),
        ErrorField::Column => error.column_name(),
        ErrorField::Constraint => error.constraint_name(),
        ErrorField::Datatype => error.data_type_name(),
        ErrorField::Table => error.table_name(),
        ErrorField::Schema => error.schema_name(),
    }
}
