//! The abbreviated text of a `cidr`, which omits the parts of the address after the prefix.
//!
//! Invariant: the text is that of PostgreSQL, even for the IPv6 networks where that is not a valid address.

use crate::types::Inet;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;

pub(super) fn abbreviate(value: Inet) -> String {
    let prefix = usize::from(value.prefix());
    let address = match value.network().address() {
        IpAddr::V4(address) => dotted(&address.octets()[..prefix.div_ceil(8).max(1)]),
        IpAddr::V6(_) if prefix == 0 => "::".to_string(),
        IpAddr::V6(address) => ipv6(address, prefix),
    };
    format!("{address}/{prefix}")
}

fn dotted(octets: &[u8]) -> String {
    octets.iter().map(u8::to_string).collect::<Vec<_>>().join(".")
}

fn ipv6(address: Ipv6Addr, prefix: usize) -> String {
    let segments = address.segments();
    let octets = address.octets();
    let groups = &segments[..prefix.div_ceil(16).max(2)];
    let omitted = omitted_groups(groups);
    let ends_in_ipv4 = match (omitted.start, omitted.end) {
        (0, 5) => segments[5] == 0xffff,
        (0, 6) => true,
        (0, 7) => octets[14] != 0 && octets[15] != 1,
        _ => false,
    };
    let mut text = String::new();
    for (index, group) in groups.iter().enumerate() {
        if omitted.contains(&index) {
            let colons = usize::from(index == omitted.start) + usize::from(index + 1 == groups.len());
            text.push_str(&":".repeat(colons));
        } else if ends_in_ipv4 && index >= 6 {
            let end = if index == 7 && prefix <= 120 { 15 } else { index * 2 + 2 };
            text.push(if index == 6 { ':' } else { '.' });
            text.push_str(&dotted(&octets[index * 2..end]));
        } else {
            let separator = if text.is_empty() { "" } else { ":" };
            text.push_str(&format!("{separator}{group:x}"));
        }
    }
    text
}

/// Returns the groups that `::` replaces. As in PostgreSQL, a run of zeros that is not the longest so far is added to
/// the next run.
fn omitted_groups(groups: &[u16]) -> Range<usize> {
    let mut longest: Range<usize> = 0..0;
    let mut run: Range<usize> = 0..0;
    for (index, &group) in groups.iter().chain(&[1]).enumerate() {
        if group == 0 {
            run = if run.is_empty() { index..index + 1 } else { run.start..run.end + 1 };
        } else if run.len() > longest.len() {
            longest = std::mem::take(&mut run);
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviations_match_postgresql() {
        for (text, expected) in [
            ("0.0.0.0/0", "0/0"),
            ("10.1.0.0/17", "10.1.0/17"),
            ("::/16", "::/16"),
            ("1::/16", "1::/16"),
            ("1:2::/32", "1:2/32"),
            ("1:0:2:0:0:3:4:5/128", "1:0:2::3:4:5/128"),
            ("::1.2.3.0/120", "::1.2.3/120"),
            ("::102/128", ":.1.2/128"),
            ("0:0:1:0:2:0:0:3/128", "0:0:1::0:3/128"),
        ] {
            assert_eq!(abbreviate(Inet::parse(text, true).expect(text)), expected);
        }
    }
}
