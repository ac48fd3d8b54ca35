//! The server side of SCRAM-SHA-256 (RFC 5802 and RFC 7677), with optional channel binding.
//!
//! Invariant: an unknown user goes through a full *mock* exchange, with a salt derived from the user name, which fails
//! only at the end. The exchange does not reveal whether a user exists.

use atoll_ports::scram::{KEY_LEN, NoRandomness, Verifier, constant_time_eq, hash, random, sign};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The mechanism without channel binding.
pub(super) const MECHANISM: &str = "SCRAM-SHA-256";
/// The mechanism with channel binding.
pub(super) const BOUND_MECHANISM: &str = "SCRAM-SHA-256-PLUS";

/// What the choice of the mechanism says about channel binding.
#[derive(Clone, Copy)]
pub(super) enum Binding<'a> {
    NotOffered,
    Declined,
    /// The client must prove that it sees this data.
    Selected(&'a [u8]),
}

/// The reason why an exchange failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScramError {
    /// A message is malformed.
    Malformed(&'static str),
    /// The proof is incorrect, or the user does not exist.
    AuthenticationFailed,
}

/// The state of an exchange after the server-first message.
pub(super) struct Exchange {
    verifier: Verifier,
    /// True for a mock exchange, which always fails.
    is_mock: bool,
    /// The `gs2-header` and the channel binding data, which the client must repeat in its final message.
    header: Vec<u8>,
    nonce: String,
    client_first_bare: String,
    server_first: String,
}

impl Exchange {
    /// Parses the client-first message and prepares the server-first message.
    pub(super) fn start(
        verifier: Verifier,
        mock: bool,
        binding: Binding<'_>,
        client_first: &str,
    ) -> Result<Result<Exchange, ScramError>, NoRandomness> {
        let nonce = BASE64.encode(random::<18>()?);
        Ok(Self::with_nonce(verifier, mock, binding, client_first, &nonce))
    }

    fn with_nonce(
        verifier: Verifier,
        is_mock: bool,
        binding: Binding<'_>,
        client_first: &str,
        nonce: &str,
    ) -> Result<Exchange, ScramError> {
        let malformed = ScramError::Malformed;
        // The gs2-header holds the channel binding flag and the authorization identity. As in PostgreSQL, authorization
        // identities are not supported.
        let mut parts = client_first.splitn(3, ',');
        let (Some(flag), Some(identity), Some(bare)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(malformed("incomplete SCRAM client-first message"));
        };
        let data: &[u8] = match (flag, binding) {
            ("p=tls-server-end-point", Binding::Selected(data)) => data,
            ("n" | "y", Binding::NotOffered) | ("n", Binding::Declined) => &[],
            // The client supports channel binding but saw no offer, so the offer was removed on the way.
            ("y", Binding::Declined) => return Err(malformed("SCRAM channel binding negotiation error")),
            (_, Binding::NotOffered) if flag.starts_with("p=") => {
                return Err(malformed("SCRAM channel binding was not offered"));
            }
            _ => return Err(malformed("unexpected SCRAM channel binding flag")),
        };
        if !identity.is_empty() {
            return Err(malformed("SCRAM authorization identities are not supported"));
        }
        let mut attributes = bare.split(',');
        if !attributes.next().is_some_and(|a| a.starts_with("n=")) {
            // This also rejects the mandatory extension attribute `m=`, which would appear here.
            return Err(malformed("SCRAM user name expected"));
        }
        let client_nonce = attributes
            .next()
            .and_then(|a| a.strip_prefix("r="))
            .filter(|n| !n.is_empty() && n.bytes().all(|b| (0x21..=0x7e).contains(&b)))
            .ok_or(malformed("SCRAM nonce expected"))?;
        let nonce = format!("{client_nonce}{nonce}");
        let server_first = format!("r={nonce},s={},i={}", BASE64.encode(&verifier.salt), verifier.iterations);
        Ok(Exchange {
            verifier,
            is_mock,
            header: [format!("{flag},{identity},").as_bytes(), data].concat(),
            nonce,
            client_first_bare: bare.to_string(),
            server_first,
        })
    }

    /// Returns the server-first message.
    pub(super) fn server_first(&self) -> &str {
        &self.server_first
    }

