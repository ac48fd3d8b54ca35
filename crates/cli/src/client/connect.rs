//! Connection setup and authentication.

use atoll_tls::{Credentials, Login, LoginError};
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
        let mut login = Login::new(Credentials {
            user: self.user(),
            password: self.password.as_deref(),
            binding: binding.filter(|_| self.config.get_channel_binding() != ChannelBinding::Disable),
            needs_binding: self.config.get_channel_binding() == ChannelBinding::Require,
        });
        loop {
            let is_authenticated = match client.message().await? {
                Message::ErrorResponse(body) => return Err(self.connect_error(ServerError::read(body.fields())?)),
                Message::NoticeResponse(_) => false,
                message => login.respond(message, &mut client.output).map_err(|error| self.login_error(error))?,
            };
            if is_authenticated {
                return Ok(());
            }
            client.flush().await?;
        }
    }

    fn login_error(&self, error: LoginError) -> ClientError {
        let refused = |reason: String| ClientError::Connect { address: self.address.to_string(), reason };
        match error {
            LoginError::NoPassword => refused(format!(
                "password is required for user \"{}\"; specify it in the URL or in PGPASSWORD",
                self.user()
            )),
            LoginError::NoBinding => refused("channel binding is required, but the server did not use it".into()),
            LoginError::NoMechanism => {
                ClientError::Unexpected("none of the server's SASL authentication mechanisms are supported")
            }
            LoginError::UnsupportedMethod => ClientError::Unexpected("authentication method is not supported"),
            LoginError::ExchangeNotStarted => {
                ClientError::Unexpected("SASL message received before the exchange started")
            }
            LoginError::ExchangeIncomplete => ClientError::Unexpected("the SCRAM exchange was not completed"),
            LoginError::Invalid(error) => error.into(),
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
