//! The values of `inet` and `cidr`: an IP address with a prefix length.
//!
//! Invariant: the prefix length is at most the width of the address. A `cidr` value has no bits set after its prefix.

use atoll_model::text::invalid_text;
use atoll_model::{Error, ErrorKind, Result};
use std::cmp::Ordering;
use std::net::IpAddr;

use atoll_model::binary::Reader;

/// The codes of the address families in the binary format.
const FAMILY_V4: u8 = 2;
const FAMILY_V6: u8 = 3;

/// An IPv4 or IPv6 address with a prefix length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inet {
    address: IpAddr,
    prefix: u8,
}

impl Inet {
    /// Returns the address.
    pub fn address(self) -> IpAddr {
        self.address
    }

    /// Returns the length of the network prefix in bits.
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// Returns the number of bits in the address: 32 or 128.
    pub fn width(self) -> u8 {
        if self.address.is_ipv4() { 32 } else { 128 }
    }

    /// Returns the address as a number.
    pub fn number(self) -> u128 {
        match self.address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        }
    }

    /// Returns the value with another address of the same family. Bits beyond the address width are ignored.
    pub fn with_number(self, number: u128) -> Inet {
        let address = match self.address {
            IpAddr::V4(_) => IpAddr::from((number as u32).to_be_bytes()),
            IpAddr::V6(_) => IpAddr::from(number.to_be_bytes()),
        };
        Inet { address, ..self }
    }

    /// Returns the value with another prefix length, which is limited to the address width.
    pub fn with_prefix(self, prefix: u8) -> Inet {
        Inet { prefix: prefix.min(self.width()), ..self }
    }

    /// Returns the number in which the bits after the prefix are set.
    pub fn host_mask(self) -> u128 {
        let host_bits = u32::from(self.width() - self.prefix);
        u128::MAX.checked_shr(128 - host_bits).unwrap_or(0)
    }

    /// Returns the value with the bits after the prefix cleared.
    pub fn network(self) -> Inet {
        self.with_number(self.number() & !self.host_mask())
    }

    /// Returns the text of the address without the prefix length.
    pub fn host(self) -> String {
        atoll_model::text::Inet { address: self.address, bits: self.prefix }.host()
    }

    /// Parses an `inet`, or a `cidr` if `cidr` is true.
    ///
    /// # Errors
    /// 22P02.
    pub fn parse(text: &str, cidr: bool) -> Result<Inet> {
        let read = atoll_model::text::Inet::read(text, cidr).ok_or_else(|| invalid_text(type_name(cidr), text))?;
        let value = Inet { address: read.address, prefix: read.bits };
        if cidr && value != value.network() {
            return Err(host_bits_error(ErrorKind::InvalidText, format!("invalid cidr value: \"{text}\"")));
        }
        Ok(value)
    }

    /// Writes the text format. An `inet` omits a prefix length that covers the whole address.
    pub fn write(&self, cidr: bool, out: &mut String) {
        out.push_str(&self.host());
        if cidr || self.prefix != self.width() {
            out.push('/');
            out.push_str(itoa::Buffer::new().format(self.prefix));
        }
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 08P01 or 22P03 for malformed data.
    pub fn decode(bytes: &[u8], cidr: bool) -> Result<Inet> {
        let invalid = |part: &str| {
            Error::new(ErrorKind::InvalidBinary, format!("invalid {part} in external \"{}\" value", type_name(cidr)))
        };
        let mut reader = Reader::new(bytes);
        let [family, prefix, _is_cidr, length] = reader.array::<4>()?;
        let address = match (family, prefix, length) {
            (FAMILY_V4, ..=32, 4) => IpAddr::from(reader.array::<4>()?),
            (FAMILY_V6, ..=128, 16) => IpAddr::from(reader.array::<16>()?),
            (FAMILY_V4, ..=32, _) | (FAMILY_V6, ..=128, _) => return Err(invalid("length")),
            (FAMILY_V4 | FAMILY_V6, _, _) => return Err(invalid("bits")),
            _ => return Err(invalid("address family")),
        };
        let value = Inet { address, prefix };
        if cidr && value != value.network() {
            return Err(host_bits_error(ErrorKind::InvalidBinary, "invalid external \"cidr\" value".to_string()));
        }
        reader.finish()?;
        Ok(value)
    }

    /// Writes the binary format.
    pub fn encode(&self, cidr: bool, out: &mut Vec<u8>) {
        let family = if self.address.is_ipv4() { FAMILY_V4 } else { FAMILY_V6 };
        out.extend_from_slice(&[family, self.prefix, u8::from(cidr), self.width() / 8]);
        self.append_address(out);
    }

    /// Compares by family, network, prefix length and address, in this order.
    pub fn compare(&self, other: &Inet) -> Ordering {
        let key = |value: &Inet| (value.width(), value.network().number(), value.prefix, value.number());
        key(self).cmp(&key(other))
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        out.push(self.width());
        self.network().append_address(out);
        out.push(self.prefix);
        self.append_address(out);
    }

    fn append_address(self, out: &mut Vec<u8>) {
        match self.address {
            IpAddr::V4(address) => out.extend_from_slice(&address.octets()),
            IpAddr::V6(address) => out.extend_from_slice(&address.octets()),
        }
    }
}

fn type_name(cidr: bool) -> &'static str {
    if cidr { "cidr" } else { "inet" }
}

fn host_bits_error(kind: ErrorKind, message: String) -> Error {
    Error::new(kind, message).detail("Value has bits set to right of mask.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(text: &str, cidr: bool) -> Option<String> {
        let mut out = String::new();
        Inet::parse(text, cidr).ok()?.write(cidr, &mut out);
        Some(out)
    }

    #[test]
    fn inet_input_matches_postgresql() {
        for (text, expected) in [
            ("1.2.3.4.", "1.2.3.4"),
            ("1.2/23", "1.2.0.0/23"),
            ("001.2.3.4/0008", "1.2.3.4/8"),
            ("::", "::"),
            ("::1.2", "::1.2.0.0"),
            ("::1..2./8", "::1.0.2.0/8"),
            ("::1:/8", "::1/8"),
            ("::0.0.1.2", "::102"),
            ("::FFFF:0:0", "::ffff:0.0.0.0"),
            ("1:0:0:2:0:0:3:0/128", "1::2:0:0:3:0"),
        ] {
            assert_eq!(normalized(text, false).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "1.2", "1.2/24", "1.2.3.4/33", "+1.2.3.4", ":::", "::1:", "::1/08", "1::2:3:4:5:6:7:8"] {
            assert_eq!(normalized(text, false), None, "{text}");
        }
    }

    #[test]
    fn cidr_input_matches_postgresql() {
        for (text, expected) in [
            ("10", "10.0.0.0/8"),
            ("128", "128.0.0.0/16"),
            ("10.1.2", "10.1.2.0/24"),
            ("224", "224.0.0.0/4"),
            ("0xc0a", "192.160.0.0/24"),
            ("10/32", "10.0.0.0/32"),
        ] {
            assert_eq!(normalized(text, true).as_deref(), Some(expected), "{text}");
        }
        for text in ["1.2.3.4/8", "1.2.", "0x", "0x123456789", "::1/64"] {
            assert_eq!(normalized(text, true), None, "{text}");
        }
    }
}
