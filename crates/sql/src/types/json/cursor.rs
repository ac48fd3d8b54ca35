//! Navigates a `jsonb` value in its binary form if it has not been expanded, and otherwise in its tree.
//!
//! Invariant: both forms give the same results. The only error is `DataCorrupted`, for a damaged binary form.

use super::{Jsonb, Kind, parse_index, resolve_index};
use atoll_model::Result;
use atoll_model::jsonb::JsonbRef;
use std::borrow::Cow;

/// A `jsonb` value, or a part of one.
#[derive(Clone, Copy)]
pub(crate) enum Cursor<'a> {
    Binary(JsonbRef<'a>),
    Tree(&'a Jsonb),
}

impl<'a> Cursor<'a> {
    /// Starts one search of a value.
    pub(crate) fn new(value: &'a Jsonb) -> Self {
        value.binary_to_search().map_or(Cursor::Tree(value), Cursor::Binary)
    }

    #[inline]
    pub(crate) fn kind(self) -> Kind {
        match self {
            Cursor::Binary(value) => Kind::of(value.text()),
            Cursor::Tree(value) => value.kind(),
        }
    }

    /// Returns the value of a key, if this is an object.
    #[inline]
    pub(crate) fn field(self, key: &str) -> Result<Option<Self>> {
        Ok(match self {
            Cursor::Binary(value) => value.field(key)?.map(Cursor::Binary),
            Cursor::Tree(value) => value.field(key).map(Cursor::new),
        })
    }

    /// Returns an element, if this is an array. A negative index counts from the end.
    pub(crate) fn element(self, index: i32) -> Result<Option<Self>> {
        let length = if self.kind() == Kind::Array { self.item_count()? } else { 0 };
        resolve_index(index, length).map(|position| self.item(position)).transpose()
    }

    /// Follows a path, each step of which is a key of an object or an index of an array. A NULL step finds nothing.
    pub(crate) fn follow<'p>(mut self, path: impl Iterator<Item = Option<&'p str>>) -> Result<Option<Self>> {
        for step in path {
            let child = match self.kind() {
                Kind::Array => step.and_then(parse_index).map(|index| self.element(index)),
                _ => step.map(|key| self.field(key)),
            };
            let Some(child) = child.transpose()?.flatten() else { return Ok(None) };
            self = child;
        }
        Ok(Some(self))
    }

    /// Returns the number of elements or members. A scalar has none.
    pub(crate) fn item_count(self) -> Result<usize> {
        Ok(match self {
            Cursor::Binary(value) => value.items()?.count(),
            Cursor::Tree(Jsonb::Array(elements)) => elements.len(),
            Cursor::Tree(value) => value.members().len(),
        })
    }

    /// Returns an element, or the value of a member. The position must be less than [`Cursor::item_count`].
    pub(crate) fn item(self, position: usize) -> Result<Self> {
        Ok(match self {
            Cursor::Binary(value) => Cursor::Binary(value.items()?.value(position)?),
            Cursor::Tree(Jsonb::Array(elements)) => Cursor::new(&elements[position]),
            Cursor::Tree(value) => Cursor::new(&value.members()[position].1),
        })
    }

    /// Like [`Cursor::item`], for a key of a value that is known to be an object.
    pub(crate) fn key(self, position: usize) -> Result<&'a str> {
        match self {
            Cursor::Binary(value) => value.items()?.key(position),
            Cursor::Tree(value) => Ok(&*value.members()[position].0),
        }
    }

    /// Returns true if an item passes a test.
    pub(crate) fn any_item(self, test: impl Fn(Self) -> Result<bool>) -> Result<bool> {
        for position in 0..self.item_count()? {
            if test(self.item(position)?)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if this is the given string.
    #[inline]
    pub(crate) fn is_string(self, text: &str) -> Result<bool> {
        Ok(self.kind() == Kind::String && self.unquoted()? == text)
    }

    /// Returns the contents of a string, or the text format of any other value.
    #[inline]
    pub(crate) fn unquoted(self) -> Result<Cow<'a, str>> {
        match self {
            Cursor::Binary(value) => value.unquoted(),
            Cursor::Tree(value) => Ok(value.unquoted()),
        }
    }

    /// Returns the result of `->>`, in which JSON's null is NULL.
    #[inline]
    pub(crate) fn to_text(self) -> Result<Option<Cow<'a, str>>> {
        (self.kind() != Kind::Null).then(|| self.unquoted()).transpose()
    }

    /// Copies the value. An array or object must be part of a [`Jsonb`], because the copy trusts its offset tables.
    pub(crate) fn to_jsonb(self) -> Result<Jsonb> {
        match self {
            Cursor::Binary(value) => Jsonb::from_binary(value),
            Cursor::Tree(value) => Ok(value.clone()),
        }
    }
}
