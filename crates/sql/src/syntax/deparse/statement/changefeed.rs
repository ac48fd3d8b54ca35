//! The statements about changefeeds.
//!
//! Invariant: the optional word TABLE is not written.

use super::phrases::{when, write_name, write_parenthesized};
use crate::syntax::deparse::{Commas, Quoted};
use crate::syntax::tree::{ChangefeedAction, CreateChangefeed, Name};
use std::fmt::{self, Formatter};

pub(super) fn write(f: &mut Formatter<'_>, name: &Name, action: &ChangefeedAction) -> fmt::Result {
    let name = Quoted(name);
    match action {
        ChangefeedAction::Create(CreateChangefeed { if_not_exists, tables, topic, options, tablespace }) => {
            let condition = when(*if_not_exists, " IF NOT EXISTS");
            write!(f, "CREATE CHANGEFEED{condition} {name} FOR {} INTO {}", Commas(tables), Quoted(topic))?;
            write_parenthesized(f, " WITH ", options)?;
            write_name(f, " TABLESPACE ", tablespace)
        }
        ChangefeedAction::SetTables(tables) => write!(f, "ALTER CHANGEFEED {name} FOR {}", Commas(tables)),
        ChangefeedAction::Pause => write!(f, "ALTER CHANGEFEED {name} PAUSE"),
        ChangefeedAction::Resume => write!(f, "ALTER CHANGEFEED {name} RESUME"),
        ChangefeedAction::SkipGap => write!(f, "ALTER CHANGEFEED {name} SKIP GAP"),
        ChangefeedAction::Restart(options) => {
            write!(f, "ALTER CHANGEFEED {name} RESTART")?;
            write_parenthesized(f, " WITH ", options)
        }
        ChangefeedAction::Drop { if_exists } => write!(f, "DROP CHANGEFEED{} {name}", when(*if_exists, " IF EXISTS")),
    }
}
