//! The syntax of replication commands, which is not SQL.

use atoll_model::{Error, ErrorKind, Result, unicode};
use atoll_ports::replication::PluginOption;
use atoll_ports::slots::Lsn;

/// A replication command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    IdentifySystem,
    Create { name: String, plugin: String, is_temporary: bool, snapshot: SnapshotAction },
    Alter { name: String },
    Drop { name: String, waits: bool },
    Read { name: String },
    Start { name: String, from: Lsn, options: Vec<PluginOption> },
}

/// What happens to the snapshot at the start of a new slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SnapshotAction {
    Export,
    Use,
    Nothing,
}

/// Parses a command. Returns `None` if the text does not begin like one.
pub(super) fn parse(text: &str) -> Result<Option<Command>> {
    let mut input = Input(text);
    let command = match input.word().unwrap_or_default().to_ascii_uppercase().as_str() {
        "IDENTIFY_SYSTEM" => Command::IdentifySystem,
        "CREATE_REPLICATION_SLOT" => create(&mut input)?,
        "ALTER_REPLICATION_SLOT" => {
            let name = input.name()?;
            input.options()?.iter().try_for_each(check_slot_option)?;
            Command::Alter { name }
        }
        "DROP_REPLICATION_SLOT" => Command::Drop { name: input.name()?, waits: input.keyword("WAIT") },
        "READ_REPLICATION_SLOT" => Command::Read { name: input.name()? },
        "START_REPLICATION" => {
            let name = input.keyword("SLOT").then(|| input.name()).transpose()?;
            let name = name.filter(|_| input.keyword("LOGICAL")).ok_or_else(physical)?;
            Command::Start { name, from: input.lsn()?, options: input.options()? }
        }
        "BASE_BACKUP" | "TIMELINE_HISTORY" | "UPLOAD_MANIFEST" => return Err(physical()),
        _ => return Ok(None),
    };
    input.symbol(';');
    if input.0.trim().is_empty() { Ok(Some(command)) } else { Err(syntax_error()) }
}

fn create(input: &mut Input<'_>) -> Result<Command> {
    let name = input.name()?;
    let is_temporary = input.keyword("TEMPORARY");
    if !input.keyword("LOGICAL") {
        return Err(if input.keyword("PHYSICAL") { physical() } else { syntax_error() });
    }
    let plugin = input.name()?;
    let mut options = input.options()?;
    // Before PostgreSQL 15, each option was a keyword.
    while let Some(word) = input.word() {
        let (name, value) = match word.to_ascii_uppercase().as_str() {
            "EXPORT_SNAPSHOT" => ("snapshot", "export"),
            "USE_SNAPSHOT" => ("snapshot", "use"),
            "NOEXPORT_SNAPSHOT" => ("snapshot", "nothing"),
            "TWO_PHASE" => ("two_phase", "true"),
            _ => return Err(syntax_error()),
        };
        options.push(PluginOption { name: name.to_owned(), value: Some(value.to_owned()) });
    }
    let mut snapshot = None;
    for option in &options {
        match (option.name.as_str(), option.text()) {
            ("snapshot", _) if snapshot.is_some() => {
                return Err(Error::new(ErrorKind::Syntax, "conflicting or redundant options"));
            }
            ("snapshot", "export") => snapshot = Some(SnapshotAction::Export),
            ("snapshot", "use") => snapshot = Some(SnapshotAction::Use),
            ("snapshot", "nothing") => snapshot = Some(SnapshotAction::Nothing),
            ("snapshot", _) => return Err(option.invalid()),
            _ => check_slot_option(option)?,
        }
    }
    Ok(Command::Create { name, plugin, is_temporary, snapshot: snapshot.unwrap_or(SnapshotAction::Export) })
}

/// Every slot survives a failover, and sends a prepared transaction when it commits. So these options change nothing.
fn check_slot_option(option: &PluginOption) -> Result<()> {
    match option.name.as_str() {
        "failover" | "two_phase" => option.flag().map(drop),
        _ => Err(option.unknown()),
    }
}

fn physical() -> Error {
    Error::unsupported("physical replication is not supported").hint("Use a logical replication slot, or BACKUP.")
}

fn syntax_error() -> Error {
    Error::new(ErrorKind::Syntax, "syntax error in replication command")
}

/// The rest of a command's text.
struct Input<'a>(&'a str);

impl<'a> Input<'a> {
    fn symbol(&mut self, symbol: char) -> bool {
        let rest = self.0.trim_start().strip_prefix(symbol);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn word(&mut self) -> Option<&'a str> {
        let text = self.0.trim_start();
        let length = text.find(|c: char| !unicode::is_alphanumeric(c) && c != '_' && c != '$').unwrap_or(text.len());
        let (word, rest) = text.split_at(length);
        self.0 = rest;
        (!word.is_empty()).then_some(word)
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        let before = self.0;
        let is_next = self.word().is_some_and(|word| word.eq_ignore_ascii_case(keyword));
        if !is_next {
            self.0 = before;
        }
        is_next
    }

    /// Reads a text in quotes, in which a doubled quote stands for one.
    fn quoted(&mut self, quote: char) -> Result<Option<String>> {
        if !self.symbol(quote) {
            return Ok(None);
        }
        let mut text = String::new();
        loop {
            let (part, rest) = self.0.split_once(quote).ok_or_else(syntax_error)?;
            text.push_str(part);
            let Some(after) = rest.strip_prefix(quote) else {
                self.0 = rest;
                return Ok(Some(text));
            };
            text.push(quote);
            self.0 = after;
        }
    }

