//! One match: verb → function. What they share: flags, output, and the cluster this run talks to.

mod advise;
mod bench;
mod bundle;
mod cert;
mod cluster;
pub mod commands;
mod config;
mod context;
mod doctor;
mod door;
mod errors;
mod events;
mod export;
mod files;
mod generate;
mod import;
mod init;
mod invalidate;
mod key;
mod keys;
pub mod local;
mod logs;
mod membership;
mod metrics;
mod misses;
mod namespace;
mod node;
mod operation;
mod plan;
mod process;
mod rebalance;
mod recover;
mod restart;
mod scan;
mod secure;
mod signals;
mod slowlog;
mod snapshot;
mod stats;
mod token;
mod top;
mod trace;
mod upgrade;
mod user;
mod version;

pub use import::text::FileFormat;

use crate::args::bundle::BundleVerb;
use crate::args::cluster::{ClusterToken, ClusterVerb};
use crate::args::node::NodeVerb;
use crate::args::{Cli, Format, Global, Verb};
use crate::confirm::{Danger, confirm};
use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::help;
use crate::output::{Output, show_bytes};
use crate::profile::{Profiles, Target};
use dcache_client::{Control, Exchange};
use std::time::Duration;

/// What every command is given.
#[derive(Clone, Debug)]
pub struct App {
    pub global: Global,
    pub out: Output,
}

impl App {
    pub fn target(&self) -> Result<Target> {
        Profiles::load()?.target(&self.global)
    }

    /// The control API of the cluster that is meant.
    pub fn control(&self) -> Result<Control> {
        let target = self.target()?;
        self.control_of(&target, &target.endpoints, self.global.timeout)
    }

    /// The control API at these endpoints of the cluster that is meant.
    pub fn control_at(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        self.control_of(&self.target()?, endpoints, timeout)
    }

    /// The same, for another cluster than the selected one.
    pub fn control_of(&self, target: &Target, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let control = target.control(endpoints, timeout)?;
        if self.out.verbose == 0 {
            return Ok(control);
        }
        let out = self.out.clone();
        Ok(control.watched(move |exchange| trace(&out, exchange)))
    }

    /// Asks before something dangerous; in a protected context by that context's name.
    pub fn confirm(&self, question: &str, danger: Danger<'_>, target: &Target) -> Result<()> {
        confirm(&self.global, &self.out, question, danger, target.protected_name())
    }
}

fn trace(out: &Output, exchange: &Exchange<'_>) {
    let ms = exchange.took.as_secs_f64() * 1000.0;
    let result = match exchange.answer {
        Ok((status, body)) => format!("{status}, {} bytes", body.len()),
        Err(why) => why.to_string(),
    };
    out.trace(&format!("{} {}: {result}, {ms:.1} ms", exchange.method, exchange.url));
    // The answer to whoever makes a token, for a user or for a new node, has the token.
    if out.verbose > 1 && !exchange.url.ends_with("tokens") {
        let received = exchange.answer.map_or(&[][..], |(_, body)| body);
        for (arrow, body) in [(">", exchange.sent), ("<", received)] {
            if !body.is_empty() {
                out.trace(&format!("{arrow} {}", show_bytes(body)));
            }
        }
    }
}

/// Runs one command to its end.
pub fn run(cli: Cli, out: &Output) -> Result<Exit> {
    let app = App { global: cli.global, out: out.clone() };
    let Some(verb) = cli.verb else {
        out.data(help::top_page(&help::tree()).as_bytes())?;
        return Ok(Exit::Ok);
    };
    // A node makes its own runtimes, so it starts outside of one.
    match verb {
        Verb::Node(NodeVerb::Start(args)) => node::start(&app, *args),
        Verb::Node(NodeVerb::CheckConfig(args)) => node::check_config(&app, args.file),
        Verb::Completions(args) => generate::completions(&app, &args),
        Verb::Man(args) => generate::man(&app, &args),
        Verb::Help(args) => generate::help(&app, &args.topic),
        verb => {
            signals::end_first_process()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| CliError::failed("cannot make the runtime").why(error))?;
            runtime.block_on(dispatch(&app, verb))
        }
    }
}

