//! Connection settings. In order of precedence: flags, environment, context, default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mainstem_protocol::text::Pem;

use super::api_key;
use super::context::{self, Context};
use super::failure::Failure;
use super::login::Login;
use super::output::shell_word;
use super::units;
use crate::client::{ApiKey, Client, ClientConfig, DEFAULT_ADDRESS, TlsConfig};

pub(crate) const DEFAULT_NAMESPACE: &str = "default";
/// In order of precedence. MAINSTEM_TOKEN_FILE is taken: it names a node's cluster token, which must never be sent.
pub(super) const CREDENTIAL_VARIABLES: [&str; 3] = ["MAINSTEM_KEY", "MAINSTEM_KEY_FILE", "MAINSTEM_CLIENT_TOKEN_FILE"];
/// Upper bound for `--timeout`. A longer timeout does not fit in the `grpc-timeout` header.
const TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);

/// Global flags, which may precede the subcommand.
#[derive(Debug, Clone, Default, Args)]
pub struct Globals {
    /// Server addresses, separated by commas
    #[arg(
        id = "global_server",
        long = "server",
        short = 's',
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    server: Vec<String>,

    /// Context to use
    #[arg(id = "global_context", long = "context", value_name = "NAME")]
    context: Option<String>,

    /// File that contains an API key
    #[arg(id = "global_key_file", long = "key-file", value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,

    /// File that contains a token
    #[arg(
        id = "global_token_file",
        long = "token-file",
        value_name = "FILE",
        conflicts_with = "global_key_file"
    )]
    pub(super) token_file: Option<PathBuf>,

    /// Send the API key even without TLS
    #[arg(id = "global_insecure_key", long = "insecure-key")]
    pub(super) insecure_key: bool,
}

impl Globals {
    /// Returns a global flag that preceded the subcommand, if any. Commands that run a node use this to reject them.
    pub fn given(&self) -> Option<&'static str> {
        if self.server.is_empty() {
            let context = self.context.as_ref().map(|_| "--context");
            context
                .or(self.key_file.as_ref().map(|_| "--key-file"))
                .or(self.token_file.as_ref().map(|_| "--token-file"))
                .or(self.insecure_key.then_some("--insecure-key"))
        } else {
            Some("--server")
        }
    }
}

/// The connection of the running command.
static TARGET: std::sync::OnceLock<Connect> = std::sync::OnceLock::new();
static FIRST_CLIENT: std::sync::OnceLock<Client> = std::sync::OnceLock::new();
/// Whether the settings of the first client could be meant for `mainstem dev`.
static IS_DEV_TARGET: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
const TARGET_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Connection flags.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct Connect {
    /// Addresses of any of the cluster's nodes, separated by commas. A context's key and TLS settings apply only if
    /// the context lists these addresses or is named with --context [env: MAINSTEM_SERVER] [default: 127.0.0.1:7411]
    #[arg(long, short = 's', value_name = "HOST:PORT", value_delimiter = ',', global = true)]
    server: Vec<String>,

    /// Context to use; see `mainstem context` [env: MAINSTEM_CONTEXT]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,

    /// Authenticate with the API key in this file. Without the flag, the key comes from MAINSTEM_KEY, MAINSTEM_KEY_FILE
    /// or the context, in that order. A key file is read again when it changes
    #[arg(long, value_name = "FILE", global = true)]
    key_file: Option<PathBuf>,

    /// Authenticate with the token in this file, which is read again when it changes; see `mainstem issuer` [env:
    /// MAINSTEM_CLIENT_TOKEN_FILE]
    #[arg(long, value_name = "FILE", conflicts_with = "key_file", global = true)]
    token_file: Option<PathBuf>,

    /// Send the API key or token without TLS even to other hosts, so that anyone on the network can read it [env:
    /// MAINSTEM_INSECURE_KEY]
    #[arg(long, global = true)]
    insecure_key: bool,

    /// Forward the command to this linked cluster; see `mainstem gateway`
    #[arg(long, value_name = "NAME", global = true)]
    cluster: Option<String>,

    /// Namespace of the streams [env: MAINSTEM_NAMESPACE] [default: default]
    #[arg(long, value_name = "NAME", global = true)]
    namespace: Option<String>,

    /// Connect with TLS and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", global = true)]
    tls_ca: Option<PathBuf>,

    /// Client certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_key", global = true)]
    tls_cert: Option<PathBuf>,

    /// Private key for --tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert", global = true)]
    tls_key: Option<PathBuf>,

    /// Name to expect in the server's certificate, if it differs from the host in the address
    #[arg(long, value_name = "NAME", global = true)]
    tls_server_name: Option<String>,

    /// Connect only to the given servers; do not discover other nodes
    #[arg(long, global = true)]
    no_learn: bool,

    /// Request timeout; 0 disables it
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = units::duration, global = true)]
    timeout: Duration,

    /// Keep retrying for this long if no server is reachable
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = units::duration, global = true)]
    connect_for: Duration,
}

