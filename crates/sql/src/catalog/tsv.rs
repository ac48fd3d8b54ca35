//! Splits the data files into rows and fields. A malformed file panics.

use std::str::FromStr;

/// The first object ID of the first extension.
pub(super) const FIRST_OID: u32 = 14_100;

/// Returns the fields of each line after the header.
pub(super) fn rows<const N: usize>(file: &'static str) -> impl Iterator<Item = [&'static str; N]> {
    file.lines().skip(1).map(|line| {
        let mut fields = line.split('\t');
        std::array::from_fn(|_| fields.next().unwrap_or_default())
    })
}

pub(super) fn list(field: &'static str) -> impl Iterator<Item = &'static str> {
    field.split(',').map(str::trim).filter(|item| !item.is_empty())
}

pub(super) fn number<T: FromStr>(field: &str) -> T {
    field.parse().unwrap_or_else(|_| panic!("the SQL catalog has the invalid number {field:?}"))
}
