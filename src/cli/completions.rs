//! Shell completion. The generated script completes commands and flags, and calls `mainstem complete-name` for names.

use std::time::Duration;

use clap::{ArgMatches, Command, FromArgMatches as _};
use clap_complete::Shell;

use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output;

/// The shell is unresponsive for this long if the server is.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Stands for the word at the cursor.
const CURSOR: &str = "CURSOR-WORD";

const BASH: &str = r#"
_mainstem_with_names() {
    local words i names=
    # COMP_WORDS splits addresses at their colons.
    read -ra words <<<"${COMP_LINE:0:COMP_POINT}_"
    for i in "${!words[@]}"; do
        words[i]=${words[i]//[\"\']/}
        [[ ${words[i]} =~ ^\$([A-Za-z_][A-Za-z_0-9]*)$ ]] && words[i]=${!BASH_REMATCH[1]}
    done
    [[ $2 == -* ]] || names=$("$1" complete-name -- "${words[@]:1:${#words[@]}-2}" 2>/dev/null)
    COMPREPLY=($(compgen -W "$names" -- "$2"))
    [[ -n $names ]] || _mainstem "$@"
}
complete -F _mainstem_with_names -o bashdefault -o default mainstem
"#;
const ZSH_START: &str = "\n_mainstem() {\n";
const ZSH: &str = r#"    local -a names
    [[ $PREFIX == -* ]] || names=($($words[1] complete-name -- ${(Q)words[2,CURRENT-1]} 2>/dev/null))
    (( $#names )) && compadd -a names && return
"#;
const FISH: &str = r"
function __mainstem_names
    mainstem complete-name -- (commandline -opc)[2..] 2>/dev/null
end
complete -c mainstem -f -n 'count (__mainstem_names) >/dev/null' -a '(__mainstem_names)'
";

pub(super) fn print_script(shell: Shell, mut tree: Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut tree, "mainstem", &mut script);
    let mut script = String::from_utf8_lossy_owned(script);
    if shell == Shell::Bash {
        script += BASH;
    } else if shell == Shell::Fish {
        script += FISH;
    } else if shell == Shell::Zsh {
        script = script.replacen(ZSH_START, &format!("{ZSH_START}{ZSH}"), 1);
    }
    output::data(script.as_bytes())
}

/// Prints the names that can follow `words`. Prints nothing after an error, which would garble the command line.
pub(super) async fn print_names(tree: Command, words: Vec<String>) -> Result<(), Failure> {
    let names = tokio::time::timeout(LOOKUP_TIMEOUT, names(tree, words))
        .await
        .ok()
        .flatten();
    // Bash expands the names, so a server must not be able to send anything else.
    let is_plain = |name: &String| name.chars().all(|c| c.is_alphanumeric() || "-_".contains(c));
    names.into_iter().flatten().filter(is_plain).try_for_each(output::line)
}

fn value<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    matches.try_get_raw(id).ok()??.next_back()?.to_str()
}

async fn names(tree: Command, words: Vec<String>) -> Option<Vec<String>> {
    let line = [vec!["mainstem".to_owned()], words, vec![CURSOR.to_owned()]].concat();
    let all = tree.clone().ignore_errors(true).try_get_matches_from(line).ok()?;
    let (mut command, mut matches) = (&tree, &all);
    let mut connect = None;
    while let Some((name, inner)) = matches.subcommand() {
        (command, matches) = (command.find_subcommand(name)?, inner);
        if command.get_arguments().any(|arg| arg.get_long() == Some("server")) {
            connect = Some(matches);
        }
    }
    let argument = command
        .get_arguments()
        .find(|arg| value(matches, arg.get_id().as_str()) == Some(CURSOR))?;
    // Arguments of every kind are called `name`, so only the help tells them apart.
    let help = argument.get_help()?.to_string();
    let is_stream = argument.get_id() == "stream" || help.starts_with("Stream name");
    let (is_bucket, is_consumer) = (
        argument.get_id() == "bucket" || help.starts_with("Bucket "),
        help.starts_with("Consumer name"),
    );
    if !(is_stream || is_bucket || is_consumer) {
        return None;
    }
    let client = Connect::from_arg_matches(connect?)
        .ok()?
        .client(&Globals::from_arg_matches(&all).ok()?)
        .ok()?;
    if is_bucket {
        client.buckets().await.ok()
    } else if is_consumer {
        let consumers = client.list_consumers(value(matches, "stream")?).await.ok()?;
        consumers
            .into_iter()
            .map(|consumer| Some(consumer.spec?.name))
            .collect()
    } else {
        let streams = client.list_streams("").await.ok()?;
        streams.into_iter().map(|stream| Some(stream.spec?.name)).collect()
    }
}
