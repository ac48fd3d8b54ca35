//! SET, RESET, SHOW and DISCARD.
//!
//! Invariant: a keyword of a special form, such as ROLE, is an ordinary parameter name before `=`, `.`, TO or FROM.

use super::words::{self, clause, eat};
use super::{object, option, session};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, expr, names};
use crate::syntax::tree::{
    DiscardTarget, Expr, ExprKind, Literal, Name, Object, OptionValue, Setting, SettingChange, Statement,
    TransactionMode,
};
use atoll_model::{ErrorKind, Result};

/// The bits of HOUR and MINUTE in the field mask of an interval type.
const HOUR_AND_MINUTE: i32 = (1 << 10) | (1 << 11);
/// The field mask of an interval type without fields.
const ALL_FIELDS: i32 = 0x7fff;

pub(super) fn set(p: &mut Parser) -> Result<Statement> {
    p.advance();
    if !at_parameter_name(p, 0) && p.eat(Keyword::Constraints) {
        let names = if p.eat(Keyword::All) { Vec::new() } else { p.comma_list(names::qualified_name)? };
        let deferred = words::one_of(p, [("DEFERRED", true), ("IMMEDIATE", false)])?;
        return Ok(Statement::SetConstraints { names, deferred });
    }
    let has_scope = !at_parameter_name(p, 0)
        && !words::at(p, "SESSION AUTHORIZATION")
        && !words::at(p, "SESSION CHARACTERISTICS AS");
    let local = has_scope && words::choose(p, [("LOCAL", true), ("SESSION", false)])?.unwrap_or(false);
    Ok(Statement::Set { local, setting: setting(p)? })
}

/// Returns true if the token `distance` places after the current one starts the name in `name TO value`.
pub(super) fn at_parameter_name(p: &Parser, distance: usize) -> bool {
    matches!(p.peek_nth(distance + 1), TokenKind::Symbol('=' | '.') | TokenKind::Keyword(Keyword::To | Keyword::From))
}

/// Parses a SET or RESET clause if it is present.
pub(super) fn setting_change(p: &mut Parser) -> Result<Option<SettingChange>> {
    if p.eat(Keyword::Set) {
        return Ok(Some(SettingChange::Set(setting(p)?)));
    }
    Ok(p.optional(Keyword::Reset, parameter_or_all)?.map(SettingChange::Reset))
}

fn setting(p: &mut Parser) -> Result<Setting> {
    if !at_parameter_name(p, 0)
        && let Some(setting) = special_setting(p)?
    {
        return Ok(setting);
    }
    let name = parameter_name(p)?;
    if clause(p, "FROM CURRENT")? {
        return Ok(Setting::FromCurrent(name));
    }
    if !p.eat('=') {
        p.expect(Keyword::To)?;
    }
    if p.eat(Keyword::Default) {
        return Ok(Setting::Default(name));
    }
    Ok(Setting::Value { name, values: p.comma_list(option::simple_value)? })
}

fn special_setting(p: &mut Parser) -> Result<Option<Setting>> {
    let setting = if eat(p, "TRANSACTION SNAPSHOT") {
        Setting::TransactionSnapshot(p.string()?)
    } else if eat(p, "TRANSACTION") {
        Setting::Transaction(required_modes(p)?)
    } else if eat(p, "SESSION CHARACTERISTICS") {
        words::expect(p, "AS TRANSACTION")?;
        Setting::SessionCharacteristics(required_modes(p)?)
    } else if clause(p, "TIME ZONE")? || (p.is_lenient() && p.eat_word("timezone")) {
        time_zone(p)?
    } else if eat(p, "CATALOG") {
        let position = p.position();
        p.string()?;
        return Err(p.error_at(ErrorKind::NotSupported, "current database cannot be changed", position));
    } else if eat(p, "SCHEMA") {
        single("search_path", p.string()?)
    } else if eat(p, "NAMES") {
        if p.at_string() || p.at_plain_identifier() {
            single("client_encoding", words::word_or_string(p)?)
        } else {
            p.eat(Keyword::Default);
            Setting::Default(Name::new_static("client_encoding"))
        }
    } else if eat(p, "ROLE") {
        single("role", words::word_or_string(p)?)
    } else if eat(p, "SESSION AUTHORIZATION DEFAULT") {
        Setting::Default(Name::new_static("session_authorization"))
    } else if clause(p, "SESSION AUTHORIZATION")? {
        single("session_authorization", words::word_or_string(p)?)
    } else if clause(p, "XML OPTION")? {
        single("xmloption", Name::new_static(words::one_of(p, [("DOCUMENT", "DOCUMENT"), ("CONTENT", "CONTENT")])?))
    } else {
        return Ok(None);
    };
    Ok(Some(setting))
}

