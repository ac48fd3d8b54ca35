//! Objects that hold no data and have no privileges: statistics objects, event triggers, and the configurations and
//! dictionaries of text search.
//!
//! Invariant: a name is unique among the objects of one kind in a schema, or in a database for an event trigger.

use crate::{ColumnId, DatabaseId, PersistentMap, RelationId, RelationName, SchemaId, TriggerFiring};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An auxiliary object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Auxiliary {
    /// The object's ID.
    pub id: RelationId,
    /// The database that contains it.
    pub database: DatabaseId,
    /// The schema that contains it. An event trigger has none.
    pub schema: Option<SchemaId>,
    /// The name.
    pub name: String,
    /// What the object is.
    pub definition: AuxiliaryDefinition,
}

/// The definition of an auxiliary object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AuxiliaryDefinition {
    /// CREATE STATISTICS
    Statistics(StatisticsObject),
    /// CREATE EVENT TRIGGER
    EventTrigger(EventTrigger),
    /// CREATE TEXT SEARCH CONFIGURATION
    Configuration(TokenMappings),
    /// CREATE TEXT SEARCH DICTIONARY
    Dictionary(SearchDictionary),
}

/// The kind of an auxiliary object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuxiliaryKind {
    /// A statistics object.
    Statistics,
    /// An event trigger.
    EventTrigger,
    /// A text search configuration.
    Configuration,
    /// A text search dictionary.
    Dictionary,
}

impl AuxiliaryKind {
    /// Returns the name of the kind in messages.
    pub fn noun(self) -> &'static str {
        match self {
            AuxiliaryKind::Statistics => "statistics object",
            AuxiliaryKind::EventTrigger => "event trigger",
            AuxiliaryKind::Configuration => "text search configuration",
            AuxiliaryKind::Dictionary => "text search dictionary",
        }
    }

    /// Returns the name of the kind in statements.
    pub fn keywords(self) -> &'static str {
        match self {
            AuxiliaryKind::Statistics => "STATISTICS",
            AuxiliaryKind::EventTrigger => "EVENT TRIGGER",
            AuxiliaryKind::Configuration => "TEXT SEARCH CONFIGURATION",
            AuxiliaryKind::Dictionary => "TEXT SEARCH DICTIONARY",
        }
    }
}

/// The columns and expressions of a table that were declared to be correlated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatisticsObject {
    /// The table or materialized view.
    pub table: RelationId,
    /// The columns, in the order of the table.
    pub columns: Vec<ColumnId>,
    /// The expressions, as SQL.
    pub expressions: Vec<String>,
    /// The letters of `pg_statistic_ext.stxkind`.
    pub kinds: String,
    /// The statistics target, or -1 for the default.
    pub target: i32,
}

impl StatisticsObject {
    /// The kinds that a statement can name, with their letters.
    pub const KINDS: [(&'static str, char); 3] = [("ndistinct", 'd'), ("dependencies", 'f'), ("mcv", 'm')];
}

/// A function that DDL calls.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EventTrigger {
    /// When it is called.
    pub event: DdlEvent,
    /// The function.
    pub function: RelationId,
    /// The tags of the commands that call it. Without any, all commands do.
    pub tags: Vec<String>,
    /// The sessions that call it.
    pub firing: TriggerFiring,
}

/// A point in the execution of DDL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DdlEvent {
    /// Before the command.
    CommandStart,
    /// After the command.
    CommandEnd,
    /// After a command that has dropped objects.
    Drop,
    /// Before the rows of a table are rewritten.
    TableRewrite,
}

impl DdlEvent {
    /// All events.
    pub const ALL: [DdlEvent; 4] =
        [DdlEvent::CommandStart, DdlEvent::CommandEnd, DdlEvent::Drop, DdlEvent::TableRewrite];

    /// Returns the event's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            DdlEvent::CommandStart => "ddl_command_start",
            DdlEvent::CommandEnd => "ddl_command_end",
            DdlEvent::Drop => "sql_drop",
            DdlEvent::TableRewrite => "table_rewrite",
        }
    }
}

/// The object IDs of the dictionaries that a configuration consults, in order, by the number of the token type.
pub type TokenMappings = BTreeMap<i32, Vec<u32>>;

