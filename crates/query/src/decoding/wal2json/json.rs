//! Writes JSON with the white space of `wal2json`.

use atoll_model::text::json::write_quoted;
use std::fmt::{Display, Write as _};

/// The white space between tokens.
#[derive(Clone, Copy)]
pub(super) struct Style {
    pub(super) newline: &'static str,
    tab: &'static str,
    space: &'static str,
}

impl Style {
    pub(super) const COMPACT: Style = Style { newline: "", tab: "", space: "" };
    pub(super) const PRETTY: Style = Style { newline: "\n", tab: "\t", space: " " };

    pub(super) fn indent(self, depth: usize) -> String {
        self.tab.repeat(depth)
    }
}

/// Returns a JSON string.
pub(super) fn quoted(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    write_quoted(text, &mut json);
    json
}

/// An object that is being written. The values of its members are given as JSON.
pub(super) struct Object {
    text: String,
    style: Style,
    depth: usize,
    is_empty: bool,
}

impl Object {
    /// Opens an object whose closing brace is indented to `depth`.
    pub(super) fn new(style: Style, depth: usize) -> Self {
        Object { text: "{".to_owned(), style, depth, is_empty: true }
    }

    /// Opens an object that will be the value of a member of this one.
    pub(super) fn child(&self) -> Self {
        Object::new(self.style, self.depth + 1)
    }

    pub(super) fn member(&mut self, name: &str, value: impl Display) {
        if !std::mem::take(&mut self.is_empty) {
            self.text.push(',');
        }
        self.break_line(self.depth + 1);
        _ = write!(self.text, "\"{name}\":{}{value}", self.style.space);
    }

    /// Adds an array, which stays on one line.
    pub(super) fn array(&mut self, name: &str, elements: impl IntoIterator<Item = impl Display>) {
        self.member(name, '[');
        for (index, element) in elements.into_iter().enumerate() {
            if index > 0 {
                self.text.push(',');
                self.text.push_str(self.style.space);
            }
            _ = write!(self.text, "{element}");
        }
        self.text.push(']');
    }

    /// Returns the text so far, for a caller that completes it.
    pub(super) fn into_unclosed(self) -> String {
        self.text
    }

    pub(super) fn close(mut self) -> String {
        self.break_line(self.depth);
        self.text.push('}');
        self.text
    }

    fn break_line(&mut self, depth: usize) {
        self.text.push_str(self.style.newline);
        self.text.push_str(&self.style.indent(depth));
    }
}