    fn name(&mut self) -> Result<String> {
        self.quoted('"')?.or_else(|| self.word().map(str::to_ascii_lowercase)).ok_or_else(syntax_error)
    }

    fn lsn(&mut self) -> Result<Lsn> {
        let half = |word: Option<&str>| word.and_then(|digits| u32::from_str_radix(digits, 16).ok()).map(u64::from);
        let high = half(self.word()).filter(|_| self.symbol('/'));
        high.zip(half(self.word())).map(|(high, low)| Lsn((high << 32) | low)).ok_or_else(syntax_error)
    }

    /// Reads a list of options in parentheses, if there is one.
    fn options(&mut self) -> Result<Vec<PluginOption>> {
        let mut options = Vec::new();
        let mut has_more = self.symbol('(');
        while has_more {
            let name = self.name()?;
            let value = self.quoted('\'')?.or_else(|| self.word().map(str::to_ascii_lowercase));
            options.push(PluginOption { name, value });
            has_more = self.symbol(',');
            if !has_more && !self.symbol(')') {
                return Err(syntax_error());
            }
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_commands_of_common_clients() -> Result<()> {
        let create = |is_temporary, snapshot| Command::Create {
            name: "s".into(),
            plugin: "pgoutput".into(),
            is_temporary,
            snapshot,
        };
        let option = |name: &str, value: Option<&str>| PluginOption { name: name.into(), value: value.map(Into::into) };
        let options = vec![option("include-xids", None), option("names", Some("\"a'b\",c"))];
        for (text, expected) in [
            (" IDENTIFY_SYSTEM; ", Command::IdentifySystem),
            ("CREATE_REPLICATION_SLOT \"s\"  LOGICAL pgoutput ", create(false, SnapshotAction::Export)),
            ("CREATE_REPLICATION_SLOT S TEMPORARY LOGICAL pgoutput USE_SNAPSHOT", create(true, SnapshotAction::Use)),
            (
                "CREATE_REPLICATION_SLOT s LOGICAL \"pgoutput\" (FAILOVER, SNAPSHOT 'nothing')",
                create(false, SnapshotAction::Nothing),
            ),
            ("ALTER_REPLICATION_SLOT s ( TWO_PHASE false );", Command::Alter { name: "s".into() }),
            ("DROP_REPLICATION_SLOT s WAIT", Command::Drop { name: "s".into(), waits: true }),
            (
                "START_REPLICATION SLOT s LOGICAL 1/0000002a (\"include-xids\", names '\"a''b\",c')",
                Command::Start { name: "s".into(), from: Lsn((1 << 32) + 42), options },
            ),
        ] {
            assert_eq!(parse(text)?, Some(expected), "{text}");
        }
        assert_eq!((parse("SHOW wal_level")?, parse("")?), (None, None));
        Ok(())
    }

    #[test]
    fn rejects_malformed_and_physical_commands() {
        for (text, kind) in [
            ("IDENTIFY_SYSTEM; SELECT 1", ErrorKind::Syntax),
            ("DROP_REPLICATION_SLOT \"s", ErrorKind::Syntax),
            ("START_REPLICATION SLOT s LOGICAL 100000000/0", ErrorKind::Syntax),
            ("START_REPLICATION SLOT s LOGICAL 0/0 (a 'b'", ErrorKind::Syntax),
            ("CREATE_REPLICATION_SLOT s LOGICAL p USE_SNAPSHOT EXPORT_SNAPSHOT", ErrorKind::Syntax),
            ("CREATE_REPLICATION_SLOT s LOGICAL p (SNAPSHOT 'later')", ErrorKind::InvalidParameterValue),
            ("CREATE_REPLICATION_SLOT s PHYSICAL", ErrorKind::NotSupported),
            ("START_REPLICATION 0/0 TIMELINE 1", ErrorKind::NotSupported),
        ] {
            assert_eq!(parse(text).err().map(|error| error.kind()), Some(kind), "{text}");
        }
    }

    /// Tries each short sequence of awkward tokens at each position of a command.
    #[test]
    fn any_text_is_a_command_or_an_error_of_the_client() {
        const TOKENS: [&str; 10] = ["", " ", "\"", "'", "(", ")", ",", "/", "é\u{2003}", "FFFFFFFFF"];
        let expected = [ErrorKind::Syntax, ErrorKind::NotSupported, ErrorKind::InvalidParameterValue];
        for command in [
            "CREATE_REPLICATION_SLOT \"s\"\"é\" TEMPORARY LOGICAL p (SNAPSHOT 'use', FAILOVER) TWO_PHASE;",
            "START_REPLICATION SLOT s LOGICAL 1/2A (\"a\" 'b''é', c d, e)",
            "ALTER_REPLICATION_SLOT s (TWO_PHASE off)",
            "DROP_REPLICATION_SLOT s WAIT",
        ] {
            assert!(matches!(parse(command), Ok(Some(_))), "{command}");
            for (position, _) in command.char_indices() {
                let (start, end) = command.split_at(position);
                for inserted in TOKENS.iter().flat_map(|first| TOKENS.map(|second| format!("{first}{second}"))) {
                    for text in [format!("{start}{inserted}"), format!("{start}{inserted}{end}")] {
                        assert!(parse(&text).err().is_none_or(|error| expected.contains(&error.kind())), "{text}");
                    }
                }
            }
        }
    }
}