/// Returns the value of an environment variable, unless it is unset or empty.
pub(super) fn env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|v| !v.is_empty())
}

/// Returns whether a context or the environment selects a server other than [`DEFAULT_ADDRESS`].
pub(super) fn default_server_is_overridden() -> bool {
    let named = |name| env(name).is_some_and(|servers| servers != DEFAULT_ADDRESS);
    let in_use = || match context::current() {
        Ok(context) => context.is_some_and(|context| context.servers != [DEFAULT_ADDRESS]),
        Err(_) => true,
    };
    named("MAINSTEM_SERVER") || env("MAINSTEM_CONTEXT").is_some() || in_use()
}

fn read(kind: Pem, path: &Path) -> Result<Vec<u8>, Failure> {
    let text = kind.read(path).map(Vec::from);
    text.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))
}

/// The key or token that a command authenticates with.
enum Credential {
    Key(ApiKey),
    KeyFile(PathBuf),
    TokenFile(PathBuf),
}

impl Credential {
    /// Checks a key file. A pipe can be read only once, so its key is kept.
    fn key_file(path: &Path) -> Result<Self, Failure> {
        let key = api_key::read(path)?;
        Ok(if path.is_file() {
            Self::KeyFile(path.to_owned())
        } else {
            Self::Key(key)
        })
    }

    /// An empty variable is an error, because the command would otherwise run as another user.
    fn from_env() -> Result<Option<Self>, Failure> {
        for name in CREDENTIAL_VARIABLES {
            let Some(value) = std::env::var_os(name) else { continue };
            return if value.is_empty() {
                Err(Failure::usage(format!("{name} is set but empty")).hint(format!("set it, or run `unset {name}`")))
            } else if name == "MAINSTEM_KEY" {
                Ok(Some(Self::Key(api_key::parse(
                    &value.to_string_lossy(),
                    "invalid MAINSTEM_KEY",
                )?)))
            } else if name == "MAINSTEM_KEY_FILE" {
                Self::key_file(Path::new(&value)).map(Some).map_err(|e| e.context(name))
            } else {
                Ok(Some(Self::TokenFile(value.into())))
            };
        }
        Ok(None)
    }

    fn add_to(self, client: &Client, is_insecure: bool) -> Result<Client, Failure> {
        Ok(match (self, is_insecure) {
            (Self::Key(key), false) => client.with_key(key)?,
            (Self::Key(key), true) => client.with_insecure_key(key)?,
            (Self::KeyFile(path), false) => client.with_key_file(path)?,
            (Self::KeyFile(path), true) => client.with_insecure_key_file(path)?,
            (Self::TokenFile(path), false) => client.with_token_file(path)?,
            (Self::TokenFile(path), true) => client.with_insecure_token_file(path)?,
        })
    }
}

/// The cluster and the context of `mainstem login`.
pub(super) struct LoginTarget {
    /// It sends no key or token.
    pub client: Client,
    pub login: Login,
    /// An environment variable whose credential later commands would use instead.
    pub overriding_variable: Option<&'static str>,
    is_insecure: bool,
}

impl LoginTarget {
    pub fn with_token_file(&self, path: &Path) -> Result<Client, Failure> {
        Credential::TokenFile(path.to_owned()).add_to(&self.client, self.is_insecure)
    }
}

/// Returns the admin key that the node in `MAINSTEM_DATA_DIR` has generated. The container image sets that variable.
fn generated_key() -> Result<Option<ApiKey>, Failure> {
    let file = env("MAINSTEM_DATA_DIR").map(|dir| Path::new(&dir).join("admin.key"));
    file.filter(|file| file.exists())
        .map(|file| api_key::read(&file))
        .transpose()
}

fn is_loopback_address(address: &str) -> bool {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    crate::client::wire::is_loopback_host(address.rsplit_once(':').map_or(address, |(host, _)| host))
}

