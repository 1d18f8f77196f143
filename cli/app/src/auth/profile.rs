//! Contexts, and the selection of the cluster that a command connects to.
//!
//! The order of precedence is flags, environment variables, the selected context, and the node on this machine.
//!
//! Contexts are stored in `dcache/config.yaml` in the user's config directory, readable only by that user. State such
//! as local clusters and crash reports belongs in the state directory instead.

use crate::auth::login::Logins;
use crate::auth::trust::TrustFiles;
use crate::error::{CliError, Result};
use crate::flags::Global;
use dcache_base::new_file::write_private;
use dcache_client::Control;
use dcache_protocol::control::API_VERSION;
use dcache_protocol::namespace::is_name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The control API address to use if no cluster is selected.
pub const BUILT_IN: &str = "127.0.0.1:7401";

const BUILT_IN_SOURCE: &str = "built in";

/// A named cluster, with the settings for connecting to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Context {
    /// Control API addresses, as `host:port`.
    pub endpoints: Vec<String>,
    /// Whether dangerous commands require the context's name as confirmation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// Whether tab completion may scan the cluster for key names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub complete_keys: bool,
    /// Path of the CA certificates for verifying nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cacert: Option<PathBuf>,
    /// Path of the client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// Path of the client certificate's private key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_key: Option<PathBuf>,
    /// The user to log in as.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Path of a file that contains the user's password on one line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// Path of a file that contains a token, used instead of a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// A command that prints a token. It is run with `sh -c`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_command: Option<String>,
}

/// The contents of `config.yaml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct ConfigFile {
    #[serde(rename = "apiVersion", default)]
    api_version: Option<String>,
    #[serde(default)]
    kind: Option<String>,
    /// Name of the selected context.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

/// The contexts loaded from the config file.
#[derive(Clone, Debug)]
pub struct Profiles {
    path: PathBuf,
    /// Name of the selected context, if any.
    pub current: Option<String>,
    /// All contexts, by name.
    pub contexts: BTreeMap<String, Context>,
}

/// The cluster that a command connects to, with its credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The cluster's control API addresses.
    pub endpoints: Vec<String>,
    /// Name of the context, if the target comes from one.
    pub context: Option<String>,
    /// Whether the target comes from a protected context.
    pub protected: bool,
    /// A short description of how the target was selected, such as `--endpoint`.
    pub source: &'static str,
    /// The CA certificates and client certificate for TLS.
    pub trust: TrustFiles,
    /// The source of the login credentials.
    pub logins: Logins,
}

impl Target {
    /// Returns whether no flag, variable or context has selected the target.
    pub fn is_built_in(&self) -> bool {
        self.source == BUILT_IN_SOURCE
    }

    /// Returns the context's name if the context is protected.
    pub fn protected_name(&self) -> Option<&str> {
        self.context.as_deref().filter(|_| self.protected)
    }

    /// Returns a control API client for `endpoints`, using this target's TLS settings and credentials.
    pub fn control(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let control = self.trust.control(endpoints, timeout)?.logged_in(self.logins.find()?);
        Ok(control.with_endpoint_tokens(dcache_base::account_token::find))
    }

    /// Merges the TLS files from the flags and the environment into the target.
    ///
    /// If a CA is configured, endpoints without a scheme use `https`. A CA from the environment does not switch a
    /// context to `https`, because contexts have their own `cacert` field.
    fn trusting(self, global: &Global, environment: TrustFiles) -> Target {
        let chosen = TrustFiles::of_flags(&global.trust).or(self.trust);
        let is_https = chosen.cacert.is_some() || (self.context.is_none() && environment.cacert.is_some());
        let secure = |endpoint: String| match is_https && !endpoint.contains("://") {
            true => format!("https://{endpoint}"),
            false => endpoint,
        };

        let endpoints = self.endpoints.into_iter().map(secure).collect();
        Target { endpoints, trust: chosen.or(environment), ..self }
    }
}

