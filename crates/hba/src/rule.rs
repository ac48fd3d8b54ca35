//! One host rule: the logins that it selects, and what it requires of them.

use crate::lines::{Fields, Token, invalid};
use crate::method::{CertificateCheck, Method, Requirements};
use crate::names::{Selector, any};
use atoll_model::{Catalog, Error, Result};
use atoll_ports::connection::{ClientCertificate, ClientConnection};
use ipnet::IpNet;
use std::net::IpAddr;

const KINDS: [&str; 6] = ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];

/// The properties of a connection by which rules select it.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The client's address. An IPv4 address must not have its IPv6 form.
    pub address: IpAddr,
    /// True if the connection is encrypted.
    pub is_tls: bool,
}

impl From<&ClientConnection> for Origin {
    fn from(connection: &ClientConnection) -> Origin {
        Origin { address: connection.addresses.client.ip().to_canonical(), is_tls: connection.tls.is_some() }
    }
}

/// One line of the rules.
pub struct Rule {
    /// The number of the line.
    pub line: u32,
    /// The type of connection, such as `hostssl`.
    pub kind: &'static str,
    databases: Vec<Selector>,
    roles: Vec<Selector>,
    /// The addresses, or `None` for all.
    pub network: Option<IpNet>,
    /// What the client must present.
    pub method: Method,
    /// The name of the user name map.
    pub map: Option<String>,
    /// What the client's certificate must be, in addition to the method.
    pub certificate: CertificateCheck,
    /// All options as `name=value`. One may be a password.
    pub options: Vec<String>,
}

impl Rule {
    pub(crate) fn parse(line: u32, mut fields: Fields) -> Result<Rule> {
        let written = fields.single("connection type")?.text;
        let kind = KINDS.into_iter().find(|kind| *kind == written);
        let kind = kind.ok_or_else(|| invalid(format!("invalid connection type \"{written}\"")))?;
        let databases = selectors(fields.list("database specification")?)?;
        let roles = selectors(fields.list("role specification")?)?;
        let network = if kind == "local" { None } else { parse_network(&mut fields)? };
        let name = fields.single("authentication method")?.text;
        let options = fields.rest();
        let Requirements { method, map, certificate } = Requirements::parse(kind, &name, &options)?;
        let options = options.into_iter().map(|option| option.text).collect();
        Ok(Rule { line, kind, databases, roles, network, method, map, certificate, options })
    }

    /// Returns the rule that applies if none are set.
    pub(crate) fn implicit(method: Method) -> Rule {
        Rule {
            line: 0,
            kind: "host",
            databases: vec![],
            roles: vec![],
            network: None,
            method,
            map: None,
            certificate: CertificateCheck::Optional,
            options: vec![],
        }
    }

    /// Returns the number of the line, unless the rule applies because none are set.
    pub fn written_line(&self) -> Option<u32> {
        (self.line > 0).then_some(self.line)
    }

    /// Returns the tokens of the second field.
    pub fn databases(&self) -> Vec<String> {
        self.databases.iter().map(|selector| selector.token.text.clone()).collect()
    }

    /// Returns the tokens of the third field.
    pub fn roles(&self) -> Vec<String> {
        self.roles.iter().map(|selector| selector.token.text.clone()).collect()
    }

    /// Returns the name in a certificate that the rule compares with the role, if there is one.
    pub fn compared_name<'a>(&self, certificate: &'a ClientCertificate) -> Option<&'a str> {
        let name = match self.certificate {
            CertificateCheck::Optional | CertificateCheck::Authority => None,
            CertificateCheck::CommonName => certificate.common_name.as_deref(),
            CertificateCheck::Subject => Some(certificate.subject.as_str()),
        };
        name.filter(|name| !name.is_empty())
    }

    /// Says why the rule, or a part of it, selects no connection to Atoll.
    pub(crate) fn unused_part(&self) -> Option<&'static str> {
        match self.kind {
            "local" => Some("\"local\" matches no connection, because the server has no Unix-domain socket"),
            "hostgssenc" => Some("\"hostgssenc\" matches no connection, because the server does not support GSSAPI"),
            _ if self.databases.iter().any(|own| own.token.keyword() == Some("replication")) => {
                Some("\"replication\" matches no connection, because logical replication uses the database's rules")
            }
            _ => None,
        }
    }

    pub(crate) fn selects_origin(&self, origin: Origin) -> bool {
        let has_kind = match self.kind {
            "host" | "hostnogssenc" => true,
            "hostssl" => origin.is_tls,
            "hostnossl" => !origin.is_tls,
            _ => false,
        };
        has_kind && self.network.is_none_or(|network| network.contains(&origin.address))
    }

    pub(crate) fn selects(&self, catalog: &Catalog, origin: Origin, database: &str, role: &str) -> Result<bool> {
        Ok(self.selects_origin(origin)
            && any(&self.databases, |selector| selector.selects_database(catalog, database, role))?
            && any(&self.roles, |selector| selector.selects_role(catalog, role))?)
    }
}

fn selectors(tokens: Vec<Token>) -> Result<Vec<Selector>> {
    tokens.into_iter().map(Selector::parse).collect()
}

/// Reads `all`, an address with the length of its prefix, or an address and a mask.
fn parse_network(fields: &mut Fields) -> Result<Option<IpNet>> {
    let token = fields.single("IP address specification")?;
    let text = token.text.as_str();
    let unsupported =
        |what: String| Error::unsupported(format!("{what} is not supported")).hint("Write a range such as 10.0.0.0/8.");
    match token.keyword() {
        Some("all") => return Ok(None),
        Some("samehost" | "samenet") => return Err(unsupported(format!("the address \"{text}\""))),
        _ => {}
    }
    if let Some((address, length)) = text.split_once('/') {
        let address: IpAddr = address.parse().map_err(|_| invalid(format!("invalid IP address \"{address}\"")))?;
        let network = length.parse::<u8>().ok().and_then(|length| IpNet::new(address, length).ok());
        return network.map(Some).ok_or_else(|| invalid(format!("invalid CIDR mask in address \"{text}\"")));
    }
    let address: IpAddr = text.parse().map_err(|_| unsupported(format!("the host name \"{text}\"")))?;
    let written = fields.single("netmask specification")?.text;
    let mask: IpAddr = written.parse().map_err(|_| {
        invalid(format!("invalid IP mask \"{written}\""))
            .hint("Specify an address range in CIDR notation, or provide a separate netmask.")
    })?;
    if mask.is_ipv4() != address.is_ipv4() {
        return Err(invalid("IP address and mask do not match"));
    }
    IpNet::with_netmask(address, mask).map(Some).map_err(|_| unsupported(format!("the non-contiguous mask {mask}")))
}
