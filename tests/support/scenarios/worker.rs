//! The Rust worker for the scenarios that every client must pass. `src/python/tests/test_scenarios.py` drives it, and describes the
//! line protocol. Usage: `scenario-worker ADDRESS`.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mainstem_client::{Client, ClientError, Consumer, Delivered, Expect, Message};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

struct Worker {
    client: Client,
    consumer: Option<Consumer>,
    /// Unsettled messages by sequence.
    held: HashMap<u64, Delivered>,
}

impl Worker {
    async fn execute(&mut self, words: &[&str]) -> Result<String> {
        match *words {
            ["publish", stream, id] => return self.publish(stream, id, None).await,
            ["publish", stream, id, last] => {
                let expect = Expect::subject_last_sequence(stream, last.parse()?);
                return self.publish(stream, id, Some(expect)).await;
            }
            ["open", stream, name] => {
                self.consumer = Some(self.client.consumer(stream, name).prefetch(100).open().await?);
            }
            ["next", millis] => return self.next(Duration::from_millis(millis.parse()?)).await,
            ["ack", sequence] => self.take(sequence)?.ack(),
            ["confirm", sequence] => self.take(sequence)?.ack_confirmed().await?,
            ["nak", sequence] => self.take(sequence)?.retry(),
            ["nak", sequence, millis] => self.take(sequence)?.nak(Duration::from_millis(millis.parse()?)),
            ["close"] => self.consumer.take().context("no consumer is open")?.close().await?,
            _ => bail!("unknown command: {words:?}"),
        }
        Ok("ok".to_owned())
    }

    async fn publish(&self, stream: &str, id: &str, expect: Option<Expect>) -> Result<String> {
        let message = Message::new(stream, "").with_message_id(id);
        let acks = self.client.publish(stream, vec![message], expect).await?;
        let ack = acks.first().context("the response has no ack")?;
        let outcome = if ack.duplicate { "duplicate" } else { "stored" };
        Ok(format!("{outcome} {}", ack.sequence.unwrap_or(0)))
    }

    async fn next(&mut self, timeout: Duration) -> Result<String> {
        let consumer = self.consumer.as_mut().context("no consumer is open")?;
        let next = tokio::time::timeout(timeout, consumer.next()).await;
        let Some(message) = next.unwrap_or(Ok(None))? else {
            return Ok("none".to_owned());
        };
        let response = format!("message {} {}", message.sequence, message.attempt());
        self.held.insert(message.sequence, message);
        Ok(response)
    }

    fn take(&mut self, sequence: &str) -> Result<Delivered> {
        self.held.remove(&sequence.parse()?).context("no such message is held")
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("usage: scenario-worker ADDRESS")?;
    let mut worker = Worker {
        client: Client::connect(&address).await?,
        consumer: None,
        held: HashMap::new(),
    };
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let words: Vec<&str> = line.split_whitespace().collect();
        match worker.execute(&words).await {
            Ok(response) => println!("{response}"),
            Err(error) => println!("error {}", error.downcast::<ClientError>()?.reason),
        }
    }
    Ok(())
}
