//! The description of a table option: the relations that accept it, and the statements that change it.

/// One entry of [`TABLE_OPTIONS`](super::TABLE_OPTIONS).
#[derive(Clone, Copy, Debug)]
pub struct TableOption {
    /// The option's name in SQL.
    pub name: &'static str,
    /// The relations on which the option has an effect.
    pub scopes: &'static [Scope],
    /// How the option of an existing relation is changed.
    pub alteration: Alteration,
    /// A value other than the default, as SHOW CREATE prints it. Tests use it on a relation of the first scope.
    pub example: &'static str,
    /// The other options that the example needs, as SQL.
    pub example_needs: &'static [&'static str],
}

/// A kind of relation that has options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Tables, including those that store a topic or a materialized view.
    Table,
    /// Tables with `replication = 'leaderless'`.
    LeaderlessTable,
    /// Declared fragments.
    Partition,
    /// Topics that a table stores.
    Topic,
    /// Topics that a broker stores.
    KafkaTopic,
    /// Materialized views.
    MaterializedView,
}

/// The way to change an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alteration {
    /// The option can be given only when the relation is created.
    Never,
    /// The option makes `ALTER TABLE … SET` a layout change.
    Layout,
    /// `ALTER TABLE … SET` changes only the catalog.
    InPlace {
        /// The value that RESET sets, or `None` if RESET is not supported.
        reset: Option<&'static str>,
        /// True if a layout change also accepts the option.
        with_layout: bool,
    },
    /// `ALTER TOPIC … SET` changes the option.
    Topic,
}

impl TableOption {
    /// Returns true if the statement that creates a relation of this kind accepts the option.
    pub fn is_valid_for(&self, relation: Scope) -> bool {
        self.scopes.iter().any(|scope| match scope {
            Scope::Table | Scope::LeaderlessTable => !matches!(relation, Scope::Partition | Scope::KafkaTopic),
            // One schema file then works with and without Kafka.
            Scope::KafkaTopic => matches!(relation, Scope::Topic | Scope::KafkaTopic),
            Scope::Partition | Scope::Topic | Scope::MaterializedView => *scope == relation,
        })
    }

    /// Returns true if the option requires `replication = 'leaderless'`.
    pub fn is_leaderless(&self) -> bool {
        self.scopes.contains(&Scope::LeaderlessTable)
    }

    /// Returns true if a layout change accepts the option.
    pub fn is_valid_in_layout_change(&self) -> bool {
        matches!(self.alteration, Alteration::Layout | Alteration::InPlace { with_layout: true, .. })
    }
}
