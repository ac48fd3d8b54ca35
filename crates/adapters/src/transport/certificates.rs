//! Issues node certificates from a certificate authority that belongs to one cluster.
//!
//! The authority consists of `ca.pem` and `ca-key.pem`. Each node needs `ca.pem` and its own `node-<id>.pem` and
//! `node-<id>-key.pem`. Anyone with `ca-key.pem` can issue node certificates, so it must not be stored on the nodes.
//!
//! Invariant: an authority's key is never overwritten, because that would invalidate every certificate of the cluster.
//!
//! ```no_run
//! # use atoll_adapters::transport::certificates::Authority;
//! # use atoll_model::NodeId;
//! # use std::{path::Path, time::Duration};
//! # fn main() -> atoll_model::Result<()> {
//! const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
//! let directory = Path::new("certificates");
//! let authority = Authority::load_or_create(directory, 10 * YEAR)?;
//! let node = authority.issue(NodeId(1), &["10.0.0.1".to_owned(), "db1.example.com".to_owned()], YEAR)?;
//! node.save(directory)?;
//! # Ok(())
//! # }
//! ```

use super::names::node_name;
use super::tcp::PeerTls;
use atoll_model::{Error, ErrorKind, NodeId, Result, clock};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How far a node's clock may be behind the clock of the machine that issued its certificate.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60 * 60);

/// The certificate authority that signs a cluster's node certificates.
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A node's certificate and private key, in PEM format.
pub struct NodeCertificate {
    /// The node that the certificate identifies.
    pub node: NodeId,
    /// The certificate.
    pub certificate: String,
    /// The private key, in PKCS #8 format.
    pub key: String,
}

impl Authority {
    /// Creates an authority whose certificate is valid from now for the given duration.
    ///
    /// # Errors
    /// `Internal` if the system cannot provide random numbers.
    pub fn new(validity: Duration) -> Result<Authority> {
        let key = KeyPair::generate().map_err(generation_error)?;
        let mut params = authority_params(&key);
        set_validity(&mut params, validity);
        let certificate = params.self_signed(&key).map_err(generation_error)?.pem();
        Ok(Authority { certificate, issuer: Issuer::new(params, key) })
    }

    /// Loads the authority from a directory. If there is none, creates it, and the directory if necessary.
    ///
    /// # Errors
    /// `Io` if a file cannot be read or written. `ConfigurationFile` if only one of the two files exists or the key is
    /// invalid.
    pub fn load_or_create(directory: &Path, validity: Duration) -> Result<Authority> {
        let certificate = directory.join("ca.pem");
        let key = directory.join("ca-key.pem");
        match (certificate.exists(), key.exists()) {
            (true, true) => Self::from_pem(read_file(&certificate)?, &read_file(&key)?),
            (false, false) => {
                let authority = Self::new(validity)?;
                fs::create_dir_all(directory).map_err(|error| io_error(directory, &error))?;
                write_private_file(&key, &authority.issuer.key().serialize_pem(), IfExists::Keep)?;
                write_private_file(&certificate, &authority.certificate, IfExists::Keep)?;
                Ok(authority)
            }
            (present, _) => {
                let (present, missing) = if present { (certificate, key) } else { (key, certificate) };
                let message = format!("file {} exists, but {} is missing", present.display(), missing.display());
                Err(Error::new(ErrorKind::ConfigurationFile, message)
                    .hint("Restore the missing file, or choose another directory for a new authority."))
            }
        }
    }

    /// Loads an authority from its certificate ([`Authority::certificate`]) and the contents of `ca-key.pem`.
    ///
    /// # Errors
    /// `ConfigurationFile` if the key is invalid.
    pub fn from_pem(certificate: String, key: &str) -> Result<Authority> {
        let parse_error = |error| {
            Error::new(
                ErrorKind::ConfigurationFile,
                format!("could not parse the certificate authority's key: {error}"),
            )
        };
        let key = KeyPair::from_pem(key).map_err(parse_error)?;
        Ok(Authority { certificate, issuer: Issuer::new(authority_params(&key), key) })
    }