/// A text search dictionary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SearchDictionary {
    /// The template.
    pub template: DictionaryTemplate,
    /// The template's options, in the order of their declaration.
    pub options: Vec<(String, String)>,
}

impl SearchDictionary {
    /// Returns the value of an option.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }
}

/// How a dictionary treats a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DictionaryTemplate {
    /// It folds the case.
    Simple,
    /// It folds the case and finds the stem.
    Snowball,
    /// It removes accents, and passes the result to the next dictionary.
    Unaccent,
}

impl DictionaryTemplate {
    /// All templates.
    pub const ALL: [DictionaryTemplate; 3] =
        [DictionaryTemplate::Simple, DictionaryTemplate::Snowball, DictionaryTemplate::Unaccent];

    /// Returns the template's name.
    pub fn name(self) -> &'static str {
        match self {
            DictionaryTemplate::Simple => "simple",
            DictionaryTemplate::Snowball => "snowball",
            DictionaryTemplate::Unaccent => "unaccent",
        }
    }
}

impl Auxiliary {
    /// Returns the object's kind.
    pub fn kind(&self) -> AuxiliaryKind {
        match self.definition {
            AuxiliaryDefinition::Statistics(_) => AuxiliaryKind::Statistics,
            AuxiliaryDefinition::EventTrigger(_) => AuxiliaryKind::EventTrigger,
            AuxiliaryDefinition::Configuration(_) => AuxiliaryKind::Configuration,
            AuxiliaryDefinition::Dictionary(_) => AuxiliaryKind::Dictionary,
        }
    }

    /// Returns the name of an object that is in a schema.
    pub fn qualified_name(&self) -> Option<RelationName> {
        Some(RelationName::new(self.schema?, &self.name))
    }

    /// Returns the definition of a statistics object.
    pub fn statistics(&self) -> Option<&StatisticsObject> {
        if let AuxiliaryDefinition::Statistics(own) = &self.definition { Some(own) } else { None }
    }

    /// Returns the definition of an event trigger.
    pub fn event_trigger(&self) -> Option<&EventTrigger> {
        if let AuxiliaryDefinition::EventTrigger(own) = &self.definition { Some(own) } else { None }
    }

    /// Returns the definition of a text search configuration.
    pub fn mappings(&self) -> Option<&TokenMappings> {
        if let AuxiliaryDefinition::Configuration(own) = &self.definition { Some(own) } else { None }
    }

    /// Returns the definition of a text search dictionary.
    pub fn dictionary(&self) -> Option<&SearchDictionary> {
        if let AuxiliaryDefinition::Dictionary(own) = &self.definition { Some(own) } else { None }
    }

    /// Returns the IDs of the table, function or dictionaries that the object needs. Dictionaries may be built in.
    pub fn requirements(&self) -> Vec<RelationId> {
        match &self.definition {
            AuxiliaryDefinition::Statistics(own) => vec![own.table],
            AuxiliaryDefinition::EventTrigger(own) => vec![own.function],
            AuxiliaryDefinition::Configuration(own) => own.values().flatten().copied().map(RelationId).collect(),
            AuxiliaryDefinition::Dictionary(_) => vec![],
        }
    }
}

collection! {
    /// The auxiliary objects of all databases.
    Auxiliaries(PersistentMap<RelationId, Arc<Auxiliary>>)
}

impl Auxiliaries {
    /// Returns the objects of a database.
    pub fn in_database(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<Auxiliary>> {
        self.values().filter(move |own| own.database == database)
    }

    /// Looks up a member of a schema.
    pub fn named(&self, kind: AuxiliaryKind, name: &RelationName) -> Option<&Arc<Auxiliary>> {
        self.values().find(|own| own.schema == Some(name.schema()) && own.name == name.as_str() && own.kind() == kind)
    }

    /// Looks up an event trigger.
    pub fn event_trigger(&self, database: DatabaseId, name: &str) -> Option<&Arc<Auxiliary>> {
        self.in_database(database).find(|own| own.schema.is_none() && own.name == name)
    }

    /// Returns true if a database has a text search configuration or dictionary.
    pub fn have_text_search(&self, database: DatabaseId) -> bool {
        self.in_database(database).any(|own| own.mappings().is_some() || own.dictionary().is_some())
    }
}
