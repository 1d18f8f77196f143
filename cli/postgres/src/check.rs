//! `dcache source check`: finds the parts of a set-up that break the guarantee, and the commands that fix them.
//!
//! A running follower repeats [`inspect`], and resets its source when the result changes.

mod cache;
mod problem;
mod server;
mod tables;

pub use problem::Problem;
pub use server::{Server, connect};

use super::file::Source;
use super::postgres::Connection;
use aws_lc_rs::digest::{SHA256, digest};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::encoding::to_hex;
use dcache_protocol::level::SOURCES;
use dcache_protocol::source::{SourceState, SourceStatus};
use dcache_protocol::text::{counted, quoted};
use dcache_protocol::{NamespaceSpec, Role};
use problem::Level;
use serde::Serialize;
use std::path::Path;

/// The state of the database and the cache, as far as a source depends on it.
pub struct Setup {
    pub server: Server,
    pub problems: Vec<Problem>,
    pub publication_oid: u32,
    /// The catalog's entry for each table of the source, if it exists.
    pub tables: Vec<Option<FoundTable>>,
    /// A hash that changes whenever changes may have been missed because of the set-up.
    pub fingerprint: String,
}

#[derive(Clone, Copy, Debug)]
pub struct FoundTable {
    pub oid: u32,
    /// Whether it is partitioned, or other tables inherit from it.
    pub has_children: bool,
}

/// The output of `-o json`.
#[derive(Serialize)]
struct Report<'a> {
    name: &'a str,
    ready: bool,
    problems: &'a [Problem],
}

pub async fn command(app: &App, file: &Path) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["name", "ready", "problems", "each with level", "message", "sql", "commands"];
        app.out.describe(&[], "SourceCheck", &fields)?;
        return Ok(Exit::Ok);
    }

    let source = Source::load(file)?;
    let problems = find_problems(&source, &app.control()?).await?;
    let errors = count_errors(&problems);

    if app.out.is_machine() {
        app.out.object("SourceCheck", &Report { name: &source.name, ready: errors == 0, problems: &problems })?;
    } else {
        for problem in &problems {
            app.out.line(&problem.describe())?;
        }
    }

    if errors > 0 {
        app.out.status(&format!("source {} is not ready: {}", source.name, counted(errors, "problem")));
        return Ok(Exit::Unhealthy);
    }

    app.out.status(&format!("{} source {} is ready", paint(Style::Green, "✔"), source.name));
    app.out.next(&format!("dcache source run -f {}", quoted(&file.display().to_string())));
    Ok(Exit::Ok)
}

/// Returns the number of problems that break the guarantee.
pub fn count_errors(problems: &[Problem]) -> usize {
    problems.iter().filter(|problem| problem.level == Level::Error).count()
}

/// Runs every check, including those that a running follower does not repeat.
pub async fn find_problems(source: &Source, control: &Control) -> Result<Vec<Problem>> {
    let (host, mut connection) = connect(&source.server).await?;
    let cluster = cluster_status(control).await?;

    let Setup { server, mut problems, fingerprint, .. } =
        inspect(source, &mut connection, &namespaces(control).await?).await?;
    problems.extend(server::check_replication_login(source, &host, &server).await?);
    problems.extend(server::check_slots(source, &source.slot(&cluster), &mut connection).await?);
    connection.close().await;

    for replica in &source.replicas {
        problems.extend(server::check_replica(replica, &server).await?);
    }

    if count_errors(&problems) == 0
        && let Some(known) = cluster.sources.iter().find(|known| known.name == source.name)
    {
        problems.extend(check_namesake(source, &server, &fingerprint, known));
    }

    let caller = control.whoami().await?;
    if caller.role < Role::Operate {
        let user = quoted(caller.user.as_deref().unwrap_or("default"));
        let problem =
            Problem::error(format!("the follower needs dcache's operate role, but {user} has {}", caller.role));
        problems.push(problem.command(format!("dcache user set {user} --role operate")));
    }
    Ok(problems)
}

/// Checks that the followers that already run under the source's name follow the same tables.
fn check_namesake(source: &Source, server: &Server, fingerprint: &str, known: &SourceStatus) -> Option<Problem> {
    let SourceStatus { identity, followers, state, .. } = known;
    let follower = followers.first()?;
    let is_same_database = identity.system_id == server.system_id && identity.database == source.server.database;
    let is_streaming = matches!(state, SourceState::Streaming | SourceState::Degraded);

    if is_streaming && !is_same_database {
        return Some(Problem::error(format!(
            "the follower {follower} streams this source from another database; give this file another name, or stop \
             that follower first"
        )));
    }

    (identity.fingerprint != fingerprint).then(|| {
        Problem::warning(format!(
            "the follower {follower} runs this source with a different file or set-up, and only one of them can be \
             active; if this file is for other tables, give it another name"
        ))
    })
}

/// Returns the cluster's status. Fails if the cluster does not support sources.
pub async fn cluster_status(control: &Control) -> Result<ClusterStatus> {
    let cluster = control.cluster().await?;
    if cluster.level >= SOURCES {
        return Ok(cluster);
    }

    Err(CliError::new(Exit::Conflict, "sources are unavailable until all nodes are upgraded")
        .why(format!("they require protocol level {SOURCES}, but the cluster is at level {}", cluster.level))
        .hint("list the nodes' versions: dcache node list -o wide"))
}

/// Returns the settings of the cluster's namespaces.
pub async fn namespaces(control: &Control) -> Result<Vec<NamespaceSpec>> {
    Ok(control.namespaces().await?.into_iter().map(|namespace| namespace.spec).collect())
}

/// Checks the server's settings, the tables, the publication and the namespaces.
pub async fn inspect(source: &Source, connection: &mut Connection, namespaces: &[NamespaceSpec]) -> Result<Setup> {
    let server = Server::read(connection).await?;
    let catalog = tables::Catalog::read(source, connection, &server).await?;

    let mut problems = server.problems(source);
    problems.extend(catalog.problems(source));
    problems.extend(cache::problems(source, namespaces));

    let mut facts: Vec<String> = problems.iter().map(|problem| problem.message.clone()).collect();
    facts.extend(catalog.facts());
    facts.push(source.database.to_string());

    for table in &source.tables {
        let templates = table.templates.iter().map(|(text, template)| (template.kind(), text));
        let names = templates.chain(table.all.iter().map(|(kind, name)| (*kind, name)));
        facts.extend(names.map(|(kind, text)| format!("{} {} {text}", table.name, kind as u8)));
    }

    Ok(Setup {
        fingerprint: hash_of(&facts),
        publication_oid: catalog.publication_oid(),
        tables: (0..source.tables.len()).map(|index| catalog.found(index)).collect(),
        server,
        problems,
    })
}

/// Returns a hash of `facts` that is the same in every release.
pub fn hash_of(facts: &[String]) -> String {
    to_hex(&digest(&SHA256, facts.join("\0").as_bytes()).as_ref()[..16])
}
