//! Dispatches a parsed command line to the function that implements it.

mod admin;
mod bench;
mod cluster;
mod data;
mod manual;
mod observe;
mod version;

use crate::args::bundle::BundleVerb;
use crate::args::cluster::{ClusterToken, ClusterVerb};
use crate::args::node::NodeVerb;
use crate::args::{Cli, Verb};
use crate::help;
use admin::{cert, config, context, token, user};
pub use cluster::redis_server;
use cluster::{
    discard_files, init, local, logs, membership, namespace, node, operation, pin, rebalance, recover, restart, secure,
    snapshot, status, upgrade,
};
use data::{invalidate, key_value, scan};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::Output;
use dcache_app::{App, is_describing, signals};
use dcache_transfer::{export, import};
use observe::{advise, bundle, doctor, events, key_usage, metrics, slowlog, stats, top, trace};

/// Runs the parsed command to completion and returns its exit code.
pub fn run(cli: Cli, out: &Output) -> Result<Exit> {
    let app = App { global: cli.global, out: out.clone() };
    let Some(verb) = cli.verb else {
        out.data(help::first_screen().as_bytes())?;
        return Ok(Exit::Ok);
    };

    if is_describing(&app) && !describes_itself(&verb) {
        out.line("This command has no table columns or JSON fields to describe.")?;
        return Ok(Exit::Ok);
    }

    // A node creates its own runtimes, so it must be started outside of one.
    match verb {
        Verb::Node(NodeVerb::Start(args)) => node::start(&app, *args),
        Verb::Node(NodeVerb::CheckConfig(args)) => node::check_config(&app, args.file),
        Verb::Completions(args) => manual::completions(&app, &args),
        Verb::Man(args) => manual::man(&app, &args),
        Verb::Help(args) => manual::help(&app, &args.topic),
        verb => {
            signals::end_first_process()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| CliError::failed("cannot create the async runtime").why(error))?;
            runtime.block_on(dispatch(&app, verb)).map_err(|error| local::manage::explain_if_stopped(&app, error))
        }
    }
}

/// Returns whether the command handles `-o help` itself. The others must not run when that is given.
fn describes_itself(verb: &Verb) -> bool {
    use ClusterVerb::{Forget, Maintenance, Recover, Undrain};
    !matches!(
        verb,
        Verb::Node(NodeVerb::Start(_) | NodeVerb::CheckConfig(_) | NodeVerb::Reload(_) | NodeVerb::DiscardFiles(_))
            | Verb::Cluster(Undrain(_) | Forget(_) | Maintenance(_) | Recover(_))
            | Verb::Login(_)
            | Verb::Logout
    )
}

