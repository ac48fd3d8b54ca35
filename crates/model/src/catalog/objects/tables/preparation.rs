//! The hidden parts through which a schema change is prepared while writes continue.
//!
//! A hidden part is an ordinary invalid index or NOT VALID constraint, which writers maintain and enforce. Only this
//! list makes it invisible, and the name of a hidden index is not reserved in its schema.
//!
//! Invariant: discarding the parts gives the table the definition that it had before.

use crate::{IndexId, Table};
use serde::{Deserialize, Serialize};

/// The unfinished schema change of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    /// A random number, by which a statement recognizes its own preparation.
    pub id: u64,
    /// The hidden parts. There is at least one.
    pub parts: Vec<PreparedPart>,
}

/// A hidden part of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreparedPart {
    /// An index with its collated order, or the new collated order of a visible index.
    Index(IndexId),
    /// A CHECK constraint or a foreign key.
    Constraint(String),
    /// The table's [shadow columns](Table::shadows).
    Shadows,
}

/// A change of a table's [`Preparation`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PreparationStep {
    /// Hides parts that the transaction has just added. Begins the preparation, unless it has begun.
    Hide(Preparation),
    /// Removes hidden parts.
    Discard {
        /// The parts that remain, because the transaction is about to publish them.
        kept: Vec<PreparedPart>,
    },
    /// Removes one hidden part, which has served its purpose.
    Remove(PreparedPart),
    /// Makes a hidden index visible. It must be valid.
    PublishIndex {
        /// The index.
        index: IndexId,
        /// Its final name, which is ignored for a collated order.
        name: String,
        /// True if it implements a constraint.
        constraint: bool,
    },
}

impl Table {
    /// Returns the parts that a schema change is preparing.
    pub fn hidden_parts(&self) -> &[PreparedPart] {
        self.preparation.as_ref().map(|preparation| preparation.parts.as_slice()).unwrap_or_default()
    }

    /// Returns true if the table has hidden parts or an invalid index. Its layout cannot change meanwhile.
    pub fn has_unfinished_parts(&self) -> bool {
        self.preparation.is_some() || self.indexes.iter().any(|index| index.invalid)
    }

    /// Returns true if the table has the preparation with this ID.
    pub fn has_preparation(&self, id: u64) -> bool {
        self.preparation.as_ref().is_some_and(|preparation| preparation.id == id)
    }

    /// Returns true for an index that no statement can name yet.
    pub fn is_hidden_index(&self, index: IndexId) -> bool {
        self.hidden_parts().contains(&PreparedPart::Index(index))
    }

    /// Returns true for a CHECK constraint or a foreign key that no statement can name yet.
    pub fn is_hidden_constraint(&self, name: &str) -> bool {
        self.hidden_parts().iter().any(|part| matches!(part, PreparedPart::Constraint(own) if own == name))
    }

    /// Removes the hidden parts that are not `kept`. Those no longer belong to a partition.
    pub(crate) fn discard_parts(&mut self, kept: &[PreparedPart]) {
        for part in self.hidden_parts().to_vec() {
            let name = match &part {
                PreparedPart::Index(id) => self.index(*id).map(|index| index.name.clone()).unwrap_or_default(),
                PreparedPart::Constraint(name) => name.clone(),
                PreparedPart::Shadows => String::new(),
            };
            self.partition_members.retain(|member| member.name != name);
            if kept.contains(&part) {
                continue;
            }
            match &part {
                PreparedPart::Index(id) if name.is_empty() => self.remove_orders(|index, _| index.id == *id),
                PreparedPart::Index(_) => drop(self.take_index(&name)),
                PreparedPart::Shadows => self.discard_shadows(),
                PreparedPart::Constraint(_) => {
                    self.checks.retain(|check| check.name != name);
                    self.foreign_keys.retain(|key| key.name != name);
                }
            }
            self.forget_part(&part);
        }
    }

    /// Removes a part from the list of hidden ones. The preparation ends with its last part.
    pub(crate) fn forget_part(&mut self, part: &PreparedPart) {
        if let Some(preparation) = &mut self.preparation {
            preparation.parts.retain(|other| other != part);
        }
        self.preparation.take_if(|preparation| preparation.parts.is_empty());
    }
}
