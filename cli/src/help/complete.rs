//! Shell completion: the entry point that shells call, and a bash script that supports keys containing a colon.
//!
//! Bash splits words at `:`, so with clap's script, pressing Tab after `dcache get user:` completes an empty word and
//! inserts `--`. The script here rejoins the words using the raw command line, then strips from each candidate the
//! prefix that bash treats as already typed. It does not modify the user's `COMP_WORDBREAKS`.
//!
//! Candidates that come from the cluster are in `dcache_app::candidates`.

use clap::Command;
use clap_complete::engine::CompletionCandidate;
use clap_complete::env::{Bash, Elvish, EnvCompleter, Fish, Powershell, Shells, Zsh};
use clap_complete::{CompleteEnv, Shell};
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

/// Environment variable that a shell sets to request completions instead of running a command.
const VARIABLE: &str = "COMPLETE";

const SHELLS: &[&dyn EnvCompleter] = &[&ColonBash, &Elvish, &Fish, &Powershell, &Zsh];

/// Handles a completion request from a shell. Returns `true` if there was one, in which case the process should exit.
pub fn handle_request(tree: fn() -> Command) -> bool {
    let tree = || if is_word_empty() { hide_flags(tree()) } else { tree() };
    let complete = CompleteEnv::with_factory(tree).var(VARIABLE).shells(Shells(SHELLS));
    let is_requested = std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty() && value != "0");
    // Ignore errors, because printing one would garble the line being typed.
    complete.try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref()).unwrap_or(is_requested)
}

/// Returns whether the word being completed is empty. Fish passes no index, and ends the line at that word.
fn is_word_empty() -> bool {
    let mut words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let word = match std::env::var("_CLAP_COMPLETE_INDEX").ok().and_then(|index| index.parse().ok()) {
        Some(index) => words.nth(index),
        None => words.last(),
    };
    word.is_none_or(|word| word.is_empty())
}

/// Hides all flags, so that clap offers them only if there are no other candidates.
fn hide_flags(command: Command) -> Command {
    let command = command.disable_help_flag(true).disable_version_flag(true);
    command.mut_args(|arg| if arg.is_positional() { arg } else { arg.hide(true) }).mut_subcommands(hide_flags)
}

/// Returns the script that `shell` sources at startup. The script runs `program` to get completions.
pub fn registration(shell: Shell, program: &str) -> io::Result<Vec<u8>> {
    let name = match shell {
        Shell::Bash => "bash",
        Shell::Elvish => "elvish",
        Shell::Fish => "fish",
        Shell::PowerShell => "powershell",
        Shell::Zsh => "zsh",
        _ => return Err(io::Error::other("dynamic completions are not supported for this shell")),
    };
    let shells = Shells(SHELLS);
    let completer = shells
        .completer(name)
        .ok_or_else(|| io::Error::other("dynamic completions are not supported for this shell"))?;
    let mut script = Vec::new();
    completer.write_registration(VARIABLE, "dcache", "dcache", program, &mut script)?;
    Ok(script)
}

/// A bash completer that supports keys containing a colon, such as `user:1`.
struct ColonBash;

impl EnvCompleter for ColonBash {
    fn name(&self) -> &'static str {
        "bash"
    }

    fn is(&self, name: &str) -> bool {
        name == "bash"
    }

    fn write_registration(
        &self,
        var: &str,
        name: &str,
        bin: &str,
        completer: &str,
        buf: &mut dyn Write,
    ) -> io::Result<()> {
        let quoted = format!("'{}'", completer.replace('\'', r"'\''"));
        let script = BASH.replace("@NAME@", name).replace("@BIN@", bin).replace("@VAR@", var);
        buf.write_all(script.replace("@COMPLETER@", &quoted).as_bytes())
    }

    fn write_complete(
        &self,
        cmd: &mut Command,
        args: Vec<OsString>,
        current_dir: Option<&Path>,
        buf: &mut dyn Write,
    ) -> io::Result<()> {
        Bash.write_complete(cmd, args, current_dir, buf)
    }
}

/// Template of the bash completion script.
///
/// Bash splits `user:1` into `user`, `:` and `1` in `COMP_WORDS`. The script rejoins words that have no whitespace
/// between them in `COMP_LINE`. Everything up to the last `:` or `=` of the current word is already on the line, so it
/// is stripped from each candidate.
const BASH: &str = r#"
_dcache_complete_@NAME@() {
    local IFS=$'\013'
    local space=true
    if compopt +o nospace 2> /dev/null; then
        space=false
    fi
    local line="${COMP_LINE:0:$COMP_POINT}" words=() index=-1 i word rest
    rest="$line"
    for ((i = 0; i <= COMP_CWORD; i++)); do
        word="${COMP_WORDS[i]}"
        if ((i == COMP_CWORD)); then
            # Only what stands before the cursor.
            while [[ -n "$word" && "$rest" != *"$word" ]]; do word="${word%?}"; done
        fi
        if ((index >= 0)) && [[ "${rest:0:1}" != [[:space:]] ]]; then
            words[index]+="$word"
        else
            ((index += 1))
            words[index]="$word"
        fi
        rest="${rest#"${rest%%[![:space:]]*}"}"
        rest="${rest#"$word"}"
    done
    COMPREPLY=( $( \
        _CLAP_IFS="$IFS" \
        _CLAP_COMPLETE_INDEX="$index" \
        _CLAP_COMPLETE_COMP_TYPE="${COMP_TYPE:-9}" \
        _CLAP_COMPLETE_SPACE="$space" \
        @VAR@="bash" \
        @COMPLETER@ -- "${words[@]}" \
    ) )
    if [[ $? != 0 ]]; then
        unset COMPREPLY
        return
    fi
    local current="${words[index]}" written=""
    if [[ "$current" == *:* && "$COMP_WORDBREAKS" == *:* ]]; then
        written="${current%"${current##*:}"}"
    fi
    if [[ "$current" == *=* && "$COMP_WORDBREAKS" == *=* ]]; then
        local to_equals="${current%"${current##*=}"}"
        if ((${#to_equals} > ${#written})); then written="$to_equals"; fi
    fi
    if [[ -n "$written" ]]; then
        for i in "${!COMPREPLY[@]}"; do
            COMPREPLY[i]="${COMPREPLY[i]#"$written"}"
        done
    fi
    if [[ $space == false && "${COMPREPLY-}" =~ [=/:]$ ]]; then
        compopt -o nospace 2> /dev/null
    fi
}
if [[ "${BASH_VERSINFO[0]}" -eq 4 && "${BASH_VERSINFO[1]}" -ge 4 || "${BASH_VERSINFO[0]}" -gt 4 ]]; then
    complete -o nospace -o bashdefault -o nosort -F _dcache_complete_@NAME@ @BIN@
else
    complete -o nospace -o bashdefault -F _dcache_complete_@NAME@ @BIN@
fi
"#;

/// Returns completions for `dcache help`: command names and topics, or Redis command names after `help commands`.
pub fn topics() -> Vec<CompletionCandidate> {
    // clap does not pass the command line to this function, so read it from the process arguments.
    if ["help", "commands"].iter().all(|wanted| std::env::args_os().any(|word| word == **wanted)) {
        return crate::help::redis_commands::names().into_iter().map(CompletionCandidate::new).collect();
    }
    let verbs = dcache_app::verbs::GROUPS.iter().flat_map(|(_, verbs)| verbs.iter().copied());
    verbs.chain(super::topics::names()).map(CompletionCandidate::new).collect()
}
