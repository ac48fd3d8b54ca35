//! The forms of ALTER TABLE that change a table's layout.
//!
//! Invariant: the options follow SET only if there is no PARTITION BY.

use super::phrases::{IF_EXISTS, when, write_name, write_parenthesized};
use crate::syntax::deparse::{Commas, Quoted};
use crate::syntax::tree::{ChangeLayout, PartitionDefinition, Partitioning, Phrase};
use std::fmt::{self, Display, Formatter};

impl Display for ChangeLayout {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "ALTER {}{} {}", self.kind.keywords(), when(self.if_exists, IF_EXISTS), self.table)?;
        match &self.partitioning {
            None => return write_parenthesized(f, " SET ", &self.options),
            Some(Partitioning::None) => f.write_str(" PARTITION BY NONE")?,
            Some(Partitioning::By(key, partitions)) => {
                write!(f, " PARTITION BY {} ({})", key.strategy.keywords(), Commas(&key.keys))?;
                write_parenthesized(f, " ", partitions)?;
            }
        }
        write_parenthesized(f, " WITH ", &self.options)
    }
}

impl Display for PartitionDefinition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "PARTITION {} {}", Quoted(&self.name), self.bound)?;
        write_parenthesized(f, " WITH ", &self.options)?;
        write_name(f, " TABLESPACE ", &self.tablespace)
    }
}
