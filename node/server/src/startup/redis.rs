//! Puts a Redis configuration into effect on a standalone node: its metadata, and the keys of its dump file.
//!
//! As in Redis, the configuration applies at every start. `redis-conf.json` lists the users and settings that it has
//! created, so that removing a line undoes it, while those created at run time are kept.

mod outdated;
mod saver;
mod source;

pub(super) use saver::Saver;

use super::hooks::{ImportRequest, Importer, KeyFilter};
use super::listeners::OwnedFile;
use crate::StartError;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::config::data_dir::{Identity, replace_file, reserve_space};
use crate::config::redis::{RECORD_FILE, RedisConfig};
use anyhow::{Context as _, anyhow};
use dcache_cluster::metadata::users::{UserRules, Users, find};
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::data::pool::{Arrival, WorkerPool};
use dcache_node_io::net::stream::Incoming;
use dcache_node_io::sys::{process, threads};
use dcache_node_io::telemetry;
use dcache_protocol::namespace::{DEFAULT, Inheritable, adopt_defaults, source_of};
use dcache_protocol::user::{DEFAULT_USER, any_command};
use dcache_protocol::{NamespaceSpec, Persist};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use source::{Fingerprint, NewerDump, RedisFiles};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Release;
use std::time::Duration;

/// The rules of the `default` user of a new node.
const OPEN_RULES: [&str; 6] = ["reset", "on", "nopass", "~*", "&*", "+@all"];

/// The contents of [`RECORD_FILE`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Record {
    users: Vec<String>,
    settings: Vec<String>,
    /// Whether the node's own keys have superseded the dump file.
    is_imported: bool,
    /// The files that they have superseded, or `None` if an earlier release wrote the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    redis_files: Option<RedisFiles>,
    #[serde(skip_serializing_if = "Option::is_none")]
    newer_dump: Option<NewerDump>,
    /// Whether the latest dump on record may still have its temporary name.
    is_dump_pending: bool,
    /// The append-only files that have been imported. They lack all later writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    imported_log: Vec<Fingerprint>,
    /// The name of the append-only file that the write log stands in for. It helps to find this directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    log_name: Option<String>,
    /// Whether `store/` is kept even if it is empty, so that its absence is a loss. Earlier releases remove it at a flush.
    has_store: bool,
}

impl Record {
    /// Reads the record at a start. `metadata` is the state that the previous process has left.
    fn read(dir: &Path, metadata: &Metadata) -> anyhow::Result<Record> {
        match std::fs::read(dir.join(RECORD_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                // A new node saves at shutdown by default, but has no keys that could supersede a dump.
                let is_new = metadata.saves_only_at_stop() && !source::has_own_files(dir);
                Ok(Record { is_imported: metadata.persists() && !is_new, ..Record::default() })
            }
            read => {
                let bytes = read.context("cannot read redis-conf.json")?;
                serde_json::from_slice(&bytes).context("invalid redis-conf.json")
            }
        }
    }

    /// Returns whether the node has ever run standalone with a Redis configuration.
    fn exists(dir: &Path) -> bool {
        dir.join(RECORD_FILE).exists()
    }

    /// Returns whether the node has loaded or written an RDB file that it expects to find again.
    fn expects_dump(&self) -> bool {
        let is_known = self.is_imported && self.redis_files.as_ref().is_some_and(RedisFiles::has_dump);
        let is_newer = self.newer_dump.as_ref().is_some_and(NewerDump::exists);

        (is_known || is_newer) && !self.is_dump_pending
    }

    /// Changes the record of a running node.
    fn update<T>(dir: &Path, change: impl FnOnce(&mut Record) -> T) -> anyhow::Result<T> {
        static UPDATING: Mutex<()> = Mutex::new(());
        let _updating = UPDATING.lock();

        let bytes = std::fs::read(dir.join(RECORD_FILE)).context("cannot read redis-conf.json")?;
        let before: Record = serde_json::from_slice(&bytes).context("invalid redis-conf.json")?;
        let mut after = before.clone();
        let result = change(&mut after);

        if after != before {
            after.save(dir)?;
        }
        Ok(result)
    }

    fn save(&self, dir: &Path) -> anyhow::Result<()> {
        replace_file(dir, RECORD_FILE, &serde_json::to_vec_pretty(self)?).context("cannot write redis-conf.json")
    }
}

/// A dump file that must be imported before clients are served.
pub struct PendingImport {
    file: PathBuf,
    data_dir: PathBuf,
    /// Redis's files before the import.
    redis_files: RedisFiles,
    is_append_only: bool,
    /// Whether the node's own files stay, because they have the keys of other namespaces.
    keeps_others: bool,
}