fn insecure_key_from_env() -> Result<bool, Failure> {
    match env("MAINSTEM_INSECURE_KEY").as_deref() {
        None | Some("0" | "false") => Ok(false),
        Some("1" | "true") => Ok(true),
        Some(_) => Err(Failure::usage("MAINSTEM_INSECURE_KEY must be 1, true, 0 or false")),
    }
}

impl Connect {
    pub(super) fn client(&self, globals: &Globals) -> Result<Client, Failure> {
        let merged = self.merged_with(globals);
        TARGET.get_or_init(|| merged.clone());
        merged.open()
    }

    /// Returns why the first cluster that the command has used had no quorum, if its node said so.
    pub(super) fn catalog_problem() -> Option<String> {
        FIRST_CLIENT.get()?.catalog_problem()
    }

    /// Returns whether the user may have no cluster yet: the servers are on this machine, no context names a cluster, and
    /// no server has responded.
    pub(super) fn may_have_no_cluster() -> bool {
        IS_DEV_TARGET.get() == Some(&true) && !FIRST_CLIENT.get().is_some_and(Client::has_reached_a_server)
    }

    /// Returns the addresses that the command uses, if it uses any. It sends no request.
    pub(super) fn describe_server() -> Option<String> {
        let target = TARGET.get()?;
        let addresses = target.config(env).ok()?.0.addresses.join(", ");
        Some(match &target.cluster {
            Some(cluster) => format!("{addresses}, which forwards to cluster {cluster}"),
            None => addresses,
        })
    }

