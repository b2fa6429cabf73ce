//! The start of a connection: version discovery and SASL.

use std::net::SocketAddr;
use std::time::Duration;

use kafka_protocol::messages::{
    ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::base::{Principal, RetryClass};
use crate::connection::IDLE_TIMEOUT;
use crate::error::{Code, Error, Result, code, status};
use crate::frame::{Frame, Header, Response};
use crate::service::{Credentials, Permission, RequestContext, ServiceError};
use crate::wire::v1::AccessMode;
use crate::{Kafka, api};

/// Time that an unknown client of a closed cluster has for authentication.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(15);
const MECHANISM: &str = "PLAIN";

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
        let accepted = match request.mechanism.as_str() {
            MECHANISM => Ok(()),
            other => Err(Error::new(
                Code::UnsupportedSaslMechanism,
                format!("SASL mechanism {other:?} is not supported; use PLAIN with an API key"),
            )),
        };
        let response = SaslHandshakeResponse::default()
            .with_error_code(code(&accepted))
            .with_mechanisms(vec![MECHANISM.into()]);
        header.respond(&response)?.write_and_flush(socket).await?;
        accepted.map_err(|error| error.code)?;
        let mut frame = Frame::read(socket, None).await?;
        if header.version == 0 {
            // In this version, the tokens have no headers.
            let context = self.log_in(&frame.bytes).await?;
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
        let context = self
            .log_in(&frame.decode::<SaslAuthenticateRequest>(header.version)?.auth_bytes)
            .await;
        // Clients never retry after an error response, but they do after a disconnection.
        if context
            .as_ref()
            .err()
            .is_none_or(|error| error.code == Code::SaslAuthenticationFailed)
        {
            let mut response = SaslAuthenticateResponse::default();
            (response.error_code, response.error_message) = status(&context);
            header.respond(&response)?.write_and_flush(socket).await?;
        }
        context
    }

    async fn log_in(&self, token: &[u8]) -> Result<RequestContext> {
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
        Err(error) if error.retry == RetryClass::CannotWork => {
            Err(Error::new(Code::SaslAuthenticationFailed, error.message))
        }
        result => Ok(result?),
    }
}
