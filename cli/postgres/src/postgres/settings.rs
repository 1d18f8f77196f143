//! The settings of a connection. They come from a connection string, then from the `PG*` variables, then from defaults.

use super::passfile;
use super::tls::{SslMode, TlsSettings};
use super::url::{self, Parameters};
use dcache_app::auth::secret;
use dcache_app::error::{CliError, Result, nearest};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The supported parameters, each with its environment variable.
const PARAMETERS: [(&str, &str); 16] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("application_name", "PGAPPNAME"),
    ("options", "PGOPTIONS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
];

/// Variables that would select another server or restrict its verification, so they must not be ignored.
const UNSUPPORTED_VARIABLES: [&str; 4] = ["PGSERVICE", "PGSSLCRL", "PGSSLCRLDIR", "PGREQUIREAUTH"];

/// The statement that a new user needs before any check can run.
pub(super) const CREATE_ROLE: &str = "CREATE ROLE dcache LOGIN REPLICATION PASSWORD '...';";

const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The directories in which packages put the server's socket.
const SOCKET_DIRS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// The address of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub name: String,
    /// The IP address to connect to instead of resolving `name`.
    pub address: Option<String>,
    pub port: u16,
}

/// The settings of a connection. It has no `Debug`, because it can contain a password.
#[derive(Clone)]
pub struct Settings {
    /// The servers to try, in order.
    pub hosts: Vec<Host>,
    /// Whether standbys among them are skipped.
    pub needs_primary: bool,
    pub database: String,
    pub user: String,
    pub application_name: String,
    pub(super) options: Option<String>,
    pub(super) connect_timeout: Duration,
    pub(super) tls: TlsSettings,
    password_file: Option<PathBuf>,
    parameters: Parameters,
    /// The directory of relative paths.
    base: PathBuf,
}

impl Host {
    pub(super) fn is_socket(&self) -> bool {
        self.name.starts_with('/')
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.contains(':') {
            true => write!(f, "[{}]:{}", self.name, self.port),
            false => write!(f, "{}:{}", self.name, self.port),
        }
    }
}

impl Settings {
    /// Parses a connection string. `application_name` is the default for that parameter.
    pub fn new(text: &str, password_file: Option<PathBuf>, base: &Path, application_name: &str) -> Result<Settings> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        if let Some(name) = UNSUPPORTED_VARIABLES.into_iter().find(|name| variable(name).is_some()) {
            return Err(CliError::usage(format!("{name} is not supported")).hint("unset it, and use the URL instead"));
        }

        let mut parameters = parse(text)?;
        if password_file.is_some() && parameters.contains_key("password") {
            return Err(CliError::usage("the URL has a password, and passwordFile is set too").hint("keep only one"));
        }

        if let Some(path) = &password_file {
            let hint = format!("to create the role: {CREATE_ROLE}");
            secret::from_file(path).map_err(|error| if path.exists() { error } else { error.hint(hint) })?;
        }

        for (name, variable_name) in PARAMETERS {
            if let Some(value) = variable(variable_name) {
                parameters.entry(name.into()).or_insert(value);
            }
        }
        parameters.entry("application_name".into()).or_insert(application_name.into());

        Settings::from_parameters(parameters, password_file, base)
    }

    /// Parses the connection string of a standby. Except for the address, it inherits what it leaves out.
    pub fn for_standby(&self, text: &str) -> Result<Settings> {
        let own = parse(text)?;
        if own.get("host").or(own.get("hostaddr")).is_none_or(|host| host.contains(',')) {
            return Err(CliError::usage("each entry of readReplicas must name exactly one host"));
        }

        let has_own_login = own.contains_key("password") || own.get("user").is_some_and(|user| *user != self.user);
        let mut parameters = self.parameters.clone();
        parameters.retain(|name, _| !["host", "hostaddr", "port", "target_session_attrs"].contains(&name.as_str()));
        if has_own_login {
            parameters.remove("password");
        }

        parameters.insert("dbname".into(), self.database.clone());
        parameters.extend(own);
        Settings::from_parameters(parameters, self.password_file.clone().filter(|_| !has_own_login), &self.base)
    }

    fn from_parameters(parameters: Parameters, password_file: Option<PathBuf>, base: &Path) -> Result<Settings> {
        let get = |name: &str| parameters.get(name).map(String::as_str);
        if parameters.values().any(|value| value.contains('\0')) {
            return Err(CliError::usage("the connection settings contain a NUL character"));
        }

        let login_name = ["USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
        let user = get("user").map(String::from).or(login_name);
        let user = user.ok_or_else(|| CliError::usage("no user is set").hint("write postgres://USER@HOST/DATABASE"))?;

        let connect_timeout = match get("connect_timeout").map(str::parse::<u16>) {
            None | Some(Ok(0)) => DEFAULT_CONNECT_TIMEOUT,
            Some(Ok(seconds)) => Duration::from_secs(seconds.into()),
            Some(Err(_)) => return Err(CliError::usage("connect_timeout must be a number of seconds")),
        };

        let hosts = hosts_of(&parameters)?;
        let target = choice(&parameters, "target_session_attrs", &["any", "read-write", "primary"])?;

        Ok(Settings {
            needs_primary: hosts.len() > 1 || target.is_some_and(|target| target != "any"),
            hosts,
            database: get("dbname").unwrap_or(&user).into(),
            user,
            application_name: get("application_name").unwrap_or_default().into(),
            options: get("options").map(String::from),
            connect_timeout,
            tls: tls_of(&parameters, base)?,
            password_file,
            base: base.into(),
            parameters,
        })
    }

    /// Returns the password for `host`. Files are read each time, so that a new password needs no restart.
    pub(super) fn password(&self, host: &Host) -> Result<Option<String>> {
        if let Some(path) = &self.password_file {
            return secret::from_file(path).map(Some);
        }
        if let Some(password) = self.parameters.get("password") {
            return Ok(Some(password.clone()));
        }

        let given = self.parameters.get("passfile").map(|path| self.base.join(path));
        let Some(path) = given.or_else(|| Some(dirs::home_dir()?.join(".pgpass"))) else { return Ok(None) };
        let name = if host.is_socket() { "localhost" } else { &host.name };

        passfile::find(&path, [name, &host.port.to_string(), &self.database, &self.user])
    }

    /// Returns advice on where to correct or set the password.
    pub(super) fn password_hint(&self) -> String {
        match (&self.password_file, self.parameters.contains_key("password")) {
            (Some(path), _) => format!("correct the password in {}", path.display()),
            (None, true) => "correct the password in the URL or in PGPASSWORD".into(),
            (None, false) => "save the password in a file, and name that as postgres.passwordFile".into(),
        }
    }
}

