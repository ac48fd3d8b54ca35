//! CREATE and ALTER of statistics objects, event triggers and text search objects.

use super::phrases::{IF_EXISTS, IF_NOT_EXISTS, when};
use crate::syntax::deparse::{Commas, Names, Quoted, quote_literal, write_optional};
use crate::syntax::tree::{AuxiliaryStatement, CreateEventTrigger, CreateStatistics, MappingChange, Name, Phrase};
use std::fmt::{self, Display, Formatter};

impl Display for AuxiliaryStatement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            AuxiliaryStatement::CreateStatistics(create) => write_statistics(f, create),
            AuxiliaryStatement::AlterStatistics { name, if_exists, target } => {
                write!(f, "ALTER STATISTICS{} {name} SET STATISTICS {target}", when(*if_exists, IF_EXISTS))
            }
            AuxiliaryStatement::CreateEventTrigger(create) => write_event_trigger(f, create),
            AuxiliaryStatement::AlterEventTrigger { name, mode } => {
                write!(f, "ALTER EVENT TRIGGER {name} {}", mode.keywords())
            }
            AuxiliaryStatement::CreateConfiguration { name, options } => {
                write!(f, "CREATE TEXT SEARCH CONFIGURATION {name} ({})", Commas(options))
            }
            AuxiliaryStatement::AlterConfiguration { name, tokens, change } => {
                write!(f, "ALTER TEXT SEARCH CONFIGURATION {name} ")?;
                write_mapping(f, tokens, change)
            }
            AuxiliaryStatement::CreateDictionary { name, options } => {
                write!(f, "CREATE TEXT SEARCH DICTIONARY {name} ({})", Commas(options))
            }
            AuxiliaryStatement::AlterDictionary { name, options } => {
                write!(f, "ALTER TEXT SEARCH DICTIONARY {name} ({})", Commas(options))
            }
        }
    }
}

fn write_statistics(f: &mut Formatter<'_>, create: &CreateStatistics) -> fmt::Result {
    write!(f, "CREATE STATISTICS{}", when(create.if_not_exists, IF_NOT_EXISTS))?;
    write_optional(f, " ", create.name.as_ref())?;
    if !create.kinds.is_empty() {
        write!(f, " ({})", Names(&create.kinds))?;
    }
    let keys: Vec<String> = create.keys.iter().map(|key| format!("({key})")).collect();
    write!(f, " ON {} FROM {}", Commas(&keys), create.table)
}

fn write_event_trigger(f: &mut Formatter<'_>, create: &CreateEventTrigger) -> fmt::Result {
    write!(f, "CREATE EVENT TRIGGER {} ON {}", Quoted(&create.name), Quoted(&create.event))?;
    for (index, (variable, values)) in create.filters.iter().enumerate() {
        let values: Vec<String> = values.iter().map(|value| quote_literal(value)).collect();
        write!(f, " {} {} IN ({})", if index == 0 { "WHEN" } else { "AND" }, Quoted(variable), Commas(&values))?;
    }
    write!(f, " EXECUTE FUNCTION {}()", create.function)
}

fn write_mapping(f: &mut Formatter<'_>, tokens: &[Name], change: &MappingChange) -> fmt::Result {
    let tokens = if tokens.is_empty() { String::new() } else { format!(" FOR {}", Names(tokens)) };
    match change {
        MappingChange::Add(dictionaries) => write!(f, "ADD MAPPING{tokens} WITH {}", Commas(dictionaries)),
        MappingChange::Alter(dictionaries) => write!(f, "ALTER MAPPING{tokens} WITH {}", Commas(dictionaries)),
        MappingChange::Replace(names) => write!(f, "ALTER MAPPING{tokens} REPLACE {} WITH {}", names[0], names[1]),
        MappingChange::Drop { if_exists } => write!(f, "DROP MAPPING{}{tokens}", when(*if_exists, IF_EXISTS)),
    }
}
