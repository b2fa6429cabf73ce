//! `mainstem context`: named connection settings, stored as one TOML file per context.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mainstem_protocol::text;
use serde::{Deserialize, Serialize};

use super::api_key;
use super::confirm::confirm;
use super::connect::{Globals, env};
use super::failure::{Exit, Failure};
use super::login::Login;
use super::output::{self, Format, FormatArg};
use crate::client::ApiKey;

/// The contents of a context file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Context {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) description: Option<String>,
    /// `host:port` of any of the cluster's nodes.
    pub(super) servers: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) namespace: Option<String>,
    /// The API key. It is never serialized, so that no listing can show it; [`Context::to_toml`] adds it to the file.
    #[serde(default, skip_serializing, deserialize_with = "deserialize_key")]
    pub(super) key: Option<ApiKey>,
    /// Whether a key may be sent to the context's servers without TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) insecure_key: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tls: Option<Tls>,
    /// Set for a saved context. The tokens are in files of their own, because commands renew them.
    #[serde(skip)]
    pub(super) login: Option<Login>,
}

fn deserialize_key<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<ApiKey>, D::Error> {
    let text = String::deserialize(deserializer)?;
    ApiKey::parse(&text).map(Some).map_err(serde::de::Error::custom)
}

impl Context {
    fn to_toml(&self) -> String {
        let settings = toml::to_string(self).expect("a context serializes to TOML");
        match &self.key {
            Some(key) => format!("key = \"{}\"\n{settings}", key.expose()),
            None => settings,
        }
    }

    /// Returns whether `address` is one of the context's servers.
    pub(super) fn has_server(&self, address: &str) -> bool {
        let bare = |address: &str| {
            let address = address.trim().trim_end_matches('/');
            let scheme = address.split_once("://").map_or(address, |(_, rest)| rest);
            scheme.to_ascii_lowercase()
        };
        self.servers.iter().any(|server| bare(server) == bare(address))
    }
}

/// Paths of PEM files.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tls {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ca: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cert: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) server_name: Option<String>,
}