/// Logs the treatment of each directive, and applies those that belong to the metadata.
pub fn apply(
    config: &Config,
    identity: &mut Identity,
    metadata: &mut Metadata,
) -> anyhow::Result<Option<PendingImport>> {
    let redis = &config.redis;
    for (line, is_warning) in redis.report_lines() {
        if is_warning { tracing::warn!("{line}") } else { tracing::info!("{line}") }
    }
    if !redis.is_given() || !redis.is_standalone {
        return Ok(None);
    }

    if let Err(error) = reserve_space(&config.data_dir) {
        tracing::warn!("cannot reserve disk space for changes of the configuration: {error}");
    }

    let mut before = Record::read(&config.data_dir, metadata)?;
    source::undo_restore(&config.data_dir).context("cannot undo an interrupted restore")?;
    if is_default_saved(metadata) {
        source::supersede_newer_dump(&mut before, &config.data_dir);
    }
    source::fall_back_if_store_is_lost(&mut before, config).map_err(StartError::from)?;

    for command in changes(redis, &before, metadata).map_err(|why| anyhow!(why))? {
        match metadata.apply(&command, process::unix_ms()) {
            Ok(_) | Err(ChangeRefused::NoChange) => {}
            Err(why) => return Err(why).context("cannot apply the Redis configuration"),
        }
    }

    let redis_files = RedisFiles::read(redis, &config.data_dir)?;
    let known = before.redis_files.as_ref().filter(|_| before.is_imported);
    let is_newer = before.newer_dump.as_ref().is_some_and(|newer| newer.is_among(&redis_files));
    let replaced = match known {
        Some(known) => redis_files.replaced(known, is_newer, config).map_err(StartError::from)?,
        None => None,
    };

    // The files of other namespaces stay, unless they also have the keys that are being replaced.
    let has_others = metadata.namespaces.values().any(|spec| spec.name != DEFAULT && is_on(spec.own_persist()));
    let is_replaceable = is_on(metadata.namespaces.get(DEFAULT).and_then(|spec| spec.persist)) || !has_others;

    if before.expects_dump() && !redis_files.has_dump() && is_replaceable {
        source::follow_deleted_dump(config).context("cannot move the saved keys away")?;
    }

    let dump = redis_files.source(redis, &before.imported_log);
    let is_imported = before.is_imported || (dump.is_none() && metadata.persists());
    let mut record = Record {
        users: redis.users.keys().cloned().collect(),
        settings: redis.settings.keys().cloned().collect(),
        is_imported,
        redis_files: match known {
            // If the restore fails, removing the file must not count as the deletion of the node's dump.
            Some(known) if replaced.is_some() => Some(known.without_dump()),
            Some(known) => Some(known.confirmed_by(&redis_files, redis)),
            None => Some(redis_files.clone()),
        },
        is_dump_pending: false,
        imported_log: before.imported_log.clone(),
        log_name: redis.log_name(),
        has_store: before.has_store,
        newer_dump: match (is_imported, &dump) {
            (true, _) => before.newer_dump.clone().filter(|_| replaced.is_some()),
            (false, None) => Some(NewerDump::among(&redis_files, &config.data_dir)),
            // The checkpoints of an unfinished import supersede nothing.
            (false, Some(_)) => None,
        },
    };

    // A crash between the two files must neither skip the import nor forget a user that has to be deleted.
    let users = [&before.users[..], &record.users].concat();
    let settings = [&before.settings[..], &record.settings].concat();
    Record { users, settings, ..record.clone() }.save(&config.data_dir)?;

    identity.state.set_standalone(metadata.clone());
    identity.save().context("cannot write node.json")?;

    // The loss of the directory is on record by now. A full disk must not prevent the start.
    record.has_store = source::create_store(&config.data_dir).is_ok();
    record.save(&config.data_dir)?;

    if let Some(file) = &replaced {
        tracing::warn!("{} was replaced, so it is loaded instead of the keys that this node has saved", file.display());
    }

    let replaces_files = match &replaced {
        Some(_) => is_replaceable,
        None => !is_imported && dump.is_some() && !has_others && source::has_own_files(&config.data_dir),
    };
    if replaces_files {
        source::begin_restore(&config.data_dir).context("cannot move the saved keys away")?;
    }

    let file = replaced.or(dump.filter(|_| !is_imported));
    Ok(file.map(|file| PendingImport {
        is_append_only: redis.path("dbfilename").as_ref() != Some(&file),
        file,
        data_dir: config.data_dir.clone(),
        redis_files,
        keeps_others: has_others && !replaces_files,
    }))
}

