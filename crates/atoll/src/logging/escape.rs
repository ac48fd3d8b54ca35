//! Escapes control characters in the log, for every message and field.
//!
//! Invariant: an event is one line, and no value can send a control sequence to the terminal that shows the log. Call
//! sites can therefore log client-supplied names without escaping them.

use std::fmt::{self, Write};

use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{DefaultFields, FormatEvent, FormatFields, Writer};
use tracing_subscriber::registry::LookupSpan;

/// Returns true if a character can break a line, control a terminal, or reorder the text around it.
fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The field formatter of the text format. The message is one of the fields.
pub(super) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut escaper = TextEscaper(writer);
        DefaultFields::new().format_fields(Writer::new(&mut escaper), fields)
    }
}

/// Escapes a message in the same way.
pub(super) fn escape_text(text: &str) -> String {
    let mut escaped = String::new();
    // Writing to a string does not fail.
    let _ = TextEscaper(Writer::new(&mut escaped)).write_str(text);
    escaped
}

struct TextEscaper<'a>(Writer<'a>);

impl Write for TextEscaper<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            if needs_escape(c) {
                write!(self.0, "{}", c.escape_default())?;
            } else {
                self.0.write_char(c)?;
            }
        }
        Ok(())
    }
}

/// Wraps the JSON event formatter, which by itself escapes only the characters below U+0020.
pub(super) struct EscapedJson<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for EscapedJson<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut escaper = JsonEscaper(writer);
        self.0.format_event(context, Writer::new(&mut escaper), event)
    }
}

/// Escapes a line of JSON in the same way.
pub(super) fn escape_json(json: &str) -> String {
    let mut escaped = String::new();
    // Writing to a string does not fail.
    let _ = JsonEscaper(Writer::new(&mut escaped)).write_str(json);
    escaped
}

struct JsonEscaper<'a>(Writer<'a>);

impl Write for JsonEscaper<'_> {
    fn write_str(&mut self, json: &str) -> fmt::Result {
        for c in json.chars() {
            // The only raw newline is the one that ends the event, so keep it. The other characters that need escaping
            // occur only inside JSON strings, where `\u` escapes are valid.
            if c != '\n' && needs_escape(c) {
                write!(self.0, "\\u{:04x}", u32::from(c))?;
            } else {
                self.0.write_char(c)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::{EscapedFields, EscapedJson, needs_escape};

    const NAME: &str = "é\nb\rc\u{1b}[2J\u{7f}\u{9b}\u{2028}\u{202e}";

    /// Logs one event that has the name in every possible place, and returns the line.
    fn logged<S: tracing::Subscriber + Send + Sync + 'static>(subscriber: impl FnOnce(File) -> S) -> String {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        tracing::subscriber::with_default(subscriber(file.reopen().expect("the file exists")), || {
            let _span = tracing::info_span!("session", user = %NAME).entered();
            tracing::info!(shown = %NAME, debugged = ?NAME, plain = NAME, "table {NAME}");
        });
        let log = fs::read_to_string(file.path()).expect("the log is UTF-8");
        let line = log.strip_suffix('\n').expect("an event ends with a newline");
        assert!(!line.contains(needs_escape), "{line:?}");
        line.to_owned()
    }

    #[test]
    fn text_has_no_control_characters() {
        let line = logged(|file| {
            tracing_subscriber::fmt().with_writer(file).with_ansi(false).fmt_fields(EscapedFields).finish()
        });
        assert_eq!(line.matches(r"é\nb\rc").count(), 5, "{line}");
    }

    #[test]
    fn json_has_no_control_characters_and_keeps_its_values() {
        let line = logged(|file| {
            tracing_subscriber::fmt()
                .with_writer(file)
                .json()
                .flatten_event(true)
                .map_event_format(EscapedJson)
                .finish()
        });
        let event: serde_json::Value = serde_json::from_str(&line).expect("the line is JSON");
        assert_eq!(event["shown"], NAME);
        assert_eq!(event["span"]["user"], NAME);
    }
}