    /// Names the cluster that the command uses, if it uses one. Blocks for a request to that cluster.
    pub(super) fn describe_target() -> Option<String> {
        let target = TARGET.get()?;
        let ask = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .ok()?;
            runtime.block_on(async {
                let client = target.open().ok()?;
                let info = tokio::time::timeout(TARGET_TIMEOUT, client.server_info()).await;
                Some(info.ok()?.ok()?.cluster)
            })
        };
        // The caller is inside the command's runtime.
        let name = std::thread::scope(|scope| scope.spawn(ask).join()).ok().flatten();
        let (config, _) = target.config(env).ok()?;
        let name = name
            .or_else(|| target.cluster.clone())
            .unwrap_or_else(|| "(no response)".into());
        Some(format!("cluster {name} through {}", config.addresses.join(", ")))
    }

    /// Returns a client for a fixed namespace, regardless of the flags and the context.
    pub(super) fn client_in(&self, globals: &Globals, namespace: &str) -> Result<Client, Failure> {
        let mut connect = self.merged_with(globals);
        connect.namespace = Some(namespace.to_owned());
        connect.open()
    }

    /// Returns the login of the selected context.
    pub(super) fn login(&self, globals: &Globals) -> Result<Login, Failure> {
        let (_, context) = self.merged_with(globals).config(env)?;
        context.login.ok_or_else(|| {
            Failure::usage("a login belongs to a context, and no context is selected for these servers")
                .hint("create one with `mainstem context add NAME --server HOST:PORT --use`, or pass --context NAME")
        })
    }

    /// Returns the cluster to log in to. Fails if the token could not be used afterwards.
    pub(super) fn login_target(&self, globals: &Globals) -> Result<LoginTarget, Failure> {
        let (login, connect) = (self.login(globals)?, self.merged_with(globals));
        if connect.key_file.is_some() || connect.token_file.is_some() || connect.cluster.is_some() {
            return Err(Failure::usage(
                "a login cannot use --key-file, --token-file or --cluster",
            ));
        }
        let (config, context) = connect.config(env)?;
        // Otherwise a logout would silently select the key, which may have more rights.
        if context.key.is_some() {
            return Err(Failure::usage("the context has an API key")
                .hint("create another for the login, with `mainstem context add NAME --server HOST:PORT --use`"));
        }
        let is_insecure = connect.is_insecure(&context)?;
        let has_tls = connect.tls_ca.is_some() || connect.tls_cert.is_some() || context.tls.is_some();
        let is_private = |address: &String| address.starts_with("https://") || is_loopback_address(address);
        if !is_insecure && !has_tls && connect.tls_server_name.is_none() && !config.addresses.iter().all(is_private) {
            return Err(
                Failure::usage("a login needs TLS, because others on the network could read the token").hint(
                    "give the context --tls-ca FILE or https:// addresses, or --insecure-key if you trust the network",
                ),
            );
        }
        Ok(LoginTarget {
            client: connect.without_credential(config, &context)?,
            login,
            overriding_variable: CREDENTIAL_VARIABLES.into_iter().find(|name| env(name).is_some()),
            is_insecure,
        })
    }

    fn is_insecure(&self, context: &Context) -> Result<bool, Failure> {
        Ok(self.insecure_key || context.insecure_key || insecure_key_from_env()?)
    }

    fn without_credential(&self, mut config: ClientConfig, context: &Context) -> Result<Client, Failure> {
        config.tls = self.tls(context)?;
        let mut client = Client::new(config)?;
        // A long-running command must use renewed certificates.
        let files = context.tls.clone().unwrap_or_default();
        if let Some(ca) = self.tls_ca.clone().or(files.ca) {
            client = client.with_ca_file(ca)?;
        }
        if let (Some(cert), Some(key)) = (self.tls_cert.clone().or(files.cert), self.tls_key.clone().or(files.key)) {
            client = client.with_identity_files(cert, key)?;
        }
        Ok(client)
    }

    fn open(&self) -> Result<Client, Failure> {
        let (config, context) = self.config(env)?;
        let is_local = config.addresses.iter().all(|address| is_loopback_address(address));
        let mut client = self.without_credential(config, &context)?;
        if let Some(credential) = self.credential(&context, is_local)? {
            client = credential.add_to(&client, self.is_insecure(&context)?)?;
        }
        FIRST_CLIENT.get_or_init(|| client.clone());
        let names_a_cluster = context.tls.is_some() || context.servers.iter().any(|server| server != DEFAULT_ADDRESS);
        IS_DEV_TARGET.get_or_init(|| is_local && !names_a_cluster);
        match &self.cluster {
            Some(cluster) => Ok(client.of_cluster(cluster)?),
            None => Ok(client),
        }
    }

    fn credential(&self, context: &Context, is_local: bool) -> Result<Option<Credential>, Failure> {
        match (&self.key_file, &self.token_file) {
            (Some(_), Some(_)) => return Err(Failure::usage("--key-file and --token-file cannot be given together")),
            (Some(file), None) => return Credential::key_file(file).map(Some),
            (None, Some(file)) => return Ok(Some(Credential::TokenFile(file.clone()))),
            (None, None) => {}
        }
        let login = context.login.as_ref().filter(|login| login.exists());
        // Like its addresses, the credential of an explicitly requested context takes precedence over the environment.
        if (self.context.is_none() || (context.key.is_none() && login.is_none()))
            && let Some(credential) = Credential::from_env()?
        {
            return Ok(Some(credential));
        }
        if let (None, Some(login)) = (&context.key, login) {
            return Ok(Some(Credential::TokenFile(login.token_file()?)));
        }
        if context.key.is_none() && is_local {
            return Ok(generated_key()?.map(Credential::Key));
        }
        Ok(context.key.clone().map(Credential::Key))
    }

    /// Returns the effective namespace.
    pub(super) fn namespace(&self, globals: &Globals) -> Result<String, Failure> {
        let named = self.merged_with(globals).config(env)?.0.namespace;
        Ok(if named.is_empty() {
            DEFAULT_NAMESPACE.to_owned()
        } else {
            named
        })
    }

    pub(super) fn has_namespace_flag(&self) -> bool {
        self.namespace.is_some()
    }

    fn without_namespace(&self) -> Self {
        Connect {
            namespace: None,
            ..self.clone()
        }
    }

    /// Returns the namespace that applies to a command without --namespace.
    pub(super) fn inherited_namespace(&self, globals: &Globals) -> Result<String, Failure> {
        self.without_namespace().namespace(globals)
    }

    /// Like [`flags`](Self::flags), for a suggested command that selects its own namespace.
    pub(super) fn flags_without_namespace(&self, globals: &Globals) -> String {
        self.without_namespace().flags(globals)
    }

    /// Formats the connection flags in use, each with a leading space, so that a suggested command reaches the same
    /// cluster and namespace.
    pub(super) fn flags(&self, globals: &Globals) -> String {
        let connect = self.merged_with(globals);
        let path = |path: Option<PathBuf>| path.map(|path| path.display().to_string());
        let flags = [
            ("server", Some(connect.server.join(",")).filter(|list| !list.is_empty())),
            ("context", connect.context),
            ("key-file", path(connect.key_file)),
            ("token-file", path(connect.token_file)),
            ("cluster", connect.cluster),
            ("namespace", connect.namespace),
            ("tls-ca", path(connect.tls_ca)),
            ("tls-cert", path(connect.tls_cert)),
            ("tls-key", path(connect.tls_key)),
            ("tls-server-name", connect.tls_server_name),
        ];
        let given = flags
            .into_iter()
            .filter_map(|(name, value)| Some(format!(" --{name} {}", shell_word(&value?))));
        given
            .chain(connect.insecure_key.then(|| " --insecure-key".to_owned()))
            .chain(connect.no_learn.then(|| " --no-learn".to_owned()))
            .collect()
    }

    /// Returns a copy in which the global flags apply, unless the subcommand has its own.
    fn merged_with(&self, globals: &Globals) -> Self {
        let mut connect = self.clone();
        if connect.server.is_empty() {
            connect.server.clone_from(&globals.server);
        }
        connect.context = connect.context.or_else(|| globals.context.clone());
        connect.key_file = connect.key_file.or_else(|| globals.key_file.clone());
        connect.token_file = connect.token_file.or_else(|| globals.token_file.clone());
        connect.insecure_key |= globals.insecure_key;
        connect
    }

    /// Returns the client's settings without TLS, and the context. The context has a key or a login only if it is meant
    /// for the servers.
    fn config(&self, env: impl Fn(&str) -> Option<String>) -> Result<(ClientConfig, Context), Failure> {
        for (name, flag) in [
            ("MAINSTEM_CONTEXT", &self.context),
            ("MAINSTEM_NAMESPACE", &self.namespace),
        ] {
            // Otherwise a command would use the default, and could delete the wrong stream.
            if flag.is_none() && std::env::var_os(name).is_some_and(|value| value.is_empty()) {
                let hint = format!("check for an unset shell variable, or unset {name}");
                return Err(Failure::usage(format!("{name} must not be empty")).hint(hint));
            }
        }
        // An explicitly requested context takes precedence over an address from the environment.
        let from_env = if self.context.is_none() {
            env("MAINSTEM_SERVER")
        } else {
            None
        };
        let servers: Vec<String> = match from_env {
            Some(list) if self.server.is_empty() => list.split(',').map(str::to_owned).collect(),
            _ => self.server.clone(),
        };
        let is_addressed = !servers.is_empty();
        let mut context = match self.context.clone().or_else(|| env("MAINSTEM_CONTEXT")) {
            Some(name) => context::load(&name)?,
            None => match context::current() {
                // An unreadable current context is ignored if the server address was given explicitly.
                Err(_) if is_addressed => Context::default(),
                context => context?.unwrap_or_default(),
            },
        };
        let addresses = if is_addressed {
            servers
        } else {
            if context.servers.is_empty() {
                context.servers = vec![DEFAULT_ADDRESS.to_owned()];
            }
            context.servers.clone()
        };
        // A context's credentials are meant for its own servers. They are used for other servers only if the user
        // named the context with `--context`.
        if self.context.is_none() && !addresses.iter().all(|a| context.has_server(a)) {
            (context.tls, context.key, context.login, context.insecure_key) = (None, None, None, false);
        }
        let mut config = ClientConfig::new(addresses.iter().map(|a| a.trim()).filter(|a| !a.is_empty()));
        config.namespace = self
            .namespace
            .clone()
            .or_else(|| env("MAINSTEM_NAMESPACE"))
            .or(context.namespace.take())
            .unwrap_or_default();
        config.call_timeout = match self.timeout {
            Duration::ZERO => TIMEOUT_MAX,
            time => time.min(TIMEOUT_MAX),
        };
        config.retry_for = self.connect_for;
        config.learn_nodes = !self.no_learn;
        Ok((config, context))
    }

    /// Reads the certificate files. A file may be a pipe, so they are read only to connect.
    fn tls(&self, context: &Context) -> Result<Option<TlsConfig>, Failure> {
        let given = context.tls.clone().unwrap_or_default();
        let ca = self.tls_ca.clone().or(given.ca);
        let cert = self.tls_cert.clone().or(given.cert);
        let key = self.tls_key.clone().or(given.key);
        let server_name = self.tls_server_name.clone().or(given.server_name);
        if ca.is_none() && cert.is_none() && server_name.is_none() {
            return Ok(None);
        }
        Ok(Some(TlsConfig {
            ca_pem: ca.map(|ca| read(Pem::Certificates, &ca)).transpose()?,
            identity_pem: match (cert, key) {
                (Some(cert), Some(key)) => Some((read(Pem::Certificates, &cert)?, read(Pem::PrivateKey, &key)?)),
                (Some(_), None) | (None, Some(_)) => {
                    return Err(Failure::usage(
                        "a client certificate and its key must be given together (--tls-cert and --tls-key)",
                    ));
                }
                (None, None) => None,
            },
            server_name,
        }))
    }
}