/// Contexts are TOML files in $XDG_CONFIG_HOME/mainstem/contexts (or ~/.config/mainstem/contexts).
#[derive(Debug, Args)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    /// Create or replace a context; replacing it ends its login
    Add {
        /// Context name: letters, digits, `-`, `_` and `.`
        name: String,
        /// Server addresses, separated by commas
        #[arg(long, short = 's', value_name = "HOST:PORT", value_delimiter = ',', required = true)]
        server: Vec<String>,
        /// Free-form description
        #[arg(long)]
        description: Option<String>,
        /// Namespace of the streams
        #[arg(long)]
        namespace: Option<String>,
        /// Copy the API key in this file into the context, whose file then gets mode 0600
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Send the API key to these servers even without TLS
        #[arg(long)]
        insecure_key: bool,
        /// Connect with TLS and trust the CA certificates in this PEM file
        #[arg(long, value_name = "FILE")]
        tls_ca: Option<PathBuf>,
        /// Client certificate chain (PEM)
        #[arg(long, value_name = "FILE", requires = "tls_key")]
        tls_cert: Option<PathBuf>,
        /// Private key for --tls-cert (PEM)
        #[arg(long, value_name = "FILE", requires = "tls_cert")]
        tls_key: Option<PathBuf>,
        /// Name to expect in the server's certificate, if it differs from the host in the address
        #[arg(long, value_name = "NAME")]
        tls_server_name: Option<String>,
        /// Also make it the current context
        #[arg(long = "use")]
        select: bool,
        /// Do not ask for confirmation before dropping the key of an existing context
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(FormatArg),
    /// Set the current context
    #[command(visible_alias = "select")]
    Use {
        /// Context name, or `-` for none
        name: String,
    },
    /// Remove a context
    #[command(visible_alias = "delete")]
    Rm {
        /// Context name
        name: String,
        /// Do not ask for confirmation if the context holds a key
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

fn config_dir() -> Result<PathBuf, Failure> {
    config_dir_from(|name| std::env::var_os(name))
}

fn config_dir_from(env: impl Fn(&str) -> Option<OsString>) -> Result<PathBuf, Failure> {
    // The XDG specification says to ignore relative paths. Otherwise contexts would depend on the working directory.
    let set = |name| env(name).map(PathBuf::from).filter(|path| path.is_absolute());
    set("XDG_CONFIG_HOME")
        .or_else(|| set("HOME").map(|h| h.join(".config")))
        .map(|base| base.join("mainstem"))
        .ok_or_else(|| {
            Failure::new(
                Exit::Failed,
                "cannot locate the contexts: neither XDG_CONFIG_HOME nor HOME is an absolute path",
            )
        })
}

fn path_of(home: &Path, name: &str) -> Result<PathBuf, Failure> {
    let good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > 64 || name.starts_with(['.', '-']) || !name.chars().all(good) {
        return Err(Failure::usage(format!(
            "invalid context name `{name}`: use 1-64 letters, digits, `-`, `_` and `.`, and do not start with `-` or \
             `.`"
        )));
    }
    Ok(home.join("contexts").join(format!("{name}.toml")))
}

/// Returns the current context, if any.
pub(super) fn current() -> Result<Option<Context>, Failure> {
    // A missing home directory is not an error: it only means that there are no contexts.
    let Ok(home) = config_dir() else { return Ok(None) };
    current_in(&home)?.map(|name| load_in(&home, &name)).transpose()
}

fn current_in(home: &Path) -> Result<Option<String>, Failure> {
    let path = home.join("current-context");
    match text::read(&path) {
        Ok(name) => Ok(Some(name.trim().to_owned()).filter(|n| !n.is_empty())),
        // The file does not exist, or the directory is inaccessible and so holds no usable contexts.
        Err(_) if path.symlink_metadata().is_err() => Ok(None),
        Err(e) => Err(Failure::from(e).context(format!(
            "cannot read {}, which names the current context",
            path.display()
        ))),
    }
}

/// Selects a context, or none if `name` is empty.
fn set_current(home: &Path, name: &str) -> Result<(), Failure> {
    write(&home.join("current-context"), name)
}

/// Reads a context.
pub(super) fn load(name: &str) -> Result<Context, Failure> {
    load_in(&config_dir()?, name)
}

fn load_in(home: &Path, name: &str) -> Result<Context, Failure> {
    let path = path_of(home, name)?;
    let text = text::read(&path).map_err(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            return Failure::from(e).context(path.display());
        }
        Failure::new(Exit::NotFound, format!("context `{name}` was not found")).hint(
            "`mainstem context ls` lists the contexts; `mainstem context add NAME --server HOST:PORT` creates one",
        )
    })?;
    let mut context: Context = toml::from_str(&text).map_err(|e: toml::de::Error| {
        // Give only the line number, because the full error quotes the line, which may hold the key.
        let before = e.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        Failure::usage(format!(
            "invalid context file {}, line {}: {}",
            path.display(),
            before.matches('\n').count() + 1,
            e.message().trim()
        ))
    })?;
    context.login = Some(Login::new(home, name, &context));
    Ok(context)
}

fn names_in(home: &Path) -> Result<Vec<String>, Failure> {
    let entries = match std::fs::read_dir(home.join("contexts")) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e.into()),
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        names.extend(name.to_str().and_then(|n| n.strip_suffix(".toml")).map(str::to_owned));
    }
    names.sort();
    Ok(names)
}

/// Replaces a file atomically, so that readers see either the old or the new one.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    replace(path, |new| std::fs::write(new, text))
}

pub(super) fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), Failure> {
    let folder = path.parent().expect("the path has a parent directory");
    let put = || {
        std::fs::create_dir_all(folder)?;
        let new = path.with_extension("new");
        // A leftover file would keep its permissions.
        let _ = std::fs::remove_file(&new);
        create(&new)?;
        std::fs::rename(&new, path)
    };
    put().map_err(|e| Failure::from(e).context(format!("cannot write {}", path.display())))
}

