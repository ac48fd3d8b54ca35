//! Types for sizes, durations and addresses in human-readable form (`64 MiB`, `30s`).
//!
//! Invariant: a printed value parses back to the same value, so the example configuration equals the defaults.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A number of bytes: `512 MiB`, `64kB`, `1073741824`.
///
/// `KiB`, `MiB`, `GiB`, `TiB` are powers of 1024, and so are the short forms `k`, `M`, `G`, `T` with or without
/// a `B`, as in PostgreSQL's own settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

const SIZE_UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl ByteSize {
    /// Returns a size of `n` mebibytes.
    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }

    /// Returns the size in bytes, saturating at `usize::MAX`.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, bytes) in SIZE_UNITS {
            if self.0 >= bytes && self.0.is_multiple_of(bytes) {
                return write!(f, "{} {unit}", self.0 / bytes);
            }
        }
        write!(f, "{}", self.0)
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        let (number, unit) = split_number(s);
        let number: u64 = number
            .parse()
            .map_err(|_| format!("invalid size `{s}`: expected a whole number and a unit, such as `64 MiB`"))?;
        let factor = match unit.to_ascii_lowercase().as_str() {
            "" | "b" => 1,
            "k" | "kb" | "kib" => 1 << 10,
            "m" | "mb" | "mib" => 1 << 20,
            "g" | "gb" | "gib" => 1 << 30,
            "t" | "tb" | "tib" => 1 << 40,
            _ => {
                return Err(format!("unknown unit `{unit}` in size `{s}`: use KiB, MiB, GiB or TiB"));
            }
        };
        number.checked_mul(factor).map(Self).ok_or_else(|| format!("size `{s}` is too large"))
    }
}

/// A duration: `250ms`, `30s`, `5min`, `1h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

impl Span {
    /// Returns a duration of `n` seconds.
    pub const fn seconds(n: u64) -> Self {
        Self(Duration::from_secs(n))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        if ms.is_multiple_of(1000) { write!(f, "{}s", ms / 1000) } else { write!(f, "{ms}ms") }
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        let (number, unit) = split_number(s);
        let number: u64 = number
            .parse()
            .map_err(|_| format!("invalid duration `{s}`: expected a whole number and a unit, such as `30s`"))?;
        let ms: u64 = match unit {
            "ms" => 1,
            "s" => 1000,
            "min" => 60_000,
            "h" => 3_600_000,
            "" if number == 0 => 1,
            "" => return Err(format!("duration `{s}` lacks a unit: use ms, s, min or h")),
            _ => {
                return Err(format!("unknown unit `{unit}` in duration `{s}`: use ms, s, min or h"));
            }
        };
        number
            .checked_mul(ms)
            .map(|ms| Self(Duration::from_millis(ms)))
            .ok_or_else(|| format!("duration `{s}` is too long"))
    }
}

/// One or more comma-separated listen addresses, such as `127.0.0.1:8080`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses(Vec<SocketAddr>);

impl Addresses {
    /// Returns all addresses in the order given.
    pub fn all(&self) -> &[SocketAddr] {
        &self.0
    }

    /// Returns the first address.
    pub fn first(&self) -> SocketAddr {
        self.0[0]
    }
}

impl From<SocketAddr> for Addresses {
    fn from(address: SocketAddr) -> Self {
        Addresses(vec![address])
    }
}

impl From<&[SocketAddr]> for Addresses {
    fn from(addresses: &[SocketAddr]) -> Self {
        Addresses(addresses.to_vec())
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self.0.iter().map(SocketAddr::to_string).collect();
        f.write_str(&all.join(","))
    }
}

impl FromStr for Addresses {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        s.split(',').map(resolve).collect::<Result<_, _>>().map(Self)
    }
}

/// An IP address or a host name, with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort(String);

