//! The properties of a client connection.

use crate::config::Tls;
use atoll_ports::connection::{Addresses, ClientCertificate, ClientConnection, Proofs, TlsState};
use atoll_tls::CertificateNames;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{CipherSuite, ServerConnection};

/// How long the requests of an HTTP connection rely on one verification of its certificate.
const VERIFICATION_LIFETIME: Duration = Duration::from_secs(1);

/// The names in a valid certificate, or the reason why it is not valid.
type Verification = Result<Arc<ClientCertificate>, String>;

/// A connected client.
#[derive(Clone)]
pub(crate) struct Client {
    /// The client's address. Behind a trusted proxy, it is the one that the proxy has reported.
    pub(crate) address: SocketAddr,
    connection: Arc<ClientConnection>,
    certificate: Option<Arc<PresentedCertificate>>,
}

/// A certificate whose key the client holds, but which need not be valid.
struct PresentedCertificate {
    chain: Vec<CertificateDer<'static>>,
    tls: Tls,
    latest: Mutex<Option<(Instant, Verification)>>,
}

impl Client {
    /// Describes a client without TLS.
    pub(crate) fn plain(addresses: Addresses) -> Client {
        let connection = ClientConnection { addresses, tls: None, proofs: Proofs::default() };
        Client { address: addresses.client, connection: Arc::new(connection), certificate: None }
    }

    /// Describes a client that has completed a handshake.
    pub(crate) fn with_tls(addresses: Addresses, session: &ServerConnection, tls: &Tls) -> Client {
        let state = session.negotiated_cipher_suite().map(|suite| tls_state(suite.suite()));
        let connection = ClientConnection { addresses, tls: state, proofs: Proofs::default() };
        let certificate = session.peer_certificates().filter(|chain| !chain.is_empty()).map(|chain| {
            Arc::new(PresentedCertificate { chain: chain.to_vec(), tls: tls.clone(), latest: Mutex::default() })
        });
        Client { address: addresses.client, connection: Arc::new(connection), certificate }
    }

    /// Returns the connection, without any proofs.
    pub(crate) fn connection(&self) -> &ClientConnection {
        &self.connection
    }

    /// Returns true if the client connected from a loopback address.
    pub(crate) fn is_local(&self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }

    /// Verifies the client's certificate, if it has presented one.
    pub(crate) fn verify_certificate(&self) -> Option<Verification> {
        let presented = self.certificate.as_ref()?;
        let mut latest = presented.latest.lock();
        if let Some((time, verification)) = &*latest
            && time.elapsed() < VERIFICATION_LIFETIME
        {
            return Some(verification.clone());
        }
        let verification = presented.tls.client_authorities()?.verify(&presented.chain).map(|names| {
            let CertificateNames { common_name, subject, shown_subject, shown_issuer, serial } = names;
            Arc::new(ClientCertificate { common_name, subject, shown_subject, shown_issuer, serial })
        });
        *latest = Some((Instant::now(), verification.clone()));
        Some(verification)
    }
}

/// Translates the name of a cipher suite, which also implies the protocol version.
fn tls_state(suite: CipherSuite) -> TlsState {
    let name = suite.as_str().unwrap_or_default();
    let (version, cipher) = match name.strip_prefix("TLS13_") {
        Some(rest) => ("TLSv1.3", format!("TLS_{rest}")),
        None => {
            let short = name.trim_start_matches("TLS_").replace("WITH_", "").replace("AES_", "AES");
            ("TLSv1.2", short.replace("POLY1305_SHA256", "POLY1305").replace('_', "-"))
        }
    };
    TlsState { version: version.to_owned(), cipher, bits: if name.contains("AES_128") { 128 } else { 256 } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cipher_suites_have_the_names_of_openssl() {
        for (suite, expected) in [
            (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, "TLSv1.3 TLS_CHACHA20_POLY1305_SHA256 256"),
            (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "TLSv1.2 ECDHE-ECDSA-AES128-GCM-SHA256 128"),
            (CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "TLSv1.2 ECDHE-RSA-CHACHA20-POLY1305 256"),
        ] {
            let TlsState { version, cipher, bits } = tls_state(suite);
            assert_eq!(format!("{version} {cipher} {bits}"), expected);
        }
    }
}
