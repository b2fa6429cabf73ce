//! The start of a connection: version discovery and SASL.
//!
//! The response to a token states its remaining lifetime. The client then repeats the exchange on the same connection with a
//! new token (KIP-368), or is disconnected shortly after the expiry.

use std::net::SocketAddr;
use std::time::Duration;

use kafka_protocol::messages::{
    ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::base::{Principal, RetryClass, reason};
use crate::connection::IDLE_TIMEOUT;
use crate::error::{Code, Error, Result, code, status};
use crate::frame::{Frame, Header, Response};
use crate::service::{Credentials, Permission, RequestContext, ServiceError};
use crate::wire::v1::AccessMode;
use crate::{Kafka, api};

/// Time that an unknown client of a closed cluster has for authentication.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(15);
const PLAIN: &str = "PLAIN";
const OAUTHBEARER: &str = "OAUTHBEARER";

#[derive(Clone, Copy)]
pub enum Mechanism {
    Plain,
    OauthBearer,
}

impl Mechanism {
    /// Returns the mechanism that a client has requested, and the response to the request.
    pub fn negotiate(request: &SaslHandshakeRequest) -> (Result<Self>, SaslHandshakeResponse) {
        let mechanism = match request.mechanism.as_str() {
            PLAIN => Ok(Self::Plain),
            OAUTHBEARER => Ok(Self::OauthBearer),
            other => Err(Error::new(
                Code::UnsupportedSaslMechanism,
                format!("SASL mechanism {other:?} is not supported; use PLAIN with an API key, or OAUTHBEARER"),
            )),
        };
        let response = SaslHandshakeResponse::default()
            .with_error_code(code(&mechanism))
            .with_mechanisms(vec![PLAIN.into(), OAUTHBEARER.into()]);
        (mechanism, response)
    }
}

/// Returns the response to `SaslAuthenticate`, or `None` after a temporary failure. Clients never retry after an error
/// response, but they do after a disconnection.
pub fn login_response(context: &Result<RequestContext>) -> Option<SaslAuthenticateResponse> {
    if matches!(context, Err(error) if error.code != Code::SaslAuthenticationFailed) {
        return None;
    }
    let mut response = SaslAuthenticateResponse::default();
    (response.error_code, response.error_message) = status(context);
    // 0 means that the session does not expire.
    let lifetime = context.as_ref().ok().and_then(RequestContext::token_lifetime);
    response.session_lifetime_ms = lifetime.map_or(0, |lifetime| (lifetime.as_millis() as i64).max(1));
    Some(response)
}

/// Returns the value `auth` of an OAUTHBEARER message (RFC 7628). The authorization ID and extensions are ignored.
fn bearer_value(message: &[u8]) -> Option<&str> {
    let mut pairs = str::from_utf8(message).ok()?.split('\x01').skip(1);
    pairs.find_map(|pair| pair.strip_prefix("auth="))
}

pub struct Handshake<'a> {
    pub kafka: &'a Kafka,
    pub principal: Principal,
    pub peer: SocketAddr,
}

/// The caller, and its last request. The frame is present if that request has not been served.
type Established = (RequestContext, Header, Option<Frame>);

