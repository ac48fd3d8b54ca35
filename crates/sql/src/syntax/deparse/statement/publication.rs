//! CREATE PUBLICATION and ALTER PUBLICATION.

use super::phrases::write_parenthesized;
use crate::syntax::deparse::{Commas, Quoted};
use crate::syntax::tree::{Name, PublicationAction, PublicationObject};
use std::fmt::{self, Display, Formatter};

pub(super) fn write(f: &mut Formatter<'_>, name: &Name, action: &PublicationAction) -> fmt::Result {
    let name = Quoted(name);
    match action {
        PublicationAction::Create { all_tables, objects, options } => {
            write!(f, "CREATE PUBLICATION {name}")?;
            if *all_tables {
                f.write_str(" FOR ALL TABLES")?;
            } else if !objects.is_empty() {
                write!(f, " FOR {}", Commas(objects))?;
            }
            write_parenthesized(f, " WITH ", options)
        }
        PublicationAction::Add(objects) => write!(f, "ALTER PUBLICATION {name} ADD {}", Commas(objects)),
        PublicationAction::Set(objects) => write!(f, "ALTER PUBLICATION {name} SET {}", Commas(objects)),
        PublicationAction::Drop(objects) => write!(f, "ALTER PUBLICATION {name} DROP {}", Commas(objects)),
        PublicationAction::SetOptions(options) => write!(f, "ALTER PUBLICATION {name} SET ({})", Commas(options)),
    }
}

impl Display for PublicationObject {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            PublicationObject::Table { name, columns, filter } => {
                write!(f, "TABLE {name}")?;
                let columns: Vec<String> = columns.iter().map(|column| Quoted(column).to_string()).collect();
                write_parenthesized(f, " ", &columns)?;
                filter.iter().try_for_each(|filter| write!(f, " WHERE ({filter})"))
            }
            PublicationObject::Schema(Some(name)) => write!(f, "TABLES IN SCHEMA {}", Quoted(name)),
            PublicationObject::Schema(None) => f.write_str("TABLES IN SCHEMA CURRENT_SCHEMA"),
        }
    }
}