/// Makes the node's commands and its loading behave as the Redis configuration requires, if there is one.
pub fn prepare_core(config: &Config, core: &dcache_core::Node) {
    let redis = &config.redis;
    if !redis.is_given() {
        return;
    }

    let settings = redis.is_standalone.then(|| saver::settings(config));
    if let Some(why) = settings.as_ref().filter(|it| !it.points.is_empty()).and_then(|it| it.without_dump) {
        tracing::warn!("the keys are saved in the data directory, but no RDB file is written, because {why}");
    }
    core.saves().stand_in_for_redis(settings);

    if redis.is_standalone {
        core.saves().begin_loading();
        dcache_core::maxmemory::begin_load(core);
    }
    if redis.is_always_synced() {
        core.replicator().trust_incomplete_files();
    }
}

fn is_on(persist: Option<Persist>) -> bool {
    persist.is_some_and(|mode| mode != Persist::Off)
}

/// Returns whether the default namespace is saved while the node is running.
fn is_default_saved(metadata: &Metadata) -> bool {
    metadata.namespaces.get(DEFAULT).and_then(|spec| spec.persist).is_some_and(Persist::survives_crash)
}

fn changes(redis: &RedisConfig, before: &Record, metadata: &Metadata) -> Result<Vec<Command>, String> {
    let spec = default_namespace(redis, metadata)?;

    let mut values: BTreeMap<_, _> = before.settings.iter().map(|name| (name.clone(), None)).collect();
    values.extend(redis.settings.iter().map(|(name, value)| (name.clone(), Some(value.clone()))));
    let is_removed = |name: &&String| {
        *name != DEFAULT_USER && !redis.users.contains_key(*name) && metadata.users.contains_key(*name)
    };
    let names: Vec<String> = before.users.iter().filter(is_removed).cloned().collect();
    let rules = changed_rules(redis.users.clone(), &before.users, &metadata.users);

    let commands = [
        Some(Command::SetNamespace { spec: Box::new(spec) }),
        (!values.is_empty()).then(|| Command::ChangeSettings { values, by: "redis.conf".into(), revision: None }),
        (!names.is_empty()).then_some(Command::DeleteUsers { names }),
        (!rules.is_empty()).then(|| Command::SetUsers { rules, roles: BTreeMap::new() }),
    ];
    Ok(commands.into_iter().flatten().collect())
}

/// Returns the default namespace with the settings that the configuration states or implies.
fn default_namespace(redis: &RedisConfig, metadata: &Metadata) -> Result<NamespaceSpec, String> {
    let stored = metadata.namespaces.get(DEFAULT).cloned().unwrap_or_else(NamespaceSpec::initial);
    let was_persisted = stored.own_persist();

    // An upgrade must not replace Redis's defaults for eviction and saves with those of dcache.
    let mut upgraded = [(DEFAULT.to_string(), stored)].into();
    adopt_defaults(&mut upgraded, &BTreeSet::new());
    let mut spec = upgraded[DEFAULT].clone();

    spec.set_maxmemory_policy(redis.value("maxmemory-policy"))?;
    spec.memory_max_bytes = redis.maxmemory();
    if redis.is_always_synced() || was_persisted == Some(Persist::Log) {
        spec.set_always_synced(redis.is_always_synced());
    }
    spec.persist = default_persistence(redis, was_persisted, metadata);

    for setting in [Inheritable::Eviction, Inheritable::Evict, Inheritable::Persist] {
        spec.make_own(setting);
    }
    Ok(spec)
}

/// Returns those of the configured `rules` that change `users`. `recorded` names the users that were configured before.
pub(super) fn changed_rules(mut rules: UserRules, recorded: &[String], users: &Users) -> UserRules {
    if recorded.iter().any(|name| name == DEFAULT_USER) {
        rules.entry(DEFAULT_USER.into()).or_default().splice(..0, OPEN_RULES.map(String::from));
    }

    // Setting a password again would revoke the user's API tokens.
    rules.retain(|name, rules| {
        find(users, name).is_none_or(|known| {
            let mut after = known.rules.clone();
            after.apply_all(rules, &any_command).is_err() || after != known.rules
        })
    });
    rules
}

/// Records that the configuration now defines `names` too, so that a start deletes them once their lines are removed.
/// Forgets the names that are no longer in `users`. Returns the names that were recorded before.
pub(super) fn record_users(dir: &Path, mut names: BTreeSet<String>, users: &Users) -> anyhow::Result<Vec<String>> {
    Record::update(dir, |record| {
        names.extend(record.users.iter().filter(|name| users.contains_key(*name)).cloned());
        std::mem::replace(&mut record.users, names.into_iter().collect())
    })
}