async fn dispatch(app: &App, verb: Verb) -> Result<Exit> {
    match verb {
        Verb::Get(args) => key::get(app, &args).await,
        Verb::Mget(args) => key::mget(app, &args).await,
        Verb::Set(args) => key::set(app, &args).await,
        Verb::Del(args) => key::del(app, &args).await,
        Verb::Exists(args) => key::exists(app, &args).await,
        Verb::Ttl(args) => key::ttl(app, &args).await,
        Verb::Invalidate(args) => invalidate::invalidate(app, &args).await,
        Verb::Incr(args) => key::incr(app, &args).await,
        Verb::Scan(args) => scan::scan(app, &args).await,
        Verb::Import(args) => import::import(app, &args).await,
        Verb::Export(args) => export::export(app, &args).await,
        Verb::Node(NodeVerb::Reload(args)) => node::reload(app, args.node.as_deref()).await,
        Verb::Node(NodeVerb::List) => node::list(app).await,
        Verb::Node(NodeVerb::Show(args)) => node::show(app, &args.node).await,
        Verb::Node(NodeVerb::Logs(args)) => logs::lines(app, &args).await,
        Verb::Node(NodeVerb::LogLevel(args)) => logs::level(app, &args).await,
        Verb::Cluster(ClusterVerb::Init(args)) => init::init(app, &args).await,
        Verb::Cluster(ClusterVerb::Status(args)) => cluster::status(app, &args).await,
        Verb::Cluster(ClusterVerb::Add(args)) => membership::add(app, &args).await,
        Verb::Cluster(ClusterVerb::Drain(args)) => membership::drain(app, &args).await,
        Verb::Cluster(ClusterVerb::Undrain(args)) => membership::undrain(app, &args).await,
        Verb::Cluster(ClusterVerb::Remove(args)) => membership::remove(app, &args).await,
        Verb::Cluster(ClusterVerb::Forget(args)) => membership::forget(app, &args).await,
        Verb::Cluster(ClusterVerb::Recover(args)) => recover::recover(app, &args).await,
        Verb::Cluster(ClusterVerb::Maintenance(args)) => membership::maintenance(app, &args).await,
        Verb::Cluster(ClusterVerb::Failover(args)) => cluster::failover(app, &args).await,
        Verb::Cluster(ClusterVerb::Upgrade(verb)) => upgrade::run(app, verb).await,
        Verb::Cluster(ClusterVerb::Restart(args)) => restart::run(app, &args).await,
        Verb::Cluster(ClusterVerb::Secure(args)) => secure::run(app, &args).await,
        Verb::Cluster(ClusterVerb::Token(ClusterToken::Create(args))) => secure::create_token(app, &args).await,
        Verb::Cluster(ClusterVerb::Destroy(args)) => local::destroy(app, &args).await,
        Verb::Rebalance(args) => rebalance::run(app, *args).await,
        Verb::Op(verb) => operation::run(app, verb).await,
        Verb::Snapshot(verb) => snapshot::run(app, verb).await,
        Verb::Namespace(verb) => namespace::run(app, verb).await,
        Verb::User(verb) => user::run(app, verb).await,
        Verb::Login(args) => token::login(app, &args).await,
        Verb::Logout => token::logout(app).await,
        Verb::Token(verb) => token::run(app, verb).await,
        Verb::Cert(verb) => cert::run(app, verb).await,
        Verb::Slowlog(args) => slowlog::run(app, &args).await,
        Verb::Trace(args) => trace::run(app, &args).await,
        Verb::Metrics(verb) => metrics::run(app, verb).await,
        Verb::Bundle(BundleVerb::Create(args)) => bundle::create(app, &args).await,
        Verb::Doctor(args) => doctor::run(app, &args).await,
        Verb::Advise => advise::run(app).await,
        Verb::Keys(verb) => keys::run(app, verb).await,
        Verb::Stats(args) => stats::stats(app, &args).await,
        Verb::Events(args) => events::events(app, &args).await,
        Verb::Top(args) => top::top(app, &args).await,
        Verb::Bench(args) => bench::run(app, &args).await,
        Verb::Config(verb) => config::run(app, verb).await,
        Verb::Context(verb) => context::run(app, verb).await,
        Verb::Version => version::version(app).await,
        Verb::Node(NodeVerb::Start(_) | NodeVerb::CheckConfig(_))
        | Verb::Completions(_)
        | Verb::Man(_)
        | Verb::Help(_) => Err(CliError::new(Exit::Bug, "this command runs outside of the runtime")),
    }
}

/// Whether only a description of the command's output is asked for.
pub fn is_describing(app: &App) -> bool {
    app.global.output == Format::Help
}
