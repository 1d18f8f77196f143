//! Shell completion: the entry point that shells call, and a bash registration that handles keys with a colon.
//!
//! Bash splits words at `:`, so after `dcache get user:` and TAB clap's own script completes an empty word and inserts `--`.
//! Ours joins the split words again from the raw line, and trims from the candidates what bash considers written already,
//! without touching the user's COMP_WORDBREAKS. Candidates from the cluster are in `dcache_app::candidates`.

use clap::Command;
use clap_complete::engine::CompletionCandidate;
use clap_complete::env::{Bash, Elvish, EnvCompleter, Fish, Powershell, Shells, Zsh};
use clap_complete::{CompleteEnv, Shell};
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

/// Variable that asks for completions instead of a run.
const VARIABLE: &str = "COMPLETE";

const SHELLS: &[&dyn EnvCompleter] = &[&ColonBash, &Elvish, &Fish, &Powershell, &Zsh];

/// Answers a shell that asks for completions. `true`: this run is over.
pub fn handle_request(tree: fn() -> Command) -> bool {
    let complete = CompleteEnv::with_factory(tree).var(VARIABLE).shells(Shells(SHELLS));
    let is_requested = std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty() && value != "0");
    // A completion that fails offers nothing; telling why would garble the line being typed.
    complete.try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref()).unwrap_or(is_requested)
}

/// The script a shell sources at its start. `program` is what it will run to get completions.
pub fn registration(shell: Shell, program: &str) -> io::Result<Vec<u8>> {
    let name = match shell {
        Shell::Bash => "bash",
        Shell::Elvish => "elvish",
        Shell::Fish => "fish",
        Shell::PowerShell => "powershell",
        Shell::Zsh => "zsh",
        _ => return Err(io::Error::other("this shell has no dynamic completions")),
    };
    let shells = Shells(SHELLS);
    let completer = shells.completer(name).ok_or_else(|| io::Error::other("this shell has no dynamic completions"))?;
    let mut script = Vec::new();
    completer.write_registration(VARIABLE, "dcache", "dcache", program, &mut script)?;
    Ok(script)
}

/// Bash with keys like `user:1`.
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

/// `COMP_WORDS` holds `user`, `:` and `1` for one word `user:1`. Words that stand without a space between them in `COMP_LINE`
/// are one; what precedes the last `:` or `=` of it is on the line already and is cut from each answer.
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

/// What help tells of: commands and topics, and behind `commands` those that clients send.
pub fn topics() -> Vec<CompletionCandidate> {
    // What is being completed is not said to this function; the line is in the arguments.
    if ["help", "commands"].iter().all(|wanted| std::env::args_os().any(|word| word == **wanted)) {
        return crate::help::redis_commands::names().into_iter().map(CompletionCandidate::new).collect();
    }
    let verbs = dcache_app::verbs::GROUPS.iter().flat_map(|(_, verbs)| verbs.iter().copied());
    verbs.chain(super::docs::TOPICS).map(CompletionCandidate::new).collect()
}
