//! The types `macaddr` and `macaddr8`.
//!
//! Invariant: a `macaddr` has six bytes and a `macaddr8` has eight.

use crate::catalog::TypeId;
use crate::types::Datum;
use crate::types::float::is_space;
use atoll_model::Result;

/// A `macaddr` or `macaddr8` value.
#[derive(Debug)]
pub struct MacAddress(pub(crate) Vec<u8>);

impl MacAddress {
    /// Creates a value of type `ty`. Six bytes become eight with `ff:fe` in the middle.
    pub(crate) fn new(bytes: &[u8], ty: TypeId) -> Option<MacAddress> {
        match (ty, bytes.len()) {
            (TypeId::MACADDR, 6) | (TypeId::MACADDR8, 8) => Some(MacAddress(bytes.to_vec())),
            (TypeId::MACADDR8, 6) => Some(MacAddress([&bytes[..3], &[0xff, 0xfe][..], &bytes[3..]].concat())),
            _ => None,
        }
    }

    pub(super) fn parse(text: &str, ty: TypeId) -> Result<MacAddress> {
        let separator = text.chars().find(|c| matches!(c, ':' | '-' | '.')).unwrap_or(':');
        let groups: Vec<&str> = text.trim_matches(is_space).splitn(9, separator).collect();
        let is_valid = |group: &&str| match (ty, groups.len(), separator) {
            (TypeId::MACADDR8, ..) => matches!(group.len(), 2..=16) && group.len().is_multiple_of(2),
            (_, 6, ':' | '-') => matches!(group.len(), 1 | 2),
            (_, 1 | 2, ':' | '-') | (_, 3, '.' | '-') => group.len() * groups.len() == 12,
            _ => false,
        };
        let byte = |digits: &[u8]| {
            digits.iter().try_fold(0_u8, |byte, digit| Some(byte * 16 + char::from(*digit).to_digit(16)? as u8))
        };
        let bytes: Option<Vec<u8>> = groups.iter().flat_map(|group| group.as_bytes().chunks(2)).map(byte).collect();
        let address = bytes.filter(|_| groups.iter().all(is_valid)).and_then(|bytes| MacAddress::new(&bytes, ty));
        address.ok_or_else(|| super::input::invalid_text(ty.info().name, text))
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, byte) in self.0.chunks(1).enumerate() {
            out.extend((index > 0).then_some(':'));
            Datum::write_hex(byte, out);
        }
    }
}
