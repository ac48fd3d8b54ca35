//! Translates a site's URL into librdkafka settings. The format is
//! `kafka[s]://[user:password@]host:port[,host:port…][?name=value&…]`.
//!
//! Invariant: errors never quote any part of the URL, because it may contain a password.

use atoll_model::{Error, ErrorKind, Result, Site};
use percent_encoding::percent_decode_str;
use rdkafka::ClientConfig;

const MECHANISMS: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];

fn invalid_url(reason: &str) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("site option \"url\": {reason}"))
        .hint("Use kafka://[user:password@]host:port[,host:port…], or kafkas:// for TLS.")
}

fn parse_choice(name: &str, value: &str, allowed: &[&'static str]) -> Result<&'static str> {
    let matched = allowed.iter().copied().find(|allowed| allowed.eq_ignore_ascii_case(value));
    matched.ok_or_else(|| invalid_url(&format!("{name} must be one of {}", allowed.join(", "))))
}

/// Returns the configuration shared by all clients of a site.
pub(super) fn client_config(site: &Site) -> Result<ClientConfig> {
    let (tls, rest) = match site.options.get("url").and_then(|url| url.split_once("://")) {
        Some(("kafka", rest)) => (false, rest),
        Some(("kafkas", rest)) => (true, rest),
        _ => return Err(invalid_url("must begin with kafka:// or kafkas://")),
    };
    let (authority, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, hosts) = authority.rsplit_once('@').map_or((None, authority), |(login, hosts)| (Some(login), hosts));
    let hosts = hosts.trim_end_matches('/');
    let is_address = |host: &str| {
        !host.contains(['/', '#']) && url::Url::parse(&format!("kafka://{host}")).is_ok_and(|url| url.host().is_some())
    };
    if !hosts.split(',').all(is_address) {
        return Err(invalid_url("broker address must have the form host:port"));
    }
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", hosts).set("client.id", "atoll").set("compression.type", "lz4");
    // A deleted topic must cause an error instead of being recreated empty.
    config.set("allow.auto.create.topics", "false");
    // A client that re-bootstraps on its own may never find its partitions again, so failed clients are replaced
    // instead.
    config.set("metadata.recovery.strategy", "none");
    config.set("reconnect.backoff.max.ms", "1000").set("socket.keepalive.enable", "true");
    let mut mechanism = "PLAIN";
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*name {
            "mechanism" => mechanism = parse_choice("mechanism", &value, &MECHANISMS)?,
            "compression" => _ = config.set("compression.type", parse_choice("compression", &value, &CODECS)?),
            "sslrootcert" if tls => _ = config.set("ssl.ca.location", value),
            "sslcert" if tls => _ = config.set("ssl.certificate.location", value),
            "sslkey" if tls => _ = config.set("ssl.key.location", value),
            _ => {
                return Err(invalid_url(
                    "valid parameters are mechanism and compression, and with TLS also sslrootcert, sslcert and sslkey",
                ));
            }
        }
    }
    if (tls || mechanism != "PLAIN") && !cfg!(feature = "kafka-tls") {
        return Err(Error::unsupported("this build of Atoll does not support TLS or SCRAM for Kafka")
            .hint("Build with cargo build --release --features kafka-tls, which requires OpenSSL."));
    }
    let protocol = if tls { "ssl" } else { "plaintext" };
    config.set("security.protocol", protocol);
    if let Some(login) = login {
        let (user, password) =
            login.split_once(':').ok_or_else(|| invalid_url("password is missing after the user name"))?;
        config.set("security.protocol", format!("sasl_{protocol}")).set("sasl.mechanism", mechanism);
        for (name, value) in [("sasl.username", user), ("sasl.password", password)] {
            config.set(name, percent_decode_str(value).decode_utf8_lossy());
        }
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{SiteEngine, SiteId};

    fn config_from_url(url: &str) -> Result<ClientConfig> {
        let options = [("url".to_owned(), url.to_owned())].into();
        client_config(&Site { id: SiteId(7), name: "bus".into(), engine: SiteEngine::Kafka, options })
    }

    #[test]
    fn parses_brokers_and_credentials_from_url() -> Result<()> {
        let config = config_from_url("kafka://ann:p%3Fss@word@a:9092,[::1]:9093/?compression=ZSTD")?;
        let names = ["bootstrap.servers", "security.protocol", "sasl.username", "sasl.password", "compression.type"];
        let expected = ["a:9092,[::1]:9093", "sasl_plaintext", "ann", "p?ss@word", "zstd"];
        assert_eq!(names.map(|name| config.get(name)), expected.map(Some));
        assert_eq!(config_from_url("kafkas://a:9093").is_ok(), cfg!(feature = "kafka-tls"));
        Ok(())
    }

    #[test]
    fn errors_do_not_reveal_password() {
        for url in [
            "secret:1",
            "kafka://",
            "kafka://a:secret",
            "kafka://secret@a",
            "kafka://a/secret",
            "kafka://a?secret",
            "kafka://a?sslkey=secret",
        ] {
            let error = config_from_url(url).expect_err(url);
            assert_eq!(error.kind(), ErrorKind::InvalidParameterValue, "{url}");
            assert!(!format!("{error:?}").contains("secret"), "{error:?}");
        }
    }
}