/// Saves the context of a generated region, and returns its name. Never replaces an unrelated context, the key of an
/// existing context, or the choice of the current context.
pub(super) fn save_generated(region: &str, servers: Vec<String>, ca: &Path, key: &ApiKey) -> Result<String, Failure> {
    let home = config_dir()?;
    // The description identifies the context in later runs, even if the output directory has moved.
    let description = Some(format!("region {region} of deployment {}", key.id()));
    let names = names_in(&home)?;
    let mut contexts = names
        .iter()
        .filter_map(|name| Some((name.clone(), load_in(&home, name).ok()?)));
    let existing = contexts.find(|(name, context)| {
        context.description == description || {
            // A rotation of the key replaces the context, including its description.
            name == region
                && context.servers.iter().any(|server| servers.contains(server))
                && context.tls.as_ref().and_then(|tls| tls.ca.as_deref()) == Some(ca)
        }
    });
    let (name, mut context) = existing.unwrap_or_else(|| {
        let (mut name, mut number) = (region.to_owned(), 1);
        while names.contains(&name) {
            number += 1;
            name = format!("{region}-{number}");
        }
        (
            name,
            Context {
                description,
                key: Some(key.clone()),
                ..Context::default()
            },
        )
    });
    context.servers = servers;
    context.tls.get_or_insert_default().ca = Some(ca.to_owned());
    replace(&path_of(&home, &name)?, |new| {
        api_key::create_private(new, context.to_toml())
    })?;
    if name != region {
        output::warning(format!(
            "the context of region {region} is named {name}, because the name {region} was taken"
        ));
    }
    Ok(name)
}

/// Asks for confirmation if the context holds a key, which may be the only copy.
fn confirm_dropping_key(home: &Path, name: &str, yes: bool, action: &str) -> Result<(), Failure> {
    match load_in(home, name).ok().and_then(|context| context.key) {
        Some(key) => confirm(
            yes,
            &format!("{action} context {name}, and drop its copy of key {}?", key.id()),
        ),
        None => Ok(()),
    }
}

/// Follows the change of a context, because a pending `mainstem login` can save its token until then.
fn end_login(home: &Path, name: &str) -> Result<(), Failure> {
    Login::new(home, name, &Context::default()).remove()
}

impl ContextArgs {
    pub(super) fn run(mut self, globals: &Globals) -> Result<(), Failure> {
        if let ContextCommand::Add {
            key_file, insecure_key, ..
        } = &mut self.command
        {
            if globals.token_file.is_some() {
                return Err(Failure::usage("a context cannot have a token file").hint("set MAINSTEM_CLIENT_TOKEN_FILE"));
            }
            *key_file = key_file.take().or_else(|| globals.key_file.clone());
            *insecure_key |= globals.insecure_key;
        }
        self.run_in(&config_dir()?)
    }

    fn run_in(self, home: &Path) -> Result<(), Failure> {
        match self.command {
            ContextCommand::Add {
                name,
                server,
                description,
                namespace,
                key_file,
                insecure_key,
                tls_ca,
                tls_cert,
                tls_key,
                tls_server_name,
                select,
                yes,
            } => {
                let absolute = |p: Option<PathBuf>| p.map(std::path::absolute).transpose();
                let tls = Tls {
                    ca: absolute(tls_ca)?,
                    cert: absolute(tls_cert)?,
                    key: absolute(tls_key)?,
                    server_name: tls_server_name,
                };
                for file in [&tls.ca, &tls.cert, &tls.key].into_iter().flatten() {
                    // Only a warning, because the file may be created later.
                    if let Err(e) = std::fs::File::open(file) {
                        output::status(format!("warning: cannot read {}: {e}", file.display()));
                    }
                }
                let tls = Some(tls).filter(|t| *t != Tls::default());
                let context = Context {
                    description,
                    servers: server,
                    namespace,
                    key: key_file.as_deref().map(api_key::read).transpose()?,
                    insecure_key,
                    tls,
                    login: None,
                };
                // Reject malformed addresses now rather than at first use.
                crate::client::ClientConfig::new(context.servers.clone()).check()?;
                let path = path_of(home, &name)?;
                if context.key.is_none() {
                    confirm_dropping_key(home, &name, yes, "Replace")?;
                }
                if context.key.is_some() {
                    replace(&path, |new| api_key::create_private(new, context.to_toml()))?;
                } else {
                    write(&path, &context.to_toml())?;
                }
                end_login(home, &name)?;
                output::status(format!("saved context {name} to {}", path.display()));
                if select || names_in(home)?.len() == 1 {
                    set_current(home, &name)?;
                    print_current(&name, &context);
                }
                Ok(())
            }
            ContextCommand::Ls(format) => {
                list(home, format.format)?;
                // An unreadable current context is ignored: the list is useful without it.
                let current = current_in(home)?.and_then(|name| Some((load_in(home, &name).ok()?, name)));
                let overridden = current.and_then(|(context, name)| override_notice(&name, &context, env));
                overridden.into_iter().for_each(output::status);
                Ok(())
            }
            ContextCommand::Use { name } if name == "-" => set_current(home, ""),
            ContextCommand::Use { name } => {
                let context = load_in(home, &name)?;
                set_current(home, &name)?;
                print_current(&name, &context);
                Ok(())
            }
            ContextCommand::Rm { name, yes } => {
                load_in(home, &name).or_else(|e| {
                    if e.exit == Exit::NotFound {
                        Err(e)
                    } else {
                        Ok(Context::default())
                    }
                })?;
                confirm_dropping_key(home, &name, yes, "Remove")?;
                let path = path_of(home, &name)?;
                std::fs::remove_file(path)?;
                end_login(home, &name)?;
                if current_in(home)?.as_deref() == Some(name.as_str()) {
                    set_current(home, "")?;
                }
                output::status(format!("removed context {name}"));
                Ok(())
            }
        }
    }
}

