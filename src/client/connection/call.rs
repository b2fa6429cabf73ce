//! Unary calls. These functions erase the types of a call, so that the retry loop is compiled only once.

use std::any::Any;

use futures_util::future::BoxFuture;
use tonic::{Response, Status};

use super::{Channel, Connection, Idempotency};
use crate::error::ClientError;

/// The response message of any method.
pub(super) type AnyResponse = Box<dyn Any + Send>;

/// Sends a request once, on the given channel.
pub(super) type Attempt<'a> = dyn FnMut(Channel) -> BoxFuture<'a, Result<AnyResponse, Status>> + Send + 'a;

/// Selects the server of a call.
enum Route<'a> {
    AnyNode,
    Leader(&'a str),
    Stream(Option<&'a str>),
}

impl Connection {
    /// Makes a call, retrying when that is safe until it succeeds or `retry_for` has elapsed. Every address is tried at
    /// least once.
    pub(crate) fn call<'a, T, F>(
        &'a self,
        repeat: Idempotency,
        attempt: impl FnMut(Channel) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ClientError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        Box::pin(typed(self.start(Route::AnyNode, repeat, untyped(attempt))))
    }

    /// Like [`call`](Self::call), but prefers the leader that [`follow`](Self::follow) has cached under `key`.
    pub(crate) fn call_leader<'a, T, F>(
        &'a self,
        key: &'a str,
        repeat: Idempotency,
        attempt: impl FnMut(Channel) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ClientError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        Box::pin(typed(self.start(Route::Leader(key), repeat, untyped(attempt))))
    }

    /// The variant of [`call`](Self::call) for publishes and reads. The call goes to the stream's leader if known, and follows
    /// a redirect to a linked cluster.
    ///
    /// Administrative calls must not use this, because a redirect could make them delete data in another region.
    pub(crate) fn call_for_stream<'a, T, F>(
        &'a self,
        stream: Option<&'a str>,
        repeat: Idempotency,
        attempt: impl FnMut(Channel) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ClientError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        Box::pin(typed(self.start(Route::Stream(stream), repeat, untyped(attempt))))
    }

    fn start<'a>(
        &'a self,
        route: Route<'a>,
        repeat: Idempotency,
        mut attempt: Box<Attempt<'a>>,
    ) -> BoxFuture<'a, Result<AnyResponse, ClientError>> {
        Box::pin(async move {
            match route {
                Route::AnyNode => self.call_with_retries(None, repeat, &mut *attempt).await,
                Route::Leader(key) => self.call_with_retries(Some(key), repeat, &mut *attempt).await,
                Route::Stream(stream) => self.call_with_redirects(stream, repeat, &mut *attempt).await,
            }
        })
    }
}

fn untyped<'a, T, F>(mut attempt: impl FnMut(Channel) -> F + Send + 'a) -> Box<Attempt<'a>>
where
    T: Send + 'static,
    F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
{
    Box::new(move |channel| {
        let response = attempt(channel);
        Box::pin(async move { Ok(Box::new(response.await?.into_inner()) as AnyResponse) })
    })
}

async fn typed<T: 'static>(call: BoxFuture<'_, Result<AnyResponse, ClientError>>) -> Result<T, ClientError> {
    let response = call.await?.downcast();
    Ok(*response.expect("a call returns the response of one of its attempts"))
}
