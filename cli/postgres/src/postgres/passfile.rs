//! Looks a password up in libpq's password file, whose lines are `host:port:database:user:password`.

use dcache_app::error::{CliError, Result};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns the password of the first line that matches `wanted`. A missing file has none.
pub fn find(path: &Path, wanted: [&str; 4]) -> Result<Option<String>> {
    let Ok(metadata) = std::fs::metadata(path) else { return Ok(None) };
    if metadata.is_file() && metadata.mode() & 0o077 != 0 {
        let path = path.display();
        return Err(CliError::usage(format!("the password file {path} is accessible to other users"))
            .hint(format!("chmod 600 {path}")));
    }

    let text = dcache_base::yaml::read_config(std::fs::File::open(path), &path.display().to_string())?;
    Ok(text.lines().filter(|line| !line.starts_with('#')).find_map(|line| password_in(line, wanted)))
}

fn password_in(line: &str, wanted: [&str; 4]) -> Option<String> {
    let mut fields = vec![String::new()];
    let mut characters = line.chars();

    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(String::new()),
            '\\' => fields.last_mut()?.push(characters.next().unwrap_or('\\')),
            other => fields.last_mut()?.push(other),
        }
    }

    let is_match = fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
    fields.into_iter().nth(4).filter(|_| is_match)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_match_by_field_or_wildcard() {
        let wanted = ["::1", "5432", "shop", "dcache"];

        assert_eq!(password_in(r"\:\:1:*:shop:dcache:a\:b\\", wanted).as_deref(), Some(r"a:b\"));
        assert_eq!(password_in("*:*:other:*:secret", wanted), None);
        assert_eq!(password_in("*:*:*", wanted), None);
    }
}
