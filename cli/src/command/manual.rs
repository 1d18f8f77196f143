//! `dcache completions`, `man` and `help`, all generated from the command tree.
//!
//! The `completions/` and `man/` directories hold the output of `--out`, and a test checks that they are up to date.

use crate::args::manual::{Completions, Man};
use crate::help::complete;
use crate::help::docs::{self, title};
use crate::help::redis_commands;
use crate::help::{self, topics};
use anyhow::Context as _;
use clap::Command as Tree;
use clap_complete::Shell;
use clap_mangen::roff::{Roff, bold, roman};
use dcache_app::App;
use dcache_app::error::{CliError, Result, nearest};
use dcache_app::exit::Exit;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

const SHELLS: [(Shell, &str); 5] = [
    (Shell::Bash, "dcache.bash"),
    (Shell::Fish, "dcache.fish"),
    (Shell::Zsh, "_dcache"),
    (Shell::PowerShell, "dcache.ps1"),
    (Shell::Elvish, "dcache.elv"),
];

pub fn completions(app: &App, args: &Completions) -> Result<Exit> {
    if let Some(dir) = &args.out {
        for (shell, file) in SHELLS {
            write(dir, file, &stored_completions(shell)?)?;
        }
        return Ok(Exit::Ok);
    }

    let shell = args.shell.ok_or_else(|| CliError::usage("no shell specified"))?;
    let script = match args.dynamic {
        false => stored_completions(shell)?,
        true => {
            let program = std::env::current_exe().context("cannot find the dcache executable")?;
            complete::registration(shell, &program.to_string_lossy()).context("cannot generate the completions")?
        }
    };
    app.out.data(&script)?;
    Ok(Exit::Ok)
}

/// Returns the completion script that packages install. It calls the `dcache` in `PATH`, so that it can also complete
/// keys, nodes and contexts.
fn stored_completions(shell: Shell) -> Result<Vec<u8>> {
    let mut script = complete::registration(shell, "dcache").context("cannot generate the completions")?;
    if shell == Shell::Zsh {
        script.extend_from_slice(ZSH_AUTOLOADED.as_bytes());
    }
    Ok(script)
}

/// Suffix for the zsh script. zsh autoloads a file in its `fpath` as the completion function itself, so the first call
/// must complete the word as well as register the completer.
const ZSH_AUTOLOADED: &str =
    "\nif [[ $funcstack[1] == _dcache ]]; then\n    _clap_dynamic_completer_dcache \"$@\"\nfi\n";

fn write(dir: &Path, file: &str, bytes: &[u8]) -> Result<()> {
    let path = dir.join(file);
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&path, bytes));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    Ok(())
}

pub fn man(app: &App, args: &Man) -> Result<Exit> {
    let mut tree = help::tree();
    tree.build();

    if let Some(dir) = &args.out {
        let mut pages = Vec::new();
        collect(&tree, "", &mut pages)?;
        pages.push(("dcache-exit-codes.7".into(), exit_codes_page()?));
        pages.push(("dcache-commands.7".into(), rendered(&redis_commands::page())?));
        for (file, roff) in topics::pages().filter_map(docs::man) {
            pages.push((file, rendered(&roff)?));
        }
        for (section, topic) in topics::SECTIONS {
            pages.push((format!("dcache-{section}.7"), format!(".so man7/dcache-{topic}.7\n").into_bytes()));
        }
        return pages.iter().try_for_each(|(file, page)| write(dir, file, page)).map(|()| Exit::Ok);
    }

    let words = args.page.join(" ");
    let page = match (words.as_str(), docs::man(&words)) {
        (_, Some((_, roff))) => rendered(&roff)?,
        ("exit-codes", _) => exit_codes_page()?,
        ("commands", _) => rendered(&redis_commands::page())?,
        (path, _) => page(find(&tree, &args.page)?, path)?,
    };

    match app.out.is_terminal {
        true => read(app, &page, &args.page),
        false => app.out.data(&page).map(|()| Exit::Ok),
    }
}

/// Displays a page with `man`, falling back to plain-text help if that fails.
fn read(app: &App, page: &[u8], words: &[String]) -> Result<Exit> {
    let mut reader = Command::new("man");
    let Ok(mut child) = reader.args(["-l", "-"]).stdin(Stdio::piped()).spawn() else { return help(app, words) };
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors, because the user may quit the pager early.
        let _ = stdin.write_all(page);
    }
    match child.wait() {
        Ok(status) if status.success() => Ok(Exit::Ok),
        _ => help(app, words),
    }
}

/// Finds the subcommand that `words` names. If there is none, the error suggests similar names.
fn find<'a>(tree: &'a Tree, words: &[String]) -> Result<&'a Tree> {
    words.iter().try_fold(tree, |command, word| {
        command.find_subcommand(word).ok_or_else(|| {
            let known: Vec<&str> = command.get_subcommands().map(Tree::get_name).collect();
            let known: Vec<&str> =
                if command.get_name() == "dcache" { [known, topics::names().collect()].concat() } else { known };
            let error = CliError::usage(format!("unknown command or topic {:?}", words.join(" ")));
            match nearest(word, &known) {
                near if near.is_empty() => error.hint(format!("available: {}", known.join(", "))),
                near => error.hint(format!("did you mean {}?", near.join(", "))),
            }
        })
    })
}

