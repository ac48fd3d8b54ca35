//! Navigates a `jsonb` value in its text if it has not been expanded, and otherwise in its tree.
//!
//! Invariant: both forms give the same results. A step in the text takes linear time, so a caller that needs many steps
//! from one value starts each with [`Cursor::new`], or uses the tree.

use super::canonical::Canonical;
use super::{Jsonb, Kind, parse_index, resolve_index};
use std::borrow::Cow;

/// A `jsonb` value, or a part of one.
#[derive(Clone, Copy)]
pub(crate) enum Cursor<'a> {
    Text(Canonical<'a>),
    Tree(&'a Jsonb),
}

impl<'a> Cursor<'a> {
    /// Starts one search of a value.
    pub(crate) fn new(value: &'a Jsonb) -> Self {
        value.text_to_search().map_or(Cursor::Tree(value), Cursor::Text)
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            Cursor::Text(text) => text.kind(),
            Cursor::Tree(value) => value.kind(),
        }
    }

    /// Returns the value of a key, if this is an object.
    pub(crate) fn field(self, key: &str) -> Option<Self> {
        match self {
            Cursor::Text(text) => text.field(key).map(Cursor::Text),
            Cursor::Tree(value) => value.field(key).map(Cursor::new),
        }
    }

    /// Returns an element, if this is an array. A negative index counts from the end.
    pub(crate) fn element(self, index: i32) -> Option<Self> {
        if self.kind() != Kind::Array {
            return None;
        }
        let position = usize::try_from(index).ok().or_else(|| resolve_index(index, self.array_length()))?;
        match self {
            Cursor::Text(text) => text.items().nth(position).map(|(_, element)| Cursor::Text(element)),
            Cursor::Tree(value) => value.as_elements().get(position).map(Cursor::new),
        }
    }

    /// Follows one step of a path: a key of an object, or an index of an array.
    pub(crate) fn child(self, step: &str) -> Option<Self> {
        if self.kind() == Kind::Array { self.element(parse_index(step)?) } else { self.field(step) }
    }

    /// Returns the length of a value that is known to be an array.
    pub(crate) fn array_length(self) -> usize {
        match self {
            Cursor::Text(text) => text.items().count(),
            Cursor::Tree(value) => value.as_elements().len(),
        }
    }

    /// Returns the members of an object, or the elements of an array with empty keys. A scalar has none.
    pub(crate) fn items(self) -> impl Iterator<Item = (&'a str, Cursor<'a>)> {
        let mut texts = if let Cursor::Text(text) = self { Some(text.items()) } else { None };
        let mut positions = 0_usize..;
        std::iter::from_fn(move || match self {
            Cursor::Text(_) => texts.as_mut()?.next().map(|(key, value)| (key, Cursor::Text(value))),
            Cursor::Tree(Jsonb::Array(elements)) => Some(("", Cursor::new(elements.get(positions.next()?)?))),
            Cursor::Tree(value) => {
                value.members().get(positions.next()?).map(|(key, value)| (&**key, Cursor::new(value)))
            }
        })
    }

    /// Returns true if this is the given string.
    pub(crate) fn is_string(self, text: &str) -> bool {
        self.kind() == Kind::String && self.unquoted() == text
    }

    /// Returns the contents of a string, or the text format of any other value.
    pub(crate) fn unquoted(self) -> Cow<'a, str> {
        match self {
            Cursor::Text(text) => text.unquoted(),
            Cursor::Tree(value) => value.unquoted(),
        }
    }

    pub(crate) fn to_jsonb(self) -> Jsonb {
        match self {
            Cursor::Text(text) => Jsonb::from_canonical(text),
            Cursor::Tree(value) => value.clone(),
        }
    }
}
