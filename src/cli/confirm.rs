//! Confirmation of operations that cannot be undone.

use std::io::{self, IsTerminal as _, Write as _};

use super::failure::{Exit, Failure};

/// Returns whether standard input is a terminal, so that the user can be prompted.
pub(super) fn can_ask() -> bool {
    io::stdin().is_terminal()
}

/// Names the cluster, and prompts for confirmation, unless `yes` is set. Fails if there is no terminal to prompt on.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !can_ask() {
        return Err(
            Failure::usage(format!("not confirmed, nothing was changed: {question}"))
                .with_server()
                .hint("pass --yes to confirm, or run the command in a terminal"),
        );
    }
    let target = super::connect::Connect::describe_target();
    let mut err = io::stderr().lock();
    if let Some(target) = target {
        writeln!(err, "This command uses {target}.")?;
    }
    write!(err, "{question} [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => {
            Err(Failure::new(Exit::Failed, "not confirmed, nothing was changed").hint("pass --yes to skip the prompt"))
        }
    }
}
