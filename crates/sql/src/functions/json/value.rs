//! A common view of `json` and `jsonb` arguments, so that one function can serve both types.

use crate::types::json::{Document, Escapes, Kind, Node};
use crate::types::{Datum, Jsonb};
use atoll_model::Result;
use smol_str::SmolStr;
use std::borrow::Cow;

/// The type in which a function returns parts of its argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    /// The type of the argument.
    Json,
    /// `text`, in which strings have no quotes and JSON's null is NULL.
    Text,
}

impl Output {
    /// Returns the end of the name of a function with this output.
    pub(super) fn suffix(self) -> &'static str {
        if self == Output::Text { "_text" } else { "" }
    }
}

/// A parsed argument.
pub(super) enum Input<'a> {
    Json(Document<'a>),
    Jsonb(&'a Jsonb),
}

impl<'a> Input<'a> {
    pub(super) fn new(argument: &'a Datum, escapes: Escapes) -> Result<Self> {
        match argument {
            Datum::Jsonb(value) => Ok(Input::Jsonb(value)),
            _ => Document::parse(argument.get::<&str>()?, escapes).map(Input::Json),
        }
    }

    pub(super) fn root(&self) -> Value<'_> {
        match self {
            Input::Json(document) => Value::Json(document.root()),
            Input::Jsonb(value) => Value::Jsonb(value),
        }
    }
}

/// A value within an [`Input`].
#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Json(Node<'a>),
    Jsonb(&'a Jsonb),
}

impl<'a> Value<'a> {
    pub(super) fn kind(self) -> Kind {
        match self {
            Value::Json(node) => node.kind(),
            Value::Jsonb(value) => value.kind(),
        }
    }

    /// Returns the elements of a value that is known to be an array.
    pub(super) fn elements(self) -> Vec<Value<'a>> {
        match self {
            Value::Json(node) => node.children().map(Value::Json).collect(),
            Value::Jsonb(value) => value.as_elements().iter().map(Value::Jsonb).collect(),
        }
    }

    /// Returns the members of a value that is known to be an object. In `json`, a key can occur more than once.
    pub(super) fn members(self) -> Result<Vec<(Cow<'a, str>, Value<'a>)>> {
        match self {
            Value::Json(node) => {
                node.members().map(|(key, value)| key.unquoted().map(|key| (key, Value::Json(value)))).collect()
            }
            Value::Jsonb(object) => {
                Ok(object.members().iter().map(|(key, value)| (Cow::Borrowed(&**key), Value::Jsonb(value))).collect())
            }
        }
    }

    /// Returns the contents of a string, or the JSON text of any other value.
    pub(super) fn unquoted(self) -> Result<Cow<'a, str>> {
        match self {
            Value::Json(node) => node.unquoted(),
            Value::Jsonb(value) => Ok(value.unquoted()),
        }
    }

    pub(super) fn to_datum(self, output: Output) -> Result<Datum> {
        Ok(match (output, self) {
            (Output::Json, Value::Json(node)) => Datum::Json(SmolStr::new(node.text())),
            (Output::Json, Value::Jsonb(value)) => Datum::Jsonb(value.clone()),
            (Output::Text, _) if self.kind() == Kind::Null => Datum::Null,
            (Output::Text, _) => Datum::Text(SmolStr::new(self.unquoted()?)),
        })
    }
}
