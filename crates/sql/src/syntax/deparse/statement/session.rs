//! Transactions, settings, cursors, COPY and the maintenance statements.
//!
//! Invariant: a setting is written as `name TO value` unless only a special form can express it.

use super::phrases::{when, write_parenthesized};
use crate::syntax::deparse::{
    Commas, Quoted, quote_literal, separated, write_column_names, write_if, write_list, write_optional,
};
use crate::syntax::tree::{
    CopyLocation, CopyRelation, CopyStatement, DeclareCursor, Execute, Expr, ExprKind, FetchDirection, Literal,
    Maintenance, Name, Phrase, Setting, SettingChange, TransactionControl, TransactionMode,
};
use std::fmt::{self, Display, Formatter};

impl Display for TransactionControl {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            TransactionControl::Begin(modes) => f.write_str("BEGIN").and_then(|()| write_list(f, " ", modes)),
            TransactionControl::Start(modes) => {
                f.write_str("START TRANSACTION").and_then(|()| write_list(f, " ", modes))
            }
            TransactionControl::Commit { chain } => write!(f, "COMMIT{}", when(*chain, " AND CHAIN")),
            TransactionControl::Rollback { chain } => write!(f, "ROLLBACK{}", when(*chain, " AND CHAIN")),
            TransactionControl::Savepoint(name) => write!(f, "SAVEPOINT {}", Quoted(name)),
            TransactionControl::Release(name) => write!(f, "RELEASE SAVEPOINT {}", Quoted(name)),
            TransactionControl::RollbackTo(name) => write!(f, "ROLLBACK TO SAVEPOINT {}", Quoted(name)),
            TransactionControl::Prepare(id) => write!(f, "PREPARE TRANSACTION {}", quote_literal(id)),
            TransactionControl::CommitPrepared(id) => write!(f, "COMMIT PREPARED {}", quote_literal(id)),
            TransactionControl::RollbackPrepared(id) => write!(f, "ROLLBACK PREPARED {}", quote_literal(id)),
        }
    }
}

impl Display for TransactionMode {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            TransactionMode::Isolation(level) => write!(f, "ISOLATION LEVEL {}", level.keywords()),
            TransactionMode::ReadOnly(read_only) => f.write_str(if read_only { "READ ONLY" } else { "READ WRITE" }),
            TransactionMode::Deferrable(deferrable) => write!(f, "{}DEFERRABLE", when(!deferrable, "NOT ")),
            TransactionMode::SystemTime(ref time) => write!(f, "AS OF SYSTEM TIME {time}"),
        }
    }
}

/// Displays the name of a configuration parameter.
struct Parameter<'a>(&'a str);

impl Display for Parameter<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let parts: Vec<&str> = self.0.split('.').collect();
        if parts.contains(&"") {
            return Quoted(self.0).fmt(f);
        }
        separated(f, &parts, ".", |f, part| Quoted(part).fmt(f))
    }
}

pub(super) struct ParameterOrAll<'a>(pub &'a Option<Name>);

impl Display for ParameterOrAll<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(name) => Parameter(name).fmt(f),
            None => f.write_str("ALL"),
        }
    }
}

impl Display for Setting {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Setting::Value { name, values } => write!(f, "{} TO {}", Parameter(name), Commas(values)),
            Setting::Default(name) => write!(f, "{} TO DEFAULT", Parameter(name)),
            Setting::FromCurrent(name) => write!(f, "{} FROM CURRENT", Parameter(name)),
            Setting::TimeZoneInterval(interval) => write_zone_interval(f, interval),
            Setting::Transaction(modes) => write!(f, "TRANSACTION {}", Commas(modes)),
            Setting::TransactionSnapshot(id) => write!(f, "TRANSACTION SNAPSHOT {}", quote_literal(id)),
            Setting::SessionCharacteristics(modes) => {
                write!(f, "SESSION CHARACTERISTICS AS TRANSACTION {}", Commas(modes))
            }
        }
    }
}

/// Writes the interval as a constant, because SET TIME ZONE accepts no cast.
fn write_zone_interval(f: &mut Formatter<'_>, interval: &Expr) -> fmt::Result {
    const HOUR: i32 = 1 << 10;
    const MINUTE: i32 = 1 << 11;
    let ExprKind::Cast { operand, target } = &interval.kind else { return write!(f, "TIME ZONE {interval}") };
    f.write_str("TIME ZONE INTERVAL")?;
    if let [_, precision] = target.modifiers.as_slice() {
        return write!(f, " ({precision}) {operand}");
    }
    let fields = match target.modifiers.first().map(|mask| &mask.kind) {
        None => "",
        Some(ExprKind::Literal(Literal::Integer(HOUR))) => " HOUR",
        Some(ExprKind::Literal(Literal::Integer(MINUTE))) => " MINUTE",
        Some(_) => " HOUR TO MINUTE",
    };
    write!(f, " {operand}{fields}")
}

impl Display for SettingChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            SettingChange::Set(setting) => write!(f, "SET {setting}"),
            SettingChange::Reset(name) => write!(f, "RESET {}", ParameterOrAll(name)),
        }
    }
}

impl Display for Execute {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "EXECUTE {}", Quoted(&self.name))?;
        write_parenthesized(f, " ", &self.arguments)
    }
}

impl Display for DeclareCursor {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "DECLARE {}", Quoted(&self.name))?;
        write_if(f, self.binary, " BINARY")?;
        write_optional(f, " ", self.insensitive.map(|on| if on { "INSENSITIVE" } else { "ASENSITIVE" }))?;
        write_optional(f, " ", self.scroll.map(|on| if on { "SCROLL" } else { "NO SCROLL" }))?;
        write!(f, " CURSOR{} FOR {}", when(self.hold, " WITH HOLD"), self.query)
    }
}

impl Display for FetchDirection {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FetchDirection::Forward(count) => write!(f, "FORWARD {count}"),
            FetchDirection::ForwardAll => f.write_str("FORWARD ALL"),
            FetchDirection::Backward(count) => write!(f, "BACKWARD {count}"),
            FetchDirection::BackwardAll => f.write_str("BACKWARD ALL"),
            FetchDirection::Absolute(row) => write!(f, "ABSOLUTE {row}"),
            FetchDirection::Relative(offset) => write!(f, "RELATIVE {offset}"),
        }
    }
}

impl Display for CopyStatement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.relation {
            CopyRelation::Table { name, columns } => {
                write!(f, "COPY {name}")?;
                write_column_names(f, columns)?;
            }
            CopyRelation::Query(query) => write!(f, "COPY ({query})")?,
        }
        f.write_str(if self.from { " FROM " } else { " TO " })?;
        match &self.location {
            CopyLocation::Client => f.write_str(if self.from { "STDIN" } else { "STDOUT" })?,
            CopyLocation::File(path) => f.write_str(&quote_literal(path))?,
            CopyLocation::Program(command) => write!(f, "PROGRAM {}", quote_literal(command))?,
        }
        write_parenthesized(f, " ", &self.options)?;
        write_optional(f, " WHERE ", self.filter.as_ref())
    }
}

pub(super) fn write_maintenance(f: &mut Formatter<'_>, command: &str, arguments: &Maintenance) -> fmt::Result {
    f.write_str(command)?;
    write_parenthesized(f, " ", &arguments.options)?;
    separated(f, &arguments.tables, ",", |f, (table, columns)| {
        write!(f, " {table}")?;
        write_column_names(f, columns)
    })
}