fn print_current(name: &str, context: &Context) {
    match override_notice(name, context, env).or_else(|| key_override_notice(context)) {
        None => output::status(format!("the current context is now {name}")),
        Some(why) => output::status(format!("the current context is now {name}, but {why}")),
    }
}

/// Returns an explanation if an environment variable overrides the current context.
fn override_notice(name: &str, context: &Context, env: impl Fn(&str) -> Option<String>) -> Option<String> {
    if let Some(servers) = env("MAINSTEM_SERVER") {
        // If the variable lists only the context's own servers, the whole context still applies, so no notice is
        // needed.
        let elsewhere = servers.split(',').any(|server| !context.has_server(server));
        return elsewhere.then(|| {
            format!(
                "MAINSTEM_SERVER overrides the current context: commands go to {servers}; run `unset \
                 MAINSTEM_SERVER` or pass --context NAME"
            )
        });
    }
    let other = env("MAINSTEM_CONTEXT").filter(|other| other != name)?;
    Some(format!(
        "MAINSTEM_CONTEXT overrides the current context: commands go to {other}; run `unset MAINSTEM_CONTEXT`"
    ))
}

/// Returns an explanation if an environment variable overrides the context's key.
fn key_override_notice(context: &Context) -> Option<String> {
    context.key.as_ref()?;
    let name = super::connect::CREDENTIAL_VARIABLES
        .into_iter()
        .find(|name| env(name).is_some())?;
    Some(format!("{name} overrides the context's key; run `unset {name}`"))
}

/// A context in the JSON output of `context ls`.
#[derive(Debug, Serialize)]
struct ListedContext {
    name: String,
    current: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_id: Option<String>,
    context: Context,
}

