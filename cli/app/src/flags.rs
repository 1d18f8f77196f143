//! The flags that every command accepts, and parsers for flag values.

pub mod tls;
pub mod value;

use crate::candidates;
use clap::builder::FalseyValueParser;
use clap::{Args, Command, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use std::path::PathBuf;
use std::time::Duration;
use tls::TrustFlags;
use value::duration;

/// Flags every verb takes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Named cluster of the config file; environment: DCACHE_CONTEXT
    #[arg(short, long, global = true, value_name = "NAME", add = ArgValueCandidates::new(candidates::contexts))]
    pub context: Option<String>,

    /// Control door of any node, instead of a context; may be repeated; environment: DCACHE_ENDPOINTS
    #[arg(long = "endpoint", global = true, value_name = "HOST:PORT", value_hint = ValueHint::Hostname)]
    pub endpoints: Vec<String>,

    #[command(flatten)]
    pub trust: TrustFlags,

    /// User to log in as; environment: DCACHE_USER
    #[arg(long, global = true, value_name = "NAME")]
    pub user: Option<String>,

    /// File with the user's password in one line; environment: DCACHE_PASSWORD_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub password_file: Option<PathBuf>,

    /// File with a token instead, which you alone can read; environment: DCACHE_TOKEN_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,

    /// How answers are printed; `help` lists the columns and fields of this command
    #[arg(short, long, global = true, env = "DCACHE_OUTPUT", value_name = "FORMAT", default_value = "table")]
    pub output: Format,

    /// Leave out the header line of tables
    #[arg(long, global = true)]
    pub no_headers: bool,

    /// Only these columns of a table, in this order
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub columns: Vec<String>,

    /// Wait this long for a response, as 500ms, 10s or 2m; the default grows with the cluster's failure-timeout
    #[arg(long, global = true, env = "DCACHE_TIMEOUT", value_name = "DUR", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,

    /// Whether `timeout` is the default, and so scales with the cluster's failure timeout.
    #[arg(skip)]
    pub scales_timeout: bool,

    /// Answer yes to ordinary questions
    #[arg(short, long, global = true, env = "DCACHE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,

    /// Confirm what is severe by the name it asks for, where nobody can be asked
    #[arg(long, global = true, value_name = "NAME")]
    pub confirm: Option<String>,

    /// Never ask; a question that would be needed is exit code 2
    #[arg(long, global = true, env = "DCACHE_NO_INPUT", value_parser = FalseyValueParser::new())]
    pub no_input: bool,

    /// Only data and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,

    /// Tell each request and how long it took; twice: bodies too
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// Colours; also NO_COLOR, CLICOLOR_FORCE and TERM=dumb, which the flag beats
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: Colour,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns for people
    Table,
    /// A table with more columns
    Wide,
    /// One JSON object
    Json,
    Yaml,
    /// One JSON object a line
    Ndjson,
    /// Names only, one a line
    Name,
    /// Lists the columns and fields of this command
    Help,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Colour {
    Auto,
    Always,
    Never,
}

impl Global {
    /// Parses the global flags alone, from `args` and not from the environment.
    pub fn parse_from(args: &[&str]) -> Option<Global> {
        let command = without_environment(Global::augment_args(Command::new("dcache").no_binary_name(true)));
        clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(args).ok()?).ok()
    }
}

/// Returns `command` with no flag, at any depth, reading an environment variable.
pub fn without_environment(command: Command) -> Command {
    command.mut_args(|arg| arg.env(None)).mut_subcommands(without_environment)
}
