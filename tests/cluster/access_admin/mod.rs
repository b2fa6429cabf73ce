//! Administration of users, the audit stream, namespace quotas and access through gateways.

mod audit;
mod carried;
mod effects;
mod gateways;
mod quotas;
mod users;

use std::path::PathBuf;
use std::process::Command;

use mainstem::wire::v1;
use mainstem::wire::v1::access_service_client::AccessServiceClient;
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::harness::{Api, Cluster, Failure, Node, Options, binary, cli};

/// A client of one node, with or without an API key.
#[derive(Clone)]
struct Caller {
    address: String,
    config: PathBuf,
    key: Option<String>,
    /// Additional metadata for gRPC requests.
    metadata: Vec<(&'static str, &'static str)>,
}

impl Caller {
    fn anonymous(node: &Node) -> Self {
        Self {
            address: node.client_addr(),
            config: node.place().to_owned(),
            key: None,
            metadata: Vec::new(),
        }
    }

    /// Runs `user create` with these arguments, and returns a caller with the new key.
    #[track_caller]
    fn create_user(&self, arguments: &str) -> Self {
        self.with_key(&self.run(&format!("user create {arguments}")))
    }

    fn with_key(&self, key: &str) -> Self {
        let key = Some(key.trim().to_owned());
        Self { key, ..self.clone() }
    }

    fn key_id(&self) -> &str {
        &self.key.as_ref().unwrap()[4..10]
    }

    fn at(&self, node: &Node) -> Self {
        let address = node.client_addr();
        Self {
            address,
            ..self.clone()
        }
    }

    fn with_metadata(&self, metadata: &[(&'static str, &'static str)]) -> Self {
        let metadata = [&self.metadata, metadata].concat();
        Self {
            metadata,
            ..self.clone()
        }
    }

    /// Returns a command's standard output, or its standard error if it fails.
    fn output(&self, mut command: Command) -> Result<String, String> {
        command.env_remove("MAINSTEM_KEY").env_remove("MAINSTEM_KEY_FILE");
        let output = command
            .envs(self.key.iter().map(|key| ("MAINSTEM_KEY", key)))
            .output()
            .unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(String::from_utf8(output.stderr).unwrap())
        }
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        self.output(cli(&self.address, &self.config, line))
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.try_run(line).expect(line)
    }

    /// Runs a complete command line in a shell, as an operator who pastes it would.
    #[track_caller]
    fn paste(&self, line: &str) -> String {
        let mut shell = Command::new("sh");
        let script = format!("mainstem() {{ \"$BINARY\" \"$@\"; }}\n{line}");
        shell.args(["-c", &script]).env("BINARY", binary());
        shell
            .env("MAINSTEM_SERVER", &self.address)
            .env_remove("MAINSTEM_CONTEXT");
        shell.env("XDG_CONFIG_HOME", &self.config);
        self.output(shell).expect(line)
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let bearer = self.key.as_ref().map(|key| format!("Bearer {key}"));
        let authorization = bearer.as_deref().map(|bearer| ("authorization", bearer));
        for (name, value) in self.metadata.iter().copied().chain(authorization) {
            request.metadata_mut().append(name, value.parse().unwrap());
        }
        request
    }

    async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        endpoint.connect().await.unwrap()
    }

    async fn api(&self) -> Api {
        Api::connect(&self.address).await.unwrap()
    }

    async fn access(&self) -> AccessServiceClient<Channel> {
        AccessServiceClient::new(self.channel().await)
    }

    async fn who_am_i(&self) -> Result<String, Failure> {
        let request = self.request(v1::WhoAmIRequest {});
        Ok(self.access().await.who_am_i(request).await?.into_inner().user)
    }

    async fn report(&self) -> v1::GetAccessReportResponse {
        let request = self.request(v1::GetAccessReportRequest {});
        self.access()
            .await
            .get_access_report(request)
            .await
            .unwrap()
            .into_inner()
    }

    /// Publishes one message on each subject. `stream` is `NAME` or `NAMESPACE/NAME`.
    async fn publish(
        &self,
        stream: &str,
        subjects: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<(), Failure> {
        let (namespace, stream) = stream.split_once('/').unwrap_or(("", stream));
        let messages = subjects.into_iter().map(|subject| v1::Message {
            subject: subject.into(),
            payload: vec![b'x'; 100].into(),
            ..v1::Message::default()
        });
        let request = self.request(v1::PublishRequest {
            namespace: namespace.into(),
            stream: stream.into(),
            messages: messages.collect(),
            ..v1::PublishRequest::default()
        });
        self.api().await.publisher().publish(request).await?;
        Ok(())
    }

    /// Returns all events of the audit stream, or none if it cannot be read.
    fn audit(&self) -> Vec<Value> {
        let lines = self
            .try_run("sub audit --namespace mainstem.system --raw")
            .unwrap_or_default();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Returns the reason of a failure, or "OK".
fn reason<T>(result: Result<T, impl Into<Failure>>) -> String {
    result.map_or_else(|failure| failure.into().reason, |_| "OK".to_owned())
}

async fn two_nodes() -> Cluster {
    let mut cluster = Cluster::found(Options::plain()).await;
    cluster.join().await;
    cluster
}