fn collect(command: &Tree, path: &str, pages: &mut Vec<(String, Vec<u8>)>) -> Result<()> {
    pages.push((format!("{}.1", page_name(path)), page(command, path)?));
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let path = if path.is_empty() { sub.get_name().to_string() } else { format!("{path} {}", sub.get_name()) };
        collect(sub, &path, pages)?;
    }
    Ok(())
}

fn page_name(path: &str) -> String {
    if path.is_empty() { "dcache".into() } else { format!("dcache-{}", path.replace(' ', "-")) }
}

/// Renders a command's man page section by section, because clap_mangen would put the examples in a section named
/// EXTRA.
fn page(command: &Tree, path: &str) -> Result<Vec<u8>> {
    let man = clap_mangen::Man::new(command.clone());
    let mut bytes = Vec::new();
    let mut render = || -> std::io::Result<()> {
        title(&page_name(path).to_uppercase(), "1").to_writer(&mut bytes)?;
        man.render_name_section(&mut bytes)?;
        synopsis(command).to_writer(&mut bytes)?;
        man.render_description_section(&mut bytes)?;
        man.render_options_section(&mut bytes)?;
        if command.has_subcommands() {
            man.render_subcommands_section(&mut bytes)?;
        }
        if path == "top" {
            keys().to_writer(&mut bytes)?;
        }
        examples(path).to_writer(&mut bytes)?;
        see_also(path).to_writer(&mut bytes)
    };

    render().context("cannot generate the man page")?;
    Ok(tidied(&bytes))
}

/// Fixes two constructs that roff formatters warn about: a line break next to an empty line, and a missing date in the
/// title, which shifts the fields after it.
fn tidied(page: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(page).replace("\n.br\n\n.br\n", "\n.sp\n");
    text.replacen("  \"dcache ", " \"\" \"dcache ", 1).into_bytes()
}

/// Returns a SYNOPSIS section with only the required arguments and `[OPTIONS]`. The options are listed in their own
/// section.
fn synopsis(command: &Tree) -> Roff {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").trim();
    let words = [" [", " <", " -"].iter().filter_map(|start| usage.find(start)).min().unwrap_or(usage.len());
    let mut roff = Roff::new();
    roff.control("SH", ["SYNOPSIS"]);
    roff.text([bold(usage[..words].trim_end()), roman(" "), roman(usage[words..].trim_start())]);
    roff
}

fn keys() -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["KEYS"]);
    for (keys, about) in dcache_tui::keys() {
        roff.control("TP", []);
        roff.text([bold(keys)]);
        roff.text([roman(about)]);
    }
    roff
}

fn examples(path: &str) -> Roff {
    let mut roff = Roff::new();
    if let Some(examples) = help::examples_of(path) {
        roff.control("SH", ["EXAMPLES"]);
        for (line, about) in examples {
            roff.control("TP", []);
            roff.text([bold(*line)]);
            roff.text([roman(*about)]);
        }
    }
    roff
}

fn see_also(path: &str) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["EXIT STATUS"]);
    roff.text([roman("See dcache-exit-codes(7).")]);
    roff.control("SH", ["SEE ALSO"]);
    let parent = path.rsplit_once(' ').map(|(noun, _)| format!("dcache-{noun}(1), "));
    // The main page links to every topic. A command's page links to its parent and the reference pages.
    let parent = parent.unwrap_or_else(|| match path {
        "" => topics::pages().map(|name| docs::reference(name) + ", ").collect(),
        _ => "dcache(1), ".into(),
    });
    roff.text([roman(format!("{parent}dcache-exit-codes(7), dcache-commands(7)"))]);
    roff
}

fn exit_codes_page() -> Result<Vec<u8>> {
    let mut roff = title("DCACHE-EXIT-CODES", "7");
    roff.control("SH", ["NAME"]);
    roff.text([roman("dcache-exit-codes - exit codes of the dcache command")]);
    roff.control("SH", ["DESCRIPTION"]);

    for exit in Exit::ALL {
        roff.control("TP", []);
        roff.text([bold(format!("{} {}", exit.code(), exit.name()))]);
        roff.text([roman(exit.meaning())]);
    }

    let text = help::topic("exit-codes").unwrap_or_default();
    let notes = text.rsplit("\n\n").next().unwrap_or_default();
    roff.control("SH", ["NOTES"]);
    for line in notes.lines() {
        roff.text([roman(line)]);
    }

    rendered(&roff)
}

fn rendered(roff: &Roff) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    roff.to_writer(&mut bytes).context("cannot generate the man page")?;
    Ok(tidied(&bytes))
}

pub fn help(app: &App, words: &[String]) -> Result<Exit> {
    let mut tree = help::tree();
    let text = match words {
        [] => Some(help::top_page(&tree)),
        [topic, words @ ..] if topic == "commands" => Some(redis_commands::text(words)?),
        [name] => help::topic(name),
        _ => None,
    };
    if let Some(text) = text {
        app.out.data(text.as_bytes())?;
        return Ok(Exit::Ok);
    }
    tree.build();
    let page = help::usage::long(find(&tree, words)?);
    app.out.page(&page)?;
    Ok(Exit::Ok)
}
