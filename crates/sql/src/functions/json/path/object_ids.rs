//! The IDs of objects that `.keyvalue()` reports.
//!
//! As in PostgreSQL, an ID combines the number of a base value with the object's offset in that value's storage format.
//! The bases are the target, the variables, and each result of `.keyvalue()`, in that order.
//!
//! Invariant: evaluation sees only unshared copies of the bases, so an object's address identifies its position.

use crate::stack::grow;
use crate::types::json::{Container, Member};
use crate::types::{Jsonb, Numeric};
use atoll_model::{Error, Result, check_value_size};
use std::collections::HashMap;
use std::sync::Arc;

/// The difference between the IDs of consecutive bases.
const BASE_STEP: i64 = 10_000_000_000;
/// The alignment of numbers and containers, and the size of a header or an entry in a container.
const WORD: usize = 4;

#[derive(Default)]
pub(super) struct ObjectIds {
    /// The IDs by address. If an address is reused, the new object replaces the entry.
    ids: HashMap<usize, i64>,
    /// The ID at offset zero of the next base.
    next_base: i64,
    /// The total size of the bases.
    size: usize,
}

impl ObjectIds {
    /// Returns a copy of `value` whose objects have IDs.
    ///
    /// # Errors
    /// 54000 if the copies become too large.
    pub(super) fn add_base(&mut self, value: &Jsonb) -> Result<Jsonb> {
        self.size += value.text_size();
        check_value_size(self.size)?;
        let copy = self.copy(value, &mut 0)?;
        self.next_base += BASE_STEP;
        Ok(copy)
    }

    /// Returns the ID of an object within a result of [`ObjectIds::add_base`].
    pub(super) fn id(&self, object: &Arc<Container<Member>>) -> Result<i64> {
        self.ids.get(&Arc::as_ptr(object).addr()).copied().ok_or_else(|| Error::internal("JSON object has no ID"))
    }

    /// Copies a value that is stored at or after `offset`, and advances `offset` to its end.
    fn copy(&mut self, value: &Jsonb, offset: &mut usize) -> Result<Jsonb> {
        let aligned = (*offset).next_multiple_of(WORD);
        match value {
            Jsonb::Null | Jsonb::Bool(_) => {}
            Jsonb::String(text) => *offset += text.len(),
            Jsonb::Number(number) => *offset = aligned + stored_size(number),
            Jsonb::Array(elements) => {
                *offset = aligned + WORD * (1 + elements.len());
                return grow(|| Jsonb::try_array(elements.iter().map(|element| self.copy(element, offset))));
            }
            Jsonb::Object(members) => return grow(|| self.copy_object(members, aligned, offset)),
        }
        Ok(value.clone())
    }

    /// An object consists of a header, an entry for each key and each value, all keys, and all values.
    fn copy_object(&mut self, members: &[Member], start: usize, offset: &mut usize) -> Result<Jsonb> {
        let keys_size: usize = members.iter().map(|member| member.0.len()).sum();
        *offset = start + WORD * (1 + 2 * members.len()) + keys_size;
        let mut copies = Vec::with_capacity(members.len());
        for (key, value) in members {
            copies.push((key.clone(), self.copy(value, offset)?));
        }
        let object = Jsonb::object(copies)?;
        if let Jsonb::Object(members) = &object {
            self.ids.insert(Arc::as_ptr(members).addr(), self.next_base + start as i64);
        }
        Ok(object)
    }
}

/// Returns the size of a number in PostgreSQL's storage format. It has the same digits as the wire format, after a
/// length word and a header whose size depends on the weight and the scale.
fn stored_size(number: &Numeric) -> usize {
    const WIRE_HEADER: usize = 8;
    let mut wire = Vec::new();
    number.encode(&mut wire);
    let weight = i16::from_be_bytes([wire[2], wire[3]]);
    let header = if number.scale() < 64 && (-64..64).contains(&weight) { 2 } else { 4 };
    WORD + header + (wire.len() - WIRE_HEADER)
}
