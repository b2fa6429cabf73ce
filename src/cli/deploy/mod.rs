//! `mainstem deploy`: generates the files of every node from one deployment file. It contacts no machine.

mod address;
mod changes;
mod config;
mod directory;
mod file;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;

use self::address::Listener;
use self::changes::Configs;
use self::config::{CONFIG_DIR, Config};
use self::directory::{
    ADMIN_KEY_FILE, CONFIG_FILE, Directory, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, TOKEN_FILE, node_dir,
};
use self::file::{Deployment, Node, Region};
use crate::authority::{self, Authority, CERTIFICATE_FILE, Subject};
use crate::client::ApiKey;
use crate::failure::Failure;
use crate::{api_key, context, output};

/// Generate the configuration, certificates and secrets of every node
///
/// FILE has a section such as `[regions.eu]` for each cluster, with a line such as `nodes = ["eu1", "eu2", "eu3"]`. The
/// command writes one directory per node, and saves a context per region. The clusters are closed, use TLS, and mirror
/// each other's streams. Run it again after you add a node or a region: it keeps existing secrets, and lists the files
/// to copy. It contacts no machine. See docs/operate/deploy.md.
///
/// The output directory also holds the CA's key in `ca-key.pem`, which no node receives, and the cluster tokens in
/// `tokens/REGION`. A region that was added later has its admin key in `admin-keys/REGION`. The previous versions of
/// changed files are kept in `replaced/TIME/`. If a context's name is taken, the new context is named NAME-2.
///
/// A node listens on IPv4 unless its host is an IPv6 address. Nodes with loopback hosts, such as `localhost:7411` and
/// `localhost:7421`, run in place, with their data in OUT/data. Start each with `mainstem server --config
/// OUT/nodes/NAME/mainstem.toml`.
///
/// To adopt a manually configured cluster, provide `ca.pem`, `ca-key.pem`, `admin.key` and `tokens/REGION` before the
/// first run. Use the existing cluster name, node names and data directory.
#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Deployment file (TOML)
    file: PathBuf,
    /// Output directory [default: FILE without its extension]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Renew all node certificates, and not only those in the last third of their lifetime
    #[arg(long)]
    renew: bool,
}

fn generate_configs(deployment: &Deployment, out: &Path) -> Result<Configs, Failure> {
    let mut configs = Configs::new();
    for region in &deployment.regions {
        for node in &region.nodes {
            configs.insert(node.name.clone(), Config::generate(deployment, region, node, out)?);
        }
    }
    Ok(configs)
}

fn generate_token() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}

impl DeployArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let mut deployment = Deployment::read(&self.file)?;
        let out = self.out.unwrap_or_else(|| self.file.with_extension(""));
        if out.exists() && !out.is_dir() {
            return Err(Failure::usage(format!("{} is not a directory", out.display()))
                .hint("choose the output directory with --out DIR"));
        }
        let directory = Directory::open(&out)?;
        let absolute = out.canonicalize()?;
        let previous = directory.configs()?;
        changes::reconcile(&mut deployment, &previous)?;
        let current = generate_configs(&deployment, &absolute)?;

        // Load every shared secret before any node's files change.
        if !previous.is_empty() {
            directory.require(Path::new(CERTIFICATE_FILE))?;
        }
        let authority = Authority::open(&out)?;
        directory.secret(Path::new(ADMIN_KEY_FILE), !previous.is_empty(), || {
            ApiKey::generate().expose().to_owned()
        })?;
        let (mut tokens, mut admin_keys) = (Vec::new(), BTreeMap::new());
        for region in &deployment.regions {
            let in_use = previous.values().any(|config| config.region() == region.name);
            tokens.push(directory.secret(&Path::new("tokens").join(&region.name), in_use, generate_token)?);
            let own_key = Path::new("admin-keys").join(&region.name);
            // Any earlier key may have been revoked.
            if !in_use && !previous.is_empty() {
                directory.write(&own_key, format!("{}\n", ApiKey::generate().expose()).as_bytes())?;
                output::status(format!(
                    "the admin key of {} is {}",
                    region.name,
                    out.join(&own_key).display()
                ));
            }
            let file = Some(out.join(own_key)).filter(|file| file.exists());
            let key = api_key::read(&file.unwrap_or_else(|| out.join(ADMIN_KEY_FILE)))?;
            admin_keys.insert(region.name.clone(), key);
        }

        let generator = Generator {
            deployment,
            directory,
            previous,
            current,
            authority,
            admin_keys,
            renew: self.renew,
        };
        let mut updates = Vec::new();
        for (region, token) in generator.deployment.regions.iter().zip(&tokens) {
            for node in &region.nodes {
                updates.push(generator.write_node(region, node, token)?);
            }
        }
        let contexts = generator.save_contexts(&absolute.join(CERTIFICATE_FILE));
        generator.report(&updates, &contexts)
    }
}

