//! `mainstem access`.

use clap::{Args, Subcommand};
use serde_json::json;

use super::audit::AuditArgs;
use super::report::ReportArgs;
use super::show::{self, mode_name};
use super::{Change, check_propagation, is_admin, unconfirmed_nodes};
use crate::client::Client;
use crate::client::model::access::SYSTEM_NAMESPACE;
use crate::client::proto::{AccessMode, GetAccessReportResponse, WhoAmIResponse};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_quantity, show_time_s};

/// The arguments of `mainstem access`.
#[derive(Debug, Args)]
pub struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum AccessCommand {
    /// Show the access mode and the administrators
    Status(FormatArg),
    /// Allow every request, but count those that a closed cluster would deny
    Watch(ModeArgs),
    /// List the denied requests, and print the commands that allow them
    Report(ReportArgs),
    /// Deny every request that no grant allows; exits with 10 if a node does not confirm the change
    ///
    /// The command must be authenticated as a user with the role `admin`.
    Close(ModeArgs),
    /// Allow every request, including anonymous ones; users and grants are kept
    Open(ModeArgs),
    /// Show the audit log: administrative changes, denials and failed authentications
    Audit(AuditArgs),
}

#[derive(Debug, Args)]
struct ModeArgs {
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl AccessArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = || self.connect.client(globals);
        match self.command {
            AccessCommand::Status(format) => status(&client()?, format.format).await,
            AccessCommand::Watch(args) => args.set(&client()?, AccessMode::Watched).await,
            AccessCommand::Report(args) => args.run(&client()?, &self.connect, globals).await,
            AccessCommand::Close(args) => args.set(&client()?, AccessMode::Closed).await,
            AccessCommand::Open(args) => args.set(&client()?, AccessMode::Open).await,
            AccessCommand::Audit(args) => args.run(&self.connect.client_in(globals, SYSTEM_NAMESPACE)?).await,
        }
    }
}

fn meaning(mode: AccessMode) -> &'static str {
    match mode {
        AccessMode::Open => "every request is allowed",
        AccessMode::Watched => "every request is allowed, and `mainstem access report` lists what closing would deny",
        AccessMode::Closed => "a request is allowed only if a grant covers it",
        AccessMode::Unspecified => "this version does not know the mode",
    }
}

/// Fetches the access report, unless the cluster would deny the request or count it as a denial.
async fn report_for(client: &Client, caller: &WhoAmIResponse) -> Result<Option<GetAccessReportResponse>, Failure> {
    if caller.mode() == AccessMode::Open || is_admin(caller) {
        Ok(Some(client.access_report().await?))
    } else {
        Ok(None)
    }
}

async fn status(client: &Client, format: Format) -> Result<(), Failure> {
    let caller = client.who_am_i().await?;
    let report = report_for(client, &caller).await?;
    let (mode, report) = (caller.mode(), report.as_ref());
    let since_us = report.map(|report| report.mode_since_us).filter(|us| *us > 0);
    if format == Format::Json {
        return output::json(&json!({
            "mode": mode_name(mode),
            "mode_since_us": since_us,
            "user": caller.user,
            "administrators": report.map(|report| &report.administrators),
        }));
    }
    let mut pairs = vec![("access", format!("{}: {}", mode_name(mode), meaning(mode)))];
    pairs.extend(since_us.map(|us| ("since", show_time_s(us))));
    pairs.extend(report.map(|report| ("administrators", show::list(report.administrators.clone(), ", "))));
    pairs.push(("your user", caller.user));
    output::data(output::pairs(&pairs).as_bytes())
}

impl ModeArgs {
    async fn set(self, client: &Client, mode: AccessMode) -> Result<(), Failure> {
        let caller = client.who_am_i().await?;
        match (caller.mode() == AccessMode::Closed, mode == AccessMode::Closed) {
            (false, true) => self.confirm_closing(client, &caller).await?,
            // For any other user, the server's denial is more useful than a prompt.
            (true, false) if is_admin(&caller) => confirm(
                self.yes,
                "Stop enforcing the grants? Any client that can connect will be able to read and delete all data.",
            )?,
            (true, _) | (false, false) => {}
        }
        let response = client.set_access_mode(mode).await?;
        let propagation = response.propagation.as_ref();
        if self.format.format == Format::Json {
            output::json(&json!({
                "mode": mode_name(mode),
                "previous_mode": mode_name(response.previous_mode()),
                "administrators": response.administrators,
                "unconfirmed_nodes": unconfirmed_nodes(propagation),
            }))?;
        }
        let change = if mode == AccessMode::Closed {
            Change::Restricts
        } else {
            Change::Allows
        };
        check_propagation(propagation, change)?;
        let when = if response.previous_mode() == mode {
            "already"
        } else {
            "now"
        };
        output::status(format!("the cluster is {when} {}: {}", mode_name(mode), meaning(mode)));
        if mode == AccessMode::Closed {
            output::status(format!("administrators: {}", response.administrators.join(", ")));
        }
        Ok(())
    }

    async fn confirm_closing(&self, client: &Client, caller: &WhoAmIResponse) -> Result<(), Failure> {
        if !is_admin(caller) {
            let message = format!(
                "only an administrator can close the cluster, and this command runs as user {}",
                caller.user
            );
            let mut failure = Failure::new(Exit::Denied, message).hint(
                "create one with `mainstem user create NAME --role admin --key-out admin.key`, and repeat this \
                 command with `--key-file admin.key`",
            );
            failure.outcome = "nothing was changed".into();
            return Err(failure);
        }
        if caller.mode() == AccessMode::Watched {
            let denials = client.access_report().await?.denials;
            if !denials.is_empty() {
                let requests = show_quantity(denials.iter().map(|denial| denial.count).sum(), "request");
                output::warning(format!(
                    "a closed cluster would have denied {requests}; see `mainstem access report`"
                ));
            }
        }
        confirm(
            self.yes,
            "Close the cluster? Clients without a grant will be denied, and their sessions will end.",
        )
    }
}