impl Profiles {
    /// Loads the config file. A missing file is treated as having no contexts.
    pub fn load() -> Result<Profiles> {
        let dir = dcache_base::xdg::config_dir().ok_or_else(|| {
            CliError::failed("cannot determine the config directory")
                .why("neither XDG_CONFIG_HOME nor HOME is set")
                .hint("set HOME")
        })?;
        Profiles::load_from(dir.join("dcache").join("config.yaml"))
    }

    fn load_from(path: PathBuf) -> Result<Profiles> {
        if !path.exists() {
            return Ok(Profiles { path, current: None, contexts: BTreeMap::new() });
        }
        let file: ConfigFile = dcache_base::yaml::load_yaml(&path)?;
        for (what, given, wanted) in [("apiVersion", &file.api_version, API_VERSION), ("kind", &file.kind, "Config")] {
            if given.as_ref().is_some_and(|given| given != wanted) {
                let shown = given.as_deref().unwrap_or_default();
                return Err(CliError::usage(format!("{}: {what} is {shown:?}", path.display()))
                    .why(format!("this version supports only {wanted:?}")));
            }
        }
        Ok(Profiles { path, current: file.current, contexts: file.contexts })
    }

    /// Writes the config file atomically, so that a crash leaves either the old or the new contents.
    pub fn save(&self) -> Result<()> {
        let file = ConfigFile {
            api_version: Some(API_VERSION.into()),
            kind: Some("Config".into()),
            current: self.current.clone(),
            contexts: self.contexts.clone(),
        };
        let text = crate::output::to_yaml(&file)
            .map_err(|error| CliError::failed("cannot write the config file").why(error))?;
        write_private(&self.path, text.as_bytes()).map_err(|error| {
            CliError::failed(format!("cannot write {}", self.path.display())).why(error).hint("check its permissions")
        })
    }

    /// Returns the context `name`. If there is none, the error suggests similar names.
    pub fn context(&self, name: &str) -> Result<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            CliError::no_such("context", name, self.contexts.keys().map(String::as_str))
                .hint("add it: dcache context add NAME HOST:PORT")
        })
    }

    /// Returns the cluster selected by the flags, the environment or the config file, in that order of precedence.
    pub fn target(&self, global: &Global) -> Result<Target> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        let target = self.choose(global, variable("DCACHE_CONTEXT"), variable("DCACHE_ENDPOINTS"))?;
        Ok(self.logging_in(target.trusting(global, TrustFiles::of_environment()), global))
    }

    /// Returns the cluster of the context `name`, regardless of which context is selected.
    pub fn target_named(&self, name: &str, global: &Global) -> Result<Target> {
        Ok(self
            .logging_in(self.named(name, "the command line")?.trusting(global, TrustFiles::of_environment()), global))
    }

    fn logging_in(&self, target: Target, global: &Global) -> Target {
        let context = target.context.as_ref().and_then(|name| self.contexts.get(name));
        Target { logins: Logins::of(global, context, &target.endpoints), ..target }
    }

    /// Returns the context `name` as a target, without applying flags or environment variables.
    fn named(&self, name: &str, source: &'static str) -> Result<Target> {
        let context = self.context(name)?;
        let endpoints = context.endpoints.clone();
        let protected = context.protected;
        let trust = TrustFiles::of_context(context);

        Ok(Target { endpoints, context: Some(name.into()), protected, source, trust, logins: Logins::default() })
    }

    fn choose(&self, global: &Global, context: Option<String>, endpoints: Option<String>) -> Result<Target> {
        let direct = |endpoints, source| Target { endpoints, source, ..Target::default() };

        if !global.endpoints.is_empty() {
            return Ok(direct(global.endpoints.clone(), "--endpoint"));
        }
        if let Some(name) = &global.context {
            return self.named(name, "--context");
        }
        if let Some(list) = endpoints {
            let endpoints = list.split(',').map(|endpoint| endpoint.trim().to_string()).collect();
            return Ok(direct(endpoints, "DCACHE_ENDPOINTS"));
        }
        if let Some(name) = context {
            return self.named(&name, "DCACHE_CONTEXT");
        }

        match &self.current {
            Some(name) => self.named(name, "the selected context"),
            None => Ok(direct(vec![BUILT_IN.into()], BUILT_IN_SOURCE)),
        }
    }
}

