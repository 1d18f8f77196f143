//! Reads the settings of an AWS profile from `~/.aws/credentials` and `~/.aws/config`, which the S3 client does not.

use configparser::ini::Ini;
use dcache_base::disk::unless_missing;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, fs, io};

/// The settings of a profile, by their names in the files.
pub(crate) type Profile = BTreeMap<String, String>;

/// Returns the profile that `AWS_PROFILE` names, or else the default one, which may be empty.
pub(crate) fn selected() -> io::Result<Profile> {
    let named = env::var("AWS_PROFILE").ok();
    let name = named.as_deref().unwrap_or("default");

    let config = read("AWS_CONFIG_FILE", "config")?;
    let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "credentials")?;
    let profile = parse(&config, &credentials, name)?;

    if profile.is_empty() && named.is_some() {
        return Err(io::Error::other(format!("the AWS profile {name} does not exist")));
    }
    Ok(profile)
}

fn read(variable: &str, name: &str) -> io::Result<String> {
    let path = env::var_os(variable).map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".aws").join(name)));
    let Some(path) = path else { return Ok(String::new()) };

    match unless_missing(fs::read_to_string(&path)) {
        Ok(text) => Ok(text.unwrap_or_default()),
        // A service often has no access to the home directory that it has inherited.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && env::var_os(variable).is_none() => {
            Ok(String::new())
        }
        Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", path.display()))),
    }
}

fn parse(config: &str, credentials: &str, name: &str) -> io::Result<Profile> {
    let mut profile = Profile::new();

    for (text, section) in [(config, name.into()), (config, format!("profile {name}")), (credentials, name.into())] {
        let mut ini = Ini::new_cs();
        ini.set_inline_comment_symbols(Some(&[]));

        let sections = ini.read(text.trim_start_matches('\u{feff}').into());
        let mut sections = sections.map_err(|why| io::Error::other(format!("invalid AWS profile: {why}")))?;
        let settings = sections.remove::<String>(&section).unwrap_or_default();
        profile.extend(settings.into_iter().filter_map(|(name, value)| Some((name, value?))));
    }
    Ok(profile)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_combines_both_files() {
        let config = "[default]\nregion = a\n\n# comment\n[profile backup]\r\nregion = b\r\n";
        let credentials = "\u{feff}[backup]\naws_secret_access_key = x;y#z=\n";

        let expected = [("aws_secret_access_key", "x;y#z="), ("region", "b")].map(|(a, b)| (a.into(), b.into()));
        assert_eq!(parse(config, credentials, "backup").expect("valid"), expected.into());
    }
}
