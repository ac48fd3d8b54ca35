//! The functions, operators and casts of `inet` and `cidr`.
//!
//! Invariant: a `cidr` result has no bits set after its prefix. Addresses of different families never contain each
//! other, and arithmetic on them is an error.

mod abbreviation;
mod mac_address;

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Datum, Inet};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    mac_address::register(registry);
    scalar_functions! { registry, call;
        "network_host" (a: Inet) => a.host();
        "network_show" (a: Inet) => text(a, true);
        "inet_abbrev" (a: Inet) => text(a, false);
        "cidr_abbrev" (a: Inet) => abbreviation::abbreviate(a);
        "network_family" (a: Inet) => if a.address().is_ipv4() { 4_i32 } else { 6 };
        "network_masklen" (a: Inet) => i32::from(a.prefix());
        "network_network" | "inet_to_cidr" (a: Inet) => cidr(a);
        "network_broadcast" (a: Inet) => a.with_number(a.number() | a.host_mask());
        "network_netmask" (a: Inet) => a.with_number(!a.host_mask()).with_prefix(a.width());
        "network_hostmask" (a: Inet) => a.with_number(a.host_mask()).with_prefix(a.width());
        "inet_set_masklen" (a: Inet, length: i32) => set_prefix(a, length)?;
        "cidr_set_masklen" (a: Inet, length: i32) => cidr(set_prefix(a, length)?);
        "inet_same_family" (a: Inet, b: Inet) => a.width() == b.width();
        "inet_merge" (a: Inet, b: Inet) => cidr(merge(a, b)?);
        "network_sub" (a: Inet, b: Inet) => a.prefix() > b.prefix() && overlaps(a, b);
        "network_subeq" (a: Inet, b: Inet) => a.prefix() >= b.prefix() && overlaps(a, b);
        "network_sup" (a: Inet, b: Inet) => a.prefix() < b.prefix() && overlaps(a, b);
        "network_supeq" (a: Inet, b: Inet) => a.prefix() <= b.prefix() && overlaps(a, b);
        "network_overlap" (a: Inet, b: Inet) => overlaps(a, b);
        "network_larger" (a: Inet, b: Inet) => if a.compare(&b).is_gt() { a } else { b };
        "network_smaller" (a: Inet, b: Inet) => if a.compare(&b).is_lt() { a } else { b };
        "inetnot" (a: Inet) => a.with_number(!a.number());
        "inetand" (a: Inet, b: Inet) => combine(a, b, "AND", a.number() & b.number())?;
        "inetor" (a: Inet, b: Inet) => combine(a, b, "OR", a.number() | b.number())?;
        "inetpl" (a: Inet, offset: i64) => add(a, offset)?;
        "int8pl_inet(int8,inet)" (offset: i64, a: Inet) => add(a, offset)?;
        "inetmi_int8" (a: Inet, offset: i64) => add(a, offset.wrapping_neg())?;
        "inetmi" (a: Inet, b: Inet) => difference(a, b)?;
    }
}

fn cidr(value: Inet) -> Datum {
    Datum::Cidr(value.network())
}

fn text(value: Inet, always_with_prefix: bool) -> String {
    let mut text = String::new();
    value.write(always_with_prefix, &mut text);
    text
}

/// Changes the prefix length. -1 stands for the whole address.
fn set_prefix(value: Inet, length: i32) -> Result<Inet> {
    match u8::try_from(length) {
        Ok(prefix) if prefix <= value.width() => Ok(value.with_prefix(prefix)),
        _ if length == -1 => Ok(value.with_prefix(value.width())),
        _ => Err(Error::invalid_value(format!("invalid mask length: {length}"))),
    }
}

/// Returns true if one network contains the other.
fn overlaps(a: Inet, b: Inet) -> bool {
    let prefix = a.prefix().min(b.prefix());
    a.with_prefix(prefix).network() == b.with_prefix(prefix).network()
}

/// Returns `a` with the longest prefix whose network contains both networks.
fn merge(a: Inet, b: Inet) -> Result<Inet> {
    if a.width() != b.width() {
        return Err(Error::invalid_value("cannot merge addresses from different families"));
    }
    let differing_bits = 128 - (a.number() ^ b.number()).leading_zeros() as u8;
    Ok(a.with_prefix((a.width() - differing_bits).min(a.prefix()).min(b.prefix())))
}

/// Returns the result of a bitwise operator, whose address is `number`.
fn combine(a: Inet, b: Inet, operator: &str, number: u128) -> Result<Inet> {
    check_same_family(a, b, operator)?;
    Ok(a.with_number(number).with_prefix(a.prefix().max(b.prefix())))
}

fn add(value: Inet, offset: i64) -> Result<Inet> {
    let sum = value.number().checked_add_signed(i128::from(offset)).ok_or_else(out_of_range)?;
    let result = value.with_number(sum);
    if result.number() == sum { Ok(result) } else { Err(out_of_range()) }
}

/// Subtracts two addresses. As in PostgreSQL, the difference of IPv6 addresses is taken modulo 2^128.
fn difference(a: Inet, b: Inet) -> Result<i64> {
    check_same_family(a, b, "subtract")?;
    i64::try_from(a.number().wrapping_sub(b.number()).cast_signed()).map_err(|_| out_of_range())
}

fn check_same_family(a: Inet, b: Inet, operation: &str) -> Result<()> {
    if a.width() == b.width() {
        return Ok(());
    }
    Err(Error::invalid_value(format!("cannot {operation} inet values of different sizes")))
}

fn out_of_range() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "result is out of range")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inet(text: &str) -> Inet {
        Inet::parse(text, false).expect("valid address")
    }

    #[test]
    fn networks_match_postgresql() -> Result<()> {
        assert!(overlaps(inet("10.1.2.3/8"), inet("10.9.9.9")) && !overlaps(inet("0.0.0.0/0"), inet("::/0")));
        assert_eq!(merge(inet("192.168.1.5/24"), inet("192.168.2.5/24"))?.network(), inet("192.168.0.0/22"));
        assert_eq!(merge(inet("::"), inet("8000::"))?.network(), inet("::/0"));
        assert_eq!(set_prefix(inet("1.2.3.4/8"), -1)?, inet("1.2.3.4"));
        assert!(set_prefix(inet("1.2.3.4"), 33).is_err());
        Ok(())
    }

    #[test]
    fn arithmetic_matches_postgresql() -> Result<()> {
        assert_eq!(add(inet("1.2.3.255/8"), 1)?, inet("1.2.4.0/8"));
        assert!(add(inet("255.255.255.255"), 1).is_err() && add(inet("::1"), -2).is_err());
        assert_eq!(difference(inet("0.0.0.0"), inet("255.255.255.255"))?, -4_294_967_295);
        assert_eq!(difference(inet("::"), inet("::8000:0:0:0"))?, i64::MIN);
        assert!(difference(inet("::8000:0:0:0"), inet("::")).is_err());
        Ok(())
    }
}
