//! Point reads of individual messages.

use tonic::Code;

use super::admin::{reads, required};
use super::connection::Idempotency;
use super::error::ClientError;
use super::message::StoredMessage;
use crate::Client;
use crate::message;
use crate::wire::v1;

/// Maximum number of lookups in one `GetMany` request.
const GET_MANY_MAX: usize = 1_000;

impl Client {
    /// Returns the message selected by `by`. If the result may be stale, because the read is
    /// [local](Client::with_consistency) or may be stale, also returns the freshness of the replica.
    pub async fn get(
        &self,
        stream: &str,
        by: v1::get_request::By,
    ) -> Result<(StoredMessage, Option<v1::Freshness>), ClientError> {
        let request = message!(v1::GetRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            by: Some(by),
            consistency: self.consistency.into(),
        });
        // A local read goes to any node.
        let about = (self.consistency != v1::Consistency::Local).then_some(stream);
        let response = self
            .connection
            .call_for_stream(about, Idempotency::Safe, async |c| {
                reads(c).get(self.request(request.clone())).await
            })
            .await?;
        if let Some(leader) = &response.leader {
            self.connection.follow(stream, leader);
        }
        Ok((required(response.message)?.into(), response.freshness))
    }

    /// Returns the message with this sequence.
    pub async fn get_by_sequence(&self, stream: &str, shard: u32, sequence: u64) -> Result<StoredMessage, ClientError> {
        let by = v1::get_request::By::Sequence(message!(v1::GetBySequence { shard, sequence }));
        Ok(self.get(stream, by).await?.0)
    }

    /// Returns the last message on a subject, or on any subject that matches a filter such as `order.17.*`. All
    /// matching subjects must map to the same shard.
    pub async fn get_last_by_subject(&self, stream: &str, subject: &str) -> Result<StoredMessage, ClientError> {
        let subject = subject.to_owned();
        let by = v1::get_request::By::LastBySubject(message!(v1::GetLastBySubject { subject }));
        Ok(self.get(stream, by).await?.0)
    }

    /// Returns the first message appended at or after `time_us`, in microseconds since the Unix epoch.
    pub async fn get_first_at_time(
        &self,
        stream: &str,
        shard: u32,
        time_us: u64,
    ) -> Result<StoredMessage, ClientError> {
        let by = v1::get_request::By::FirstAtTime(message!(v1::GetFirstAtTime { shard, time_us }));
        Ok(self.get(stream, by).await?.0)
    }

    /// Looks up several messages, as [`get`](Self::get) does, and returns the results in request order. An inner error
    /// means that the message does not exist.
    ///
    /// ```no_run
    /// use mainstem_client::proto::{GetLastBySubject, get_request::By};
    ///
    /// # async fn example(client: mainstem_client::Client) -> Result<(), mainstem_client::ClientError> {
    /// let last = |subject: &str| By::LastBySubject(GetLastBySubject { subject: subject.to_owned() });
    /// for found in client.get_many("orders", vec![last("orders.eu"), last("orders.us")]).await? {
    ///     println!("{}", found?.subject);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_many(
        &self,
        stream: &str,
        messages: Vec<v1::get_request::By>,
    ) -> Result<Vec<Result<StoredMessage, ClientError>>, ClientError> {
        let mut left: Vec<v1::GetBy> = messages.into_iter().map(Into::into).collect();
        let mut found = Vec::with_capacity(left.len());
        while !left.is_empty() {
            let request = message!(v1::GetManyRequest {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                messages: left.iter().take(GET_MANY_MAX).cloned().collect(),
                consistency: self.consistency.into(),
            });
            let about = (self.consistency != v1::Consistency::Local).then_some(stream);
            let response = self
                .connection
                .call_for_stream(about, Idempotency::Safe, async |c| {
                    reads(c).get_many(self.request(request.clone())).await
                })
                .await?;
            if let Some(leader) = &response.leader {
                self.connection.follow(stream, leader);
            }
            if response.results.is_empty() || response.results.len() > left.len() {
                return Err(ClientError::bad_response(
                    "the server returned an unexpected number of results",
                ));
            }
            left.drain(..response.results.len());
            for result in response.results {
                found.push(match required(result.result)? {
                    v1::get_result::Result::Message(message) => Ok(message.into()),
                    v1::get_result::Result::Missing(missing) => {
                        let code = Code::from_i32(missing.code);
                        Err(ClientError::local(code, &missing.reason, missing.message))
                    }
                    _ => Err(ClientError::bad_response("the server sent an unknown kind of result")),
                });
            }
        }
        Ok(found)
    }
}
