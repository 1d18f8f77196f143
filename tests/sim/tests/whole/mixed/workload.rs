//! Generates the keys of a run, and random units on them.

use super::commands::{self, FAMILIES, Family};
use super::features::{Feature, Features};
use super::layout::PREFIXES;
use super::unit::{Args, Form, KeyId, Unit, args, is_read};
use dcache_commands::{Routing, lookup};
use dcache_sim::random::Random;
use sha1::{Digest, Sha1};
use std::collections::BTreeSet;
use std::time::Duration;

const KEYS: usize = 12;

/// The part of a key's name that a pin rule matches. Some keys match no rule.
const GROUPS: [&str; 5] = [":mail:", ":mail:", ":video:", ":video:", ""];

pub const CHANNELS: [&str; 2] = ["news", "jobs"];

/// The timeout of blocking commands.
pub const BLOCK_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout of blocking commands that must outlast several other requests.
pub const LONG_BLOCK_TIMEOUT: Duration = Duration::from_millis(600);

/// The number of absent keys that a wide command names before each of its own.
const ABSENT_KEYS: usize = 120;

/// Parts of the names of commands after which a pipeline waits, because the size of the next replies is unpredictable.
const ENDS_RUN: [&str; 3] = ["BIT", "SETRANGE", "RAND"];

/// Runs the commands in `ARGV`, each preceded by its length. Its text never changes, so a worker may run it.
const INTERPRETER: &str = "local replies, at = {}, 1 \
    while at <= #ARGV do \
        replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + ARGV[at])) \
        at = at + ARGV[at] + 1 \
    end \
    return replies";

/// The SHA-1 digest of [`INTERPRETER`].
const INTERPRETER_SHA: &str = "6f8c08e39332cfada719420e5c950b767b7c546d";

pub struct Key {
    pub name: String,
    /// An index into [`PREFIXES`].
    pub namespace: usize,
    family: Family,
}

pub struct Workload {
    pub keys: Vec<Key>,
    /// The TTLs to choose from.
    pub ttls_ms: &'static [u64],
    features: Features,
    random: Random,
    /// The keys of the unit that is being generated.
    used: BTreeSet<KeyId>,
    /// The key that was chosen last. It is likely to be chosen again.
    recent: KeyId,
    values: u64,
    stream_ids: u64,
    block_timeout: Duration,
    /// The only keys to choose from, unless it is empty.
    focus: BTreeSet<KeyId>,
}

