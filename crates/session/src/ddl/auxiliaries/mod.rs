//! Binds CREATE and ALTER of statistics objects, event triggers and the objects of text search.
//!
//! Invariant: these commands are authorized here, while they are bound.

mod common;
mod event_trigger;
mod statistics;
mod text_search;

use super::{Binder, BoundDdl};
use atoll_model::Result;
use atoll_sql::syntax::tree::AuxiliaryStatement;

pub(super) fn bind(binder: &Binder<'_>, statement: &AuxiliaryStatement) -> Result<BoundDdl> {
    match statement {
        AuxiliaryStatement::CreateStatistics(create) => statistics::create(binder, create),
        AuxiliaryStatement::AlterStatistics { name, if_exists, target } => {
            statistics::set_target(binder, name, *if_exists, *target)
        }
        AuxiliaryStatement::CreateEventTrigger(create) => event_trigger::create(binder, create),
        AuxiliaryStatement::AlterEventTrigger { name, mode } => event_trigger::set_firing(binder, name, *mode),
        AuxiliaryStatement::CreateConfiguration { name, options } => {
            text_search::create_configuration(binder, name, options)
        }
        AuxiliaryStatement::AlterConfiguration { name, tokens, change } => {
            text_search::alter_configuration(binder, name, tokens, change)
        }
        AuxiliaryStatement::CreateDictionary { name, options } => text_search::create_dictionary(binder, name, options),
        AuxiliaryStatement::AlterDictionary { name, options } => text_search::alter_dictionary(binder, name, options),
    }
}
