//! Gives a client a valid `tid` for a row whose [address](crate::row_address) is too long for one.
//!
//! The session numbers such addresses as it returns them, and turns each number into a *short address*. Its numbers
//! start at a random one, so that it does not mistake the short addresses of another session for its own.
//!
//! Invariants:
//! - A short address stands for one row or fails. No number is used twice.
//! - It stays valid until its transaction ends.

use crate::row_address::{self, SLOTS_PER_BLOCK};
use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::types::{Datum, Extended, Tid};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The slots of the short addresses, which follow those of all keys.
const FIRST_SLOT: u64 = row_address::ZERO_SLOT + (1 << 40);
const SLOTS: u64 = 1 << 43;

/// The size of a transaction's addresses from which further ones stay long.
const MAX_BYTES: usize = 256 << 20;

/// The size of the newest addresses that outlast their transaction.
const KEPT_BYTES: usize = 16 << 20;

/// The size of an entry without its digits.
const ENTRY_BYTES: usize = 160;

/// The short addresses of a session.
#[derive(Debug)]
pub struct ShortAddresses(Mutex<Numbering>);

#[derive(Debug)]
struct Numbering {
    /// The number of the first of `addresses`. The others follow, modulo [`SLOTS`].
    first: u64,
    addresses: VecDeque<Arc<Tid>>,
    numbers: HashMap<Arc<Tid>, u64>,
    bytes: usize,
    memory: Reservation,
}

impl Default for ShortAddresses {
    fn default() -> Self {
        ShortAddresses(Mutex::new(Numbering {
            first: rand::random_range(0..SLOTS),
            addresses: VecDeque::new(),
            numbers: HashMap::new(),
            bytes: 0,
            memory: Reservation::default(),
        }))
    }
}

impl ShortAddresses {
    /// Forgets all but the newest addresses.
    pub fn end_transaction(&self) {
        self.0.lock().shrink_to(KEPT_BYTES);
    }

    /// Replaces the long addresses in a value with short ones.
    pub(crate) fn shorten(&self, value: &Datum) -> Result<Datum> {
        replace(value, &mut |address| Ok(self.0.lock().shorten(address, MAX_BYTES)))
    }

    /// The inverse of [`ShortAddresses::shorten`].
    pub(crate) fn expand(&self, value: &Datum) -> Result<Datum> {
        replace(value, &mut |address| self.0.lock().expand(address))
    }
}

impl Numbering {
    /// Returns `None` if the address needs no short one, or if there is no room for it.
    fn shorten(&mut self, address: &Arc<Tid>, max_bytes: usize) -> Option<Arc<Tid>> {
        if address.fraction().is_empty() {
            return None;
        }
        if let Some(number) = self.numbers.get(address) {
            return Some(short_address(*number));
        }
        let bytes = self.bytes + entry_bytes(address);
        if bytes > max_bytes || self.memory.try_resize(bytes).is_err() {
            return None;
        }
        let number = (self.first + self.addresses.len() as u64) % SLOTS;
        self.bytes = bytes;
        self.addresses.push_back(address.clone());
        self.numbers.insert(address.clone(), number);
        Some(short_address(number))
    }

    /// Returns `None` if the address is not a short one.
    fn expand(&self, address: &Tid) -> Result<Option<Arc<Tid>>> {
        let Some(number) = number_of(address) else { return Ok(None) };
        let position = usize::try_from((number + SLOTS - self.first) % SLOTS).ok();
        let full = position.and_then(|position| self.addresses.get(position));
        full.cloned().map(Some).ok_or_else(|| {
            Error::new(ErrorKind::NotInPrerequisiteState, format!("ctid \"{address}\" is not known in this session"))
                .detail("The ctid of a row with a long key is valid only in the transaction that has read it.")
                .hint("Identify the row by its primary key.")
        })
    }

    fn shrink_to(&mut self, max_bytes: usize) {
        if self.bytes <= max_bytes {
            return;
        }
        while self.bytes > max_bytes
            && let Some(oldest) = self.addresses.pop_front()
        {
            self.first = (self.first + 1) % SLOTS;
            self.bytes -= entry_bytes(&oldest);
            self.numbers.remove(&oldest);
        }
        self.addresses.shrink_to_fit();
        self.numbers.shrink_to_fit();
        self.memory.resize(self.bytes);
    }
}

fn entry_bytes(address: &Tid) -> usize {
    ENTRY_BYTES + address.fraction().len()
}

fn short_address(number: u64) -> Arc<Tid> {
    Arc::new(row_address::at_slot(FIRST_SLOT + number, String::new()))
}

fn number_of(address: &Tid) -> Option<u64> {
    let (block, offset) = address.position().filter(|_| address.is_standard())?;
    let within_block = u64::from(offset).checked_sub(1).filter(|within| *within < SLOTS_PER_BLOCK)?;
    (u64::from(block) * SLOTS_PER_BLOCK + within_block).checked_sub(FIRST_SLOT).filter(|number| *number < SLOTS)
}

/// Returns another address for an address, or `None` to keep it.
type Replacer<'a> = dyn FnMut(&Arc<Tid>) -> Result<Option<Arc<Tid>>> + 'a;

/// Replaces an address, the text of one, or those in an array.
fn replace(value: &Datum, replacer: &mut Replacer<'_>) -> Result<Datum> {
    let replaced = match value {
        Datum::Array(array) => Some(Datum::Array(array.map(array.element_type(), |own| replace(own, replacer))?)),
        Datum::Extended(Extended::Tid(address)) => replacer(address)?.map(|new| Datum::Extended(Extended::Tid(new))),
        Datum::Text(text) => match Tid::parse(text).ok().filter(|address| address.to_string() == text.as_str()) {
            Some(address) => replacer(&Arc::new(address))?.map(|new| Datum::from(new.to_string())),
            None => None,
        },
        _ => None,
    };
    Ok(replaced.unwrap_or_else(|| value.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_address_stands_for_its_row_or_fails() -> Result<()> {
        let long = |number: u8| Arc::new(Tid::new(0, 1, format!("{number:03}")));
        let room = 2 * entry_bytes(&long(0));
        let mut numbering = ShortAddresses::default().0.into_inner();
        numbering.first = SLOTS - 1;
        let shorts: Vec<_> = [1, 2, 1].into_iter().filter_map(|own| numbering.shorten(&long(own), room)).collect();
        assert!(shorts[0] == shorts[2] && shorts[0] != shorts[1]);
        assert!(shorts.iter().all(|short| short.position().is_some_and(|(block, _)| block < 1 << 31)));
        assert_eq!([numbering.expand(&shorts[0])?, numbering.expand(&shorts[1])?], [Some(long(1)), Some(long(2))]);
        assert_eq!(numbering.shorten(&long(3), room), None, "there is no room");
        assert_eq!(numbering.expand(&long(3))?, None);

        numbering.shrink_to(room / 2);
        assert!(numbering.shorten(&long(3), room).is_some());
        assert!(numbering.expand(&shorts[0]).is_err());
        assert_eq!(numbering.expand(&shorts[1])?, Some(long(2)));
        Ok(())
    }
}