impl Handshake<'_> {
    /// SASL is optional, so a client that starts with another request is identified by its transport.
    pub async fn run(&self, socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<Established> {
        let is_admitted = self.kafka.service.access_mode() != AccessMode::Closed
            || !matches!(self.principal, Principal::Anonymous)
            || self
                .identify(None)
                .await
                .is_ok_and(|context| context.allows(Permission::Connect));
        let exchange = async {
            loop {
                let mut frame = Frame::read(socket, is_admitted.then_some(&self.kafka.request_memory)).await?;
                let header = frame.header()?;
                if header.key == ApiKey::ApiVersions {
                    api::versions(&header)?.write_and_flush(socket).await?;
                } else if header.key == ApiKey::SaslHandshake {
                    let request = frame.decode(header.version)?;
                    drop(frame);
                    return Ok((self.sasl(socket, &header, request).await?, header, None));
                } else {
                    return Ok((admit(self.identify(None).await)?, header, Some(frame)));
                }
            }
        };
        timeout(
            if is_admitted {
                IDLE_TIMEOUT
            } else {
                AUTHENTICATION_TIMEOUT
            },
            exchange,
        )
        .await?
    }

    async fn sasl(
        &self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        header: &Header,
        request: SaslHandshakeRequest,
    ) -> Result<RequestContext> {
        let (mechanism, response) = Mechanism::negotiate(&request);
        header.respond(&response)?.write_and_flush(socket).await?;
        let mechanism = mechanism.map_err(|error| error.code)?;
        let mut frame = Frame::read(socket, None).await?;
        if header.version == 0 {
            // In this version, the tokens have no headers.
            let context = self.log_in(mechanism, &frame.bytes).await?;
            Response::from(bytes::BytesMut::zeroed(4))
                .write_and_flush(socket)
                .await?;
            return Ok(context);
        }
        let header = frame.header()?;
        if header.key != ApiKey::SaslAuthenticate {
            return Err(Error::new(
                Code::IllegalSaslState,
                "SaslAuthenticate must follow SaslHandshake",
            ));
        }
        let request: SaslAuthenticateRequest = frame.decode(header.version)?;
        let context = self.log_in(mechanism, &request.auth_bytes).await;
        if let Some(response) = login_response(&context) {
            header.respond(&response)?.write_and_flush(socket).await?;
        }
        context
    }

    pub async fn log_in(&self, mechanism: Mechanism, message: &[u8]) -> Result<RequestContext> {
        match mechanism {
            Mechanism::Plain => self.log_in_plain(message).await,
            Mechanism::OauthBearer => self.log_in_bearer(message).await,
        }
    }

    /// This token cannot be meant for a proxy, so the client never falls back to its certificate or to `anonymous`.
    async fn log_in_bearer(&self, message: &[u8]) -> Result<RequestContext> {
        let failed = |why: &str| Error::new(Code::SaslAuthenticationFailed, why);
        let value = bearer_value(message).ok_or_else(|| failed("the OAUTHBEARER message has no value `auth`"))?;
        let credentials = Credentials {
            principal: &Principal::Anonymous,
            authorization: Some(value.as_bytes()),
            session: None,
            peer: Some(self.peer.ip()),
        };
        let context = admit(self.kafka.service.authenticate(credentials).await)?;
        if context.is_anonymous() {
            return Err(failed(
                "the token's issuer is not registered in this cluster; `mainstem issuer ls` lists the issuers",
            ));
        }
        Ok(context)
    }

    async fn log_in_plain(&self, token: &[u8]) -> Result<RequestContext> {
        let parts = Vec::from_iter(str::from_utf8(token).unwrap_or_default().splitn(4, '\0'));
        let (user, password) = match parts[..] {
            [acts_as, user, password] if acts_as.is_empty() || acts_as == user => (user, password),
            _ => {
                return Err(Error::new(
                    Code::SaslAuthenticationFailed,
                    "the token is malformed, or names another authorization ID",
                ));
            }
        };
        admit(
            match self
                .kafka
                .service
                .authenticate_password(user, password, self.peer.ip())
                .await
                .transpose()
            {
                Some(result) => result,
                None => self.identify(Some(format!("Bearer {password}").as_bytes())).await,
            },
        )
    }

    async fn identify(&self, authorization: Option<&[u8]>) -> Result<RequestContext, ServiceError> {
        let credentials = Credentials {
            principal: &self.principal,
            authorization,
            session: None,
            peer: Some(self.peer.ip()),
        };
        self.kafka.service.authenticate(credentials).await
    }
}

fn admit(identified: Result<RequestContext, ServiceError>) -> Result<RequestContext> {
    match identified.and_then(|context| context.require(Permission::Connect).map(|()| context)) {
        // Kafka also reports an expired token in this way.
        Err(error) if error.retry == RetryClass::CannotWork || error.reason == reason::TOKEN_EXPIRED => {
            Err(Error::new(Code::SaslAuthenticationFailed, error.message))
        }
        result => Ok(result?),
    }
}