fn parse(text: &str) -> Result<Parameters> {
    let invalid = |why: String| CliError::usage("invalid PostgreSQL URL").why(why);
    let parameters = url::parse(text).map_err(invalid)?;
    let known = PARAMETERS.map(|(name, _)| name);

    let Some(unknown) = parameters.keys().find(|name| !known.contains(&name.as_str())) else { return Ok(parameters) };
    let error = invalid(format!("the parameter {unknown} is not supported"));

    Err(match nearest(unknown, &known).first() {
        Some(near) => error.hint(format!("did you mean {near}?")),
        None => error.hint(format!("remove it; the supported ones are {}", known.join(", "))),
    })
}

fn hosts_of(parameters: &Parameters) -> Result<Vec<Host>> {
    let list = |name: &str| parameters.get(name).map_or(Vec::new(), |text| text.split(',').collect::<Vec<_>>());
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(list);

    let count = names.len().max(addresses.len()).max(1);
    if ports.len() > 1 && ports.len() != count {
        return Err(CliError::usage("the number of ports differs from the number of hosts"));
    }

    let mut hosts = Vec::new();
    for index in 0..count {
        let at =
            |list: &[&str], index: usize| list.get(index).filter(|text| !text.is_empty()).map(|text| text.to_string());

        let port = at(&ports, if ports.len() == 1 { 0 } else { index }).map_or(Ok(DEFAULT_PORT), |port| port.parse());
        let port = port.map_err(|_| {
            CliError::usage("the port in the PostgreSQL URL is not a number from 0 to 65535")
                .hint("the form is postgres://USER:PASSWORD@HOST:PORT/DATABASE; in a password, write `?` as %3F")
        })?;

        let address = at(&addresses, index);
        let name = at(&names, index).or(address.clone()).unwrap_or_else(|| default_socket_dir(port).into());
        hosts.push(Host { name, address, port });
    }
    Ok(hosts)
}

fn default_socket_dir(port: u16) -> &'static str {
    let has_socket = |dir: &&str| Path::new(dir).join(format!(".s.PGSQL.{port}")).exists();
    SOCKET_DIRS.into_iter().find(has_socket).unwrap_or(SOCKET_DIRS[0])
}

fn tls_of(parameters: &Parameters, base: &Path) -> Result<TlsSettings> {
    let file = |name: &str, default: &str| match parameters.get(name) {
        Some(path) => Some(base.join(path)),
        None => dirs::home_dir().map(|home| home.join(".postgresql").join(default)).filter(|path| path.exists()),
    };

    let uses_system_roots = parameters.get("sslrootcert").is_some_and(|path| path == "system");
    let modes = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];
    let mode = match choice(parameters, "sslmode", &modes)? {
        Some("verify-full") | None if uses_system_roots => SslMode::VerifyFull,
        Some(_) if uses_system_roots => return Err(CliError::usage("sslrootcert=system requires sslmode=verify-full")),
        Some("disable") => SslMode::Disable,
        Some("require") => SslMode::Require,
        Some("verify-ca") => SslMode::VerifyCa,
        Some("verify-full") => SslMode::VerifyFull,
        _ => SslMode::Prefer,
    };

    let binding = choice(parameters, "channel_binding", &["disable", "prefer", "require"])?;
    Ok(TlsSettings {
        mode,
        root: file("sslrootcert", "root.crt").filter(|_| !uses_system_roots),
        certificate: file("sslcert", "postgresql.crt"),
        key: file("sslkey", "postgresql.key"),
        allows_binding: binding != Some("disable"),
        requires_binding: binding == Some("require"),
    })
}

/// Returns the value of a parameter that must be one of `choices`.
fn choice<'a>(parameters: &'a Parameters, name: &str, choices: &[&str]) -> Result<Option<&'a str>> {
    match parameters.get(name).map(String::as_str) {
        Some(value) if !choices.contains(&value) => {
            Err(CliError::usage(format!("{name} must be one of {}", choices.join(", "))))
        }
        value => Ok(value),
    }
}