    /// Returns the authority's certificate in PEM format. Every node needs it.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Issues a certificate for a node. `hosts` are its host names or IP addresses, without ports.
    ///
    /// # Errors
    /// `InvalidParameterValue` for an invalid host. `ConfigurationFile` if the authority's certificate has expired or
    /// does not match its key.
    pub fn issue(&self, node: NodeId, hosts: &[String], validity: Duration) -> Result<NodeCertificate> {
        let name = node_name(node);
        let names: Vec<String> = std::iter::once(&name).chain(hosts).cloned().collect();
        let invalid_host = |error| {
            let message = format!("invalid host in list {}: {error}", hosts.join(", "));
            Error::new(ErrorKind::InvalidParameterValue, message)
                .hint("Specify host names or IP addresses, without ports.")
        };
        let mut params = CertificateParams::new(names).map_err(invalid_host)?;
        params.distinguished_name = common_name(name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, validity);
        let key = KeyPair::generate().map_err(generation_error)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(generation_error)?.pem();
        let issued = NodeCertificate { node, certificate, key: key.serialize_pem() };
        // Validate the certificate now, rather than when the node starts.
        PeerTls::from_pem(self.certificate.as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())?;
        Ok(issued)
    }
}

impl NodeCertificate {
    /// Writes the certificate and key to a directory, replacing the node's existing files. Returns both paths.
    ///
    /// # Errors
    /// `Io` if a file cannot be written.
    pub fn save(&self, directory: &Path) -> Result<(PathBuf, PathBuf)> {
        let name = node_name(self.node);
        let certificate = directory.join(format!("{name}.pem"));
        let key = directory.join(format!("{name}-key.pem"));
        write_private_file(&key, &self.key, IfExists::Replace)?;
        write_private_file(&certificate, &self.certificate, IfExists::Replace)?;
        Ok((certificate, key))
    }
}

/// Omits the private key.
impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl fmt::Debug for NodeCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeCertificate").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Returns the parameters of an authority's certificate. They are derived from the key, so the key alone is enough to
/// sign, and different authorities have different names.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id: String = params.key_identifier(key).iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name = common_name(format!("Atoll authority {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn common_name(name: String) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn set_validity(params: &mut CertificateParams, validity: Duration) {
    let now = clock::since_epoch();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(MAX_CLOCK_SKEW);
    params.not_after = epoch + now + validity;
}

/// How to treat an existing file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Keep,
    Replace,
}

/// Writes a file that only its owner can read. Certificates are not secret, but no other user needs them.
fn write_private_file(path: &Path, content: &str, if_exists: IfExists) -> Result<()> {
    if if_exists == IfExists::Replace && path.exists() {
        fs::remove_file(path).map_err(|error| io_error(path, &error))?;
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options.open(path).and_then(|mut file| {
        file.write_all(content.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|error| io_error(path, &error))
}

fn read_file(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(|error| io_error(path, &error))
}

fn io_error(path: &Path, error: &std::io::Error) -> Error {
    Error::new(ErrorKind::Io, format!("could not access file \"{}\": {error}", path.display()))
}

fn generation_error(error: rcgen::Error) -> Error {
    Error::internal(format!("could not generate certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use super::Authority;
    use atoll_model::{ErrorKind, NodeId};
    use std::fs;
    use std::time::Duration;

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn authority_is_created_only_once() -> TestResult {
        let directory = tempfile::tempdir()?;
        let first = Authority::load_or_create(directory.path(), HOUR)?;
        let key = fs::read(directory.path().join("ca-key.pem"))?;
        let reloaded = Authority::load_or_create(directory.path(), HOUR)?;
        assert_eq!(first.certificate(), reloaded.certificate());
        // Issuing succeeds only if the reloaded key matches the certificate.
        let node = reloaded.issue(NodeId(3), &["localhost".to_owned(), "::1".to_owned()], HOUR)?;
        for _ in 0..2 {
            let (certificate, _) = node.save(directory.path())?;
            assert_eq!(fs::read_to_string(certificate)?, node.certificate);
        }
        fs::remove_file(directory.path().join("ca.pem"))?;
        let without_certificate =
            Authority::load_or_create(directory.path(), HOUR).map(drop).map_err(|error| error.kind());
        assert_eq!(without_certificate, Err(ErrorKind::ConfigurationFile));
        assert_eq!(fs::read(directory.path().join("ca-key.pem"))?, key);
        Ok(())
    }

    #[test]
    fn rejects_invalid_host_and_mismatched_key() -> TestResult {
        let authority = Authority::new(HOUR)?;
        let issued = authority.issue(NodeId(1), &["näher".to_owned()], HOUR).map(drop).map_err(|error| error.kind());
        assert_eq!(issued, Err(ErrorKind::InvalidParameterValue));
        let mismatched = Authority::from_pem(
            Authority::new(HOUR)?.certificate().to_owned(),
            &authority.issuer.key().serialize_pem(),
        )?;
        let issued = mismatched.issue(NodeId(1), &[], HOUR).map(drop).map_err(|error| error.kind());
        assert_eq!(issued, Err(ErrorKind::ConfigurationFile));
        Ok(())
    }
}
