//! The flags that every command accepts, and parsers for flag values.

pub mod output;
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

/// The flags that every command accepts.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Use this named cluster from the config file; environment: DCACHE_CONTEXT
    #[arg(short, long, global = true, value_name = "NAME", add = ArgValueCandidates::new(candidates::contexts))]
    pub context: Option<String>,

    /// Connect to this control API address instead of a context; may be repeated; environment: DCACHE_ENDPOINTS
    #[arg(long = "endpoint", global = true, value_name = "HOST:PORT", value_hint = ValueHint::Hostname)]
    pub endpoints: Vec<String>,

    /// The TLS flags for connections to nodes.
    #[command(flatten)]
    pub trust: TrustFlags,

    /// User to log in as; environment: DCACHE_USER
    #[arg(long, global = true, value_name = "NAME")]
    pub user: Option<String>,

    /// File containing the user's password on one line; environment: DCACHE_PASSWORD_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub password_file: Option<PathBuf>,

    /// File containing a token to use instead of a password; must be readable only by you; environment:
    /// DCACHE_TOKEN_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,

    /// Output format; `help` lists the command's columns and fields
    #[arg(short, long, global = true, env = "DCACHE_OUTPUT", value_name = "FORMAT", default_value = "table")]
    #[arg(value_parser = output::OutputParser)]
    pub output: output::OutputFlag,

    /// Omit the header row of tables
    #[arg(long, global = true)]
    pub no_headers: bool,

    /// Show only these table columns, in this order
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub columns: Vec<String>,

    /// Request timeout, such as 500ms, 10s or 2m; the default scales with the cluster's failure-timeout
    #[arg(long, global = true, env = "DCACHE_TIMEOUT", value_name = "DUR", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,

    /// Whether `timeout` is the default, and so scales with the cluster's failure timeout.
    #[arg(skip)]
    pub scales_timeout: bool,

    /// Answer yes to confirmation prompts; highly destructive actions also need --confirm
    #[arg(short, long, global = true, env = "DCACHE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,

    /// With --yes, supply the name that a highly destructive action or a protected context asks you to type
    #[arg(long, global = true, value_name = "NAME")]
    pub confirm: Option<String>,

    /// Never prompt; exit with code 2 if a prompt is needed
    #[arg(long, global = true, env = "DCACHE_NO_INPUT", value_parser = FalseyValueParser::new())]
    pub no_input: bool,

    /// Print only data and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,

    /// Log each request and its duration; repeat to include bodies
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// When to use color; overrides NO_COLOR, CLICOLOR_FORCE and TERM=dumb
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: Colour,
}

/// The output format selected by `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table
    Table,
    /// Table with additional columns
    Wide,
    /// One JSON object
    Json,
    /// One YAML document
    Yaml,
    /// One JSON object per line
    Ndjson,
    /// Names only, one per line
    Name,
    /// Description of the command's columns and fields
    Help,
}

/// The color mode selected by `--color`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Colour {
    /// Use color on a terminal, unless the environment overrides it
    Auto,
    /// Always use color
    Always,
    /// Never use color
    Never,
}

impl Global {
    /// Parses only the global flags from `args`, ignoring environment variables. Returns `None` if they are invalid.
    pub fn parse_from(args: &[&str]) -> Option<Global> {
        let command = without_environment(Global::augment_args(Command::new("dcache").no_binary_name(true)));
        clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(args).ok()?).ok()
    }
}

/// Returns `command` with environment variables disabled for all of its flags, including those of subcommands.
pub fn without_environment(command: Command) -> Command {
    command.mut_args(|arg| arg.env(None)).mut_subcommands(without_environment)
}