impl HostPort {
    /// Resolves the address to listen on, preferring IPv4. The lookup blocks.
    pub fn resolve(&self) -> Result<SocketAddr, String> {
        let addresses = self.0.to_socket_addrs().map_err(|error| format!("could not resolve `{self}`: {error}"))?;
        addresses
            .min_by_key(SocketAddr::is_ipv6)
            .ok_or_else(|| format!("could not resolve `{self}`: it has no address"))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        HostPort(address.to_string())
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        let s = s.trim();
        if let Ok(address) = s.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        // A host name must contain a letter. Otherwise the resolver would read a mistyped IP address such as `10.0.1`
        // as a different one.
        let is_name = |host: &str| {
            host.contains(|c: char| c.is_ascii_alphabetic())
                && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        match s.split_once(':') {
            Some((host, port)) if is_name(host) && port.parse::<u16>().is_ok() => Ok(HostPort(s.to_owned())),
            _ => Err(format!("`{s}` is not an address such as `127.0.0.1:8080` or `localhost:8080`")),
        }
    }
}

/// Parses and resolves an address to listen on.
pub fn resolve(text: &str) -> Result<SocketAddr, String> {
    text.parse::<HostPort>()?.resolve()
}

/// Like [`resolve`], for a setting in a file.
pub fn deserialize_resolved<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    HostPort::deserialize(deserializer)?.resolve().map_err(de::Error::custom)
}

fn split_number(s: &str) -> (&str, &str) {
    let s = s.trim();
    let end = s.find(|c: char| !c.is_ascii_digit() && c != '_').unwrap_or(s.len());
    (&s[..end], s[end..].trim())
}

macro_rules! as_text {
    ($type:ty, $expecting:literal, $from_int:expr) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Text;
                impl Visitor<'_> for Text {
                    type Value = $type;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($expecting)
                    }
                    fn visit_str<E: de::Error>(self, s: &str) -> Result<$type, E> {
                        s.parse().map_err(E::custom)
                    }
                    fn visit_i64<E: de::Error>(self, n: i64) -> Result<$type, E> {
                        let n = u64::try_from(n).map_err(|_| E::custom("must not be negative"))?;
                        ($from_int)(n).map_err(E::custom)
                    }
                }
                deserializer.deserialize_any(Text)
            }
        }
    };
}

as_text!(ByteSize, "a size such as \"64 MiB\"", |n| Ok::<_, String>(ByteSize(n)));
as_text!(Addresses, "an address such as \"127.0.0.1:8080\"", |_| Err("an address must have a host and a port"));
as_text!(HostPort, "an address such as \"127.0.0.1:8080\"", |_| Err("an address must have a host and a port"));
as_text!(Span, "a duration such as \"30s\"", |n: u64| n.to_string().parse::<Span>());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_and_print() {
        for (text, bytes) in
            [("0", 0), ("17", 17), ("64 MiB", 64 << 20), ("64MB", 64 << 20), ("1G", 1 << 30), ("8kB", 8192)]
        {
            let size: ByteSize = text.parse().expect("a valid size");
            assert_eq!(size.0, bytes, "{text}");
            assert_eq!(size.to_string().parse::<ByteSize>(), Ok(size));
        }
        for bad in ["", "MiB", "1.5 GiB", "-1", "5 apples", "99999999999 TiB"] {
            assert!(bad.parse::<ByteSize>().is_err(), "{bad}");
        }
    }

    #[test]
    fn addresses_parse_and_print() {
        let addresses: Addresses = "127.0.0.1:8081, [::1]:8082".parse().expect("two addresses");
        assert_eq!((addresses.all().len(), addresses.first().port()), (2, 8081));
        assert_eq!(addresses.to_string().parse(), Ok(addresses));
        for bad in ["", "127.0.0.1", "127.0.0.1:8081,", "localhost", "localhost:x", ":1", "10.0.1:1"] {
            assert!(bad.parse::<Addresses>().is_err(), "{bad}");
        }
    }

    #[test]
    fn host_names_are_kept_and_resolved() {
        let address: HostPort = "localhost:7433".parse().expect("a host name and a port");
        assert_eq!(address.to_string(), "localhost:7433");
        assert_eq!(address.resolve(), Ok(SocketAddr::from(([127, 0, 0, 1], 7433))));
    }

    #[test]
    fn durations_parse_and_print() {
        for (text, ms) in [("0", 0), ("250ms", 250), ("30s", 30_000), ("5 min", 300_000), ("1h", 3_600_000)] {
            let span: Span = text.parse().expect("a valid duration");
            assert_eq!(span.0.as_millis(), ms, "{text}");
            assert_eq!(span.to_string().parse::<Span>(), Ok(span));
        }
        for bad in ["", "30", "s", "3 weeks", "-1s"] {
            assert!(bad.parse::<Span>().is_err(), "{bad}");
        }
    }
}
