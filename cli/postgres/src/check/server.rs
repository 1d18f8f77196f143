//! Checks PostgreSQL's settings, the role, the slots and the standbys.

use super::Problem;
use crate::file::Source;
use crate::postgres::{Connection, Host, Mode, Settings, SqlState, escape_literal};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use serde::Deserialize;

/// The oldest supported version, and the first in which a standby can have a logical slot.
const VERSION_MIN: u32 = 14_0000;
const STANDBY_SLOTS_VERSION: u32 = 16_0000;

const RELOAD: &str = "SELECT pg_reload_conf();";

/// The identity and the settings of a server.
#[derive(Clone, Debug, Deserialize)]
pub struct Server {
    pub system_id: String,
    /// The start time, which distinguishes the servers that share a system ID.
    pub started_at: String,
    pub is_standby: bool,
    pub(super) version: u32,
    /// The role's name, quoted if necessary.
    role: String,
    wal_level: String,
    limits_slots: bool,
    synchronous_standbys: String,
    sends_feedback: bool,
}

/// Connects to the first host that the settings accept.
pub async fn connect(settings: &Settings) -> Result<(Host, Connection)> {
    let mut failure = None;

    for host in &settings.hosts {
        let mut connection = match Connection::open(settings, host, Mode::Query).await {
            Ok(connection) => connection,
            Err(error) => {
                // A wrong password says more than a host that is down.
                if failure.is_none() || error.is_rejection() {
                    failure = Some(error.explain(settings, host));
                }
                continue;
            }
        };

        if !settings.needs_primary || !Server::read(&mut connection).await?.is_standby {
            return Ok((host.clone(), connection));
        }
        connection.close().await;
    }

    Err(failure.unwrap_or_else(|| CliError::new(Exit::Unreachable, "none of the hosts in the URL is a primary")))
}

impl Server {
    pub async fn read(connection: &mut Connection) -> Result<Server> {
        let sql = "SELECT system_identifier::text AS system_id, pg_postmaster_start_time()::text AS started_at,
                pg_is_in_recovery() AS is_standby, current_setting('server_version_num')::int AS version,
                quote_ident(session_user) AS role, current_setting('wal_level') AS wal_level,
                coalesce(current_setting('max_slot_wal_keep_size', true), '-1') <> '-1' AS limits_slots,
                current_setting('synchronous_standby_names') AS synchronous_standbys,
                current_setting('hot_standby_feedback')::bool AS sends_feedback
            FROM pg_control_system()";
        let server: Server = connection.row(sql).await?;

        if server.version < VERSION_MIN {
            let message = format!("PostgreSQL {} is too old; sources need 14 or later", server.version / 1_0000);
            return Err(CliError::new(Exit::Version, message));
        }
        Ok(server)
    }

    /// Returns whether `other` describes the same running server.
    pub fn is_same(&self, other: &Server) -> bool {
        (&self.system_id, &self.started_at, self.is_standby) == (&other.system_id, &other.started_at, other.is_standby)
    }

    /// Returns the reason why this server cannot be waited for as a standby of `origin`, if there is one.
    pub fn mismatch(&self, origin: &Server) -> Option<&'static str> {
        if self.system_id != origin.system_id {
            return Some("belongs to another PostgreSQL cluster");
        }
        (!self.is_standby && !self.is_same(origin)).then_some("is not a standby")
    }

    pub(super) fn problems(&self, source: &Source) -> Vec<Problem> {
        let mut problems = Vec::new();

        if self.wal_level != "logical" {
            let problem = Problem::fatal(format!("wal_level is {}, but must be logical", self.wal_level));
            problems.push(problem.sql("ALTER SYSTEM SET wal_level = logical; -- then restart PostgreSQL"));
        }

        if !self.limits_slots {
            let message = "max_slot_wal_keep_size is unlimited, so a stopped follower could fill PostgreSQL's disk";
            let fix = "ALTER SYSTEM SET max_slot_wal_keep_size = '10GB';";
            problems.push(Problem::error(message.into()).sql(fix).sql(RELOAD));
        }

        let name = &source.server.application_name;
        if !self.is_standby && lists_standby(&self.synchronous_standbys, name) {
            let message = format!(
                "synchronous_standby_names matches the follower, {name}, so it and each commit would wait for each other"
            );
            let fix = "ALTER SYSTEM SET synchronous_standby_names = 'STANDBY'; -- name your standbys";
            problems.push(Problem::fatal(message).sql(fix).sql(RELOAD));
        }

        problems.extend(self.is_standby.then(|| self.problem_of_standby()));
        problems
    }

    fn problem_of_standby(&self) -> Problem {
        if self.version < STANDBY_SLOTS_VERSION {
            let advice = "name the primary there, and list this server under readReplicas";
            return Problem::fatal(format!("the URL names a standby, which needs PostgreSQL 16 for a slot; {advice}"));
        }

        if !self.sends_feedback {
            let message = "hot_standby_feedback is off, so the primary would invalidate the slot on this standby";
            return Problem::error(message.into()).sql("ALTER SYSTEM SET hot_standby_feedback = on;").sql(RELOAD);
        }
        Problem::warning("the URL names a standby, so values that are read from the primary are not covered".into())
    }
}

