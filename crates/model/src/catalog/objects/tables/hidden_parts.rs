//! Finds and removes the hidden parts of a table's [preparation](crate::Preparation).
//!
//! Invariant: discarding the parts gives the table the definition that it had before.

use crate::{IndexId, PreparedPart, Table};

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
                PreparedPart::Shadows | PreparedPart::Targets => String::new(),
            };
            self.partition_members.retain(|member| member.name != name);
            if kept.contains(&part) {
                continue;
            }
            match &part {
                PreparedPart::Index(id) if name.is_empty() => self.remove_orders(|index, _| index.id == *id),
                PreparedPart::Index(_) => drop(self.take_index(&name)),
                PreparedPart::Shadows => self.discard_shadows(),
                PreparedPart::Targets => {
                    self.repartitioning.in_progress.take_if(|own| own.rekey.as_ref().is_some_and(|own| !own.is_sealed));
                }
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