    /// Verifies the client's proof and returns the server-final message.
    pub(super) fn finish(&self, client_final: &str) -> Result<String, ScramError> {
        let malformed = ScramError::Malformed;
        let (without_proof, proof) = client_final.rsplit_once(",p=").ok_or(malformed("SCRAM proof expected"))?;
        let mut attributes = without_proof.split(',');
        let binding =
            attributes.next().and_then(|a| a.strip_prefix("c=")).ok_or(malformed("SCRAM channel binding expected"))?;
        if BASE64.decode(binding).ok().as_deref() != Some(self.header.as_slice()) {
            return Err(malformed("unexpected SCRAM channel binding"));
        }
        if attributes.next().and_then(|a| a.strip_prefix("r=")) != Some(self.nonce.as_str()) {
            return Err(malformed("SCRAM nonce does not match"));
        }
        let proof: [u8; KEY_LEN] =
            BASE64.decode(proof).ok().and_then(|p| p.try_into().ok()).ok_or(malformed("malformed SCRAM proof"))?;
        let message = format!("{},{},{without_proof}", self.client_first_bare, self.server_first);
        let signature = sign(&self.verifier.stored_key, message.as_bytes());
        let mut client_key = proof;
        client_key.iter_mut().zip(signature).for_each(|(k, s)| *k ^= s);
        let is_valid = constant_time_eq(&hash(&client_key), &self.verifier.stored_key);
        if !is_valid || self.is_mock {
            return Err(ScramError::AuthenticationFailed);
        }
        Ok(format!("v={}", BASE64.encode(sign(&self.verifier.server_key, message.as_bytes()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::login::mock_verifier;
    use proptest::prelude::*;
    use std::num::NonZeroU32;

    /// Returns the example exchange from RFC 7677, section 3.
    fn rfc_example_exchange() -> Exchange {
        let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").expect("base64");
        let verifier = Verifier::derive("pencil", &salt, NonZeroU32::new(4096).expect("nonzero"));
        let server_nonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        Exchange::with_nonce(verifier, false, Binding::NotOffered, "n,,n=user,r=rOprNGfwEbeRWgbNEkqO", server_nonce)
            .expect("well-formed")
    }

    #[test]
    fn matches_rfc_7677_example() {
        let exchange = rfc_example_exchange();
        assert_eq!(
            exchange.server_first(),
            "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
        );
        let last = exchange.finish(
            "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=",
        );
        assert_eq!(last.as_deref(), Ok("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
    }

    #[test]
    fn rejects_wrong_proof_and_nonce() {
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        let zero = BASE64.encode([0u8; 32]);
        assert_eq!(
            rfc_example_exchange().finish(&format!("c=biws,r={nonce},p={zero}")),
            Err(ScramError::AuthenticationFailed)
        );
        for bad in [
            format!("c=biws,r={nonce}x,p={proof}"),
            format!("c=eSws,r={nonce},p={proof}"),
            format!("c=biws,r={nonce}"),
            format!("c=biws,r={nonce},p=AAAA"),
            String::new(),
        ] {
            assert!(matches!(rfc_example_exchange().finish(&bad), Err(ScramError::Malformed(_))), "{bad}");
        }
    }

    #[test]
    fn rejects_another_channel_and_a_removed_offer() {
        let start = |binding: Binding<'_>, first: &str| {
            Exchange::with_nonce(mock_verifier(&[1; 32], "x"), true, binding, first, "b")
        };
        assert!(start(Binding::Declined, "y,,n=,r=a").is_err());
        assert!(start(Binding::Selected(b"own"), "n,,n=,r=a").is_err());
        let exchange = start(Binding::Selected(b"own"), "p=tls-server-end-point,,n=,r=a").expect("well-formed");
        let finish = |data: &str| {
            let channel = BASE64.encode(format!("p=tls-server-end-point,,{data}"));
            exchange.finish(&format!("c={channel},r=ab,p={}", BASE64.encode([0_u8; 32])))
        };
        assert_eq!(finish("own"), Err(ScramError::AuthenticationFailed));
        assert!(matches!(finish("other"), Err(ScramError::Malformed(_))));
    }

    #[test]
    fn mock_salt_is_stable_per_user() {
        let verifier = mock_verifier(&[7; 32], "nobody");
        assert_eq!(verifier, mock_verifier(&[7; 32], "nobody"));
        assert_ne!(verifier.salt, mock_verifier(&[7; 32], "someone").salt);
    }

    proptest! {
        #[test]
        fn arbitrary_messages_do_not_panic(first in "([npy],|p=x,)?,?(n=,)?(r=)?.{0,20}", last in "(c=biws,)?(r=)?.{0,30}(,p=)?.{0,50}") {
            let verifier = mock_verifier(&[1; 32], "x");
            if let Ok(exchange) = Exchange::with_nonce(verifier, true, Binding::NotOffered, &first, "n") {
                prop_assert!(exchange.finish(&last).is_err());
            }
        }
    }
}