struct Generator {
    deployment: Deployment,
    directory: Directory,
    previous: Configs,
    current: Configs,
    authority: Authority,
    /// By region.
    admin_keys: BTreeMap<String, ApiKey>,
    renew: bool,
}

/// The changes to one node's directory.
struct Update<'a> {
    node: &'a Node,
    files: Vec<&'static str>,
    expiry: Option<SystemTime>,
}

impl Generator {
    fn write_node<'a>(&self, region: &Region, node: &'a Node, token: &[u8]) -> Result<Update<'a>, Failure> {
        let (directory, dir) = (&self.directory, node_dir(&node.name));
        let key_text = match directory.read(&dir.join(NODE_KEY_FILE))? {
            Some(text) => text,
            None => authority::generate_key()?.serialize_pem(),
        };
        let key = authority::parse_key(&key_text, &directory.path.join(&dir).join(NODE_KEY_FILE))?;
        let mut hosts = region.aliases.clone();
        hosts.push(node.address.host.clone());
        let subject = Subject {
            name: &node.name,
            cluster: &region.name,
            hosts: &hosts,
        };
        let certificate = match directory.read(&dir.join(NODE_CERTIFICATE_FILE))? {
            Some(text) if !self.renew && self.authority.is_current(&text, &subject, &key) => text,
            _ => self
                .authority
                .sign(&subject, &key, Some(self.deployment.certificate_lifetime))?,
        };
        let mut update = Update {
            node,
            files: Vec::new(),
            expiry: self.authority.expiry(&certificate),
        };
        let mut files = vec![
            (CERTIFICATE_FILE, self.authority.trusted.clone().into_bytes()),
            (NODE_KEY_FILE, key_text.into()),
            (NODE_CERTIFICATE_FILE, certificate.into()),
            (TOKEN_FILE, token.to_owned()),
        ];
        // The operator deletes a node's copy of the key once the cluster has formed.
        let was_deleted = self.previous.get(&node.name).is_some_and(Config::bootstraps)
            && directory.read(&dir.join(ADMIN_KEY_FILE))?.is_none();
        if node.bootstraps && !was_deleted {
            files.push((
                ADMIN_KEY_FILE,
                format!("{}\n", self.admin_keys[&region.name].expose()).into(),
            ));
        }
        // The configuration is written last, because it marks the directory as complete.
        files.push((CONFIG_FILE, self.current[&node.name].to_toml().into()));
        for (name, contents) in files {
            if directory.write(&dir.join(name), &contents)? {
                update.files.push(name);
            }
        }
        Ok(update)
    }

    /// Returns the name of each region's saved context. A failure is only a warning, because the nodes' files are complete.
    fn save_contexts(&self, ca: &Path) -> BTreeMap<&str, String> {
        let mut names = BTreeMap::new();
        for region in &self.deployment.regions {
            let servers = region
                .nodes
                .iter()
                .map(|node| node.address.advertised(Listener::Client));
            match context::save_generated(&region.name, servers.collect(), ca, &self.admin_keys[&region.name]) {
                Ok(name) => drop(names.insert(region.name.as_str(), name)),
                Err(error) => output::warning(format!("no context was saved for {}: {}", region.name, error.message)),
            }
        }
        names
    }

    /// Describes how the operator applies an update.
    fn next_step(&self, update: &Update<'_>) -> String {
        let (name, files) = (&update.node.name, &update.files);
        let in_place = update.node.address.is_loopback();
        let Some(previous) = self.previous.get(name) else {
            return if in_place {
                "start the node"
            } else {
                "copy all files; start the node"
            }
            .to_owned();
        };
        if files.is_empty() {
            return "unchanged".to_owned();
        }
        let has_new_settings = previous.without_bootstrap() != self.current[name].without_bootstrap();
        let action = if has_new_settings || files.contains(&TOKEN_FILE) {
            "restart the node"
        } else if files.contains(&NODE_CERTIFICATE_FILE) || files.contains(&CERTIFICATE_FILE) {
            "reload the node"
        } else {
            "no restart is needed"
        };
        format!(
            "{} {}; {action}",
            if in_place { "updated" } else { "copy" },
            files.join(" ")
        )
    }

    /// Describes how to start the new nodes in place, or `example` if no node is new.
    fn start_commands(&self, updates: &[Update<'_>], example: &Node) -> String {
        let command = |node: &Node| {
            let config = self.directory.path.join(node_dir(&node.name)).join(CONFIG_FILE);
            format!(
                "\n  mainstem server --config {}",
                output::shell_word(&config.to_string_lossy())
            )
        };
        let new_nodes: String = updates
            .iter()
            .filter(|update| !self.previous.contains_key(&update.node.name))
            .map(|update| command(update.node))
            .collect();
        let start = if new_nodes.is_empty() {
            format!("To start a node:{}", command(example))
        } else {
            format!("Start the new nodes:{new_nodes}")
        };
        format!("\nThe nodes run in place, and reload on SIGHUP. {start}")
    }

    fn report(&self, updates: &[Update<'_>], contexts: &BTreeMap<&str, String>) -> Result<(), Failure> {
        let path = |file: PathBuf| output::shell_word(&self.directory.path.join(file).to_string_lossy());
        for update in updates {
            output::line(format!(
                "{}: {}",
                path(node_dir(&update.node.name)),
                self.next_step(update)
            ))?;
        }
        if let Some(update) = updates.iter().find(|update| !update.files.is_empty()) {
            output::line(if update.node.address.is_loopback() {
                self.start_commands(updates, update.node)
            } else {
                format!(
                    "\nOn each machine, install the copied files, and start, reload or restart the service:\n  \
                     sudo install -D -g mainstem -m 640 -t {CONFIG_DIR} FILE...\n  \
                     sudo systemctl enable --now mainstem    # or reload, or restart one node at a time"
                )
            })?;
        }
        for region in &self.deployment.regions {
            let commands = region
                .nodes
                .iter()
                .find_map(|node| Some(self.current[&node.name].link_commands(self.previous.get(&node.name)?)));
            let Some(commands) = commands.filter(|commands| !commands.is_empty()) else {
                continue;
            };
            output::line(format!(
                "\nWhen the new nodes are running, link {} to them:",
                region.name
            ))?;
            let context = contexts.get(region.name.as_str()).unwrap_or(&region.name);
            for command in commands {
                output::line(format!("  mainstem --context {context} {command}"))?;
            }
        }
        for Region { name, tier, .. } in &self.deployment.regions {
            let Some(tier) = tier else { continue };
            let access = if matches!(
                mainstem_backup::location(tier),
                Ok(mainstem_backup::Location::S3 { .. })
            ) {
                format!("the AWS_* variables (with systemd, from {CONFIG_DIR}/environment)")
            } else {
                "the shared directory mounted".to_owned()
            };
            let (context, tier) = (contexts.get(name.as_str()).unwrap_or(name), output::shell_word(tier));
            output::line(format!(
                "\nWhen every node of {name} runs with {access}, set the tier:\n  \
                 mainstem --context {context} cluster tier set {tier}"
            ))?;
        }
        output::line("\nTo check the result:")?;
        for Region { name, nodes, .. } in &self.deployment.regions {
            let Some(context) = contexts.get(name.as_str()) else {
                continue;
            };
            output::line(format!(
                "  mainstem --context {context} cluster health --exit-when-healthy --nodes {}",
                nodes.len()
            ))?;
        }
        if let Some(expiry) = updates.iter().filter_map(|update| update.expiry).min() {
            let date = humantime::format_rfc3339_seconds(expiry).to_string();
            let step = if self.authority.own_expiry() == Some(expiry) {
                "Replace the CA's certificate, and run this command again,"
            } else {
                "Renew the certificates with --renew"
            };
            output::line(format!("\n{step} before {date:.10}."))?;
        }
        let out = self.directory.path.display();
        output::line(format!(
            "Back up {out} and keep it private: it holds the CA's key and the admin key."
        ))?;

        for region in &self.deployment.regions {
            changes::warnings(region, &self.previous, &self.current)
                .iter()
                .for_each(output::warning);
        }
        for name in self.previous.keys().filter(|name| !self.current.contains_key(*name)) {
            output::warning(format!(
                "node {name} is no longer in the file, and this command does not remove nodes. If it is still in its \
                 cluster, run `mainstem node drain {name}` and `mainstem node remove {name}`. Then delete {}, which \
                 ends this warning",
                path(node_dir(name))
            ));
        }
        Ok(())
    }
}
