//! The text input of `inet` and `cidr`.
//!
//! Invariant: the abbreviated and irregular forms that PostgreSQL accepts have the same meaning here. The standard
//! library's parsers reject most of them.

use super::Inet;
use crate::Result;
use crate::text::error::invalid_text;
use std::net::IpAddr;

/// Parses an address with an optional prefix length. The caller checks the host bits of a `cidr`.
pub(super) fn parse(text: &str, cidr: bool) -> Option<Inet> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(Inet { address, bits: if address.is_ipv4() { 32 } else { 128 } });
    }
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(prefix)),
        None => (text, None),
    };
    let value = if address.contains(':') {
        ipv6(address, prefix)?
    } else if cidr {
        ipv4_network(address, prefix)?
    } else {
        ipv4_host(address, prefix)?
    };
    (value.bits <= if value.address.is_ipv4() { 32 } else { 128 }).then_some(value)
}

/// Parses an IPv4 `inet`. It may omit trailing octets that the prefix does not fully cover.
fn ipv4_host(address: &str, prefix: Option<&str>) -> Option<Inet> {
    let octets = decimal_octets(address.strip_suffix('.').unwrap_or(address))?;
    let prefix = prefix.map_or(Some(32), decimal)?;
    let address = IpAddr::from(padded::<4>(&octets)?);
    (usize::from(prefix / 8) <= octets.len()).then_some(Inet { address, bits: prefix })
}

/// Parses an IPv4 `cidr`. It may omit any trailing octets, and may be written in hexadecimal.
fn ipv4_network(address: &str, prefix: Option<&str>) -> Option<Inet> {
    let octets = match address.strip_prefix("0x").or_else(|| address.strip_prefix("0X")) {
        Some(digits) => hexadecimal_octets(digits)?,
        None => decimal_octets(address)?,
    };
    let address = IpAddr::from(padded::<4>(&octets)?);
    let prefix = prefix.map_or_else(|| classful_prefix(&octets), decimal)?;
    Some(Inet { address, bits: prefix })
}

/// Returns the prefix length of the address class, extended to cover all the given octets.
fn classful_prefix(octets: &[u8]) -> Option<u8> {
    let class_prefix: u8 = match octets {
        [224] => return Some(4),
        [0..=127 | 224..=239, ..] => 8,
        [128..=191, ..] => 16,
        [192..=223, ..] => 24,
        [_, ..] => 32,
        [] => return None,
    };
    Some(class_prefix.max(u8::try_from(octets.len() * 8).ok()?))
}

fn ipv6(address: &str, prefix: Option<&str>) -> Option<Inet> {
    // Before a prefix length, the address may end with one extra separator.
    let address = match (address.strip_suffix(':'), address.strip_suffix('.')) {
        (Some(rest), _) if prefix.is_some() && !rest.ends_with(':') && !rest.contains('.') => rest.to_string(),
        (_, Some(rest)) if prefix.is_some() => format!("{rest}.0"),
        _ => address.to_string(),
    };
    let octets: [u8; 16] = match address.split_once("::") {
        Some((head, _)) if head.contains('.') => return None,
        Some((head, tail)) => {
            let head = ipv6_groups(head)?;
            let tail = ipv6_groups(tail)?;
            if head.len() + tail.len() >= 16 {
                return None;
            }
            let mut octets = padded::<16>(&head)?;
            octets[16 - tail.len()..].copy_from_slice(&tail);
            octets
        }
        None => ipv6_groups(&address)?.try_into().ok()?,
    };
    Some(Inet { address: IpAddr::from(octets), bits: prefix.map_or(Some(128), strict_decimal)? })
}

/// Parses groups that are separated by single colons. The last one may be an IPv4 address.
fn ipv6_groups(text: &str) -> Option<Vec<u8>> {
    let mut octets = Vec::new();
    let mut groups = text.split(':').filter(|_| !text.is_empty()).peekable();
    while let Some(group) = groups.next() {
        if group.contains('.') && groups.peek().is_none() {
            octets.extend(embedded_ipv4(group)?);
        } else if group.len() <= 4 && group.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            octets.extend(u16::from_str_radix(group, 16).ok()?.to_be_bytes());
        } else {
            return None;
        }
    }
    Some(octets)
}

/// Parses the IPv4 part of an IPv6 address. Missing and empty octets are 0.
fn embedded_ipv4(text: &str) -> Option<[u8; 4]> {
    let octet = |part: &str| if part.is_empty() { Some(0) } else { strict_decimal(part) };
    let octets: Vec<u8> = text.split('.').map(octet).collect::<Option<_>>()?;
    padded::<4>(&octets).filter(|_| !text.ends_with('.'))
}

fn decimal_octets(text: &str) -> Option<Vec<u8>> {
    text.split('.').map(decimal).collect()
}

/// Parses pairs of hexadecimal digits. A single last digit is the upper half of its octet.
fn hexadecimal_octets(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text.chars().map(|digit| digit.to_digit(16).map(|it| it as u8)).collect::<Option<_>>()?;
    let octets = digits.chunks(2).map(|pair| pair[0] * 16 + pair.get(1).copied().unwrap_or(0));
    (!digits.is_empty()).then(|| octets.collect())
}

pub(super) fn decimal(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Parses a number without leading zeros.
fn strict_decimal(text: &str) -> Option<u8> {
    decimal(text).filter(|_| text.len() == 1 || !text.starts_with('0'))
}

/// Extends `octets` with zeros. Returns `None` if there are too many.
fn padded<const N: usize>(octets: &[u8]) -> Option<[u8; N]> {
    let mut result = [0; N];
    result.get_mut(..octets.len())?.copy_from_slice(octets);
    Some(result)
}

impl Inet {
    /// Parses any input format that PostgreSQL accepts.
    ///
    /// # Errors
    /// 22P02.
    pub fn parse(text: &str) -> Result<Inet> {
        // Unlike a literal, data may have leading zeros in the prefix length of an IPv6 address.
        let without_zeros = || {
            let (address, bits) = text.split_once("/0")?;
            Self::read(&format!("{address}/{}", decimal(bits)?), false)
        };
        Self::read(text, false).or_else(without_zeros).ok_or_else(|| invalid_text("inet", text))
    }

    /// Parses an `inet`, or a `cidr` if `cidr` is true. The caller checks the host bits of a `cidr`.
    pub fn read(text: &str, cidr: bool) -> Option<Inet> {
        parse(text, cidr)
    }
}
