//! The PROXY protocol, versions 1 and 2, by which a load balancer reports the address of its client.
//!
//! Invariants:
//! - A header is read from every connection of a trusted address, and from no other. If it were optional, the client of
//!   a proxy that sends none could send its own.
//! - A client counts as local only if the proxy is local too.

use atoll_ports::connection::Addresses;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

/// The length of the longest header of version 1.
const MAX_LINE_BYTES: usize = 107;
/// The start of a header of version 2.
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Stands for a client whose address the proxy does not know. It must not get the rights of the proxy's own address.
const UNKNOWN_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// An IP address, or a range of them in CIDR notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange(IpNet);

impl FromStr for AddressRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        range
            .map(AddressRange)
            .map_err(|_| format!("\"{text}\" is neither an IP address nor a range such as 10.0.0.0/24"))
    }
}

impl TryFrom<String> for AddressRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> String {
        range.0.to_string()
    }
}

/// Returns the addresses of a new connection from `peer`, after reading its header if that is one of the `proxies`.
pub(crate) async fn addresses(
    socket: &mut TcpStream,
    peer: SocketAddr,
    proxies: &[AddressRange],
) -> io::Result<Addresses> {
    let server = socket.local_addr()?;
    if !proxies.iter().any(|range| range.0.contains(&peer.ip().to_canonical())) {
        return Ok(Addresses { client: peer, server });
    }
    let reported = read_header(socket).await.inspect_err(|error| {
        if error.kind() == io::ErrorKind::InvalidData {
            metrics::counter!("atoll_connections_refused_total", "reason" => "proxy").increment(1);
            tracing::info!(%peer, "closed a connection from a trusted proxy, because it has no valid PROXY header");
        }
    })?;
    Ok(Addresses { client: client_address(peer, reported), server })
}

fn client_address(proxy: SocketAddr, reported: Option<SocketAddr>) -> SocketAddr {
    let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    // A loopback client of a remote proxy runs on the proxy's host.
    reported.filter(|client| !is_loopback(*client) || is_loopback(proxy)).unwrap_or(proxy)
}

/// Reads exactly the header. Returns the client, or `None` if the connection is the proxy's own.
async fn read_header<R: AsyncRead + Unpin>(input: &mut R) -> io::Result<Option<SocketAddr>> {
    let malformed = || io::Error::from(io::ErrorKind::InvalidData);
    let first = input.read_u8().await?;
    if first == b'P' {
        let mut line = vec![first];
        while !line.ends_with(b"\n") && line.len() < MAX_LINE_BYTES {
            line.push(input.read_u8().await?);
        }
        return parse_line(&line).map(Some).ok_or_else(malformed);
    }
    if first != SIGNATURE[0] {
        return Err(malformed());
    }
    let mut start = [0_u8; 15];
    input.read_exact(&mut start).await?;
    let [signature @ .., command, family, high, low] = start;
    if signature[..] != SIGNATURE[1..] {
        return Err(malformed());
    }
    let mut body = vec![0_u8; usize::from(u16::from_be_bytes([high, low]))];
    input.read_exact(&mut body).await?;
    match command {
        0x20 => Ok(None),
        0x21 => parse_body(family, &body).map(Some).ok_or_else(malformed),
        _ => Err(malformed()),
    }
}

/// Parses `PROXY TCP4 client server client-port server-port`.
fn parse_line(line: &[u8]) -> Option<SocketAddr> {
    let line = std::str::from_utf8(line).ok()?.strip_prefix("PROXY ")?.strip_suffix("\r\n")?;
    let words: Vec<&str> = line.split(' ').collect();
    match words[..] {
        ["UNKNOWN", ..] => Some(UNKNOWN_CLIENT),
        [family @ ("TCP4" | "TCP6"), client, server, client_port, server_port] => {
            let parse = |address: &str, port: &str| {
                let address: IpAddr = address.parse().ok()?;
                let port: u16 = port.parse().ok()?;
                (address.is_ipv4() == (family == "TCP4")).then(|| SocketAddr::new(address, port))
            };
            parse(server, server_port).and(parse(client, client_port))
        }
        _ => None,
    }
}

/// Parses the two addresses and the two ports of version 2. Further fields are ignored.
fn parse_body(family: u8, body: &[u8]) -> Option<SocketAddr> {
    let (address, length) = match family {
        0x11 => (IpAddr::from(*body.first_chunk::<4>()?), 4),
        0x21 => (IpAddr::from(*body.first_chunk::<16>()?), 16),
        // An unspecified protocol, or a Unix-domain socket.
        0x00 | 0x31 => return Some(UNKNOWN_CLIENT),
        _ => return None,
    };
    let [high, low, _, _] = *body.get(2 * length..)?.first_chunk::<4>()?;
    Some(SocketAddr::new(address, u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    const LINE: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 258 5433\r\n";
    const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f\xc0\0\x02\x01\xc0\0\x02\x02\x01\x02\x15\x39\x04\0\0";

    /// Returns the client as text, and the unread input.
    fn read(mut input: &[u8]) -> Option<(Option<String>, Vec<u8>)> {
        let client = read_header(&mut input).now_or_never()?.ok()?;
        Some((client.map(|client| client.to_string()), input.to_vec()))
    }

    #[test]
    fn reads_a_header_and_nothing_more() {
        let cases: [(&[u8], Option<&str>); 5] = [
            (LINE, Some("192.0.2.1:258")),
            (BINARY, Some("192.0.2.1:258")),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n", Some("[2001:db8::1]:1")),
            (b"PROXY UNKNOWN\r\n", Some("0.0.0.0:0")),
            (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", None),
        ];
        for (header, expected) in cases {
            let input = [header, b"rest".as_slice()].concat();
            assert_eq!(read(&input), Some((expected.map(str::to_owned), b"rest".to_vec())));
        }
    }

    #[test]
    fn rejects_other_input() {
        let cases: [&[u8]; 5] = [
            b"POST /query HTTP/1.1\r\n",
            b"\0\0\0\x08\x04\xd2\x16\x2f",
            b"PROXY TCP4 ::1 ::1 1 2\r\n",
            b"PROXY TCP4 192.0.2.1 192.0.2.2 65536 1\r\n",
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x04\xc0\0\x02\x01",
        ];
        for input in cases {
            assert_eq!(read(input), None, "{input:?}");
        }
    }

    #[test]
    fn a_remote_proxy_has_no_local_clients() {
        let local = SocketAddr::from(([127, 0, 0, 9], 1));
        let remote = SocketAddr::from(([192, 0, 2, 1], 2));
        assert_eq!(client_address(remote, Some(local)), remote);
        assert_eq!(client_address(SocketAddr::from(([127, 0, 0, 1], 3)), Some(local)), local);
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn a_mutated_header_is_read_or_rejected(position in 0..64_usize, byte in any::<u8>(), length in 0..64_usize) {
            for header in [LINE, BINARY] {
                let mut mutated = header.to_vec();
                mutated[position % header.len()] = byte;
                let _ = read(&mutated);
                prop_assert!(read(&header[..length % header.len()]).is_none());
            }
        }
    }
}