/// Returns whether a value of `synchronous_standby_names`, such as `ANY 1 (a, "b c")`, matches `name`.
fn lists_standby(setting: &str, name: &str) -> bool {
    let list = setting.split_once('(').map_or(setting, |(_, list)| list.trim_end().trim_end_matches(')'));
    let mut entries = list.split(',').map(|entry| entry.trim().trim_matches('"'));

    entries.any(|entry| entry == "*" || entry.eq_ignore_ascii_case(name))
}

/// Opens a replication connection, because managed services grant that privilege in different ways.
pub(super) async fn check_replication_login(source: &Source, host: &Host, server: &Server) -> Result<Option<Problem>> {
    let role = &server.role;

    match Connection::open(&source.server, host, Mode::Replication).await {
        Ok(connection) => {
            connection.close().await;
            Ok(None)
        }
        Err(error) if error.is(SqlState::InsufficientPrivilege) => {
            let problem = Problem::error(format!("the role {role} lacks the REPLICATION privilege"));
            Ok(Some(problem.sql(format!("ALTER ROLE {role} REPLICATION;"))))
        }
        Err(error) if error.is(SqlState::TooManyConnections) => {
            let problem = Problem::error(format!("PostgreSQL refuses a replication connection: {error}"));
            Ok(Some(problem.sql("ALTER SYSTEM SET max_wal_senders = 20; -- or more; then restart PostgreSQL")))
        }
        Err(error) => Err(error.explain(&source.server, host)),
    }
}

/// Checks that there is room for the slot `own`, and looks for abandoned slots of the same source.
pub(super) async fn check_slots(source: &Source, own: &str, connection: &mut Connection) -> Result<Vec<Problem>> {
    #[derive(Deserialize)]
    struct Slot {
        slot_name: String,
        active: bool,
    }

    let slots: Vec<Slot> = connection.rows("SELECT slot_name, active FROM pg_replication_slots ORDER BY 1").await?;
    let limit: usize = connection.value("SHOW max_replication_slots").await?.parse().unwrap_or(usize::MAX);
    let mut problems = Vec::new();

    if slots.len() >= limit && slots.iter().all(|slot| slot.slot_name != own) {
        let fix = format!("ALTER SYSTEM SET max_replication_slots = {}; -- then restart PostgreSQL", limit + 10);
        problems.push(Problem::error("all replication slots are in use".into()).sql(fix));
    }

    let prefix = source.slot_prefix();
    let is_sibling = |name: &str| name != own && name.len() == own.len() && name.starts_with(&prefix);

    for Slot { slot_name, .. } in slots.iter().filter(|slot| !slot.active && is_sibling(&slot.slot_name)) {
        let message = format!("the slot {slot_name} of another cluster retains WAL; if that cluster is gone, drop it");
        let fix = format!("SELECT pg_drop_replication_slot({});", escape_literal(slot_name));
        problems.push(Problem::warning(message).sql(fix));
    }
    Ok(problems)
}

/// Checks an entry of `readReplicas`. One that is down is only a warning, because the follower can run without it.
pub(super) async fn check_replica(settings: &Settings, origin: &Server) -> Result<Option<Problem>> {
    let host = &settings.hosts[0];

    let mut connection = match Connection::open(settings, host, Mode::Query).await {
        Ok(connection) => connection,
        Err(error) if error.is_rejection() => return Err(error.explain(settings, host)),
        Err(error) => return Ok(Some(Problem::warning(format!("the standby {host} is unreachable: {error}")))),
    };

    let mismatch = Server::read(&mut connection).await?.mismatch(origin);
    connection.close().await;

    Ok(mismatch.map(|why| Problem::error(format!("{host} {why}; remove it from readReplicas"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_is_found_among_synchronous_standbys() {
        for setting in ["*", "a, \"Dcache-Shop\"", "FIRST 1 (a, *)", "2 (\"dcache-shop\") "] {
            assert!(lists_standby(setting, "dcache-shop"), "{setting}");
        }
        for setting in ["", "a, b", "ANY 1 (a, \"dcache-shop2\")"] {
            assert!(!lists_standby(setting, "dcache-shop"), "{setting}");
        }
    }
}
