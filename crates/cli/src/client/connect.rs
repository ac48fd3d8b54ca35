//! Connection setup and authentication.

use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::{md5_hash, sasl};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio_postgres::config::ChannelBinding;

use super::target::{CancelToken, Target};
use super::{Client, ClientError, ServerError};

impl Target {
    /// Connects and authenticates.
    pub async fn connect(&self) -> Result<Client, ClientError> {
        let (stream, binding) = self.open().await?;
        let mut client = Client::new(stream);
        let name = self.config.get_application_name().unwrap_or("atoll");
        let mut parameters = vec![
            ("user", self.user()),
            ("database", self.database()),
            ("application_name", name),
            ("client_encoding", "UTF8"),
        ];
        if let Some(options) = self.config.get_options() {
            parameters.push(("options", options));
        }
        parameters.extend(self.date_style.map(|style| ("DateStyle", style)));
        parameters.extend(self.is_replication.then_some(("replication", "database")));
        frontend::startup_message(parameters, &mut client.output)?;
        client.flush().await?;
        self.authenticate(&mut client, binding).await?;
        loop {
            match client.message().await? {
                Message::BackendKeyData(body) => {
                    client.cancel = Some(CancelToken {
                        target: self.clone(),
                        process: body.process_id(),
                        secret: body.secret_key(),
                    });
                }
                Message::ParameterStatus(body) => {
                    client.parameters.insert(body.name()?.to_owned(), body.value()?.to_owned());
                }
                Message::ErrorResponse(body) => {
                    return Err(self.connect_error(ServerError::read(body.fields())?));
                }
                Message::ReadyForQuery(_) => return Ok(client),
                _ => {}
            }
        }
    }

    async fn authenticate(&self, client: &mut Client, binding: Option<Vec<u8>>) -> Result<(), ClientError> {
        let require_password = || {
            self.password.as_deref().ok_or_else(|| ClientError::Connect {
                address: self.address.to_string(),
                reason: format!(
                    "password is required for user \"{}\"; specify it in the URL or in PGPASSWORD",
                    self.user()
                ),
            })
        };
        let binding = binding.filter(|_| self.config.get_channel_binding() != ChannelBinding::Disable);
        // True until the server has proved that it is the other end of the TLS connection.
        let mut needs_binding = self.config.get_channel_binding() == ChannelBinding::Require;
        let no_binding = || ClientError::Connect {
            address: self.address.to_string(),
            reason: "channel binding is required, but the server did not use it".into(),
        };
        let mut scram: Option<sasl::ScramSha256> = None;
        let no_exchange = || ClientError::Unexpected("SASL message received before the exchange started");
        loop {
            match client.message().await? {
                Message::AuthenticationOk
                | Message::AuthenticationCleartextPassword
                | Message::AuthenticationMd5Password(_)
                    if needs_binding =>
                {
                    return Err(no_binding());
                }
                Message::AuthenticationOk => return Ok(()),
                Message::AuthenticationCleartextPassword => {
                    frontend::password_message(require_password()?, &mut client.output)?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(self.user().as_bytes(), require_password()?, body.salt());
                    frontend::password_message(hash.as_bytes(), &mut client.output)?;
                }
                Message::AuthenticationSasl(body) => {
                    let offers_binding = body.mechanisms().any(|m| Ok(m == sasl::SCRAM_SHA_256_PLUS))?;
                    let (mechanism, channel) = match binding.clone() {
                        Some(data) if offers_binding => {
                            (sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(data))
                        }
                        _ if needs_binding => return Err(no_binding()),
                        Some(_) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
                        None => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
                    };
                    if !body.mechanisms().any(|m| Ok(m == mechanism))? {
                        return Err(ClientError::Unexpected(
                            "none of the server's SASL authentication mechanisms are supported",
                        ));
                    }
                    let exchange = sasl::ScramSha256::new(require_password()?, channel);
                    frontend::sasl_initial_response(mechanism, exchange.message(), &mut client.output)?;
                    scram = Some(exchange);
                }
                Message::AuthenticationSaslContinue(body) => {
                    let exchange = scram.as_mut().ok_or_else(no_exchange)?;
                    exchange.update(body.data())?;
                    frontend::sasl_response(exchange.message(), &mut client.output)?;
                }
                Message::AuthenticationSaslFinal(body) => {
                    scram.as_mut().ok_or_else(no_exchange)?.finish(body.data())?;
                    needs_binding = false;
                }
                Message::ErrorResponse(body) => {
                    return Err(self.connect_error(ServerError::read(body.fields())?));
                }
                Message::NoticeResponse(_) => {}
                _ => {
                    return Err(ClientError::Unexpected("authentication method is not supported"));
                }
            }
            client.flush().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::target::hide_password;

    #[test]
    fn omitted_url_parts_default_to_local_server() {
        let target = Target::parse("postgres://").expect("an empty URL");
        assert_eq!((target.user(), target.database(), target.address().as_str()), ("atoll", "atoll", "127.0.0.1:5433"));
        let target = Target::parse("postgres://ada@[::1]:77/news").expect("a full URL");
        assert_eq!((target.user(), target.database(), target.address().as_str()), ("ada", "news", "[::1]:77"));
        assert!(Target::parse("http://x").is_err());
        assert!(Target::parse("postgres://a,b/").is_err());
    }

    #[test]
    fn url_names_defaults_and_has_the_password_only_on_request() {
        let target = Target::parse_with_port("host=db user=ada password='a@b' dbname=x", 5432).expect("keywords");
        assert_eq!(target.url(false), "postgres://ada@db:5432/x?sslmode=prefer");
        assert_eq!(target.url(true), "postgres://ada:a%40b@db:5432/x?sslmode=prefer");
        for url in [
            "postgres://ada@%2Ftmp:77/x?sslmode=disable",
            "postgres://ada@[::1]:77/x?sslmode=verify-full&sslrootcert=/ca.pem&channel_binding=require",
        ] {
            assert_eq!(Target::parse(url).expect("a URL").url(false), url);
        }
    }

    #[test]
    fn invalid_url_error_hides_password() {
        let error = Target::parse("postgres://ada:secret@h/db?nonsense=1").expect_err("an unknown option").to_string();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn hides_password_in_every_form_of_connection_string() {
        for (url, shown) in [
            ("postgres://app:se@cret@db/x?sslmode=no", "postgres://app:***@db/x?sslmode=no"),
            ("postgres://app@db:5433/x?password=secret&sslmode=no", "postgres://app@db:5433/x?password=***"),
            ("postgres://db:5433/x?password=se@cret", "postgres://db:***@"),
            ("host=db password = 'se cret' port=x", "host=db password=***"),
            ("postgres://app@db/x", "postgres://app@db/x"),
        ] {
            assert_eq!(hide_password(url), shown);
        }
    }
}
