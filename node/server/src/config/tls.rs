//! Validates the `tls:` section of `node.yaml` and the `--tls-*` flags: the node's certificate files and each
//! listener's TLS mode.
//!
//! The files themselves are read by `net/tls/files.rs` in `node/io`.

use dcache_base::error::ConfigError;
use dcache_base::paths::expand_dir;
use dcache_base::yaml::one_or_many;
use dcache_node_io::net::tls::TlsSettings;
use dcache_protocol::address::parse_host;
use dcache_protocol::tls::{ListenerModes, TlsMode};
use serde::Deserialize;
use std::path::PathBuf;

/// Maximum number of entries in `--tls-names`.
const NAMES_MAX: usize = 64;

/// Unvalidated TLS options. The flags and the config file have the same settings.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct TlsOptions {
    /// PEM certificate chain: the server certificate first, then any intermediates.
    pub cert: Option<PathBuf>,
    /// Private key of the certificate.
    pub key: Option<PathBuf>,
    /// CA certificates for verifying client certificates.
    pub ca: Option<PathBuf>,
    /// Directory with further CA certificates. Only a Redis configuration sets it.
    #[serde(skip)]
    pub ca_dir: Option<PathBuf>,
    /// Whether clients must use TLS 1.3. Only a Redis configuration sets it.
    #[serde(skip)]
    pub refuses_tls12: bool,
    /// Host names that clients use for every node. The certificate must include them.
    #[serde(deserialize_with = "one_or_many")]
    pub names: Vec<String>,
    /// Whether client certificates are `off`, `optional` or `required`.
    pub client_certificates: Option<String>,
    /// Default TLS mode for listeners that do not set their own: `off`, `optional` or `required`.
    pub mode: Option<String>,
    /// TLS mode of the gateway port.
    pub gateway: Option<String>,
    /// TLS mode of the cluster port.
    pub listen: Option<String>,
    /// TLS mode of the control API port.
    pub control: Option<String>,
    /// TLS mode of the memcached port.
    pub memcached: Option<String>,
}

