//! Answers the server's request for a password, with SCRAM, MD5 or plain text.

use super::connection::{Reader, Writer};
use super::{PgError, Settings};
use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;

/// One attempt to log in.
pub struct Login<'a> {
    pub reader: &'a mut Reader,
    pub writer: &'a mut Writer,
    pub settings: &'a Settings,
    pub password: Option<&'a str>,
    /// The hash of the server's certificate, if SCRAM can be bound to it.
    pub binding: Option<Vec<u8>>,
}

impl Login<'_> {
    /// Authenticates, after the startup message has been sent.
    pub async fn run(mut self) -> Result<(), PgError> {
        match self.reader.next().await? {
            Message::AuthenticationSasl(body) => {
                let offers_binding = body.mechanisms().any(|name| Ok(name == SCRAM_SHA_256_PLUS))?;
                self.scram(offers_binding).await?;
            }
            _ if self.settings.tls.requires_binding => return Err(no_binding()),
            Message::AuthenticationOk => return Ok(()),
            Message::AuthenticationCleartextPassword => {
                let password = self.password()?.to_vec();
                self.writer.send(|out| frontend::password_message(&password, out)).await?;
            }
            Message::AuthenticationMd5Password(body) => {
                let hash = md5_hash(self.settings.user.as_bytes(), self.password()?, body.salt());
                self.writer.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
            }
            _ => return Err(PgError::Security("the server requires GSSAPI or SSPI, which are not supported".into())),
        }

        match self.reader.next().await? {
            Message::AuthenticationOk => Ok(()),
            _ => Err(PgError::invalid("a second request to authenticate")),
        }
    }

    fn password(&self) -> Result<&[u8], PgError> {
        self.password.map(str::as_bytes).ok_or(PgError::NoPassword)
    }

    async fn scram(&mut self, offers_binding: bool) -> Result<(), PgError> {
        let (mechanism, binding) = match self.binding.take() {
            Some(hash) if offers_binding => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
            _ if self.settings.tls.requires_binding => return Err(no_binding()),
            Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        };

        let mut scram = ScramSha256::new(self.password()?, binding);
        self.writer.send(|out| frontend::sasl_initial_response(mechanism, scram.message(), out)).await?;

        let Message::AuthenticationSaslContinue(challenge) = self.reader.next().await? else {
            return Err(PgError::invalid("no SCRAM challenge"));
        };
        scram.update(challenge.data())?;
        self.writer.send(|out| frontend::sasl_response(scram.message(), out)).await?;

        let Message::AuthenticationSaslFinal(proof) = self.reader.next().await? else {
            return Err(PgError::invalid("no SCRAM proof"));
        };
        Ok(scram.finish(proof.data())?)
    }
}

fn no_binding() -> PgError {
    PgError::Security("channel_binding=require needs TLS and SCRAM, but the server does not offer both".into())
}
