//! Tests of the translation. `tests/e2e/cli/redis_server.rs` starts nodes with its results.

use super::*;
use crate::config::Config;

/// Loads `text` as a `redis.conf` in a new directory, with `args` after it.
fn load(text: &str, args: &[&str]) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("redis.conf");
    std::fs::write(&path, text.replace("$DIR", &dir.path().to_string_lossy())).expect("written");
    std::fs::write(dir.path().join("10-extra.conf"), "timeout 7\n").expect("written");
    let args = [&*path.to_string_lossy()].into_iter().chain(args.iter().copied()).map(String::from).collect();
    Config::load(&StartOptions { redis_args: Some(args), ..StartOptions::default() })
}

fn refusal(text: &str) -> String {
    let error = load(text, &[]).expect_err(text);
    format!("{error} {}", error.why.as_deref().unwrap_or_default())
}

#[test]
fn spellings_of_a_file_are_equivalent() {
    let clean = "port 7000\nmaxmemory 64mb\nmaxmemory-policy volatile-lru\nsave 60 1\ntimeout 5\n";

    // Each file is in a directory of its own.
    let result = |text: &str| format!("{:?}", RedisConfig { file: None, ..load(text, &[]).expect(text).redis });
    for text in [
        clean.replace('\n', "\r\n"),
        clean.replace('\n', "\r"),
        format!("\u{feff}{clean}"),
        clean.to_uppercase(),
        clean.replace(' ', "\t ").replace('\n', " \n\n  # comment\n"),
        "port '7000'\nmaxmemory \"64mb\"\nmaxmemory-policy \"volatile-lru\"\nsave \"60 1\"\ntimeout \"5\"".into(),
    ] {
        assert_eq!(result(&text), result(clean), "{text:?}");
    }
}

#[test]
fn later_lines_win_but_save_points_add_up() {
    let text = "maxmemory 1g\nsave 900 1\nsave 300 10\ntimeout 1\ninclude $DIR/1*.conf\ncluster-enabled yes\n";
    let redis =
        load(text, &["--maxmemory 2m", "--cluster-enabled", "no", "--requirepass", "--x"]).expect("valid").redis;
    assert_eq!((redis.maxmemory(), redis.value("save")), (Some(2_000_000), "900 1 300 10"));
    assert_eq!((redis.persist(), &*redis.settings["timeout"]), (Persist::Every(300_000), "7"));
    assert_eq!((redis.value("requirepass"), redis.report.len()), ("--x", 6));
    for off in [&["--save", ""][..], &["--save", "--appendonly", "no"], &["--save ''"]] {
        assert_eq!(load("save 1 1", off).expect("valid").redis.persist(), Persist::Off);
    }
}

#[test]
fn refusals_name_every_line_but_no_value() {
    let why = refusal("replicaof a 1\nrename-command CONFIGS secret\nrequirepas secret\ndatabases 17\nport 1 # x\n");
    for part in ["line 1: replicaof", "line 2: rename-command", "mean requirepass?", "line 4", "comments"] {
        assert!(why.contains(part) && !why.contains("secret"), "{part}: {why}");
    }
    for (text, part) in [
        ("include $DIR/redis.conf", "loop"),
        ("requirepass\u{a0}secret", "\\u{a0}"),
        ("requirepass \"secret", "quotes"),
        ("p\0o\0", "UTF-16"),
        ("timeout -1", "between"),
        ("user a on >secret nonsense", "line 1"),
        ("tls-port 1", "tls-cert-file"),
        ("port 0", "nowhere"),
        ("rename-command secret", "new name"),
        ("rename-command GET secret\nrename-command SET secret\nrename-command DEL x", "line 2"),
        ("tls-port 1\ntls-protocols TLSv1.1", "older versions"),
        ("notify-keyspace-events o?", "Invalid event class"),
    ] {
        assert!(refusal(text).contains(part) && !refusal(text).contains("secret"), "{}", refusal(text));
    }
}

#[test]
fn only_the_gateway_follows_bind() {
    let config = load("port 7401\nbind -::* *", &[]).expect("valid");
    assert_eq!([config.gateway, config.control].map(|address| address.to_string()), ["0.0.0.0:7401", "127.0.0.1:0"]);
    assert_eq!(config.redis.extra_gateways[0].address.to_string(), "[::]:7401");
    assert!(config.cluster.ip().is_loopback() && config.peers.ip().is_loopback());
}

#[test]
fn requirepass_conflicts_with_a_password_file() {
    let (redis_args, password_file) = (Some(vec!["--requirepass secret".into()]), Some("password".into()));
    let result = RedisConfig::load(&mut StartOptions { redis_args, password_file, ..StartOptions::default() });
    assert!(result.is_err_and(|error| error.to_string().contains("--password-file")));
}

#[test]
fn unsupported_values_are_replaced_with_a_warning() {
    for (name, value, closest) in [
        ("maxmemory-policy", "allkeys-lrm", "allkeys-lru"),
        ("maxmemory-policy", "VOLATILE-LRM", "volatile-lru"),
        ("notify-keyspace-events", "KEAoc", "KEA"),
        ("acllog-max-len", "100000", "10000"),
        ("slowlog-max-len", "1000000", "100000"),
        ("commandlog-large-reply-max-len", "1000000", "100000"),
    ] {
        let redis = load(&format!("{name} {value}"), &[]).expect(value).redis;

        assert_eq!(redis.settings.get(name).map_or(redis.value(name), String::as_str), closest);
        assert!(matches!(&redis.report[name], Verdict::Differs(text) if text.contains(closest)), "{name}");
    }
}

#[test]
fn hidden_and_inactive_directives_start() {
    for text in [
        "lua-enable-insecure-api no",
        "lua-enable-deprecated-api yes",
        "key-load-delay 0",
        "use-exit-on-panic no",
        "tls-protocols TLSv1.1",
        "tls-ca-cert-dir /nowhere",
        "tls-key-file-pass secret\ntls-port 0",
    ] {
        load(text, &[]).expect(text);
    }
}