fn required_modes(p: &mut Parser) -> Result<Vec<TransactionMode>> {
    let modes = session::transaction_modes(p)?;
    if modes.is_empty() { Err(p.unexpected()) } else { Ok(modes) }
}

fn single(name: &'static str, value: Name) -> Setting {
    Setting::Value { name: Name::new_static(name), values: vec![OptionValue::String(value)] }
}

fn time_zone(p: &mut Parser) -> Result<Setting> {
    let name = Name::new_static("timezone");
    if p.eat(Keyword::Default) || p.eat(Keyword::Local) {
        return Ok(Setting::Default(name));
    }
    if p.at(Keyword::Interval) {
        return Ok(Setting::TimeZoneInterval(Box::new(zone_interval(p)?)));
    }
    if p.keyword().is_some() {
        return Err(p.unexpected());
    }
    Ok(Setting::Value { name, values: vec![option::simple_value(p)?] })
}

fn zone_interval(p: &mut Parser) -> Result<Expr> {
    let interval = expr::restricted_expr(p)?;
    let ExprKind::Cast { operand, target } = &interval.kind else { return Err(p.unexpected()) };
    if !matches!(operand.kind, ExprKind::Literal(Literal::String(_))) {
        return Err(p.unexpected());
    }
    let is_valid = match target.modifiers.first().map(|mask| &mask.kind) {
        Some(ExprKind::Literal(Literal::Integer(mask))) => *mask == ALL_FIELDS || mask & !HOUR_AND_MINUTE == 0,
        _ => true,
    };
    if !is_valid {
        let position = target.modifiers[0].position;
        return Err(p.error_at(ErrorKind::Syntax, "time zone interval must be HOUR or HOUR TO MINUTE", position));
    }
    Ok(interval)
}

fn parameter_name(p: &mut Parser) -> Result<Name> {
    let mut name = p.col_id()?.to_string();
    while p.eat('.') {
        name.push('.');
        name.push_str(&p.col_id()?);
    }
    Ok(name.into())
}

fn parameter_or_all(p: &mut Parser) -> Result<Option<Name>> {
    let special = [
        ("TIME ZONE", "timezone"),
        ("TRANSACTION ISOLATION LEVEL", "transaction_isolation"),
        ("SESSION AUTHORIZATION", "session_authorization"),
    ];
    if let Some((_, name)) = special.into_iter().find(|(phrase, _)| eat(p, phrase)) {
        return Ok(Some(Name::new_static(name)));
    }
    if p.eat(Keyword::All) { Ok(None) } else { parameter_name(p).map(Some) }
}

pub(super) fn reset(p: &mut Parser) -> Result<Statement> {
    p.advance();
    parameter_or_all(p).map(Statement::Reset)
}

pub(super) fn show(p: &mut Parser) -> Result<Statement> {
    p.advance();
    if !p.eat(Keyword::Create) {
        return parameter_or_all(p).map(Statement::Show);
    }
    let kind = words::among(p, object::DROPPABLE)?;
    Ok(Statement::ShowCreate(Box::new(Object { kind, name: object::object_name(p, kind)? })))
}

pub(super) fn discard(p: &mut Parser) -> Result<Statement> {
    p.advance();
    Ok(Statement::Discard(if p.eat(Keyword::Temporary) { DiscardTarget::Temporary } else { words::phrase(p)? }))
}