/// Merges and validates the TLS options, with flags overriding the file. Returns `None` if TLS is not configured.
/// Adds a warning for each option that is not enforced.
pub fn resolve(
    flags: &TlsOptions,
    file: TlsOptions,
    has_memcached: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<TlsSettings>, ConfigError> {
    let mode = |name: &str, flag: &Option<String>, in_file: &Option<String>| match flag.as_ref().or(in_file.as_ref()) {
        None => Ok(None),
        Some(text) => TlsMode::parse(text).map(Some).ok_or_else(|| {
            ConfigError::usage(format!("invalid mode {text:?} for --tls-{name}")).hint("use off, optional or required")
        }),
    };
    let path = |flag: &Option<PathBuf>, in_file: Option<PathBuf>| flag.clone().or(in_file).map(expand_dir).transpose();

    let all = mode("mode", &flags.mode, &file.mode)?;
    let listener = |name, flag, in_file| Ok(mode(name, flag, in_file)?.or(all));
    let gateway = listener("gateway", &flags.gateway, &file.gateway)?;
    let cluster = listener("listen", &flags.listen, &file.listen)?;
    let control = listener("control", &flags.control, &file.control)?;
    let memcached = listener("memcached", &flags.memcached, &file.memcached)?;
    let client_certificates =
        mode("client-certificates", &flags.client_certificates, &file.client_certificates)?.unwrap_or_default();

    let cert = path(&flags.cert, file.cert)?;
    let key = path(&flags.key, file.key)?;
    let ca = path(&flags.ca, file.ca)?;
    let names = if flags.names.is_empty() { file.names } else { flags.names.clone() };
    let (cert, key) = match (cert, key) {
        (Some(cert), Some(key)) => (cert, key),
        (None, None) => {
            let wanted = [gateway, cluster, control, memcached, Some(client_certificates)];
            if wanted.into_iter().flatten().all(|mode| mode == TlsMode::Off) {
                if ca.is_some() || !names.is_empty() {
                    warnings.push("TLS is off: --tls-ca and --tls-names have no effect without --tls-cert".into());
                }
                return Ok(None);
            }
            return Err(ConfigError::usage("TLS is enabled but no certificate is set")
                .why("a TLS listener needs a certificate and its private key")
                .hint("pass --tls-cert node.crt --tls-key node.key (see dcache help security)"));
        }
        (given, _) => {
            let (has, lacks) = if given.is_some() { ("cert", "key") } else { ("key", "cert") };
            return Err(ConfigError::usage(format!("--tls-{has} requires --tls-{lacks}"))
                .why("a certificate and its private key must be set together"));
        }
    };

    if ca.is_none() && flags.ca_dir.is_none() && client_certificates != TlsMode::Off {
        return Err(ConfigError::usage(format!("client certificates are {client_certificates}, but no CA is set"))
            .why("a client certificate is accepted only if a trusted CA signed it")
            .hint("specify the CA certificate: --tls-ca clients-ca.crt"));
    }
    if ca.is_some() && client_certificates == TlsMode::Off {
        warnings.push("--tls-ca has no effect, because --tls-client-certificates is off".into());
    }
    if names.len() > NAMES_MAX {
        return Err(ConfigError::usage(format!(
            "--tls-names has {} names, but at most {NAMES_MAX} are allowed",
            names.len()
        )));
    }
    let names = names.iter().map(|name| host(name)).collect::<Result<_, _>>()?;

    // A node with a certificate offers TLS, but by default it rejects unencrypted clients only if they would bypass the
    // check of client certificates.
    let usual = if client_certificates == TlsMode::Required { TlsMode::Required } else { TlsMode::Optional };
    let or_usual = |mode: Option<TlsMode>| mode.unwrap_or(usual);
    let listeners = ListenerModes {
        gateway: or_usual(gateway),
        cluster: or_usual(cluster),
        control: or_usual(control),
        memcached: or_usual(memcached),
    };
    warnings.extend(unenforced(listeners, client_certificates, has_memcached));
    Ok(Some(TlsSettings {
        cert,
        key,
        ca,
        ca_dir: flags.ca_dir.clone(),
        refuses_tls12: flags.refuses_tls12,
        names,
        client_certificates,
        listeners,
    }))
}

/// Returns a warning if the modes of the enabled listeners defeat the other TLS settings.
fn unenforced(listeners: ListenerModes, client_certificates: TlsMode, has_memcached: bool) -> Option<String> {
    let mut ports = vec![("gateway", listeners.gateway), ("listen", listeners.cluster), ("control", listeners.control)];
    ports.extend(has_memcached.then_some(("memcached", listeners.memcached)));
    let is_all_off = ports.iter().all(|(_, mode)| *mode == TlsMode::Off);
    ports.retain(|(_, mode)| *mode != TlsMode::Required);

    if client_certificates == TlsMode::Required && !ports.is_empty() {
        let open: Vec<String> = ports.iter().map(|(port, mode)| format!("--tls-{port} is {mode}")).collect();
        return Some(format!(
            "--tls-client-certificates is required, but unencrypted clients are served without a certificate: {}",
            open.join(", ")
        ));
    }
    is_all_off.then(|| "--tls-cert has no effect, because TLS is off on every port".into())
}

fn host(name: &str) -> Result<String, ConfigError> {
    parse_host(name).map_err(|why| ConfigError::usage(format!("invalid host {name:?} for --tls-names")).why(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_base::yaml::parse_yaml;

    fn resolve(flags: &TlsOptions, yaml: &str) -> Result<Option<TlsSettings>, ConfigError> {
        super::resolve(flags, parse_yaml(yaml, "node.yaml")?, true, &mut Vec::new())
    }

    #[test]
    fn listeners_default_to_optional_and_flags_override_file() {
        let file = "{cert: a.crt, key: a.key, gateway: required, memcached: off, names: cache.internal}";
        let settings = resolve(&TlsOptions::default(), file).expect("valid").expect("TLS is enabled");
        let listeners = ListenerModes {
            gateway: TlsMode::Required,
            cluster: TlsMode::Optional,
            control: TlsMode::Optional,
            memcached: TlsMode::Off,
        };
        assert_eq!((settings.listeners, settings.names), (listeners, vec!["cache.internal".to_string()]));
        let flags = TlsOptions { mode: Some("off".into()), gateway: Some("optional".into()), ..TlsOptions::default() };
        let listeners = resolve(&flags, file).expect("valid").expect("TLS is enabled").listeners;
        assert_eq!(
            (listeners.gateway, listeners.cluster, listeners.memcached),
            (TlsMode::Optional, TlsMode::Off, TlsMode::Off)
        );
        assert_eq!(resolve(&TlsOptions::default(), "{}"), Ok(None));
        assert_eq!(resolve(&TlsOptions::default(), "{mode: off}"), Ok(None));
    }

    #[test]
    fn invalid_options_are_rejected_with_hints() {
        for (wrong, hint) in [
            ("{gateway: required}", "--tls-cert"),
            ("{cert: a.crt, key: a.key, client-certificates: required}", "--tls-ca"),
            ("{cert: a.crt, key: a.key, gateway: always}", "off, optional or required"),
        ] {
            let error = resolve(&TlsOptions::default(), wrong).expect_err(wrong);
            assert!(error.usage && error.hints[0].contains(hint), "{wrong}: {error:?}");
        }
        for wrong in ["{cert: a.crt}", "{key: a.key}", "{cert: a, key: b, names: ['x y']}", "{certs: a}"] {
            assert!(resolve(&TlsOptions::default(), wrong).is_err_and(|error| error.usage), "{wrong}");
        }
    }

    #[test]
    fn required_client_certificates_imply_required_tls() {
        let file = "{cert: a, key: b, ca: c, client-certificates: required}";
        let settings = resolve(&TlsOptions::default(), file).expect("valid").expect("TLS is enabled");
        let ListenerModes { gateway, cluster, control, memcached } = settings.listeners;
        assert_eq!([gateway, cluster, control, memcached], [TlsMode::Required; 4]);
    }

    #[test]
    fn unenforced_options_cause_a_warning() {
        let warnings = |yaml: &str| {
            let mut warnings = Vec::new();
            let file = parse_yaml(yaml, "node.yaml").expect(yaml);
            super::resolve(&TlsOptions::default(), file, false, &mut warnings).expect(yaml);
            warnings.concat()
        };
        for (yaml, expected) in [
            ("{cert: a, key: b, ca: c, client-certificates: required, control: optional}", "--tls-control is optional"),
            ("{cert: a, key: b, ca: c}", "--tls-ca has no effect"),
            ("{cert: a, key: b, mode: off}", "--tls-cert has no effect"),
            ("{ca: c}", "TLS is off"),
        ] {
            assert!(warnings(yaml).contains(expected), "{yaml}: {}", warnings(yaml));
        }
        assert_eq!(warnings("{cert: a, key: b, ca: c, client-certificates: required, memcached: off}"), "");
    }
}
