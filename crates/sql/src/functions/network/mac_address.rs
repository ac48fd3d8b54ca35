//! The functions on `macaddr` and `macaddr8`.
//!
//! Invariant: only a cast changes the length of an address.

use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::MacAddress;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "macaddr_not" | "macaddr8_not" (a: &MacAddress) => map(a, |_, byte| !byte);
        "macaddr_and" | "macaddr8_and" (a: &MacAddress, b: &MacAddress) => map(a, |index, byte| byte & b.0[index]);
        "macaddr_or" | "macaddr8_or" (a: &MacAddress, b: &MacAddress) => map(a, |index, byte| byte | b.0[index]);
        "macaddr_trunc" | "macaddr8_trunc" (a: &MacAddress) => map(a, |index, byte| if index < 3 { byte } else { 0 });
        "macaddr8_set7bit" (a: &MacAddress) => map(a, |index, byte| if index == 0 { byte | 2 } else { byte });
        "macaddrtomacaddr8" (a: &MacAddress) => MacAddress::new(&a.0, TypeId::MACADDR8);
        "macaddr8tomacaddr" (a: &MacAddress) => shorten(a)?;
    }
}

fn map(address: &MacAddress, map: impl Fn(usize, u8) -> u8) -> MacAddress {
    MacAddress(address.0.iter().enumerate().map(|(index, byte)| map(index, *byte)).collect())
}

fn shorten(address: &MacAddress) -> Result<MacAddress> {
    match address.0[..] {
        [a, b, c, 0xff, 0xfe, d, e, f] => Ok(MacAddress(vec![a, b, c, d, e, f])),
        _ => Err(Error::new(ErrorKind::NumericOutOfRange, "macaddr8 data out of range to convert to macaddr")),
    }
}