/// Returns the persistence of the default namespace, which was `before` in the previous process.
fn default_persistence(redis: &RedisConfig, before: Option<Persist>, metadata: &Metadata) -> Option<Persist> {
    if redis.persist() != Persist::Off {
        return Some(redis.persist());
    }

    // All namespaces share the files, so saving another one would delete the saved keys of this one.
    let other = metadata.namespaces.values().find(|spec| spec.name != DEFAULT && is_on(spec.own_persist()))?;
    if is_on(before) {
        tracing::warn!(
            "save is empty, but the default namespace is still saved because it shares its files with namespace {}; \
             to delete its saved keys, run: dcache namespace set default --persist off",
            other.name
        );
    }
    before
}

/// Writes the `pidfile`, if there is one. As in Redis, a failure is not fatal.
pub fn write_pid_file(redis: &RedisConfig) -> Option<OwnedFile> {
    // A path such as `/dev/null` must not be changed or removed.
    let path = redis.path("pidfile").filter(|path| path.is_file() || !path.exists())?;
    let written =
        std::fs::write(&path, format!("{}\n", std::process::id())).and_then(|()| OwnedFile::new(&path, 0o644));
    written.inspect_err(|error| tracing::warn!("cannot write the pidfile {}: {error}", path.display())).ok()
}

impl PendingImport {
    /// Starts the import. Clients get `-LOADING` until it has finished, and the node exits if it fails.
    pub fn start(self, cluster: &Arc<Cluster>, pool: WorkerPool, importer: Importer) -> std::io::Result<()> {
        let cluster = cluster.clone();
        cluster.is_importing.store(true, Release);
        let run = move || {
            tracing::info!("importing {}", self.file.display());
            if let Err(error) = self.run(&cluster, &pool, importer) {
                let hint = "to start without it, move it away; dcache import then loads the keys that it can";
                tracing::error!("cannot import {}: {error:#}; {hint}", self.file.display());
                telemetry::finish();
                std::process::exit(1);
            }
            cluster.is_importing.store(false, Release);
        };
        threads::spawn("import", run).map(drop)
    }

    fn run(&self, cluster: &Cluster, pool: &WorkerPool, importer: Importer) -> anyhow::Result<()> {
        // An interrupted import may have left files.
        while cluster.unserved().reading > 0 {
            std::thread::sleep(Duration::from_millis(20));
        }
        let (client, server) = UnixStream::pair()?;
        server.set_nonblocking(true)?;
        let arrival = Arrival::Own(Incoming::plain(OwnedFd::from(server).into()));
        pool.give(arrival).map_err(|_| anyhow!("the node is stopping"))?;

        let is_excluded = self.keeps_others.then(|| keys_of_persisted_namespaces(cluster));
        let request = ImportRequest { file: &self.file, connection: client, is_excluded };
        let summary = cluster.shared.store.save_after(|| importer(request));
        tracing::info!("imported {}: {}", self.file.display(), summary.map_err(|why| anyhow!(why))?);

        // Unless the keys have been saved, the dump is still their only copy, and the next start must load it too.
        let metadata = cluster.metadata();
        let persist = metadata.namespaces.get(DEFAULT).and_then(|spec| spec.persist);
        let is_saved = is_on(persist);

        // A crash in between repeats the restore, and moves the restored keys to the same place.
        if let Some(kept) = source::finish_restore(&self.data_dir)? {
            let kept = kept.display();
            tracing::warn!("the keys from before the restore stay in {kept} until you delete them or run FLUSHALL");
            cluster.shared.store.note_kept_files();
        }

        Record::update(&self.data_dir, |record| {
            record.is_imported = is_saved;
            record.newer_dump = (!is_saved).then(|| NewerDump::among(&self.redis_files, &self.data_dir));
            record.redis_files = Some(self.redis_files.clone());
            if self.is_append_only {
                record.imported_log = self.redis_files.log().to_vec();
            }
        })
    }
}

/// Selects the keys of the other namespaces that are persisted. Their own files are newer than the dump.
fn keys_of_persisted_namespaces(cluster: &Cluster) -> KeyFilter {
    let view = Arc::clone(&cluster.shared.core.view());

    KeyFilter(Arc::new(move |database, key| {
        let spec = view.namespace(view.namespace_of(view.database(database), key));
        let source = source_of(&view.metadata.namespaces, spec, Inheritable::Persist);
        source.is_some_and(|source| source.name != DEFAULT) && is_on(spec.persist)
    }))
}
