//! The `inet` type: a host address and a network prefix length.
//!
//! Invariant: each value has one canonical text, so values are equal if their texts are. [`Inet::key`] defines their
//! order.

mod parse;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An IP address with a prefix length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inet {
    /// The host address.
    pub address: IpAddr,
    /// The prefix length, which is 32 or 128 for a single host.
    pub bits: u8,
}

impl Inet {
    /// Returns true if the prefix covers the whole address.
    pub fn is_host(self) -> bool {
        self.bits == if self.address.is_ipv4() { 32 } else { 128 }
    }

    /// Formats the address without the prefix length.
    pub fn host(self) -> String {
        match self.address {
            IpAddr::V4(v4) => v4.to_string(),
            // PostgreSQL prints IPv4-compatible addresses in dotted notation.
            IpAddr::V6(v6) => match v6.segments() {
                [0, 0, 0, 0, 0, 0, high, _] if high != 0 => {
                    let [.., a, b, c, d] = v6.octets();
                    format!("::{}", Ipv4Addr::new(a, b, c, d))
                }
                _ => v6.to_string(),
            },
        }
    }

    /// Returns the network address, with the host bits cleared.
    pub fn network(self) -> Inet {
        let mask = |address_bits: u32, address: u128| match address_bits - u32::from(self.bits) {
            host if host >= 128 => 0,
            host => address >> host << host,
        };
        let address = match self.address {
            // A masked 32-bit value still fits in 32 bits.
            IpAddr::V4(v4) => IpAddr::V4((mask(32, u32::from(v4).into()) as u32).into()),
            IpAddr::V6(v6) => IpAddr::V6(mask(128, v6.into()).into()),
        };
        Inet { address, ..self }
    }

    /// Returns a sort key whose byte order is the `inet` order: by family, network, prefix length and host.
    ///
    /// Indexes on exact arrays store this key, so its format must not change.
    pub fn key(self) -> String {
        let digits = |address: IpAddr| match address {
            IpAddr::V4(v4) => format!("4{:08x}", u32::from(v4)),
            IpAddr::V6(v6) => format!("6{:032x}", u128::from(v6)),
        };
        format!("{}{:02x}{}", digits(self.network().address), self.bits, digits(self.address))
    }

    /// Encodes the value in PostgreSQL's binary format.
    pub fn to_bytes(self) -> Vec<u8> {
        let (family, octets) = match self.address {
            IpAddr::V4(v4) => (2, v4.octets().to_vec()),
            IpAddr::V6(v6) => (3, v6.octets().to_vec()),
        };
        // The third byte is the `is_cidr` flag.
        let mut out = vec![family, self.bits, 0, octets.len() as u8];
        out.extend(octets);
        out
    }

    /// Decodes the output of [`Inet::to_bytes`]. Returns `None` for malformed input.
    pub fn from_bytes(bytes: &[u8]) -> Option<Inet> {
        let (&[family, bits, _, length], octets) = bytes.split_first_chunk()?;
        let address = match (family, length) {
            (2, 4) => IpAddr::V4(<[u8; 4]>::try_from(octets).ok()?.into()),
            (3, 16) => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?)),
            _ => return None,
        };
        (usize::from(bits) <= octets.len() * 8).then_some(Inet { address, bits })
    }
}

impl fmt::Display for Inet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host())?;
        if self.is_host() { Ok(()) } else { write!(f, "/{}", self.bits) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Result;

    /// The expected values come from PostgreSQL 15.
    #[test]
    fn formats_match_postgresql() -> Result<()> {
        for (text, expected) in [
            ("10.0.0.1/32", "10.0.0.1"),
            ("10.0.0.1/8", "10.0.0.1/8"),
            ("010.0.0.1", "10.0.0.1"),
            ("10.1/16", "10.1.0.0/16"),
            ("FE80::1/64", "fe80::1/64"),
            ("::ffff:1.2.3.4", "::ffff:1.2.3.4"),
            ("::1.2.3.4", "::1.2.3.4"),
            ("::1", "::1"),
            ("1:2:3:4:5:6:7::", "1:2:3:4:5:6:7:0"),
        ] {
            let read = Inet::parse(text)?;
            assert_eq!(read.to_string(), expected);
            assert_eq!(Inet::from_bytes(&read.to_bytes()), Some(read));
        }
        for text in
            ["10.1", "10", "10.0.0.1/33", " 10.0.0.1 ", "no ip", "", "1.2.3.4.5", "1.2.3.4/", "::1/129", "+1.2.3.4"]
        {
            assert!(Inet::parse(text).is_err(), "{text}");
        }
        Ok(())
    }

    #[test]
    fn addresses_are_ordered_as_numbers() -> Result<()> {
        let ordered =
            ["9.0.0.0", "10.0.0.0/8", "10.0.0.0/16", "10.0.0.2", "10.0.0.10", "10.1.0.0/16", "::1", "fe80::1"];
        let keys = ordered.iter().map(|text| Inet::parse(text).map(Inet::key)).collect::<Result<Vec<_>>>()?;
        assert!(keys.is_sorted(), "{keys:?}");
        Ok(())
    }
}