/// Checks that `name` is a valid context name.
pub fn check_name(name: &str) -> Result<()> {
    if is_name(name) {
        return Ok(());
    }
    Err(CliError::usage(format!("invalid context name {name:?}"))
        .why("a name must consist of 1 to 64 letters, digits, '-', '_' or '.'"))
}

/// Returns the CLI's state directory, which holds local clusters, saved logins and crash reports.
pub fn state_dir() -> Result<PathBuf> {
    let dir = dcache_base::xdg::state_dir();
    dir.map(|dir| dir.join("dcache"))
        .ok_or_else(|| CliError::failed("cannot determine the state directory").hint("set HOME"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    fn profiles(dir: &Path) -> Profiles {
        let context = |endpoint: &str| Context { endpoints: vec![endpoint.into()], ..Context::default() };
        Profiles {
            path: dir.join("dcache").join("config.yaml"),
            current: Some("one".into()),
            contexts: [("one".into(), context("one:1")), ("two".into(), context("two:2"))].into(),
        }
    }

    fn global(args: &[&str]) -> Global {
        Global::parse_from(args).unwrap()
    }

    #[test]
    fn precedence_is_flag_environment_file_default() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = profiles(dir.path());
        let target = |args: &[&str], context: Option<&str>, endpoints: Option<&str>| {
            profiles.choose(&global(args), context.map(Into::into), endpoints.map(Into::into)).unwrap().endpoints
        };
        assert_eq!(target(&["--endpoint", "f:1", "-c", "two"], Some("one"), Some("e:1")), ["f:1"]);
        assert_eq!(target(&["-c", "two"], Some("one"), Some("e:1")), ["two:2"]);
        assert_eq!(target(&[], Some("two"), Some("e:1, e:2")), ["e:1", "e:2"]);
        assert_eq!(target(&[], Some("two"), None), ["two:2"]);
        assert_eq!(target(&[], None, None), ["one:1"]);
        let secure = |args: &[&str], environment: Option<&str>| {
            let environment = TrustFiles { cacert: environment.map(PathBuf::from), ..TrustFiles::default() };
            profiles.choose(&global(args), None, None).unwrap().trusting(&global(args), environment).endpoints
        };
        assert_eq!(secure(&["--cacert", "ca.crt"], None), ["https://one:1"]);
        assert_eq!(secure(&["--cacert", "ca.crt", "--endpoint", "http://a:1"], None), ["http://a:1"]);
        assert_eq!(secure(&["--endpoint", "a:1"], Some("ca.crt")), ["https://a:1"]);
        assert_eq!(
            secure(&[], Some("ca.crt")),
            ["one:1"],
            "a CA from the environment does not switch a context to https"
        );
        let none = Profiles { current: None, ..profiles.clone() };
        assert_eq!(none.choose(&global(&[]), None, None).unwrap().endpoints, [BUILT_IN]);
        let error = profiles.choose(&global(&["-c", "tow"]), None, None).unwrap_err();
        assert_eq!(error.exit, crate::exit::Exit::NotFound);
        assert_eq!(error.hints[0], "did you mean two?");
    }

    #[test]
    fn config_file_round_trips_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let mut written = profiles(dir.path());
        written.contexts.get_mut("two").unwrap().protected = true;
        written.save().unwrap();
        let mode = fs::metadata(&written.path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let read = Profiles::load_from(written.path.clone()).unwrap();
        assert_eq!((read.current, read.contexts), (written.current, written.contexts));
        fs::write(&written.path, "contexts:\n  a: {endpoint: [x]}\n").unwrap();
        assert_eq!(Profiles::load_from(written.path).unwrap_err().exit, crate::exit::Exit::Usage);
    }
}
