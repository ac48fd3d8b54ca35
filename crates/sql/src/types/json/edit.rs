//! Changes to a `jsonb` value at a path.
//!
//! Invariant: only the arrays and objects on the path are copied. The result shares everything else with the original.

use super::{Jsonb, Member, parse_index, resolve_index};
use crate::stack::grow;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::sync::Arc;

/// A change at the end of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Edit<'a> {
    /// Removes the value.
    Delete,
    /// Replaces the value if it exists.
    Replace(&'a Jsonb),
    /// Replaces the value, or adds it if only the last step is missing.
    Set(&'a Jsonb),
    /// Adds a new key, or an element before or after the addressed one.
    Insert { value: &'a Jsonb, after: bool },
    /// Replaces or adds the value. Creates missing parents, and pads arrays with nulls.
    Assign(&'a Jsonb),
}

/// Returns `target` with `edit` applied at `path`.
///
/// # Errors
/// 22004 for a NULL step, 22P02 if an array's step is not an integer, 22023 if the edit is impossible, 54000 or 54001
/// if the result exceeds a limit.
pub(crate) fn apply(target: &Jsonb, path: &[Option<&str>], edit: Edit<'_>) -> Result<Jsonb> {
    if path.is_empty() { Ok(target.clone()) } else { Editor { path, edit }.visit(target, 0) }
}

struct Editor<'a> {
    path: &'a [Option<&'a str>],
    edit: Edit<'a>,
}

impl Editor<'_> {
    /// Applies the steps from `level` on. The depth of `target` bounds the recursion.
    fn visit(&self, target: &Jsonb, level: usize) -> Result<Jsonb> {
        let step = self.path[level].ok_or_else(|| step_error(ErrorKind::NullValueNotAllowed, level, "is null"))?;
        match target {
            Jsonb::Object(members) => grow(|| self.visit_object(members.to_vec(), members.position(step), step, level)),
            Jsonb::Array(elements) => grow(|| self.visit_array(elements.to_vec(), step, level)),
            _ if matches!(self.edit, Edit::Assign(_)) => {
                Err(existing_key().detail("The path assumes key is a composite object, but it is a scalar value."))
            }
            _ => Ok(target.clone()),
        }
    }

    fn visit_object(&self, mut members: Vec<Member>, found: Option<usize>, key: &str, level: usize) -> Result<Jsonb> {
        match (found, self.edit) {
            (None, _) => members.extend(self.missing_value(level)?.map(|value| (Arc::<str>::from(key), value))),
            (Some(at), _) if !self.is_last(level) => members[at].1 = self.visit(&members[at].1, level + 1)?,
            (Some(at), Edit::Delete) => _ = members.remove(at),
            (Some(at), Edit::Replace(value) | Edit::Set(value) | Edit::Assign(value)) => members[at].1 = value.clone(),
            (Some(_), Edit::Insert { .. }) => {
                return Err(existing_key().hint("Try using the function jsonb_set to replace key value."));
            }
        }
        Jsonb::object(members)
    }

    fn visit_array(&self, mut elements: Vec<Jsonb>, step: &str, level: usize) -> Result<Jsonb> {
        let index = parse_index(step)
            .ok_or_else(|| step_error(ErrorKind::InvalidText, level, &format!("is not an integer: \"{step}\"")))?;
        match (resolve_index(index, elements.len()), self.edit) {
            (None, Edit::Assign(_)) => {
                if index < 0 {
                    let problem = format!("is out of range: {index}");
                    return Err(step_error(ErrorKind::InvalidParameterValue, level, &problem));
                }
                pad(&mut elements, index)?;
                elements.extend(self.missing_value(level)?);
            }
            (None, _) => {
                if let Some(value) = self.missing_value(level)? {
                    let at = if index < 0 { 0 } else { elements.len() };
                    elements.insert(at, value);
                }
            }
            (Some(at), _) if !self.is_last(level) => elements[at] = self.visit(&elements[at], level + 1)?,
            (Some(at), Edit::Delete) => _ = elements.remove(at),
            (Some(at), Edit::Replace(value) | Edit::Set(value) | Edit::Assign(value)) => elements[at] = value.clone(),
            (Some(at), Edit::Insert { value, after }) => elements.insert(at + usize::from(after), value.clone()),
        }
        Jsonb::array(elements)
    }

    fn is_last(&self, level: usize) -> bool {
        level + 1 == self.path.len()
    }

    /// Returns the value to add, if any, when the step at `level` does not exist.
    fn missing_value(&self, level: usize) -> Result<Option<Jsonb>> {
        match self.edit {
            Edit::Assign(value) => {
                self.path[level + 1..].iter().flatten().copied().try_rfold(value.clone(), wrap).map(Some)
            }
            Edit::Set(value) | Edit::Insert { value, .. } if self.is_last(level) => Ok(Some(value.clone())),
            _ => Ok(None),
        }
    }
}

/// Returns a new array or object in which `step` leads to `value`.
fn wrap(value: Jsonb, step: &str) -> Result<Jsonb> {
    let Some(index) = parse_index(step) else { return Jsonb::object(vec![(Arc::from(step), value)]) };
    let mut elements = Vec::new();
    pad(&mut elements, index)?;
    elements.push(value);
    Jsonb::array(elements)
}

/// Appends nulls until the next element has the given index.
fn pad(elements: &mut Vec<Jsonb>, index: i32) -> Result<()> {
    let length = usize::try_from(index).unwrap_or(0);
    check_value_size(length.saturating_mul(size_of::<Jsonb>()))?;
    elements.resize(length, Jsonb::Null);
    Ok(())
}

fn step_error(kind: ErrorKind, level: usize, problem: &str) -> Error {
    Error::new(kind, format!("path element at position {} {problem}", level + 1))
}

fn existing_key() -> Error {
    Error::invalid_value("cannot replace existing key")
}