impl Workload {
    pub fn new(seed: u64, features: Features) -> Workload {
        let mut random = Random::new(seed ^ 0x776f_726b);
        let families: Vec<Family> = (0..random.within(1..4)).map(|_| *random.pick(FAMILIES)).collect();

        let key = |number: usize| {
            let namespace = random.within(0..PREFIXES.len() as u64) as usize;
            let tag = if random.chance(500) && features.has(Feature::HashTags) { "{t}" } else { "" };
            let group = if features.has(Feature::PinRules) { GROUPS[number % GROUPS.len()] } else { "" };
            let name = format!("{}k{group}{number}{tag}", PREFIXES[namespace]);
            Key { name, namespace, family: families[number % families.len()] }
        };
        let keys = (0..KEYS).map(key).collect();
        let ttls_ms = &[3, 8, 15, 25, 40, 150, 100_000];

        Workload {
            keys,
            ttls_ms,
            features,
            random,
            used: BTreeSet::new(),
            recent: 0,
            values: 0,
            stream_ids: 0,
            block_timeout: BLOCK_TIMEOUT,
            focus: BTreeSet::new(),
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.keys.iter().map(|key| key.name.clone()).collect()
    }

    /// Returns a unit of a random form.
    pub fn unit(&mut self) -> Unit {
        match self.random.within(0..10) {
            0 if self.features.has(Feature::ScriptsLoadedInTransactions) => self.transaction_with_new_script(),
            0..3 if self.features.has(Feature::Transactions) => self.transaction(),
            3..6 if self.features.has(Feature::Scripts) => self.script(),
            _ => self.single_command(),
        }
    }

    /// Returns a unit that rarely ends a pipeline's run: it needs no data from another node. If `is_spread` is set, it is
    /// usually a transaction on several keys, which needs a round even on its own.
    pub fn unit_of_run(&mut self, is_spread: bool) -> Unit {
        if self.features.has(Feature::Scripts) && self.random.chance(250) {
            return self.script_of_run();
        }

        let per_mille = if is_spread { 900 } else { 400 };
        let is_transaction = self.features.has(Feature::Transactions) && self.random.chance(per_mille);
        let count = if is_transaction { self.random.within(1 + u64::from(is_spread)..4) } else { 1 };
        // A transaction on one key needs no anchor.
        let keeps_keys = !is_spread && self.random.chance(600);

        let mut commands = Vec::new();
        let mut keys = BTreeSet::new();

        while commands.len() < count as usize {
            let command = self.command();
            let used = std::mem::take(&mut self.used);
            let gateway = lookup(command[0].as_bytes()).map(|row| row.routing);
            let adds_keys = !commands.is_empty() && !used.is_subset(&keys);

            if matches!(gateway, Some(Routing::Single | Routing::Split(_))) && !(keeps_keys && adds_keys) {
                commands.push(command);
                keys.extend(used);
            }
        }

        if is_transaction { Unit::transaction(commands, keys) } else { Unit::command(commands.remove(0), keys) }
    }

    pub fn single_command(&mut self) -> Unit {
        let command = self.command_on_all_keys().unwrap_or_else(|| self.command());
        Unit::command(command, std::mem::take(&mut self.used))
    }

    pub fn transaction(&mut self) -> Unit {
        let commands = self.commands();
        Unit::transaction(commands, std::mem::take(&mut self.used))
    }

    /// Returns a blocking command, and a write that may wake it. Returns `None` if the chosen key's type has none.
    pub fn blocking_pair(&mut self) -> Option<(Unit, Unit)> {
        let family = self.random.pick(&self.keys).family;
        if family.blocking().is_empty() {
            return None;
        }

        let command = self.expand_one(family.blocking(), family);
        let waiter = Unit { form: Form::Blocking, ..Unit::command(command, std::mem::take(&mut self.used)) };

        let write = vec![self.expand_one(family.writes(), family)];
        let waker = match self.random.within(0..3) {
            0 if self.features.has(Feature::Transactions) => Unit::transaction(write, std::mem::take(&mut self.used)),
            1 if self.features.has(Feature::Scripts) => self.script_from(write),
            _ => Unit::command(write.concat(), std::mem::take(&mut self.used)),
        };
        Some((waiter, waker))
    }

    /// Returns a few blocking commands, and units on their keys. Returns `None` if the chosen key's type cannot block.
    pub fn waiters_and_writes(&mut self) -> Option<(Vec<Unit>, Vec<Unit>)> {
        let family = self.random.pick(&self.keys).family;
        if family.blocking().is_empty() {
            return None;
        }

        self.block_timeout = LONG_BLOCK_TIMEOUT;
        let mut waiters = Vec::new();
        for _ in 0..self.random.within(1..4) {
            let command = self.expand_one(family.blocking(), family);
            waiters.push(Unit { form: Form::Blocking, ..Unit::command(command, std::mem::take(&mut self.used)) });
        }
        self.block_timeout = BLOCK_TIMEOUT;

        self.focus = waiters.iter().flat_map(|waiter| waiter.keys.iter().copied()).collect();
        let mut units = Vec::new();
        for _ in 0..self.random.within(2..6) {
            let write = self.expand_one(family.writes(), family);
            units.push(Unit::command(write, std::mem::take(&mut self.used)));

            if self.random.chance(600) {
                units.push(self.unit());
            }
        }
        self.focus.clear();

        Some((waiters, units))
    }

    /// Returns a command that uses one key and no other.
    pub fn single_key_command(&mut self) -> Unit {
        loop {
            let unit = self.single_command();
            if unit.keys.len() == 1
                && unit.is_single_key()
                && !ENDS_RUN.iter().any(|name| unit.commands[0][0].contains(name))
            {
                return unit;
            }
        }
    }

    /// Returns a transaction that loads a new script, calls it, and runs another command.
    fn transaction_with_new_script(&mut self) -> Unit {
        let key = self.any_key();
        let family = self.keys[key].family;
        // A script that is refused at its first write fails alone, as in Redis, which the model cannot foresee.
        let may_be_refused = self.has_limit() || self.features.has(Feature::MinInSync);
        let call = if may_be_refused { args(&["PING"]) } else { self.expand_one(family.writes(), family) };
        let source = format!("{} -- {}", self.source(&[call], 0), self.value());
        let digest = data_encoding::HEXLOWER.encode(&Sha1::digest(&source));

        let commands = vec![args(&["SCRIPT", "LOAD", &source]), args(&["EVALSHA", &digest, "0"]), self.command()];
        Unit::transaction(commands, std::mem::take(&mut self.used))
    }

    /// Returns a unit of one command that only reads the keys which it names.
    pub fn read(&mut self) -> Unit {
        let read = self.single_read();
        if !self.features.has(Feature::NestedReads) {
            return read;
        }

        match self.random.within(0..3) {
            0 => Unit::transaction(read.commands, read.keys),
            // A script on pinned keys tracks only those that it declares.
            1 if !self.features.has(Feature::Pinning) => {
                self.used = read.keys.clone();
                let script = self.script_from(read.commands.clone());

                // `SCRIPT LOAD` would use up the `CLIENT CACHING` setting.
                if script.requests.len() == 1 { script } else { read }
            }
            _ => read,
        }
    }

    fn single_read(&mut self) -> Unit {
        loop {
            let unit = self.single_command();
            if !unit.writes() && (1..KEYS).contains(&unit.keys.len()) {
                return unit;
            }
        }
    }

    /// Returns a write to `key`, and another that usually restores its value.
    pub fn revert_pair(&mut self, key: KeyId) -> [Unit; 2] {
        let value = self.value();
        let name = self.keys[key].name.as_str();

        let (write, revert) = match self.keys[key].family {
            Family::Counters => (args(&["INCR", name]), args(&["DECR", name])),
            Family::Lists => (args(&["LPUSH", name, &value]), args(&["LPOP", name])),
            Family::Hashes => (args(&["HSET", name, &value, "1"]), args(&["HDEL", name, &value])),
            Family::Sets => (args(&["SADD", name, &value]), args(&["SREM", name, &value])),
            Family::SortedSets => (args(&["ZADD", name, "1", &value]), args(&["ZREM", name, &value])),
            _ => (args(&["SETNX", name, &value]), args(&["DELIFEQ", name, &value])),
        };
        [write, revert].map(|command| Unit::command(command, [key].into()))
    }

    /// Returns a memcached command, or `None` if no key is meant for strings.
    pub fn memcached(&mut self) -> Option<Unit> {
        let holds_string = |key: &KeyId| matches!(self.keys[*key].family, Family::Strings | Family::Counters);
        let strings: Vec<KeyId> = (0..KEYS).filter(holds_string).collect();
        if strings.is_empty() {
            return None;
        }
        if !strings.contains(&self.recent) {
            self.recent = *self.random.pick(&strings);
        }

        let templates = &commands::MEMCACHED[usize::from(self.has_limit())..];
        let mut command = self.expand_one(templates, self.keys[self.recent].family);

        // A repeated key can expire between its lookups, as in memcached.
        if command[0] == "get" {
            let mut seen = BTreeSet::new();
            command.retain(|word| seen.insert(word.clone()));
        }
        Some(Unit::memcached(command, std::mem::take(&mut self.used)))
    }

    /// Returns a pipeline of memcached commands whose responses have one line.
    pub fn memcached_writes(&mut self) -> Vec<Unit> {
        let mut units = Vec::new();
        for _ in 0..self.random.within(3..12) {
            self.recent = self.random.within(0..KEYS as u64) as usize;
            units.extend(self.memcached().filter(|unit| !unit.commands[0][0].starts_with('g')));
        }
        units
    }

    /// Returns the commands that follow `gets`, which has returned `id`: a `cas`, and sometimes another before it.
    pub fn memcached_cas(&mut self, gets: &Unit, id: &str) -> Vec<Unit> {
        let between = if self.random.chance(400) { self.memcached() } else { None };
        let cas = args(&["cas", &gets.commands[0][1], "7", "0", id, &self.value()]);

        between.into_iter().chain([Unit::memcached(cas, gets.keys.clone())]).collect()
    }

    /// Returns a random key, or the one that was chosen last.
    pub fn any_key(&mut self) -> KeyId {
        if !self.random.chance(400) {
            self.recent = self.random.within(0..KEYS as u64) as usize;
        }
        if !self.focus.is_empty() && !self.focus.contains(&self.recent) {
            self.recent = *self.random.pick(&Vec::from_iter(self.focus.iter().copied()));
        }
        self.recent
    }

    fn script(&mut self) -> Unit {
        let commands = self.commands();
        self.script_from(commands)
    }

    /// Returns a script that declares one key. Most use no other, and the rest find out halfway that they cannot share a round.
    fn script_of_run(&mut self) -> Unit {
        let count = self.random.within(1..4) as usize;
        let keeps_key = self.random.chance(850);

        let mut commands = Vec::new();
        let mut keys = BTreeSet::new();
        while commands.len() < count {
            let command = self.command();
            let used = std::mem::take(&mut self.used);

            if !keeps_key || (used.len() == 1 && keys.is_subset(&used)) {
                commands.push(command);
                keys.extend(used);
            }
        }

        let declared = keys.first().map(|key| self.keys[*key].name.clone()).into_iter().collect();
        self.script_with(commands, keys, declared, 0)
    }

    fn script_from(&mut self, commands: Vec<Args>) -> Unit {
        let keys = std::mem::take(&mut self.used);
        let declared_per_mille = *self.random.pick(&[1000, 1000, 500, 0]);
        let declared = keys.iter().filter(|_| self.random.chance(declared_per_mille));
        let declared: Args = declared.map(|key| self.keys[*key].name.clone()).collect();

        self.script_with(commands, keys, declared, u32::MAX)
    }

    fn script_with(&mut self, commands: Vec<Args>, keys: BTreeSet<KeyId>, declared: Args, pauses_max: u32) -> Unit {
        let is_interpreted = self.random.chance(400);
        let source = if is_interpreted { INTERPRETER.into() } else { self.source(&commands, pauses_max) };

        let has_variants = self.features.has(Feature::ScriptVariants);
        let is_loaded = has_variants && is_interpreted && self.random.chance(500);
        let is_read_only = has_variants && commands.iter().all(|command| is_read(command));
        let name = match (is_loaded, is_read_only) {
            (false, false) => "EVAL",
            (false, true) => "EVAL_RO",
            (true, false) => "EVALSHA",
            (true, true) => "EVALSHA_RO",
        };

        let script = if is_loaded { INTERPRETER_SHA } else { source.as_str() };
        let mut request = args(&[name, script, &declared.len().to_string()]);
        request.extend(declared);
        for command in commands.iter().filter(|_| is_interpreted) {
            request.push(command.len().to_string());
            request.extend(command.iter().cloned());
        }

        let load = is_loaded.then(|| args(&["SCRIPT", "LOAD", INTERPRETER]));
        let requests = load.into_iter().chain([request]).collect();
        Unit::new(Form::Script, commands, requests, keys)
    }

    /// Returns a script that contains its commands. A slow one reads other keys between them.
    fn source(&mut self, commands: &[Args], pauses_max: u32) -> String {
        // As in Redis, `pcall` can catch these refusals before the script's first write. The reference has none.
        let may_be_refused = [Feature::MemoryLimit, Feature::Eviction, Feature::MinInSync];
        let may_be_refused = may_be_refused.into_iter().any(|feature| self.features.has(feature));
        let call = if self.random.chance(500) && !may_be_refused { "pcall" } else { "call" };
        let pauses = pauses_max.min(*self.random.pick(&[0, 0, 2, 8]));

        let mut source = String::from("local replies = {} ");
        for (number, command) in (1..).zip(commands) {
            // A payload of `RESTORE` contains control characters.
            let escape = |it: char| if it.is_control() { format!("\\{:03}", u32::from(it)) } else { it.to_string() };
            let literals: String = command.join("', '").chars().map(escape).collect();
            source += &format!("replies[{number}] = redis.{call}('{literals}') ");
            if pauses > 0 && number < commands.len() {
                source += &format!("for n = 1, {pauses} do redis.call('EXISTS', 'absent:' .. n) end ");
            }
        }
        source + "return replies"
    }

    fn commands(&mut self) -> Vec<Args> {
        (0..self.random.within(2..5)).map(|_| self.command()).collect()
    }

    fn command(&mut self) -> Args {
        let key = self.any_key();
        let family = self.keys[key].family;
        let templates = match self.random.within(0..100) {
            0 if self.features.has(Feature::Flushes) => &[commands::FLUSH],
            1..16 if self.features.has(Feature::Subscribers) => &[commands::PUBLISH],
            16..34 if self.features.has(Feature::Expiry) => family.expiring(),
            34..46 => commands::GENERIC,
            46..60 if self.features.has(Feature::SmallParts) => commands::MOVING,
            46..75 => family.others(),
            75..85 if self.features.has(Feature::FieldTtls) && family == Family::Hashes => commands::FIELD_TTLS,
            85..89 if self.features.has(Feature::RareCommands) => family.rare(),
            89..92 if self.features.has(Feature::WholeScans) => &[commands::WHOLE_SCAN],
            92..100 if self.features.has(Feature::LargeValues) => family.large(),
            _ => family.writes(),
        };

        let command = self.expand_one(templates, family);
        if matches!(&*command[0], "KEYS" | "SCAN" | "FLUSHDB") {
            self.used.extend(0..KEYS);
        }
        command
    }

    /// Returns `DBSIZE` or `FLUSHALL` in a few cases.
    fn command_on_all_keys(&mut self) -> Option<Args> {
        let features = self.features;
        if !features.has(Feature::RareCommands) {
            return None;
        }

        let name = match self.random.within(0..100) {
            // `DBSIZE` counts expired keys until they are removed.
            0..3 if !features.has(Feature::Expiry) => commands::COUNT_KEYS,
            // The scanned keys must stay.
            3 if features.has(Feature::Flushes) && !features.has(Feature::Scans) => commands::FLUSH_ALL,
            _ => return None,
        };
        self.used.extend(0..KEYS);
        Some(args(&[name]))
    }

    fn expand_one(&mut self, templates: &[&str], family: Family) -> Args {
        let template = *self.random.pick(templates);
        let mut command = Args::new();
        let mut is_first_key = true;

        for token in template.split(' ') {
            let choices: Vec<&str> = token.split('|').collect();
            for word in self.random.pick(&choices).split_terminator(',') {
                let arg = match word {
                    "$K" | "$k" => self.key((word == "$K").then_some(family), std::mem::take(&mut is_first_key)),
                    "$I" | "$P" => {
                        command.extend(self.many_integers(family, word == "$P"));
                        continue;
                    }
                    _ => self.operand(word),
                };
                command.push(arg);
            }
        }

        if self.features.has(Feature::WideCommands) && self.random.chance(300) {
            widen(&mut command);
        }
        command
    }

    /// Returns the name of a key, which only rarely belongs to another family than the given one.
    fn key(&mut self, family: Option<Family>, is_first: bool) -> String {
        let family = family.filter(|_| !self.random.chance(30));
        let fits = |key: &KeyId| family.is_none_or(|family| self.keys[*key].family == family);
        let mut fitting: Vec<KeyId> = (0..KEYS).filter(fits).collect();
        if is_first && fitting.iter().any(|key| self.focus.contains(key)) {
            fitting.retain(|key| self.focus.contains(key));
        }

        let key = if is_first && fitting.contains(&self.recent) { self.recent } else { *self.random.pick(&fitting) };
        if is_first {
            self.recent = key;
        }

        self.used.insert(key);
        self.keys[key].name.clone()
    }

    fn operand(&mut self, word: &str) -> String {
        match word {
            "$v" => self.value(),
            "$m" => self.random.pick(&["x", "y", "z"]).to_string(),
            "$i" => (self.random.within(0..5) as i64 - 2).to_string(),
            "$x" if self.features.has(Feature::Expiry) => self.random.pick(&[0, 0, 1, 1000, -1]).to_string(),
            "$x" => "0".into(),
            "$t" => self.random.pick(self.ttls_ms).to_string(),
            "$c" => self.random.pick(&CHANNELS).to_string(),
            "$b" => self.block_timeout.as_secs_f64().to_string(),
            "$B" => self.block_timeout.as_millis().to_string(),
            "$e" => {
                self.stream_ids += 1;
                format!("{}-0", self.stream_ids)
            }
            _ if word.contains("$n") => word.replace("$n", &self.random.within(1..6).to_string()),
            _ => word.into(),
        }
    }

    /// Returns enough integers for a packed value that is patched, or for a large or dense one.
    fn many_integers(&mut self, family: Family, are_pairs: bool) -> impl Iterator<Item = String> + use<> {
        let counts: &[u64] = if family == Family::HyperLogLogs { &[200, 2000] } else { &[70, 70, 140, 300] };
        let first = self.random.within(0..4) * 2;
        let numbers = first..first + self.random.pick(counts);

        numbers.flat_map(move |number| std::iter::repeat_n(number.to_string(), 1 + usize::from(are_pairs)))
    }

    fn has_limit(&self) -> bool {
        self.features.has(Feature::MemoryLimit) || self.features.has(Feature::Eviction)
    }

    /// Returns a unique value. Some are too long for a compact collection, or for a namespace that is nearly full.
    fn value(&mut self) -> String {
        let padding = match self.random.within(0..20) {
            0 => 100,
            5..8 if self.features.has(Feature::HugeValues) => self.random.within(20_000..60_000),
            1..5 if self.has_limit() => self.random.within(500..4000),
            _ => 0,
        };

        self.values += 1;
        format!("v{}{}", self.values, ".".repeat(padding as usize))
    }
}

/// Puts many absent keys before each key of a command, if that does not change its effect.
fn widen(command: &mut Args) {
    let (count_at, keys) = match &*command[0] {
        "DEL" | "UNLINK" | "EXISTS" | "MGET" | "SUNION" => (None, 1..command.len()),
        "BLPOP" | "BRPOP" | "BZPOPMIN" | "BZPOPMAX" => (None, 1..command.len() - 1),
        "LMPOP" | "ZMPOP" => (Some(1), 2..4),
        "BLMPOP" | "BZMPOP" => (Some(2), 3..5),
        "XREAD" => {
            let first = 1 + command.iter().position(|word| word == "STREAMS").expect("XREAD has streams");
            (None, first..first + (command.len() - first) / 2)
        }
        _ => return,
    };

    let mut wide = Args::new();
    for key in &command[keys.clone()] {
        wide.extend((wide.len()..wide.len() + ABSENT_KEYS).map(|number| format!("absent:{number}")));
        wide.push(key.clone());
    }

    if let Some(at) = count_at {
        command[at] = wide.len().to_string();
    }
    if command[0] == "XREAD" {
        // Every stream is read from its start.
        command.extend(std::iter::repeat_n("0".into(), wide.len() - keys.len()));
    }
    command.splice(keys, wide);
}
