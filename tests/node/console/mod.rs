//! The web console's HTTP routes. `tests/external/console` has the tests that need a browser.

mod access;
mod edit;
mod guard;
mod pages;
mod search;

use bytes::Bytes;
use mainstem::wire::v1;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{Api, Node, until};

/// An HTTP/1.1 client that sends exactly the headers that it is given.
#[derive(Clone)]
struct Web {
    address: String,
    headers: Vec<(String, String)>,
}

#[derive(Debug)]
struct Reply {
    status: u16,
    head: String,
    body: String,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        let mut values = self
            .head
            .lines()
            .filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        values.next().unwrap_or_default()
    }

    /// Returns each piece of the body that lies between `before` and `after`.
    fn between(&self, before: &str, after: &str) -> Vec<&str> {
        let pieces = self.body.split(before).skip(1);
        pieces.map(|piece| piece.split_once(after).unwrap().0).collect()
    }

    /// Returns the target of the link with this text.
    fn link(&self, text: &str) -> Option<String> {
        let (before, _) = self.body.split_once(&format!("\">{text}</a>"))?;
        let (_, target) = before.rsplit_once('<')?.1.split_once("href=\"")?;
        Some(target.replace("&amp;", "&"))
    }
}

impl Web {
    /// Returns a client that sends the `Host` and `Origin` of the console's own pages.
    fn of(node: &Node) -> Self {
        let address = node.client_addr();
        let headers = vec![
            ("host".into(), address.clone()),
            ("origin".into(), format!("http://{address}")),
        ];
        Self { address, headers }
    }

    /// Replaces a header. An empty value removes it.
    fn with(&self, name: &str, value: &str) -> Self {
        let mut web = self.clone();
        web.headers.retain(|(other, _)| other != name);
        web.headers
            .extend((!value.is_empty()).then(|| (name.to_owned(), value.to_owned())));
        web
    }

    async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, &[]).await
    }

    async fn post(&self, path: &str, form: &[(&str, &str)]) -> Reply {
        self.send("POST", path, form).await
    }

    /// Opens a form, and returns the version of the object that it changes.
    async fn version(&self, path: &str) -> String {
        self.get(path).await.between("name=\"version\" value=\"", "\"").concat()
    }

    /// Opens a form and submits it.
    async fn submit(&self, path: &str, form: &[(&str, &str)]) -> Reply {
        let version = self.version(path).await;
        self.post(path, &[form, &[("version", version.as_str())]].concat())
            .await
    }

    async fn send(&self, method: &str, path: &str, form: &[(&str, &str)]) -> Reply {
        let connection = TcpStream::connect(&self.address).await.unwrap();
        self.send_on(connection, method, path, form).await
    }

    async fn send_on(
        &self,
        mut connection: impl AsyncRead + AsyncWrite + Unpin,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
    ) -> Reply {
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(form)
            .finish();
        let mut request = format!("{method} {path} HTTP/1.1\r\nconnection: close\r\n");
        for (name, value) in &self.headers {
            request += &format!("{name}: {value}\r\n");
        }
        request += &format!("content-length: {}\r\n\r\n{body}", body.len());
        // The server may respond and close the connection before it has read the whole request.
        let _ = connection.write_all(request.as_bytes()).await;
        let mut response = Vec::new();
        let _ = connection.read_to_end(&mut response).await;
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").expect("a response");
        Reply {
            status: head[9..12].parse().unwrap(),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    /// Waits until a page contains `text`. Pages show a snapshot that can be a few seconds old.
    async fn until_shown(&self, path: &str, text: &str) {
        let what = format!("{path} shows {text}");
        until(&what, async || self.get(path).await.body.contains(text)).await;
    }
}

fn message(subject: &str, payload: impl Into<Bytes>) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: payload.into(),
        ..Default::default()
    }
}

async fn create_bucket(api: &Api, name: &str) {
    let spec = v1::StreamSpec {
        name: format!("KV_{name}"),
        subjects: vec![format!("$KV.{name}.>")],
        max_per_subject: 5,
        ..Default::default()
    };
    api.create(spec).await.unwrap();
}

async fn create_consumer(api: &Api, stream: &str, consumer: &str, description: &str) {
    let spec = v1::ConsumerSpec {
        stream: stream.into(),
        name: consumer.into(),
        description: description.into(),
        ..Default::default()
    };
    let request = v1::CreateConsumerRequest {
        spec: Some(spec),
        ensure: false,
    };
    api.consumers().create_consumer(request).await.unwrap();
}

/// Creates a consumer, and turns the first `count` messages of a single-shard stream into its dead letters.
async fn create_dead_letters(api: &Api, stream: &str, consumer: &str, count: u32, reason: &str) {
    create_consumer(api, stream, consumer, reason).await;
    let delivered = api.pull(stream, consumer, count).await.unwrap();
    assert_eq!(delivered.len(), count as usize);
    api.terminate(&delivered, reason).await.unwrap();
}

async fn dead_letter_count(api: &Api, stream: &str, consumer: &str) -> usize {
    let request = v1::ListDeadLettersRequest {
        stream: stream.into(),
        name: consumer.into(),
        ..Default::default()
    };
    let response = api.consumers().list_dead_letters(request).await.unwrap();
    response.into_inner().letters.len()
}