fn list(home: &Path, format: Format) -> Result<(), Failure> {
    let current = current_in(home)?;
    let mut table = output::table(&["", "name", "servers", "namespace", "tls", "key id", "description"]);
    let mut all = Vec::new();
    for name in names_in(home)? {
        let context = load_in(home, &name)?;
        let used = current.as_ref() == Some(&name);
        let key_id = context.key.as_ref().map(|key| key.id().to_owned());
        all.push(ListedContext {
            name: name.clone(),
            key_id: key_id.clone(),
            current: used,
            context: context.clone(),
        });
        table.add_row([
            if used { "*" } else { "" }.to_owned(),
            name,
            context.servers.join(", "),
            context.namespace.unwrap_or_default(),
            if context.tls.is_some() { "yes" } else { "no" }.to_owned(),
            key_id.unwrap_or_default(),
            context.description.unwrap_or_default(),
        ]);
    }
    match format {
        Format::Json => output::json(&all),
        Format::Table if all.is_empty() => {
            output::status("no contexts; create one with `mainstem context add NAME --server HOST:PORT`");
            Ok(())
        }
        Format::Table => output::line(table),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser as _;

    #[derive(Debug, clap::Parser)]
    struct Wrap {
        #[command(flatten)]
        args: ContextArgs,
    }

    fn run(home: &Path, line: &str) -> Result<(), Failure> {
        Wrap::try_parse_from(std::iter::once("context").chain(line.split(' ')))
            .unwrap()
            .args
            .run_in(home)
    }

    #[test]
    fn contexts_can_be_added_selected_and_removed() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        run(home, "add one -s a:1,b:2 --namespace n").unwrap();
        assert_eq!(
            current_in(home).unwrap().as_deref(),
            Some("one"),
            "the first context becomes current"
        );
        run(home, "add two -s c:3 --tls-ca /ca.pem").unwrap();
        assert_eq!(current_in(home).unwrap().as_deref(), Some("one"));
        run(home, "use two").unwrap();
        assert_eq!(load_in(home, "one").unwrap().servers, ["a:1", "b:2"]);
        assert_eq!(
            load_in(home, "two").unwrap().tls.unwrap().ca.unwrap(),
            Path::new("/ca.pem")
        );
        run(home, "rm two").unwrap();
        assert_eq!(current_in(home).unwrap(), None);
        assert_eq!(run(home, "use two").unwrap_err().exit, Exit::NotFound);
        assert_eq!(run(home, "rm two").unwrap_err().exit, Exit::NotFound);
        for bad in ["add ../x -s a:1", "add .x -s a:1", "add x -s nowhere"] {
            assert_eq!(run(home, bad).unwrap_err().exit, Exit::Usage, "{bad}");
        }
        assert_eq!(names_in(home).unwrap(), ["one"]);
    }

    #[test]
    fn login_ends_when_its_context_is_replaced_or_removed() {
        let home = tempfile::tempdir().unwrap();
        let (home, folder) = (home.path(), home.path().join("logins/one"));
        run(home, "add one -s a:1").unwrap();
        for change in ["add one -s b:2", "rm one"] {
            write(&load_in(home, "one").unwrap().login.unwrap().token_path(), "token").unwrap();
            assert!(load_in(home, "one").unwrap().login.unwrap().exists());
            run(home, change).unwrap();
            assert!(!folder.exists(), "{change}");
        }
    }

    #[test]
    fn running_command_does_not_read_the_token_of_other_servers() {
        let home = tempfile::tempdir().unwrap();
        let login_after = |change: &str| {
            run(home.path(), change).unwrap();
            load_in(home.path(), "one").unwrap().login.unwrap()
        };
        let running = login_after("add one -s a:1");
        for (change, is_shared) in [
            ("add one -s b:2", false),
            ("add one -s a:1 --tls-server-name b", false),
            ("add one -s a:1", true),
        ] {
            write(&login_after(change).token_path(), "token").unwrap();
            assert_eq!(running.exists(), is_shared, "{change}");
        }
    }

    #[test]
    fn environment_overrides_the_current_context() {
        let context = Context {
            servers: vec!["a:1".into(), "b:2".into()],
            ..Context::default()
        };
        let why = |name: &str, value: &str| {
            override_notice("one", &context, |requested| {
                (requested == name).then(|| value.to_owned())
            })
        };
        assert!(why("MAINSTEM_SERVER", "c:3").unwrap().contains("commands go to c:3"));
        assert_eq!(
            why("MAINSTEM_SERVER", "b:2, a:1"),
            None,
            "these are the context's own servers"
        );
        assert!(why("MAINSTEM_CONTEXT", "two").unwrap().contains("commands go to two"));
        assert_eq!(why("MAINSTEM_CONTEXT", "one"), None);
    }

    #[test]
    fn config_dir_ignores_relative_paths() {
        let home = |xdg: &str, home: &str| {
            let found = config_dir_from(|name| match name {
                "XDG_CONFIG_HOME" => Some(xdg.into()),
                _ => Some(home.into()),
            });
            found.ok()
        };
        let by_home = Some(PathBuf::from("/home/a/.config/mainstem"));
        assert_eq!(home("/etc/a", "/home/a"), Some("/etc/a/mainstem".into()));
        assert_eq!(home("", "/home/a"), by_home);
        assert_eq!(home("config", "/home/a"), by_home);
        assert_eq!(home("config", "home"), None);
    }

    #[test]
    fn inaccessible_config_dir_has_no_contexts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(
            current_in(&file.join("mainstem")).unwrap(),
            None,
            "the parent is not a directory"
        );
        // A file that exists but cannot be read is an error, because it may select another cluster.
        std::fs::create_dir(dir.path().join("current-context")).unwrap();
        assert!(current_in(dir.path()).unwrap_err().message.contains("current-context"));
    }

    #[test]
    fn unknown_keys_in_a_context_are_rejected() {
        let home = tempfile::tempdir().unwrap();
        write(&path_of(home.path(), "x").unwrap(), "servers = [\"a:1\"]\nserver = 1\n").unwrap();
        let e = load_in(home.path(), "x").unwrap_err();
        assert!(e.message.contains("unknown field `server`"), "{}", e.message);
    }
}
