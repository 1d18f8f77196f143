//! The `dcache` binary: parses the command line, runs the command, prints any error and sets the exit code.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod args;
mod bug;
mod command;
mod edit;
mod help;
mod local;

use args::Cli;
use args::line::CommandLine;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use dcache_app::error::CliError;
use dcache_app::exit::Exit;
use dcache_app::flags::{Colour, Format};
use dcache_app::output::Output;
use dcache_app::process_title;
use help::{complete, suggestions};
use std::process::ExitCode;

fn main() -> ExitCode {
    bug::install();
    let exit = std::panic::catch_unwind(run).unwrap_or(Exit::Bug);
    ExitCode::from(exit.code())
}

fn run() -> Exit {
    if complete::handle_request(help::tree) {
        return Exit::Ok;
    }
    bug::on_demand();

    let is_redis_server = command::redis_server::is_program();
    #[allow(unsafe_code)]
    // SAFETY: no thread has been started yet.
    unsafe {
        process_title::hide_passwords(is_redis_server);
    }

    let args = match is_redis_server {
        // The node reads the real arguments as directives. The environment supplies its flags.
        true => ["dcache", "node", "start"].map(Into::into).into(),
        false => process_title::original_args().to_vec(),
    };
    let tree = Cli::command();
    let line = CommandLine::new(&tree, args);
    let (cli, out) = match parse(tree, &line) {
        Ok(parsed) => parsed,
        Err(exit) => return exit,
    };
    match command::run(cli, &out).map_err(|error| help::roles::name_required_role(&line, error)) {
        Ok(exit) => exit,
        Err(error) => {
            out.error(&error);
            command::redis_server::report_failure(&error);
            error.exit
        }
    }
}

/// Parses the command line. For `--help`, `--version` or a usage error, prints the message and returns the exit code as
/// `Err`.
fn parse(tree: clap::Command, line: &CommandLine) -> Result<(Cli, Output), Exit> {
    let args = &line.args;
    let (format, colour) = guess(args, std::env::var("DCACHE_OUTPUT").ok().as_deref());
    let early = Output::before_parsing(format, colour);

    // Laying out the examples takes longer than parsing, so only a command line that leads to a message pays for it.
    let matches = tree.try_get_matches_from(args).or_else(|_| help::tree().try_get_matches_from(args));
    let parsed = matches.and_then(|matches| {
        let mut cli = Cli::from_arg_matches(&matches)?;
        cli.global.scales_timeout = matches.value_source("timeout") == Some(ValueSource::DefaultValue);
        Ok(cli)
    });
    let error = match parsed {
        Ok(cli) => {
            let out = Output::new(&cli.global);
            return Ok((cli, out));
        }
        Err(error) => error,
    };

    let printed = match error.kind() {
        ErrorKind::DisplayHelp if suggestions::is_host_flag(line) => {
            Err(CliError::usage("-h prints help and does not select a host").hint(suggestions::ENDPOINT))
        }
        ErrorKind::DisplayHelp => early.page(&help::usage::requested(line).unwrap_or_else(|| error.render())),
        ErrorKind::DisplayVersion => early.page(&error.render()).inspect(|()| dcache_app::note_dev_build(&early)),
        _ => {
            let usage = usage_error(error.render().to_string().trim_end());
            Err(CliError {
                hints: suggestions::for_error(line, &error).map_or(usage.hints, |hint| vec![hint]),
                ..usage
            })
        }
    };

    Err(printed.inspect_err(|error| early.error(error)).map_or_else(|error| error.exit, |()| Exit::Ok))
}

/// Converts clap's error text to a [`CliError`]. The first line becomes the message, and the tips and the usage line
/// become hints.
fn usage_error(text: &str) -> CliError {
    let mut lines = text.lines();
    let message = lines.next().unwrap_or_default().trim_start_matches("error: ");
    let mut error = CliError::usage(message);
    let mut details = Vec::new();
    for line in lines.map(str::trim).filter(|line| !line.is_empty()) {
        match line.strip_prefix("tip: ").or_else(|| line.strip_prefix("Usage: ").map(|_| line)) {
            Some(hint) => error = error.hint(hint),
            None if line.starts_with("For more information") => {}
            None => details.push(line),
        }
    }
    if !details.is_empty() {
        error = error.why(details.join("\n"));
    }
    error
}

/// Extracts the output format and color mode from arguments that may fail to parse.
fn guess(args: &[std::ffi::OsString], default_format: Option<&str>) -> (Format, Colour) {
    let args: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
    let value_of = |names: &[&str]| {
        args.iter().enumerate().find_map(|(position, arg)| {
            names.iter().find_map(|name| match arg.strip_prefix(name)? {
                "" => args.get(position + 1).copied(),
                rest => rest.strip_prefix('=').or((!name.starts_with("--")).then_some(rest)),
            })
        })
    };

    let format = match value_of(&["-o", "--output"]).or(default_format) {
        Some("json") => Format::Json,
        Some("ndjson") => Format::Ndjson,
        _ => Format::Table,
    };
    let colour = match value_of(&["--color"]) {
        Some("always") => Colour::Always,
        Some("never") => Colour::Never,
        _ => Colour::Auto,
    };

    (format, colour)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_format_is_detected_in_invalid_arguments() {
        let guess = |args: &[&str]| guess(&args.iter().map(Into::into).collect::<Vec<_>>(), None);
        assert_eq!(guess(&["dcache", "gte", "-o", "json"]).0, Format::Json);
        assert_eq!(guess(&["dcache", "-ojson"]).0, Format::Json);
        assert_eq!(guess(&["dcache", "--output=ndjson"]).0, Format::Ndjson);
        assert_eq!(guess(&["dcache", "--color", "never"]).1, Colour::Never);
        assert_eq!(guess(&["dcache", "-o"]).0, Format::Table);
    }

    #[test]
    fn clap_errors_convert_to_usage_errors() {
        let error = help::tree().try_get_matches_from(["dcache", "scna"]).expect_err("unknown");
        let error = usage_error(error.render().to_string().trim_end());
        assert_eq!(error.message, "unrecognized subcommand 'scna'");
        assert!(error.hints.iter().any(|hint| hint.contains("'scan'")), "{error:?}");
        assert_eq!(error.exit, Exit::Usage);
    }
}