async fn dispatch(app: &App, verb: Verb) -> Result<Exit> {
    match verb {
        Verb::Get(args) => key_value::get(app, &args).await,
        Verb::Mget(args) => key_value::mget(app, &args).await,
        Verb::Set(args) => key_value::set(app, &args).await,
        Verb::Del(args) => key_value::del(app, &args).await,
        Verb::Exists(args) => key_value::exists(app, &args).await,
        Verb::Ttl(args) => key_value::ttl(app, &args).await,
        Verb::Invalidate(args) => invalidate::invalidate(app, &args).await,
        Verb::Incr(args) => key_value::incr(app, &args).await,
        Verb::Scan(args) => scan::scan(app, &args).await,
        Verb::Exec(args) => data::exec::run(app, &args).await,
        Verb::Import(args) if args.check => data::import_check::run(app, &args).await,
        Verb::Import(args) => import::import(app, &args).await,
        Verb::Export(args) => export::export(app, &args).await,
        Verb::Node(NodeVerb::DiscardFiles(args)) => discard_files::discard_files(app, &args.node, args.dry_run).await,
        Verb::Node(NodeVerb::Reload(args)) => node::reload(app, args.node.as_deref()).await,
        Verb::Node(NodeVerb::List(args)) => node::list(app, args.watch).await,
        Verb::Node(NodeVerb::Show(args)) => node::show(app, &args.node).await,
        Verb::Node(NodeVerb::Logs(args)) => logs::lines(app, &args).await,
        Verb::Node(NodeVerb::LogLevel(args)) => logs::level(app, &args).await,
        Verb::Cluster(ClusterVerb::Init(args)) => init::init(app, &args).await,
        Verb::Cluster(ClusterVerb::Status(args)) => status::status(app, &args).await,
        Verb::Cluster(ClusterVerb::Add(args)) => membership::add(app, &args).await,
        Verb::Cluster(ClusterVerb::Drain(args)) => membership::drain(app, &args).await,
        Verb::Cluster(ClusterVerb::Undrain(args)) => membership::undrain(app, &args).await,
        Verb::Cluster(ClusterVerb::Remove(args)) => membership::remove(app, &args).await,
        Verb::Cluster(ClusterVerb::Replicas(args)) => cluster::layout::replicas(app, &args).await,
        Verb::Cluster(ClusterVerb::Zone(args)) => cluster::layout::zone(app, &args).await,
        Verb::Cluster(ClusterVerb::Forget(args)) => membership::forget(app, &args).await,
        Verb::Cluster(ClusterVerb::Recover(args)) => recover::recover(app, &args).await,
        Verb::Cluster(ClusterVerb::Maintenance(args)) => membership::maintenance(app, &args).await,
        Verb::Cluster(ClusterVerb::Failover(args)) => status::failover(app, &args).await,
        Verb::Cluster(ClusterVerb::Upgrade(verb)) => upgrade::run(app, verb).await,
        Verb::Cluster(ClusterVerb::Restart(args)) => restart::run(app, &args).await,
        Verb::Cluster(ClusterVerb::Secure(args)) => secure::run(app, &args).await,
        Verb::Cluster(ClusterVerb::Token(ClusterToken::Create(args))) => secure::create_token(app, &args).await,
        Verb::Cluster(ClusterVerb::Token(ClusterToken::List)) => secure::list_tokens(app).await,
        Verb::Cluster(ClusterVerb::List) => local::manage::list(app),
        Verb::Cluster(ClusterVerb::Start(args)) => local::manage::start(app, &args).await,
        Verb::Cluster(ClusterVerb::Stop(args)) => local::manage::stop(app, &args).await,
        Verb::Cluster(ClusterVerb::Destroy(args)) => local::destroy(app, &args).await,
        Verb::Rebalance(args) => rebalance::run(app, *args).await,
        Verb::Op(verb) => operation::run(app, verb).await,
        Verb::Snapshot(verb) => snapshot::run(app, verb).await,
        Verb::Apply(args) => cluster::apply::run(app, &args).await,
        Verb::Namespace(verb) => namespace::run(app, verb).await,
        Verb::Pin(verb) => pin::run(app, verb).await,
        Verb::Source(verb) => dcache_postgres::run(app, verb).await,
        Verb::User(verb) => user::run(app, verb).await,
        Verb::Login(args) => token::login(app, &args).await,
        Verb::Logout => token::logout(app).await,
        Verb::Whoami => token::whoami(app).await,
        Verb::Token(verb) => token::run(app, verb).await,
        Verb::Cert(verb) => cert::run(app, verb).await,
        Verb::Slowlog(args) => slowlog::run(app, &args).await,
        Verb::Trace(args) => trace::run(app, &args).await,
        Verb::Metrics(verb) => metrics::run(app, verb).await,
        Verb::Bundle(BundleVerb::Create(args)) => bundle::create(app, &args).await,
        Verb::Doctor(args) => doctor::run(app, &args).await,
        Verb::Advise => advise::run(app).await,
        Verb::Keys(verb) => key_usage::run(app, verb).await,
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
        | Verb::Help(_) => Err(CliError::new(Exit::Bug, "this command must run outside the async runtime")),
    }
}
